"""Check quorum: a leader steps down if no majority replies within an election timeout (thesis, section 6.2).

Otherwise a leader that is cut off from the others would keep its clients waiting.
"""

from protocol.types import Millis
from raft.quorum import VoteResult, vote_result
from raft.state import LeaderState, MemberState


def has_lost_quorum(state: MemberState, leading: LeaderState) -> bool:
    """Whether the leader must step down. Called before each regular heartbeat; checks once per election timeout."""
    if state.now - leading.quorum_checked_at < state.config.election_timeout_ms:
        return False
    leading.quorum_checked_at = state.now
    return not quorum_is_active(state, leading)


def quorum_is_active(state: MemberState, leading: LeaderState) -> bool:
    """Whether a majority has replied within the last election timeout."""
    since = Millis(state.now - state.config.election_timeout_ms)
    active = {member: True for member, progress in leading.progress.items() if progress.replied_since(since)}
    active[state.member] = True
    configuration = state.configuration
    return vote_result(configuration.voters, configuration.outgoing, active) is VoteResult.WON


def restart_quorum_check(leading: LeaderState, now: Millis) -> None:
    """Give the followers another election timeout to reply."""
    leading.quorum_checked_at = now
