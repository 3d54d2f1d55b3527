"""Whether a member stops serving or gives up its data because of what others say: one function of the evidence.

docs/repair.md has it as a table, and a test runs that table. Invariants: a member of a working quorum is never stopped,
unless its cluster was founded empty minutes ago, or it is an only voter that has just started on an older copy;
between two timelines that have both gone on, or against a majority with writes of its own, only a person chooses.
"""

from enum import StrEnum
from typing import NamedTuple


class Verdict(StrEnum):
    """What a member does about another cluster."""

    STAY = "stay"
    """Go on, and report the other cluster."""
    ABSTAIN = "abstain"
    """Help to elect no leader, until a person has chosen. One that the others have is followed."""
    WITHDRAW = "withdraw"
    """Serve nothing and do not vote, until a person has chosen. The data stays where it is."""
    LEAVE = "leave"
    """Ask the other cluster for a repair, and move the data aside when that is granted."""


class Evidence(NamedTuple):
    """What a member knows about itself and one other cluster."""

    is_chosen: bool = False
    """An operator of this member's own cluster has chosen the other one."""
    has_quorum: bool = False
    """This member has a leader, or has had one a moment ago, or has not had the time to find one."""
    is_removed: bool = False
    """The other log has removed this very data directory, and lets its machine return."""
    is_vouched: bool = False
    """The other cluster has this timeline, or answers at the address of one of this cluster's members. A copy of a
    member knows every id that the member knows, but does not get what is sent to that member."""
    has_own_writes: bool = False
    """This log has writes that the other one lacks."""
    has_gone_on: bool = False
    """This cluster has served beside the other one: with a leader when it met it, or with writes after it began."""
    may_have_gone_on: bool = False
    """Its last write is later than the beginning of the other one if one of the two clocks is wrong."""
    is_copy: bool = False
    """This directory is a copy at another address, to which no member has spoken. Its original may still return."""
    is_newborn: bool = False
    """This cluster was founded empty minutes ago, and the other one, which has its addresses, is older."""
    is_foreign: bool = False
    """No repair can lead to the other cluster: it has another id or no log, or one of the two has no timeline yet."""
    is_outgrown: bool = False
    """This member is the only voter in its log, has just started, and its cluster has gone on with other voters."""
    is_second: bool = False
    """This member is restored and has never served; at its members' addresses, a relative serves or is restored too.
    Or it is an only voter that has not served since its start, and another cluster calls it as its member."""
    is_superseded: bool = False
    """This member returns, has had no leader since, and a force or restore of it serves at a member's address."""
    is_of_majority: bool = False
    """This member has no leader, but has heard enough voters to elect one. It is in no confirmed plan of a recovery."""


def decide(evidence: Evidence) -> Verdict:
    """Return what the member does about the other cluster."""
    is_decided_below = evidence.is_chosen or evidence.is_second or evidence.is_newborn or evidence.is_removed
    if evidence.is_superseded and not (evidence.has_gone_on or is_decided_below):
        return Verdict.ABSTAIN
    if evidence.is_foreign:
        return Verdict.WITHDRAW if evidence.is_newborn or evidence.is_second else Verdict.STAY
    if evidence.is_chosen:
        return Verdict.LEAVE
    if evidence.is_second:
        return Verdict.WITHDRAW
    if evidence.is_copy:
        return Verdict.STAY
    if evidence.is_outgrown:
        return Verdict.LEAVE
    if evidence.is_newborn:
        return Verdict.WITHDRAW if evidence.has_own_writes else Verdict.LEAVE
    if evidence.has_quorum or not (evidence.is_removed and evidence.is_vouched):
        return Verdict.STAY
    if evidence.has_gone_on:
        return Verdict.STAY
    needs_person = evidence.has_own_writes and (evidence.is_of_majority or evidence.may_have_gone_on)
    return Verdict.ABSTAIN if needs_person else Verdict.LEAVE
