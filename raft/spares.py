"""When a spare takes the place of a dead voter. The voter becomes a spare in the same change, so nobody is removed.

Silence is counted in the leader's own heartbeats, and not read from the clock: a leader that is new, or whose process
was paused, knows nothing about the time in which it did not ask (docs/decisions/0045).
"""

from protocol.types import MemberId, Millis
from raft.check_quorum import quorum_is_active
from raft.progress import Progress
from raft.state import LeaderState, MemberState


def replacement(state: MemberState, leading: LeaderState) -> tuple[MemberId, list[MemberId]] | None:
    """Return a dead voter and the live spares, if one of them should take its place now.

    A learner that is to become a voter counts as one. While it lives it is new or under repair, and has priority.
    """
    configuration = state.configuration
    dead: list[MemberId] = []
    spares: list[MemberId] = []
    for member, progress in sorted(leading.progress.items()):
        record = configuration.members[member]
        if _is_dead(state, progress):
            if record.auto_promote or configuration.is_voter(member):
                dead.append(member)
        elif record.auto_promote:
            return None
        elif record.spare and _is_active(state, progress):
            spares.append(member)
    return (dead[0], spares) if dead and spares and quorum_is_active(state, leading) else None


def _is_active(state: MemberState, progress: Progress) -> bool:
    return progress.replied_since(Millis(state.now - state.config.election_timeout_ms))


def _is_dead(state: MemberState, progress: Progress) -> bool:
    config = state.config
    silent_ms = (progress.unanswered_heartbeats - 1) * config.heartbeat_interval_ms
    return silent_ms >= max(config.spare_after_ms, config.election_timeout_ms)
