"""Snapshots in place of entries: when the log is cut, and how a snapshot replaces the log of a follower.

Invariants: a cut never exceeds the durable index of the store; an installed snapshot only moves a member forward, and
never removes acknowledged entries that it does not contain.
"""

from protocol.entries import LogMark, LogPosition
from protocol.errors import LogsDiverged
from protocol.terms import contradict, with_term
from protocol.types import NO_MEMBER, Index, Millis, Term
from protocol.versions import V0_4
from raft.configuration import REMOVED_REMEMBERED_MAX, Configuration
from raft.core import Raft
from raft.follower import ENTRY_OVERHEAD_BYTES, acknowledge, held_bytes
from raft.log import Log
from raft.progress import ProgressState
from raft.roles import Cause
from raft.state import MemberState

SLOW_CUTS_MAX = 4
"""The number of cuts that an active follower can be behind before it needs a snapshot."""
SLOW_ENTRIES_MIN = 128
"""The number of entries that an active follower can always be behind. With very small cuts it would otherwise need the
next snapshot before it has caught up after the last one."""


def should_cut(state: MemberState) -> bool:
    """Whether a cut would drop `snapshot_count` entries, or damaged ones, or the log takes too much memory."""
    config = state.config
    if state.log.start.index < state.damaged_until <= _cut_index(state, Index(min(state.applied, state.log.durable))):
        return True
    if state.log.bytes_in_memory > config.max_log_bytes:
        # Only if a cut frees half of it: most entries may not be applied yet.
        return 2 * state.log.bytes_between(state.log.mark.index, state.applied) >= config.max_log_bytes
    # This cheap check is for the hot path: a cut never exceeds the applied index.
    if state.applied - state.log.mark.index < config.snapshot_count + config.snapshot_catchup_entries:
        return False
    return _cut_index(state, state.applied) - state.log.mark.index >= config.snapshot_count


def should_cut_spilled(state: MemberState, needed_after: Index | None) -> bool:
    """Whether half of the spilled entries are applied, and not among those that followers need."""
    start, mark = state.log.start.index, state.log.mark.index
    free = min(state.applied, mark if needed_after is None else needed_after)
    return start < mark and 2 * (free - start) >= mark - start


def should_spill(state: MemberState) -> bool:
    """Whether the entries that wait for a new store, or behind spilled ones, take too much memory."""
    if not state.waits_for_store:
        return False
    last = Index(min(state.commit, state.log.durable))
    return held_bytes(state.log, state.applied, last) >= state.config.max_unapplied_bytes


def spill(state: MemberState) -> None:
    spill_to(state.log, Index(min(state.commit, state.log.durable)), state.config.max_unapplied_bytes // 4)


def spill_to(log: Log, last: Index, kept_bytes: int) -> None:
    """Spill the entries up to `last`, except for the newest ones; these keep `kept_bytes` of data and of overhead."""
    log.spill(log.kept_within(last, kept_bytes // ENTRY_OVERHEAD_BYTES, kept_bytes))


def _cut_index(state: MemberState, last: Index) -> Index:
    """Return where to cut if the store has durably applied everything up to `last`.

    Within the memory limit the log keeps `snapshot_catchup_entries` for followers with a short outage, and the entries
    that a slow but active follower still needs: it would otherwise need a snapshot. The backup keeps up to half of the
    limit also in a full log: a gap is for ever.
    """
    config = state.config
    if last < state.log.mark.index:
        return last
    index = state.log.kept_within(last, config.snapshot_catchup_entries, config.max_log_bytes // 4)
    index = max(index, state.damaged_until) if state.damaged_until <= last else index
    if state.leading is None:
        return index
    is_full = state.log.bytes_in_memory > config.max_log_bytes
    since = Millis(state.now - config.election_timeout_ms)
    furthest = last - max(SLOW_ENTRIES_MIN, SLOW_CUTS_MAX * (config.snapshot_count + config.snapshot_catchup_entries))
    for progress in [] if is_full else list(state.leading.progress.values()):
        gets_appends = progress.state is not ProgressState.SNAPSHOT and progress.replied_since(since)
        if gets_appends and furthest <= progress.matched < index and progress.matched >= state.log.mark.index:
            index = progress.matched
    needed = state.backup_needs_after
    if needed is None or not max(furthest, state.log.mark.index) <= needed < index:
        return index
    is_small = 2 * state.log.bytes_between(needed, state.log.last.index) <= config.max_log_bytes
    return needed if is_small or not is_full else index


def cut(state: MemberState, durable: Index, needed_after: Index | None = None) -> LogMark | None:
    """Cut the log as far as the store's `durable` index allows; return the new mark, or None without a cut.

    The entries after `needed_after` are only spilled.
    """
    index = _cut_index(state, Index(min(durable, state.applied, state.log.durable)))
    state.log.spill(index)
    return cut_at(state, index if needed_after is None else min(index, max(needed_after, state.damaged_until)))


def cut_at(state: MemberState, index: Index) -> LogMark | None:
    """Cut the log up to an entry that the store has durably applied; return the new mark, or None without a cut."""
    term = state.log.term_at(index)
    if index <= state.log.start.index or term is None:
        return None
    configuration = state.configurations.at(index)
    state.configurations.cut(index)
    state.log.cut(LogPosition(term, index))
    return LogMark(index, term, configuration.encode(), "")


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


def replaces_only_store(state: MemberState, position: LogPosition) -> bool:
    """Take a staged snapshot in place of a lost or damaged store, if the durable log continues it; return whether so.

    The snapshot must not be older than that store, which clients have seen.
    """
    is_continued = state.log.holds(position) and state.applying <= position.index <= state.log.durable
    if not (state.wants_store and is_continued and state.leading is None):
        return False
    state.lacks_store = True
    state.commit_to(position.index)
    state.applying = state.applied = position.index
    return True


def mark_durable(state: MemberState) -> None:
    """Note that the mark of the snapshot being installed is on disk, so that held messages can leave."""
    state.pending_writes.mark_durable()


def report_position(state: MemberState) -> None:
    """Tell the leader our commit index, so that it continues after the snapshot."""
    if state.leading is None and state.leader:
        acknowledge(state, state.commit)


def check_committed(state: MemberState, terms: bytes, last: LogPosition) -> None:
    """Raise `LogsDiverged` if the `terms` of a snapshot, or else its `last` entry, contradict one that is committed."""
    terms, index = terms or with_term(b"", last), min(last.index, state.commit)
    term = state.log.term_at(index)
    if term and contradict(terms, LogPosition(term, index)):
        raise LogsDiverged(f"the snapshot lacks the committed entry {index} of term {term}")


def check_later(state: MemberState, offered: Configuration) -> None:
    """Raise `LogsDiverged` unless the members of a snapshot can follow from those that are committed here."""
    if not any(0 < index <= state.commit for index, _ in state.configurations.entries):
        return  # a new member begins with the table of the time when it joined
    own = state.configurations.at(state.commit)
    if offered.version < own.version or offered.voter_changes < own.voter_changes:
        raise LogsDiverged("the snapshot is from before a committed upgrade or change of voters")
    # Version 0.3 counts no changes. A voter becomes a learner only as a spare, and another one then votes in its place.
    demoted = [each for each in offered.learners if each in own.voters and not offered.members[each].spare]
    if demoted and offered.version < V0_4 and set(offered.voters) <= set(own.voters):
        raise LogsDiverged(f"the snapshot does not know that member {demoted[0]:x} was promoted")
    unknown = own.members.keys() - offered.members.keys() - set(offered.removed)
    if unknown and len(offered.removed) < REMOVED_REMEMBERED_MAX:
        raise LogsDiverged(f"the snapshot knows nothing of member {min(unknown):x}")
