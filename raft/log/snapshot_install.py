"""How a snapshot replaces the log of a follower, and which configuration it carries.

Invariant: an installed snapshot only moves a member forward, and never removes acknowledged entries that it does not
contain.
"""

from protocol.log_entries.entry_and_hard_state import LogMark, LogPosition
from protocol.types import NO_MEMBER, Index, Term
from raft.core import Raft
from raft.follower import acknowledge
from raft.member_state import MemberState
from raft.membership.configuration import Configuration
from raft.role_transition_table import Cause


def configuration_for(state: MemberState, index: Index, term: Term) -> bytes | None:
    """Return the configuration for a snapshot at `index`; None if the log no longer contains that position."""
    if not state.log.holds(LogPosition(term, index)):
        return None
    return state.configurations.at(index).encode()


def install(raft: Raft, stage: str, position: LogPosition, configuration: bytes) -> LogMark | None:
    """Restart the log after a staged snapshot; return the new mark, or None if the log does not need the snapshot.

    A log that contains the snapshot's last entry keeps its later entries, because this member may have acknowledged
    them (thesis, section 5). Then only the commit index changes.
    """
    if position.index <= raft.commit:
        return None
    if raft.log.holds(position):
        raft.commit_to(position.index)
        return None
    decoded = Configuration.decode(configuration)
    if position.term > raft.term:
        raft.elections.become_follower(position.term, NO_MEMBER, Cause.HIGHER_TERM_SEEN)
    raft.restart_log(position, decoded)
    raft.log_event("log_restarted", {"index": position.index, "term": position.term})
    return LogMark(position.index, position.term, configuration, stage)


def mark_durable(state: MemberState) -> None:
    """Note that the mark of the snapshot being installed is on disk, so that held messages can leave."""
    state.pending_writes.mark_durable()


def report_position(state: MemberState) -> None:
    """Tell the leader our commit index, so that it continues after the snapshot."""
    if state.leading is None and state.leader:
        acknowledge(state, state.commit)
