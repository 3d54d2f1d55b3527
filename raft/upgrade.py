"""When a leader raises the cluster version: as soon as all members, learners too, can read a newer one.

Each member reports its newest version in its replies to heartbeats. A report can be stale, because the member may have
returned to an older release since. So the leader starts a round of heartbeats when all reports are new, and raises the
version only if every member confirms its report in that round.
"""

from protocol.types import Millis
from protocol.versions import Version
from raft.state import LeaderState, MemberState


def next_version(state: MemberState, leading: LeaderState) -> Version | None:
    """Return the version to propose now, if there is one. Called after each regular heartbeat."""
    configuration = state.configuration
    followers = list(leading.progress.values())
    since = Millis(state.now - state.config.election_timeout_ms)
    readable = min([state.newest_version, *[progress.newest_version for progress in followers]])
    are_active = all(progress.replied_since(since) for progress in followers)
    if configuration.is_held or readable <= configuration.version or not are_active:
        leading.upgrade_round = None
        return None
    if leading.upgrade_round is None:
        leading.upgrade_round = leading.request_round()
    confirming_round = leading.upgrade_round
    return readable if all(progress.round_acked >= confirming_round for progress in followers) else None
