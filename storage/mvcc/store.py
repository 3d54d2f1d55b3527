"""The MVCC store: applies committed entries, each with its own write, and frees the space of compacted revisions.

`storage.mvcc.apply` applies the commands of an entry. Apply uses no clock and no random source, so members
that applied the same entries have equal stores.
Invariants: an entry is applied completely or not at all. Its last write has the applied index; versions written before
it are undone if the store opens without that write (`storage.mvcc.undo`).
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from protocol.commands import Origin, decode_kinds_and_bodies
from protocol.entries import Entry, EntryKind, LogPosition, decode_upkeep
from protocol.errors import Corruption, StoreDamaged
from protocol.protobuf.rpc_pb2 import CORRUPT
from protocol.terms import ends_with, with_term
from protocol.timeline import NO_TIMELINE, Timeline, packed_lineage_in, unpack_lineage
from protocol.timeline import Origin as TimelineOrigin
from protocol.types import NO_MEMBER, ClusterId, MemberId, Revision, Term
from protocol.versions import V0_3, V0_4, cluster_version_of
from storage.dedup import AppliedBatches
from storage.engine.engine import COMPACTION_MS, COMPACTION_PAUSE_MS, Engine
from storage.engine.errors import decoding
from storage.mvcc.apply import CommandHandlers, Result
from storage.mvcc.checksum import rows_checksum, unversioned_checksum
from storage.mvcc.compaction import PendingPhysicalCompaction, compaction_slice
from storage.mvcc.key_count import COUNTS_SAVED_EVERY_REVISIONS, KeyCount
from storage.mvcc.listings import Listings
from storage.mvcc.postponed import Postponed
from storage.mvcc.records import (
    CHECKSUM_MASK,
    LARGE_DELETION,
    LARGE_DELETION_KEY,
    LINEAGE_KEY,
    LOST,
    LOST_KEY,
    ORIGIN_FORMAT,
    ORIGIN_KEY,
    REVISION_MARGIN,
    REVISIONS_PER_S,
    STATE_KEY,
    TERMS_KEY,
    VERSION_KEY,
    StoreState,
    pack_cluster_version,
    pack_state,
    unpack_state,
)
from storage.mvcc.stamps import has_stamp_after
from storage.mvcc.undo import EARLY_TABLES, EarlyWrites, undo_unfinished_entry
from storage.mvcc.writer import PENDING_BYTES_MAX, KeyWriter
from storage.skipped_entries import apply_error, last_index_of, origin_of, rows_to_skip, skip_row

AGE_MS_MAX: Final = 10 * 365 * 86_400_000
"""A timeline that seems older shows a wrong clock."""


class BatchResults(NamedTuple):
    """The results of an applied COMMANDS entry."""

    origin: Origin
    results: tuple[Result, ...]
    postponed: tuple[Postponed, ...]
    """The responses of the results that are `QUEUED`. They need the history that was not compacted before the entry."""


def skipped_revisions(recovery: Timeline, parent_ms: int) -> int:
    """Return the step of a recovery. It grows with the parent's age, so it also passes an earlier one from that."""
    age_ms = min(max(recovery.unix_ms - parent_ms, 0), AGE_MS_MAX) if parent_ms else 0
    return REVISION_MARGIN + age_ms * REVISIONS_PER_S // 1000


def _last_timeline(packed_lineage: bytes | None) -> tuple[int, bool]:
    """Return its id, and whether it follows another history. A restore can hide before an upgrade or a takeover."""
    for last in unpack_lineage(packed_lineage)[-1:]:
        return last.id, last.origin != TimelineOrigin.FOUNDING
    return NO_TIMELINE, False


def terms_of(engine: Engine, last: Term) -> bytes:
    """Return the `protocol.terms` of a store whose last entry is of the term `last`; none if they are unknown."""
    terms = engine.get(TERMS_KEY) or b""
    return terms if ends_with(terms, last) else b""


class MvccStore(CommandHandlers):
    """One open store."""

    def __init__(
        self,
        engine: Engine,
        cluster: ClusterId,
        member: MemberId,
        *,
        pending_bytes_max: int = PENDING_BYTES_MAX,
    ) -> None:
        state = unpack_state(engine.get(STATE_KEY))
        if has_stamp_after(engine, state.revision):  # acknowledged writes would be undone
            raise StoreDamaged(f"the store's state has revision {state.revision}, but an entry has made a later one")
        self.rolled_back = undo_unfinished_entry(engine, state.applied, state.revision)
        """Versions undone at opening, from an entry that was not applied completely."""
        self._early_writes = EarlyWrites(engine)
        writer = KeyWriter(engine, self._write_early, pending_bytes_max)
        writer.restore_sizes(state.size, min(state.size, state.size_in_use))
        # Before its first entry a store has no cluster version, and so no stored sum, but it can have a few rows.
        writer.checksum = state.checksum if state.applied or state.is_checksum_whole else rows_checksum(engine)
        self._window_checksums: dict[bytes, int] = {}
        self.is_checksum_whole = state.is_checksum_whole or not state.applied
        """As in `StoreState`."""
        super().__init__(engine, writer, state, cluster, member)
        self._timings = engine.timings
        self._compaction_began = -1.0
        """Time on the engine's clock; below 0: no compaction has started since the store was opened."""
        self.on_commit: Callable[[dict[bytes, bytes | None]], None] | None = None
        """Called with the changes of each write, if set."""
        self._windows = AppliedBatches(engine)
        self._counts_revision = writer.keys.restore(engine)
        self.listings = Listings()
        origin = engine.get(ORIGIN_KEY) or b""
        self.origin = MemberId(int.from_bytes(origin[1:9], "big"))
        """The member that has built this store from the log, or has last verified it; unknown before version 0.4.

        It is a row, so every checkpoint has it, and no crash can part a copy from the name of its source."""
        self.kin = int.from_bytes(origin[9:], "big")
        """The `database_id` of a store that release 0.3 can have copied, which noted no origin; 0 once verified."""
        self.is_received = False
        """It has come as a snapshot, and is not verified yet; set by the owner."""
        self.is_unconfirmed = False
        """The store that this one has replaced can be its only witness, and differs or is not compared yet."""
        self._to_skip = rows_to_skip(engine)
        self.last_to_skip = last_index_of(self._to_skip)
        """The last entry that was skipped, or marked for that, when the store was opened; 0 if none."""
        self.lost = tuple(LOST.iter_unpack(engine.get(LOST_KEY) or b""))
        self.timeline, self.has_branched = _last_timeline(engine.get(LINEAGE_KEY))
        """The id of the timeline that the applied entries are in; `NO_TIMELINE` before version 0.4."""
        writer.writes_stubs, self.auth.notes_passwords = self.version >= V0_3, self.version >= V0_4

    @property
    def keys(self) -> KeyCount:
        return self._writer.keys

    @property
    def is_copy(self) -> bool:
        """Whether this store is a copy of another member's that is not verified yet."""
        return self.version >= V0_4 and (self.is_received or self.origin not in (NO_MEMBER, self._member))

    @property
    def is_doubted(self) -> bool:
        """Whether this is a copy that would only repeat a source against which another store speaks, or may."""
        return (self.is_unconfirmed or self.alarms.concerns(CORRUPT, NO_MEMBER)) and self.is_copy

    @property
    def is_corrupt(self) -> bool:
        """Whether its pairs are refused: for its own alarm, or because it `is_doubted`."""
        return self.alarms.concerns(CORRUPT, self._member) or self.is_doubted

    @property
    def last_batch(self) -> tuple[int, int]:
        """As `AppliedBatches.last_of` for this member."""
        return self._windows.last_of(self._member)

    def verified(self) -> None:
        """Record that this store is a witness of its own from now on."""
        self.write_between_entries(self._with_origin(self._member))
        self.is_received = False

    def note_source(self, member: MemberId) -> None:
        """Record from whom a copy without an origin has come, or it would be a witness when the version rises."""
        if self.origin == NO_MEMBER:
            self.write_between_entries(self._with_origin(member, self.engine.database_id()))

    def _with_origin(self, member: MemberId, kin: int = 0) -> dict[bytes, bytes | None]:
        self.origin, self.kin = member, kin
        return {ORIGIN_KEY: bytes((ORIGIN_FORMAT,)) + member.to_bytes(8, "big") + kin.to_bytes(8, "big")}

    @property
    def unix_ms(self) -> int:
        """As `StoreState.unix_ms`."""
        return self._stamps.unix_ms

    @property
    def highest_ms(self) -> int:
        """As `storage.mvcc.stamps.highest_ms`."""
        return self._stamps.highest_ms

    @property
    def clock_errors(self) -> bytes:
        """As `ClockCheck.errors`."""
        return self._stamps.clock_errors

    @property
    def doubts(self) -> int:
        """As `StoreState.doubts`."""
        return self._stamps.doubts

    @property
    def size(self) -> int:
        """Logical bytes allocated: the maximum of `size_in_use` since the last defragmentation."""
        return self._writer.size

    @property
    def size_in_use(self) -> int:
        """Logical bytes of the stored versions."""
        return self._writer.size_in_use

    @property
    def large_deletions(self) -> dict[int, int]:
        """As `KeyWriter.large_deletions`."""
        return self._writer.large_deletions

    def take_large_deletions(self) -> dict[int, int]:
        """Return and clear `large_deletions`, which has some. The last of them outlasts a restart."""
        taken, self._writer.large_deletions = self._writer.large_deletions, {}
        self.write_between_entries({LARGE_DELETION_KEY: LARGE_DELETION.pack(*max(taken.items()))})
        return taken

    @property
    def put_bytes(self) -> int:
        """Logical bytes of all puts since the store was opened."""
        return self._writer.put_bytes

    # --- apply -----------------------------------------------------------------------------------

    def apply(self, entry: Entry) -> BatchResults | None:
        """Apply one committed entry completely or not at all; skip it if the store already has it.

        Returns:
            The responses, if this member proposed the batch; otherwise None.

        Raises:
            Corruption | InvariantViolation: the entry cannot be applied, and the text names it. The store is unusable.
            DiskFailed: a disk error; the entry can be applied after it is fixed.
        """
        if entry.index <= self.applied:
            return None
        assert not self._writer.unwritten.changes, "a store is not used again after an entry has failed"
        began = self.clock()
        if entry.index != self.applied + 1:
            raise Corruption(f"entry {entry.index} follows entry {self.applied}: the log has a gap")
        applied = None
        try:
            self._stamps.begin_entry(entry, self.version, self.compacted)
            if entry.term != self.term:
                self._begin_term(entry)
            if self._to_skip and skip_row(entry)[0] in self._to_skip:
                self._skip_entry(entry)
            elif entry.kind == EntryKind.COMMANDS:
                applied = self._apply_commands(entry.data)
            elif entry.kind == EntryKind.LEASE_UPKEEP:
                self._apply_lease_upkeep(entry)
            elif entry.kind == EntryKind.CONFIGURATION:
                self._apply_configuration(entry)
            elif entry.kind != EntryKind.NOOP:
                raise Corruption("this build does not know what it is")
        except Exception as error:
            raise apply_error(entry, self.engine.classify_error(error)) from error
        self.applied = entry.index
        self._stamps.end_entry(self.revision)
        self._commit(began)
        return applied

    def _begin_term(self, entry: Entry) -> None:
        if self.version >= V0_4:
            # The term of a founding, an upgrade or a restore is not noted yet, and its last entry stands for it.
            terms = terms_of(self.engine, self.term) or with_term(b"", LogPosition(self.term, self.applied))
            self._writer.unwritten.changes[TERMS_KEY] = with_term(terms, entry.position)
        self._set_term(entry.term)

    def _skip_entry(self, entry: Entry) -> None:
        changes = self._writer.unwritten.changes
        row_key, _ = skip_row(entry)
        self._to_skip.remove(row_key)
        changes[row_key] = None
        changes.update([skip_row(entry._replace(term=Term(0)))])  # fits no entry, but tells the backup of its gap
        origin = origin_of(entry)
        if origin is not None:
            self._windows.admit(origin, changes)

    def _apply_commands(self, data: bytes) -> BatchResults | None:
        origin, kinds_and_bodies = decode_kinds_and_bodies(data)
        if not self._windows.admit(origin, self._writer.unwritten.changes):
            self._note_member_hashes(kinds_and_bodies)
            return None
        encode = origin.member == self._member
        results = self._run(origin, kinds_and_bodies, encode=encode)
        postponed = tuple(self._postponed)
        assert encode or not postponed, "only the proposer makes responses"
        self._postponed.clear()
        return BatchResults(origin, tuple(results), postponed) if encode else None

    def begin_gap(self, revision: int) -> None:
        """Record that writes after the last entry can be lost, because the store is restored to go on at `revision`."""
        self._stamps.begin_gap(revision)
        self._commit(self.clock())

    def defragmented(self) -> None:
        """Record that the engine was rewritten, so `size` falls to `size_in_use`."""
        self._writer.defragmented()
        self.write_between_entries({})

    def correct_size(self, excess_bytes: int) -> None:
        """Take off what a scrub has found counted too much; or add, if that is negative."""
        self._writer.restore_sizes(self.size - excess_bytes, max(0, self.size_in_use - excess_bytes))
        self.write_between_entries({})

    def complete_checksum(self, missing: int) -> None:
        """Add what a scrub has found beyond a checksum that was not whole."""
        self._writer.checksum += missing
        self.is_checksum_whole = True
        self.write_between_entries({})

    def _apply_configuration(self, entry: Entry) -> None:
        version = cluster_version_of(entry.data)
        if self.version < V0_4 <= version.number:
            self.auth.changed = True  # the gateway must end the tokens that were logged in plain text
            self._stamps.note_rise()
        self.version = version.number
        self._writer.writes_stubs, self.auth.notes_passwords = self.version >= V0_3, self.version >= V0_4
        self._writer.unwritten.changes[VERSION_KEY] = pack_cluster_version(version)
        if lineage := packed_lineage_in(entry.data):
            is_new = lineage != self.engine.get(LINEAGE_KEY)
            self.auth.changed |= is_new  # the gateway must know `has_branched`
            *parents, last = unpack_lineage(lineage)
            if last.id != self.timeline and last.origin == TimelineOrigin.RECOVERY and not self.follows:
                self._skip_lost_revisions(last, parents[-1].unix_ms)
            if is_new and last.origin in (TimelineOrigin.RECOVERY, TimelineOrigin.FORCE):
                self._stamps.begin_gap(self.revision)
            self._writer.unwritten.changes[LINEAGE_KEY] = lineage
            self.timeline, self.has_branched = _last_timeline(lineage)
        if self.version >= V0_4 and self.origin == NO_MEMBER:
            kin = self.engine.database_id() if self.revision > 1 else 0
            self._writer.unwritten.changes.update(self._with_origin(self._member, kin))

    def _skip_lost_revisions(self, recovery: Timeline, parent_ms: int) -> None:
        """Otherwise a watch would resume in another history, and new locks would get the tokens of lost ones."""
        shared = max(self.revision - recovery.open_revisions, 1)
        self.revision += skipped_revisions(recovery, parent_ms)
        self.lost = (*self.lost, (shared, self.revision))
        self._writer.unwritten.changes[LOST_KEY] = b"".join([LOST.pack(*each) for each in self.lost])

    def _apply_lease_upkeep(self, entry: Entry) -> None:
        """Apply lease expiries only if a leader proposed them in its own term, because no other clock can end a
        lease.
        """
        upkeep = decode_upkeep(entry.data)
        if upkeep.term != entry.term or self.follows:
            self.counters["lease_upkeeps_ignored"] += 1
            return
        for lease, granted, remaining_ms in upkeep.recorded:
            self.leases.record_remaining(lease, granted, remaining_ms)
        self.revision = self.leases.expire(upkeep.expired, self.revision, self.engine)
        self._stamps.attribute(self.revision, is_expiry=True)

    def _commit(self, began: float) -> None:
        """Write all changes of an entry with the store's state. `began`: when apply started, on the engine's clock."""
        writer = self._writer
        unwritten = writer.unwritten
        assert writer.main <= self.revision or not writer.sub, "an opening would undo versions above the revision"
        if self.revision - self._counts_revision >= COUNTS_SAVED_EVERY_REVISIONS:
            unwritten.changes.update(self._rows_of_counts())
        writer.checksum += unversioned_checksum(self.engine, unwritten.changes, self._window_checksums)
        unwritten.changes[STATE_KEY] = pack_state(self.state())
        made = self.clock()
        self.engine.write(unwritten.changes.items())
        if self._early_writes.has_replaced_rows:
            self._early_writes.entry_completed()
        written = self.clock()
        note = self._timings.entries.append
        note(written - began)
        note(written - made)
        if self.on_commit is not None:
            self.on_commit(unwritten.changes)
        unwritten.clear()
        writer.trim_cache()
        writer.keys.split_large_blocks(self.engine)

    def write_between_entries(self, changes: dict[bytes, bytes | None]) -> None:
        """Write rows with the state and its checksum. The caller has counted those that are versions of keys."""
        assert not self._writer.unwritten.changes, "the state would count changes that are not written with it"
        self._writer.checksum += unversioned_checksum(self.engine, changes, self._window_checksums)
        changes[STATE_KEY] = pack_state(self.state())
        self.engine.write(changes.items())

    def _write_early(self) -> None:
        """Write the versions and directories made so far, which limits the memory that one entry needs."""
        changes = self._writer.unwritten.take(EARLY_TABLES)
        self._writer.checksum += unversioned_checksum(self.engine, changes, self._window_checksums)
        self._early_writes.write(changes, self.applied)
        if self.on_commit is not None:
            self.on_commit(changes)

    def state(self) -> StoreState:
        """Return the state that is written with every entry."""
        writer, has_checksum = self._writer, self.version >= V0_4
        return StoreState(
            self.applied,
            self.term,
            Revision(self.revision),
            Revision(self.compacted),
            Revision(self.finished),
            Revision(self.cursor),
            writer.size,
            writer.size_in_use,
            self._stamps.unix_ms,
            self._stamps.doubts,
            writer.checksum & CHECKSUM_MASK if has_checksum else 0,
            has_checksum and self.is_checksum_whole,
        )

    # --- compaction ------------------------------------------------------------------------------

    def compact_step(self, rows: int, needed: int | None = None) -> list[PendingPhysicalCompaction]:
        """Free the space of up to about `rows` revisions; return the physical compactions that are now complete.

        The state at revision `needed` and all later ones stay readable.
        """
        assert self.compacting, "nothing is left to compact"
        began = self.clock()
        if self._compaction_began < 0:
            self._compaction_began = began
        step = compaction_slice(
            self.engine, self.cursor, self.compacted, rows, self.compacted if needed is None else needed
        )
        assert self.cursor <= step.cursor <= self.compacted + 1, "the walk goes forward, and ends at its target"
        self.cursor = step.cursor
        self._writer.count_freed(step.freed_bytes)
        self._writer.checksum -= step.checksum
        self.counters["compacted_revisions"] += step.freed_revisions
        if step.cursor > self.compacted:
            self.finished = self.compacted
            # Not the revision after it: the next walk must still delete the tombstones of this one.
            self.cursor = max(self.compacted, 0)
        if self._counts_revision < self.compacted:
            # The log now has gaps up to here, so older counts could not be updated from it.
            step.changes.update(self._rows_of_counts())
        self.write_between_entries(step.changes | self.keys.count_compacted(step.history_bytes))
        ended_at = self.clock()
        self._timings.note(COMPACTION_PAUSE_MS, (ended_at - began) * 1000)
        if not self.compacting:
            self._timings.note(COMPACTION_MS, (ended_at - self._compaction_began) * 1000)
            self._compaction_began = -1.0
        ended = [compaction for compaction in self.pending_compactions if compaction.revision <= self.finished]
        self.pending_compactions = [
            compaction for compaction in self.pending_compactions if compaction.revision > self.finished
        ]
        return ended

    # --- counts ----------------------------------------------------------------------------------

    def save_counts(self) -> None:
        """Write the key counts, so that the store opens faster."""
        if self._counts_revision != self.revision:
            self.write_between_entries(self._rows_of_counts())

    def _rows_of_counts(self) -> dict[bytes, bytes | None]:
        self._counts_revision = self.revision
        return self.keys.rows_to_save(self.revision) | self.keys.row_of_bytes(self.revision)

    def check_invariants(self) -> None:
        """Assert the invariants that hold between entries."""
        assert not self._writer.unwritten.changes, "everything is written between entries"
        assert self.finished <= self.compacted <= self.revision, "no compaction is finished before it is requested"
        assert 0 <= self.size_in_use <= self.size, "sizes are not negative"
        assert unpack_state(self.engine.get(STATE_KEY)) == self.state(), "the stored state is current"
        if self.auth.users or self.auth.roles:
            self.auth.check(self.engine)


def open_store(engine: Engine, cluster: ClusterId, member: MemberId) -> MvccStore:
    """Return the store in `engine`.

    Raises:
        StoreDamaged: a row cannot be read, or not be decoded.
        DiskFailed: the store is not at fault.
    """
    with decoding(engine):
        return MvccStore(engine, cluster, member)
