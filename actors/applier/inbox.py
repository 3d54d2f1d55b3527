"""Raft's stream to the applier: the entries that wait, and the messages that must follow them."""

from collections import deque
from typing import Final

from actors.runtime.actor import Source
from protocol.caller import decode_with_identity
from protocol.commands import CommandKind, decode_batch
from protocol.entries import Entry, EntryKind, without_time
from protocol.message import Message
from protocol.messages.raft_applier import ApplyEntries, InstallSnapshot, OwnLeadershipChanged
from protocol.types import Millis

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
        self._position = 0
        """The next entry of the first message."""
        self._harmless = 0
        """For so many of the first messages, `can_refuse_renewal` is known to be false."""

    def __len__(self) -> int:
        return len(self._messages)

    @property
    def oldest_at(self) -> Millis | None:
        """When the first message has arrived."""
        return self._messages[0][2] if self._messages else None

    def add(self, message: Message, source: Source, now: Millis) -> None:
        self._messages.append((message, source, now))

    def pop(self) -> tuple[Message, Source, Entry | None]:
        """Return the first message, and its next entry if it has any. It leaves the queue with its last one."""
        message, source, _ = self._messages[0]
        entries = message.entries if isinstance(message, ApplyEntries) else ()
        entry = entries[self._position] if entries else None
        self._position += 1
        if self._position >= len(entries):
            self._messages.popleft()
            self._position, self._harmless = 0, max(0, self._harmless - 1)
        return message, source, entry

    def take_all(self) -> list[tuple[Message, Source]]:
        assert not self._position, "no message is begun"
        messages, self._messages, self._harmless = self._messages, deque(), 0
        return [(message, source) for message, source, _ in messages]

    def can_refuse_renewal(self) -> bool:
        """Whether a keep-alive that succeeds now can fail after what waits, which other members may have answered."""
        while self._harmless < len(self._messages):
            message = self._messages[self._harmless][0]
            if isinstance(message, OwnLeadershipChanged | InstallSnapshot):
                return True
            if isinstance(message, ApplyEntries) and not all(_keeps_renewals(entry) for entry in message.entries):
                return True
            self._harmless += 1
        return False


def _keeps_renewals(entry: Entry) -> bool:
    if entry.kind != EntryKind.COMMANDS:
        return True  # the lessor knows the expiries that it has proposed
    try:
        for kind, body in decode_batch(without_time(entry.data)).commands:
            if (decode_with_identity(body)[1] if kind == CommandKind.AS_USER else kind) not in _KEEP_RENEWALS:
                return False
    except Exception:  # noqa: BLE001 - only the store judges an entry, which it may have been told to skip
        return False
    return True
