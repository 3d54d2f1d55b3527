"""When the log is cut, and how many entries it keeps.

Invariant: a cut never exceeds the durable index of the store.
"""

from protocol.log_entries.entry_and_hard_state import LogMark, LogPosition
from protocol.types import Index, Millis
from raft.follower_progress import ProgressState
from raft.member_state import MemberState

SLOW_CUTS_MAX = 4
"""The number of cuts that an active follower can be behind before it needs a snapshot."""
SLOW_ENTRIES_MIN = 128
"""The number of entries that an active follower can always be behind. With very small cuts it would otherwise need the
next snapshot before it has caught up after the last one."""


def should_cut(state: MemberState, *, hold: bool) -> bool:
    """Whether a cut would drop `snapshot_count` entries, or the log takes too much memory.

    With `hold` the log waits for a follower that gets a snapshot, and may take twice the memory.
    """
    config = state.config
    bytes_max = 2 * config.max_log_bytes if hold else config.max_log_bytes
    if state.log.bytes_in_memory > bytes_max:
        # Only if a cut frees half of it: most entries may not be applied yet.
        return 2 * state.log.bytes_between(state.log.mark.index, state.applied) >= bytes_max
    # This cheap check is for the hot path: a cut never exceeds the applied index.
    if hold or state.applied - state.log.mark.index < config.snapshot_count + config.snapshot_catchup_entries:
        return False
    return _cut_index(state, state.applied) - state.log.mark.index >= config.snapshot_count


def _cut_index(state: MemberState, last: Index) -> Index:
    """Return where to cut if the store has durably applied everything up to `last`.

    Within the memory limit the log keeps `snapshot_catchup_entries` for followers with a short outage, and the entries
    that a slow but active follower still needs: it would otherwise need a snapshot.
    """
    config = state.config
    index = state.log.kept_within(last, config.snapshot_catchup_entries, config.max_log_bytes // 4)
    if state.leading is None or state.log.bytes_in_memory > config.max_log_bytes:
        return index
    since = Millis(state.now - config.election_timeout_ms)
    furthest = last - max(SLOW_ENTRIES_MIN, SLOW_CUTS_MAX * (config.snapshot_count + config.snapshot_catchup_entries))
    for progress in state.leading.progress.values():
        gets_appends = progress.state is not ProgressState.SNAPSHOT and progress.replied_since(since)
        if gets_appends and furthest <= progress.matched < index and progress.matched >= state.log.mark.index:
            index = progress.matched
    return index


def cut(state: MemberState, durable: Index) -> LogMark | None:
    """Cut the log as far as the store's `durable` index allows; return the new mark, or None without a cut."""
    index = _cut_index(state, Index(min(durable, state.applied, state.log.durable)))
    term = state.log.term_at(index)
    if index <= state.log.mark.index or term is None:
        return None
    configuration = state.configurations.at(index)
    state.configurations.cut(index)
    state.log.cut(LogPosition(term, index))
    return LogMark(index, term, configuration.encode(), "")
