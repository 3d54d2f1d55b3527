"""Which followers get their entries and read rounds late, because the quorum does not need them.

A write needs the disks of a majority. An append costs as much for a follower outside that quorum as for one inside it.
So the leader delays entries for these lazy followers and sends more of them in one append. If a lazy follower's reply
commits an entry or confirms a read, a quorum follower was slower: the leader then chooses again.

Invariants: the leader and the followers that are not lazy form a quorum; in a joint configuration no voter is lazy;
entries wait at most `lazy_replication_delay_ms`. They do not wait if the follower serves clients, is the target of a
leadership transfer (see `leader`), or is not in REPLICATE.
"""

from protocol.types import Index, Millis
from raft.progress import Progress, ProgressState
from raft.state import LeaderState, MemberState


def choose_lazy_followers(state: MemberState) -> None:
    """Choose the lazy followers: those that are furthest behind and that the quorum does not need."""
    leading, configuration = state.leading, state.configuration
    assert leading is not None, "only a leader has lazy followers"
    # Before its first commit a leader does not know who answers, and could count on its dead predecessor.
    lazy_allowed = state.config.lazy_replication_delay_ms > 0 and state.commit >= leading.first_own_index
    majority = len(configuration.voters) // 2 + 1 - (state.member in configuration.voters)
    needed = len(leading.progress) if configuration.outgoing else majority
    # Among equals, quorum followers stay quorum followers.
    ranked = sorted(
        leading.progress.values(),
        key=lambda each: (not _ready(state, each), -each.matched, -each.round_acked, each.lazy, each.member),
    )
    for progress in ranked:
        voter = configuration.is_voter(progress.member)
        progress.lazy = lazy_allowed and (not voter or needed <= 0)
        needed -= voter


def replace_silent_quorum_followers(state: MemberState) -> None:
    """Choose again if a quorum follower does not reply; called with each regular heartbeat."""
    leading = state.leading
    assert leading is not None, "only a leader has lazy followers"
    if any(not progress.lazy and not _ready(state, progress) for progress in leading.progress.values()):
        choose_lazy_followers(state)


def can_delay_append(state: MemberState, leading: LeaderState, progress: Progress) -> bool:
    """Whether the entries for this lazy follower can wait for more."""
    now, config = state.now, state.config
    if leading.lazy_append_due is None:
        leading.lazy_append_due = Millis(now + config.lazy_replication_delay_ms)
    last = state.log.last.index
    return (
        progress.serving_clients_until <= now < leading.lazy_append_due
        and progress.commit_awaited <= progress.commit_sent
        and last - progress.next_index < config.max_append_entries // 2
        and state.log.bytes_between(Index(progress.next_index - 1), last) < config.max_append_bytes // 2
    )


def _ready(state: MemberState, progress: Progress) -> bool:
    return progress.state is ProgressState.REPLICATE and progress.replied_since(
        Millis(state.now - state.config.election_timeout_ms)
    )
