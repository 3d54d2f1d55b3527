"""Checks of requests that other members forward to this leader.

A forwarded batch becomes an entry that every member applies, and every member connects to the URLs in the member table.
So a malformed request must be refused here. Whether a well-formed one is granted is decided in `raft/`.
"""

from collections.abc import Callable
from typing import Final

from actors.runtime.dispatch import Handlers
from protocol.errors import ClientError, Corruption, PeerFault
from protocol.log_entries.caller_identity import decode_token_assignment, decode_with_identity
from protocol.log_entries.command_batch import (
    COMMAND_BYTES_MAX,
    COMMANDS_PER_BATCH_MAX,
    CommandKind,
    ReadKind,
    decode_kinds_and_bodies,
)
from protocol.log_entries.hash_check import decode_hash_check, decode_member_hash
from protocol.messages import peer
from protocol.messages.membership import ChangeKind
from protocol.types import NO_MEMBER, MemberId
from protocol.urls import parse_peer_urls
from protocol.v2.v2_command import decode_v2_command

_COMMAND_AS_USER: Final = int(CommandKind.AS_USER)
_AS_NODE: Final = int(CommandKind.AS_NODE)
_COMMANDS_OF_NODES: Final = frozenset(map(int, CommandKind)) - {_COMMAND_AS_USER, _AS_NODE}
_COMMANDS_OF_CLIENTS: Final = _COMMANDS_OF_NODES - {int(CommandKind.HASH_CHECK), int(CommandKind.MEMBER_HASH)}
_DECODERS: Final[dict[int, Callable[[bytes], object]]] = {
    CommandKind.ASSIGN_TOKEN: decode_token_assignment,
    CommandKind.HASH_CHECK: decode_hash_check,
    CommandKind.MEMBER_HASH: decode_member_hash,
    CommandKind.V2: decode_v2_command,
}
"""The commands in formats of our own. A member halts at one that it cannot decode."""
_READ_AS_USER: Final = int(ReadKind.AS_USER)
_LEASE_REQUESTS: Final = frozenset((int(ReadKind.LEASE_KEEP_ALIVE), int(ReadKind.LEASE_TIME_TO_LIVE)))
PUBLISHED_CHARS_MAX: Final = 65_536
"""Limit of a member's name and client URLs together, because every member list contains them."""


def _check_batch(data: bytes, sender: MemberId, check_command: Callable[[int, bytes], None]) -> None:
    """Check a batch from another member.

    Args:
        data: the batch.
        sender: the member that sent it. It must be the batch's origin, because duplicates are recognised by origin.
        check_command: gets each kind and body; raises `PeerFault` or `Corruption`.

    Raises:
        PeerFault: the batch is invalid.
    """
    if len(data) > COMMAND_BYTES_MAX:
        raise PeerFault(f"a batch of {len(data)} bytes is over {COMMAND_BYTES_MAX}")
    try:
        origin, kinds_and_bodies = decode_kinds_and_bodies(data)
        if len(kinds_and_bodies) > 2 * COMMANDS_PER_BATCH_MAX:
            raise PeerFault(f"a batch with over {COMMANDS_PER_BATCH_MAX} commands")
        if origin.member != sender or min(origin) < 0:
            raise PeerFault(f"a batch of {origin} came from {sender:x}")
        for at in range(0, len(kinds_and_bodies), 2):
            if type(kinds_and_bodies[at]) is not int or type(kinds_and_bodies[at + 1]) is not bytes:
                raise PeerFault("a batch with a command that is not a kind and a body")
            check_command(kinds_and_bodies[at], kinds_and_bodies[at + 1])
    except Corruption as error:
        raise PeerFault(str(error)) from error


def _check_command(kind: int, body: bytes) -> None:
    """Unwrap and decode a command as the store does. The store itself refuses a request with invalid protobuf."""
    kinds = _COMMANDS_OF_CLIENTS
    if kind == _COMMAND_AS_USER:
        _, kind, body = decode_with_identity(body)
    if kind == _AS_NODE and body:
        kind, body, kinds = body[0], body[1:], _COMMANDS_OF_NODES
    if kind not in kinds:
        raise PeerFault(f"a batch with a command of kind {kind}")
    decode = _DECODERS.get(kind)
    if decode is not None:
        try:
            decode(body)
        except ClientError:
            return  # all members refuse the command, and apply the others


def _check_lease_request(kind: int, body: bytes) -> None:
    if kind == _READ_AS_USER:
        kind = decode_with_identity(body).kind
    if kind not in _LEASE_REQUESTS:
        raise PeerFault(f"a lease request of kind {kind}")


def _check_proposal(message: peer.ForwardProposal, sender: MemberId) -> None:
    _check_batch(message.data, sender, _check_command)


def _check_lease_requests(message: peer.ForwardLeaseRequests, sender: MemberId) -> None:
    _check_batch(message.data, sender, _check_lease_request)


def _check_change(message: peer.ForwardMemberChange, sender: MemberId) -> None:
    change = message.change
    if change.kind in (ChangeKind.ADD, ChangeKind.UPDATE) and parse_peer_urls(change.peer_urls) != change.peer_urls:
        raise PeerFault(f"{sender:x} requests a member with invalid peer URLs {change.peer_urls!r:.200}")
    if change.kind == ChangeKind.PUBLISH and change.member != sender:
        raise PeerFault(f"{sender:x} publishes data of {change.member:x}")
    if change.member == NO_MEMBER or len(change.name) + sum(map(len, change.client_urls)) > PUBLISHED_CHARS_MAX:
        raise PeerFault(f"{sender:x} requests a member without an id, or with too long a name")


CHECKS: Final["Handlers[[MemberId], None]"] = Handlers()
"""A check gets the message and its sender, and raises `PeerFault` for a malformed request."""
CHECKS.add(peer.ForwardProposal, _check_proposal)
CHECKS.add(peer.ForwardLeaseRequests, _check_lease_requests)
CHECKS.add(peer.ForwardMemberChange, _check_change)
