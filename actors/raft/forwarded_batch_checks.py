"""Checks of requests that other members forward to this leader.

A forwarded batch becomes an entry that every member applies, and every member connects to the URLs in the member table.
So a malformed request must be refused here. Whether a well-formed one is granted is decided in `raft/`.
"""

from collections.abc import Callable, Collection
from typing import Any, Final

from protocol.errors import Corruption, PeerFault
from protocol.log_entries.caller_identity import decode_with_identity
from protocol.log_entries.command_batch import (
    COMMAND_BYTES_MAX,
    COMMANDS_PER_BATCH_MAX,
    CommandKind,
    ReadKind,
    decode_kinds_and_bodies,
)
from protocol.messages import peer
from protocol.messages.membership import ChangeKind
from protocol.types import NO_MEMBER, MemberId
from protocol.urls import parse_peer_urls

_COMMANDS: Final = frozenset([int(kind) for kind in CommandKind])
_LESSOR_CALLS: Final = frozenset((int(ReadKind.LEASE_KEEP_ALIVE), int(ReadKind.LEASE_TIME_TO_LIVE)))
_AS_USER: Final = int(ReadKind.AS_USER)
PUBLISHED_CHARS_MAX: Final = 65_536
"""Limit of a member's name and client URLs together, because every member list contains them."""


def _check_batch(data: bytes, sender: MemberId, kinds: Collection[int]) -> list[Any]:
    """Return `[kind, body, kind, body, ...]` of a batch from another member, after validation.

    Args:
        data: the batch.
        sender: the member that sent it. It must be the batch's origin, because duplicates are recognised by origin.
        kinds: the accepted kinds of commands.

    Raises:
        PeerFault: the batch is invalid.
    """
    if len(data) > COMMAND_BYTES_MAX:
        raise PeerFault(f"a batch of {len(data)} bytes is over {COMMAND_BYTES_MAX}")
    try:
        # `Any`, here and below: compiled code would raise `TypeError` for a value of another type than the declared.
        decoded: Any = decode_kinds_and_bodies(data)
    except Corruption as error:
        raise PeerFault(str(error)) from error
    origin, kinds_and_bodies = decoded
    if type(kinds_and_bodies) is not list or len(kinds_and_bodies) > 2 * COMMANDS_PER_BATCH_MAX:
        raise PeerFault("a batch without a list of commands, or with too many of them")
    for number in origin:
        if type(number) is not int or number < 0:
            raise PeerFault("a batch whose origin is not three numbers")
    if origin.member != sender:
        raise PeerFault(f"a batch of {origin.member:x} came from {sender:x}")
    for at in range(0, len(kinds_and_bodies), 2):
        if (
            type(kinds_and_bodies[at]) is not int
            or kinds_and_bodies[at] not in kinds
            or type(kinds_and_bodies[at + 1]) is not bytes
        ):
            raise PeerFault(f"a batch with a command of kind {kinds_and_bodies[at]!r:.20}")
    return kinds_and_bodies


def _check_proposal(sender: MemberId, message: peer.PeerMessage) -> None:
    assert isinstance(message, peer.ForwardProposal), f"{message.kind} is not a proposal"
    _check_batch(message.data, sender, _COMMANDS)


def _check_lease_requests(sender: MemberId, message: peer.PeerMessage) -> None:
    assert isinstance(message, peer.ForwardLeaseRequests), f"{message.kind} has no lease requests"
    kinds_and_bodies = _check_batch(message.data, sender, _LESSOR_CALLS | {_AS_USER})
    for at in range(0, len(kinds_and_bodies), 2):
        if kinds_and_bodies[at] == _AS_USER:
            try:
                command: Any = decode_with_identity(kinds_and_bodies[at + 1])
            except Corruption as error:
                raise PeerFault(str(error)) from error
            identity, kind, body = command
            values = (*identity, kind, body)
            if tuple(map(type, values)) != (str, int, int, bytes) or kind not in _LESSOR_CALLS:
                raise PeerFault("a request with a user's identity is not a lease request")


def _check_change(sender: MemberId, message: peer.PeerMessage) -> None:
    assert isinstance(message, peer.ForwardMemberChange), f"{message.kind} is not a membership change"
    change = message.change
    if change.kind in (ChangeKind.ADD, ChangeKind.UPDATE) and parse_peer_urls(change.peer_urls) != change.peer_urls:
        raise PeerFault(f"{sender:x} requests a member with invalid peer URLs {change.peer_urls!r:.200}")
    if change.kind == ChangeKind.PUBLISH and change.member != sender:
        raise PeerFault(f"{sender:x} publishes data of {change.member:x}")
    if change.member == NO_MEMBER or len(change.name) + sum(map(len, change.client_urls)) > PUBLISHED_CHARS_MAX:
        raise PeerFault(f"{sender:x} requests a member without an id, or with too long a name")


CHECKS: Final[dict[str, Callable[[MemberId, peer.PeerMessage], None]]] = {
    "ForwardProposal": _check_proposal,
    "ForwardLeaseRequests": _check_lease_requests,
    "ForwardMemberChange": _check_change,
}
"""The check for each message kind; it raises `PeerFault` for a malformed request."""
