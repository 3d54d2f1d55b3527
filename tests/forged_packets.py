"""Harmful packets for the peer port, as an attacker on the network could send them."""

from typing import Final

from protocol.entries import Entry, EntryKind, LogPosition
from protocol.message import Message
from protocol.messages import peer
from protocol.messages.membership import ChangeKind, MemberChange, MemberView
from protocol.types import Index, MemberId, StoreId, Term

STRANGER: Final = MemberId(0x1234)
FAR: Final = 2**62


def _append(last: LogPosition, term: int, *entries: tuple[int, bytes]) -> Message:
    """Return an append after `last` with entries of these kinds and data, all marked as committed."""
    made = tuple(Entry(Term(term), Index(last.index + number), *entry) for number, entry in enumerate(entries, 1))
    commit = Index(last.index + len(entries))
    return peer.AppendEntries(term=Term(term), previous=last, entries=made, commit=commit, commit_only=False)


def forged(term: Term, last: LogPosition, member: MemberId, members: tuple[MemberView, ...]) -> dict[str, Message]:
    """Return messages that do harm if a member accepts them, by name.

    Args:
        term: the cluster's term.
        last: the last position of its log.
        member: the id of a member.
        members: the member list, which every client can read.
    """
    later = Term(term + 1)
    snapshot = peer.OfferSnapshot(
        transfer=1,
        name="../../x",
        index=Index(last.index + 10**6),
        term=later,
        configuration=b"",
        files=(("../../../evil", 10, 0),),
    )
    return {
        "removed": peer.PeerRefused(reason="bye", removed=True),
        "may return": peer.PeerRefused(reason="bye", removed=True, may_return=True),
        # Every packet to this address would show the id of the member's data directory, and so all that it protects.
        "address for the reply": peer.ConfirmMembership(term=term, peer_urls=("http://evil:1",)),
        "recovery": peer.ContinueAlone(number=1, last=last),
        "vote": peer.RequestVote(term=later, last=LogPosition(later, Index(FAR)), pre_vote=False, transfer=True),
        "timeout": peer.TimeoutNow(term=term),
        "next term": peer.HeartbeatReply(term=later, round=0),
        "far term": peer.HeartbeatReply(term=Term(term + FAR), round=0),
        "second leader": peer.Heartbeat(term=term, commit=last.index, round=1),
        "next leader": peer.Heartbeat(term=later, commit=last.index, round=1),
        "committed garbage": _append(last, later, (int(EntryKind.COMMANDS), b"garbage")),
        "no configuration": _append(last, later, (int(EntryKind.CONFIGURATION), b"garbage")),
        "unknown kind": _append(last, later, (99, b"")),
        "rewritten history": _append(LogPosition(Term(0), Index(0)), later, (1, b"x"), (1, b"y")),
        "batch": peer.ForwardProposal(term=term, context=FAR, data=b"\xff\xff garbage"),
        "lease calls": peer.ForwardLeaseRequests(term=term, context=FAR, data=b"garbage"),
        "read index": peer.RequestReadIndex(term=term, context=FAR),
        "removal": peer.ForwardMemberChange(term=term, context=1, change=MemberChange(ChangeKind.REMOVE, member)),
        "member with an invalid URL": peer.ForwardMemberChange(
            term=term, context=2, change=MemberChange(ChangeKind.ADD, MemberId(9), ("nowhere",))
        ),
        "snapshot": snapshot,
        "introduction": peer.ClusterDescription(members=members, refusal="", store=StoreId(999)),
    }


NAMES: Final = tuple(forged(Term(1), LogPosition(Term(1), Index(1)), MemberId(1), ()))
