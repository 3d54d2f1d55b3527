"""Raft's stream to the applier: the entries that wait, and the messages that must follow them."""

from collections import deque
from typing import Final

from actors.runtime.actor import Source
from protocol.caller import decode_with_identity
from protocol.commands import CommandKind, ReadKind, decode_batch
from protocol.entries import Entry, EntryKind, without_time
from protocol.message import Message
from protocol.messages.raft_applier import ApplyEntries, InstallSnapshot, OwnLeadershipChanged, ServeLeaseRequests
from protocol.protobuf.rpc_pb2 import LeaseKeepAliveRequest, LeaseRevokeRequest
from protocol.types import Millis

LEASE_WAIT_MS_MAX: Final = 5000
"""After a longer wait, a lease request has timed out."""
_KEEP_RENEWALS: Final = frozenset(
    {
        CommandKind.PUT,
        CommandKind.DELETE_RANGE,
        CommandKind.TXN,
        CommandKind.COMPACT,
        CommandKind.LEASE_GRANT,
        CommandKind.ASSIGN_HASHED_TOKEN,
        CommandKind.AS_NODE,
        CommandKind.V2,
    }
)
"""The common commands that end no lease and take no right."""


class Inbox:
    """A queue of messages, which gives out `ApplyEntries` entry by entry."""

    def __init__(self) -> None:
        self._messages: deque[tuple[Message, Source, Millis]] = deque()
        self._leader_changes = 0
        self._position = 0
        """The next entry of the first message."""
        self._revoked: deque[set[int]] = deque()
        """For some of the first messages: the leases that they revoke. They affect no other renewal."""

    def __len__(self) -> int:
        return len(self._messages)

    @property
    def oldest_at(self) -> Millis | None:
        """When the first message has arrived."""
        return self._messages[0][2] if self._messages else None

    def add(self, message: Message, source: Source, now: Millis) -> None:
        self._messages.append((message, source, now))
        self._leader_changes += isinstance(message, OwnLeadershipChanged)

    def pop(self, now: Millis) -> tuple[Message, Source, Entry | None]:
        """Return the first message, and its next entry if it has any. It leaves the queue with its last one."""
        message, source, arrived_at = self._messages[0]
        if isinstance(message, ServeLeaseRequests) and not self._leader_changes:
            message = _without_wait(message, arrived_at, now)
        self._leader_changes -= isinstance(message, OwnLeadershipChanged)
        entries = message.entries if isinstance(message, ApplyEntries) else ()
        entry = entries[self._position] if entries else None
        self._position += 1
        if self._position >= len(entries):
            self._messages.popleft()
            self._position = 0
            if self._revoked:
                self._revoked.popleft()
        return message, source, entry

    def take_all(self) -> list[tuple[Message, Source]]:
        assert not self._position, "no message is begun"
        messages, self._messages, self._revoked, self._leader_changes = self._messages, deque(), deque(), 0
        return [(message, source) for message, source, _ in messages]

    def can_refuse_renewal(self, batch: bytes) -> bool:
        """Whether a keep-alive that succeeds now can fail after what waits, which other members may have answered."""
        try:
            while len(self._revoked) < len(self._messages):
                revoked = _revoked_by(self._messages[len(self._revoked)][0])
                if revoked is None:
                    return True
                self._revoked.append(revoked)
            if not any(self._revoked):
                return False
            leases = {LeaseKeepAliveRequest.FromString(body).ID for _, body in _requests(batch, ReadKind.AS_USER)}
        except Exception:  # noqa: BLE001 - only the store judges an entry, which it may have been told to skip
            return True
        return not all(map(leases.isdisjoint, self._revoked))


def _without_wait(message: ServeLeaseRequests, arrived_at: Millis, now: Millis) -> ServeLeaseRequests:
    """Return it with a confirmation that has not aged behind the entries, or each retry would be too old as well.

    A lease counts from when its keep-alive was sent. That was before the arrival here, and before its own round.
    """
    waited_ms = min(now - (message.confirmed_at if message.had_round else arrived_at), LEASE_WAIT_MS_MAX)
    return message.model_copy(update={"confirmed_at": message.confirmed_at + waited_ms})


def _revoked_by(message: Message) -> set[int] | None:
    """Return None if it can affect any lease. The lessor knows the expiries that it has proposed."""
    revoked: set[int] = set()
    for entry in message.entries if isinstance(message, ApplyEntries) else ():
        if entry.kind == EntryKind.COMMANDS:
            for kind, body in _requests(without_time(entry.data), CommandKind.AS_USER):
                if kind == CommandKind.LEASE_REVOKE:
                    revoked.add(LeaseRevokeRequest.FromString(body).ID)
                elif kind not in _KEEP_RENEWALS:
                    return None
    return None if isinstance(message, OwnLeadershipChanged | InstallSnapshot) else revoked


def _requests(batch: bytes, as_user: int) -> list[tuple[int, bytes]]:
    commands = decode_batch(batch).commands
    return [decode_with_identity(body)[1:] if kind == as_user else (kind, body) for kind, body in commands]
