"""Checks of requests that other members forward to this leader.

A forwarded batch becomes an entry that every member applies, and every member connects to the URLs in the member table.
So a malformed request must be refused here. Whether a well-formed one is granted is decided in `raft/`.
"""

from collections.abc import Callable
from typing import Final

from protocol.errors import Corruption, PeerFault
from protocol.log_entries.caller_identity import decode_with_identity
from protocol.log_entries.command_batch import CommandKind, ReadKind, check_forwarded_batch
from protocol.messages import peer
from protocol.messages.membership import ChangeKind
from protocol.types import NO_MEMBER, MemberId
from protocol.urls import parse_peer_urls

_COMMANDS: Final = frozenset(int(kind) for kind in CommandKind)
_LESSOR_CALLS: Final = frozenset((int(ReadKind.LEASE_KEEP_ALIVE), int(ReadKind.LEASE_TIME_TO_LIVE)))
_AS_USER: Final = int(ReadKind.AS_USER)
PUBLISHED_CHARS_MAX: Final = 65_536
"""Limit of a member's name and client URLs together, because every member list contains them."""


def _check_proposal(sender: MemberId, message: peer.PeerMessage) -> None:
    assert isinstance(message, peer.ForwardProposal), f"{message.kind} is not a proposal"
    check_forwarded_batch(message.data, sender, _COMMANDS)


def _check_lease_requests(sender: MemberId, message: peer.PeerMessage) -> None:
    assert isinstance(message, peer.ForwardLeaseRequests), f"{message.kind} has no lease requests"
    kinds_and_bodies = check_forwarded_batch(message.data, sender, _LESSOR_CALLS | {_AS_USER})
    for at in range(0, len(kinds_and_bodies), 2):
        if kinds_and_bodies[at] == _AS_USER:
            try:
                identity, kind, body = decode_with_identity(kinds_and_bodies[at + 1])
            except Corruption as error:
                raise PeerFault(str(error)) from error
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
