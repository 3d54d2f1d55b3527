"""What a member does about a store that is damaged or differs: one pure function of the evidence (docs/repair.md).

A *witness* is a store with all of its copies that are not verified yet (`storage.mvcc.store.MvccStore.origin`).
Invariants: a member that votes stops only if nobody else votes; a store whose own checks pass is given up only on the
word of two witnesses.
"""

from enum import Enum
from typing import NamedTuple


class StoreFault(Enum):
    """What is known to be wrong."""

    UNREADABLE = "unreadable"
    """A block cannot be read. The rest can, and entries are applied."""
    UNUSABLE = "unusable"
    """The store cannot be opened, is older than the log, or cannot apply an entry."""
    INCONSISTENT = "inconsistent"
    """Its tables contradict each other."""
    DIFFERS = "differs"
    """Another member has another hash."""


class StoreEvidence(NamedTuple):
    """All that the decision rests on."""

    fault: StoreFault
    may_repair: bool
    """Repairs are on, and their limit is not reached."""
    has_source: bool
    """There is another voter. In a comparison: one of those that are `against` this member is a voter."""
    is_starting: bool = False
    """The member does not vote yet."""
    agreeing: int = 0
    """The witnesses with this member's hash, including its own."""
    against: int = 0
    """The most witnesses that agree on another hash."""
    witnesses: int = 0
    """All of them. A voter that has not sent its hash counts as one."""
    has_all_hashes: bool = False
    """Every voter has sent its hash."""
    awaits_learner: bool = False
    """A learner has not, and it can be the witness that decides."""
    have_voters_agreed: bool = False
    """They have one hash, so only learners object."""
    knows_origins: bool = True
    """At cluster version 0.3 the hashes have none, so those that agree can be a store and its copies."""
    is_postponed: bool = False
    """A copy has just failed, or has taken longer than the entries could wait."""


class StoreVerdict(Enum):
    """What the member does. It goes on voting, unless it stops."""

    KEEP = "keep"
    REPLACE = "replace"
    """Ask the leader for a snapshot, and move the store aside when that is verified."""
    QUARANTINE = "quarantine"
    """Raise the alarm CORRUPT for this member, and stop using the store if a voter has a better one."""
    DISPUTE = "dispute"
    """Raise the alarm CORRUPT for no member, because it is unknown who is right."""
    STOP = "stop"


def judge_store(evidence: StoreEvidence) -> StoreVerdict:
    can_replace = evidence.may_repair and evidence.has_source
    if evidence.fault in (StoreFault.UNREADABLE, StoreFault.UNUSABLE):
        if can_replace and not (evidence.is_postponed and evidence.fault is StoreFault.UNREADABLE):
            return StoreVerdict.REPLACE
        is_needed = evidence.has_source and not evidence.is_starting
        return StoreVerdict.KEEP if evidence.fault is StoreFault.UNREADABLE or is_needed else StoreVerdict.STOP
    is_inconsistent = evidence.fault is StoreFault.INCONSISTENT
    if is_inconsistent or outweigh(evidence.against, evidence.agreeing, evidence.witnesses):
        if not (is_inconsistent or evidence.knows_origins):
            return StoreVerdict.DISPUTE
        if can_replace:
            return StoreVerdict.REPLACE
        is_final = evidence.has_source or evidence.has_all_hashes
        return StoreVerdict.QUARANTINE if is_final else StoreVerdict.KEEP
    is_open = evidence.awaits_learner or not evidence.has_all_hashes
    if is_open or outweigh(evidence.agreeing, evidence.against, evidence.witnesses):
        return StoreVerdict.KEEP
    return StoreVerdict.KEEP if evidence.have_voters_agreed else StoreVerdict.DISPUTE


def outweigh(these: int, others: int, witnesses: int) -> bool:
    """A store and its copy can be on both sides, so a majority of the witnesses is not enough."""
    return these > max(1, others, witnesses // 2)
