"""The applier actor over RocksDB in a real directory: messages in, effects out."""

import itertools
import os
import random
import shutil
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any
from zlib import crc32

import pytest
from memory_faults import set_bit_after

from actors.applier.actor import ApplierActor
from actors.applier.damage import UNAGREED_FILE, UNDECIDED_FILE
from actors.applier.maintenance import BACKGROUND_ATTEMPTS
from actors.applier.reports import REPORT_DELAY_MS, REPORT_ENTRIES
from actors.runtime.actor import Source
from actors.runtime.effects import Effect, Halt, Log, RunInBackground, Send, SpawnHelper
from commands.snapshot import copy_store
from config.cluster import ClusterConfig, LimitsConfig, StorageConfig
from config.node import NodeConfig
from protocol.commands import CommandKind, Origin, ReadKind, encode_batch
from protocol.entries import Entry, EntryKind, LogMark, with_time
from protocol.errors import Corruption, ErrorCode
from protocol.message import Message
from protocol.messages.gateway_applier import (
    AuthChanged,
    CallAnswered,
    CommandsApplied,
    DropExport,
    ExportClosed,
    ExportFailed,
    ExportSnapshot,
    ReadsServed,
    StoreCompared,
    StoreProgressed,
    StoreWasWrong,
)
from protocol.messages.lifecycle import ActorStarted, HelperEnded, StopActor
from protocol.messages.raft_applier import (
    ApplyEntries,
    BuildSnapshot,
    CheckpointDamaged,
    DropSnapshot,
    EntriesApplied,
    FlushStore,
    InstallSnapshot,
    OpenStore,
    RecheckStore,
    ScrubStore,
    ServeReads,
    SnapshotBuilt,
    SnapshotInstalled,
    StoreDamageFound,
    StoreFlushed,
    StoreOpened,
    StoreRechecked,
    StoreScrubbed,
)
from protocol.node import NodeIdentity
from protocol.protobuf.rpc_pb2 import (
    NOSPACE,
    AlarmRequest,
    AlarmType,
    CompactionRequest,
    CompactionResponse,
    DefragmentRequest,
    DeleteRangeRequest,
    HashKVRequest,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    StatusResponse,
)
from protocol.types import ClusterId, Incarnation, Index, LeaseId, MemberId, Millis, StoreId, Term
from protocol.versions import V0_4
from raft.configuration import Configuration
from storage.engine.checkpoint import manifest_of
from storage.engine.disk import PosixDisk
from storage.engine.engine import APPLY, COMMIT, RANGE, RANGE_REFUSED, SLICE_ROWS
from storage.engine.rocksdb import RocksEngine
from storage.mvcc.checksum import rows_checksum
from storage.mvcc.records import (
    AUTH_KEY,
    COUNTS_KEY,
    KV,
    LINEAGE_KEY,
    ROLE,
    STATE_KEY,
    USER,
    lease_key,
    pack_state,
    unpack_state,
)
from storage.snapshot_dirs import STORE_DIR, snapshot_path
from testing.simulator.storage.store_driver import has_right_checksum

MEMBER = MemberId(0xA1)
OTHER = MemberId(0xB2)
GATEWAY = Incarnation(3)
RAFT = Source("raft")
CONFIG = ClusterConfig(
    nodes=(NodeConfig(name="n1", client="127.0.0.1:1", peer="127.0.0.1:2", zmq="127.0.0.1:3"),),
    limits=LimitsConfig(max_response_bytes=1 << 20),
)
NO_MARK = LogMark(Index(0), Term(0), b"", "")


class Node:
    """An applier, with what the actor loop does for it."""

    def __init__(self, root: Path, *, scrubs: bool = False) -> None:
        self.root = root
        self._open_checkpoint = partial(RocksEngine, root, config=StorageConfig(), read_only=True) if scrubs else None
        self.now = Millis(1000)
        self.index = 0
        self.batch_number = 0
        self.background: list[RunInBackground] = []
        self.actor = self._make()

    def _make(self) -> ApplierActor:
        identity = NodeIdentity(ClusterId(7), MEMBER, "n1", StoreId(1), Incarnation(1), ())
        actor = ApplierActor(
            identity,
            PosixDisk(self.root),
            self._open_engine,
            CONFIG,
            open_checkpoint=self._open_checkpoint,
            unix_ms=lambda: self.now,
        )
        assert actor.start(self.now) == []
        return actor

    def _open_engine(self, path: str) -> RocksEngine:
        engine = RocksEngine(self.root, path, StorageConfig())
        engine.timings.clock = itertools.count(1.0, 1e-9).__next__  # a busy machine ends no slice
        return engine

    def open(self, mark: LogMark = NO_MARK) -> list[Effect]:
        effects = self.turn(OpenStore(mark=mark))
        opened = sent(effects, StoreOpened)
        self.index = opened[0].applied if opened else 0
        return effects

    def restart(self, mark: LogMark = NO_MARK) -> list[Effect]:
        """Stop, and open the same directory with a new incarnation."""
        self.stop()
        self.actor = self._make()
        return self.open(mark)

    def stop(self) -> list[Effect]:
        return self.turn(StopActor())

    def turn(self, *messages: Message, source: Source = RAFT) -> list[Effect]:
        effects: list[Effect] = []
        for message in messages:
            effects += self.actor.handle(message, source, self.now)
        effects += self.actor.end_turn(self.now)
        self.actor.check_invariants()
        self.background += [effect for effect in effects if isinstance(effect, RunInBackground)]
        return effects

    def run_background(self) -> list[Effect]:
        """Run the oldest background job and handle its result."""
        return self.turn(self.background.pop(0).job())

    def work(self) -> list[Effect]:
        """Call `wake` until its deadline is in the future."""
        effects: list[Effect] = []
        for _ in range(100_000):
            if self.actor.deadline is None or self.actor.deadline > self.now:
                return effects
            effects += self.actor.wake(self.now) + self.actor.end_turn(self.now)
        raise AssertionError("the deadline stays in the past")

    def commands(self, *flat: Any, member: MemberId = MEMBER, batch_number: int = 0) -> Entry:
        self.index += 1
        self.batch_number += 1
        origin = Origin(member, GATEWAY, batch_number or self.batch_number)
        return Entry(Term(2), Index(self.index), EntryKind.COMMANDS, encode_batch(origin, flat))

    def puts(self, *keys: bytes, member: MemberId = MEMBER) -> Entry:
        flat: list[Any] = []
        for key in keys:
            flat += [CommandKind.PUT, PutRequest(key=key, value=b"v").SerializeToString()]
        return self.commands(*flat, member=member)

    def apply(self, *entries: Entry) -> list[Effect]:
        return self.turn(ApplyEntries(entries=entries, commit=Index(self.index)))

    def read(self, *flat: Any, batch_number: int = 9) -> list[Effect]:
        return self.turn(
            ServeReads(batch_number=batch_number, data=encode_batch(Origin(MEMBER, GATEWAY, batch_number), flat))
        )


def sent(effects: list[Effect], kind: type) -> list[Any]:
    return [effect.message for effect in effects if isinstance(effect, Send) and isinstance(effect.message, kind)]


def range_of(key: bytes, range_end: bytes = b"", **fields: Any) -> bytes:
    return RangeRequest(key=key, range_end=range_end, **fields).SerializeToString()


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    node = Node(tmp_path)
    node.open()
    yield node
    node.stop()


def test_open_reports_index_and_revision_to_raft_and_gateway(tmp_path: Path) -> None:
    node = Node(tmp_path)
    effects = node.open()
    assert sent(effects, StoreOpened) == [StoreOpened(applied=Index(0), revision=1)]
    assert sent(effects, StoreProgressed)[0].compacted == -1
    node.stop()


def test_own_batch_is_answered_with_headers(node: Node) -> None:
    entry = node.puts(b"a", b"b")
    (answer,) = sent(node.apply(entry), CommandsApplied)
    assert answer.crc == crc32(entry.data), "without it, a gateway takes any result with its number"
    assert (answer.incarnation, answer.batch_number, answer.applied, answer.revision) == (GATEWAY, 1, 1, 3)
    first, second = (PutResponse.FromString(body) for _, body in answer.results)
    assert (first.header.cluster_id, first.header.member_id, first.header.raft_term) == (7, MEMBER, 2)
    assert (first.header.revision, second.header.revision) == (2, 3)
    assert CommandsApplied.model_validate(answer.model_dump()) == answer


def test_batch_of_another_member_is_applied_without_answer(node: Node) -> None:
    """The other member's applier answers it."""
    effects = node.apply(node.puts(b"a", member=OTHER))
    assert sent(effects, CommandsApplied) == []
    assert node.actor.store is not None
    assert node.actor.store.revision == 2


def test_entry_that_cannot_be_applied_halts_the_node_fatally(tmp_path: Path) -> None:
    """A restart would fail on the same entry. The reason names the entry and the remedies."""
    node = Node(tmp_path)
    node.open()
    halt = node.apply(Entry(Term(2), Index(1), 99, b"abc"))[-1]
    assert isinstance(halt, Halt)
    assert halt.fatal
    assert (
        "entry 1 (kind 99, 3 bytes) cannot be applied: Corruption: this build does not know what it is" in halt.reason
    )
    assert "update this member" in halt.reason
    assert "actd skip-entry" in halt.reason


@pytest.mark.sources
def test_memory_error_is_raised_and_entry_applied_after_restart(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_arguments: object) -> None:
        raise MemoryError

    entry = node.puts(b"a")
    with monkeypatch.context() as patched:
        patched.setattr("storage.mvcc.store.decode_kinds_and_bodies", fail)
        with pytest.raises(MemoryError):
            node.apply(entry)
    assert sent(node.restart(), StoreOpened) == [StoreOpened(applied=Index(0), revision=1)]
    (answer,) = sent(node.turn(ApplyEntries(entries=(entry,), commit=entry.index)), CommandsApplied)
    assert (answer.applied, answer.revision, answer.results[0][0]) == (1, 2, ErrorCode.OK)


def test_repeated_batch_only_advances_the_applied_index(node: Node) -> None:
    """A batch with the same member, incarnation and number changes nothing and is not answered."""
    put = [CommandKind.PUT, PutRequest(key=b"a").SerializeToString()]
    node.apply(node.commands(*put, batch_number=5))
    node.now = Millis(node.now + REPORT_DELAY_MS)
    effects = node.apply(node.commands(*put, batch_number=5))
    assert sent(effects, CommandsApplied) == []
    assert sent(effects, EntriesApplied) == [EntriesApplied(applied=Index(2))]
    assert node.actor.store is not None
    assert node.actor.store.revision == 2


def test_two_apply_messages_in_one_turn_give_one_report(node: Node) -> None:
    one, two = node.puts(b"a"), node.puts(b"b")
    effects = node.turn(ApplyEntries(entries=(one,), commit=Index(2)), ApplyEntries(entries=(two,), commit=Index(2)))
    assert sent(effects, EntriesApplied) == [EntriesApplied(applied=Index(2))]
    assert sent(node.turn(), EntriesApplied) == []


def test_noop_and_configuration_entries_only_advance_the_applied_index(node: Node) -> None:
    node.index += 2
    effects = node.apply(
        Entry(Term(1), Index(1), EntryKind.NOOP, b""),
        Entry(Term(1), Index(2), EntryKind.CONFIGURATION, Configuration((MemberId(1),)).encode()),
    )
    assert sent(effects, CommandsApplied) == []
    assert node.actor.store is not None
    assert (node.actor.store.applied, node.actor.store.revision) == (2, 1)


@pytest.mark.parametrize(
    "entry",
    [
        Entry(Term(1), Index(1), 77, b""),
        Entry(Term(1), Index(1), EntryKind.COMMANDS, b"garbage"),
        Entry(Term(1), Index(1), EntryKind.COMMANDS, encode_batch(Origin(MEMBER, GATEWAY, 1), [99, b""])),
        Entry(Term(1), Index(5), EntryKind.NOOP, b""),
    ],
    ids=["entry kind", "batch", "command kind", "gap"],
)
def test_unknown_entry_halts_the_node(node: Node, entry: Entry) -> None:
    """If it were skipped, the members' stores would differ."""
    effects = node.apply(entry)
    (halt,) = [effect for effect in effects if isinstance(effect, Halt)]
    assert halt.failed
    assert halt.fatal
    assert node.turn(FlushStore()) == []
    node.actor.store.engine.close()  # type: ignore[union-attr]


def test_short_reads_are_answered_in_one_message_by_position(node: Node) -> None:
    node.apply(node.puts(b"a", b"b"))
    effects = node.read(
        ReadKind.RANGE, range_of(b"a"),
        ReadKind.RANGE, range_of(b"a", revision=9),
        ReadKind.BARRIER, b"",
        ReadKind.RANGE, b"\xff\xff",
        ReadKind.STATUS, b"",
    )  # fmt: skip
    (served,) = sent(effects, ReadsServed)
    assert (served.incarnation, served.batch_number, served.revision) == (GATEWAY, 9, 3)
    codes = [(position, code) for position, (code, _) in enumerate(served.results)]
    assert codes == [
        (0, ErrorCode.OK), (1, ErrorCode.FUTURE_REVISION), (2, ErrorCode.OK), (3, ErrorCode.MALFORMED), (4, 0)
    ]  # fmt: skip
    assert RangeResponse.FromString(served.results[0][1]).kvs[0].value == b"v"
    status = StatusResponse.FromString(served.results[4][1])
    assert (status.raftIndex, status.raftAppliedIndex, status.raftTerm, status.version) == (1, 1, 2, "3.7.5")


def test_read_before_the_store_is_open_returns_unhealthy(tmp_path: Path) -> None:
    """Clients retry after this error."""
    node = Node(tmp_path)
    (served,) = sent(node.read(ReadKind.RANGE, range_of(b"a")), ReadsServed)
    assert served.results == ((ErrorCode.UNHEALTHY, b""),)


def test_long_read_returns_a_consistent_snapshot_while_writes_go_on(node: Node) -> None:
    """A range over several slices does not contain later writes, and short reads are answered before it."""
    keys = [b"%06d" % number for number in range(8 * SLICE_ROWS)]
    node.apply(node.puts(*keys[:1000]), node.puts(*keys[1000:]))
    (served,) = sent(node.read(ReadKind.RANGE, range_of(b"\x00", b"\x00")), ReadsServed)
    assert served.results == ((ErrorCode.PENDING, b""),)
    assert node.actor.deadline <= node.now
    node.apply(node.puts(b"000000a", b"zzz"))
    _, late = sent(node.read(ReadKind.RANGE, range_of(b"zzz")) + node.work(), ReadsServed | CallAnswered)
    response = RangeResponse.FromString(late.body)
    assert [pair.key for pair in response.kvs] == keys
    assert (response.count, response.header.revision) == (len(keys), len(keys) + 1)


def test_count_of_a_long_page_ignores_later_writes(node: Node) -> None:
    """The count belongs to the revision at which the read began."""
    keys = [b"%06d" % number for number in range(3 * SLICE_ROWS)]
    node.apply(node.puts(*keys[:1000]), node.puts(*keys[1000:]))
    limit = 2 * SLICE_ROWS
    node.read(ReadKind.RANGE, range_of(b"\x00", b"\x00", limit=limit))
    node.apply(node.puts(b"000000a", b"zzz"))
    (late,) = sent(node.work(), CallAnswered)
    response = RangeResponse.FromString(late.body)
    assert [pair.key for pair in response.kvs] == keys[:limit]
    assert (response.count, response.more) == (len(keys), True)


def test_answer_over_max_response_bytes_is_refused(node: Node) -> None:
    big = PutRequest(key=b"a", value=b"x" * 700_000), PutRequest(key=b"b", value=b"x" * 700_000)
    node.apply(node.commands(*[part for put in big for part in (CommandKind.PUT, put.SerializeToString())]))
    (late,) = sent(node.read(ReadKind.RANGE, range_of(b"a", b"z")) + node.work(), CallAnswered)
    assert late.code == ErrorCode.RESPONSE_TOO_LARGE


def test_physical_compaction_is_answered_after_the_last_slice(node: Node) -> None:
    """The first answer is PENDING; the final answer follows when the space is free."""
    for _ in range(3):
        node.apply(node.puts(*[b"%04d" % number for number in range(SLICE_ROWS)]))
    body = CompactionRequest(revision=1200, physical=True).SerializeToString()
    (answer,) = sent(node.apply(node.commands(CommandKind.COMPACT, body)), CommandsApplied)
    assert answer.results == ((ErrorCode.PENDING, b""),)
    assert node.actor.deadline <= node.now
    (late,) = sent(node.work(), CallAnswered)
    assert (late.ticket, late.code) == ((GATEWAY, 4, 0), ErrorCode.OK)
    assert CompactionResponse.FromString(late.body).header.revision == 1501
    assert node.actor.store is not None
    assert not node.actor.store.compacting


def test_compaction_waits_for_reads_at_older_revisions(node: Node) -> None:
    """A long read at an old revision is complete although that revision is compacted meanwhile."""
    keys = [b"%06d" % number for number in range(3 * SLICE_ROWS)]
    node.apply(node.puts(*keys[:1000]), node.puts(*keys[1000:]))
    old_revision = len(keys) + 1
    node.apply(node.puts(*keys[:1000]), node.puts(*keys[1000:]))
    node.read(ReadKind.RANGE, range_of(b"\x00", b"\x00", revision=old_revision))
    compaction = CompactionRequest(revision=2 * len(keys) + 1).SerializeToString()
    node.apply(node.commands(CommandKind.COMPACT, compaction))
    (late,) = sent(node.work(), CallAnswered)
    response = RangeResponse.FromString(late.body)
    assert [pair.mod_revision for pair in response.kvs] == list(range(2, old_revision + 1))
    assert node.actor.store is not None
    assert not node.actor.store.compacting


def test_flush_reports_the_index_applied_before_it_began(node: Node) -> None:
    node.apply(node.puts(b"a"))
    node.turn(FlushStore())
    node.apply(node.puts(b"b"))
    assert sent(node.run_background(), StoreFlushed) == [StoreFlushed(durable=Index(1))]


def test_snapshot_opens_as_a_store_at_its_index(node: Node) -> None:
    node.apply(node.puts(b"a"), node.puts(b"b"))
    node.turn(BuildSnapshot(name="s1"))
    node.apply(node.puts(b"c"))
    (built,) = sent(node.run_background(), SnapshotBuilt)
    assert (built.name, built.index, built.term) == ("s1", 2, 2)
    engine = RocksEngine(node.root, "snapshots/s1", StorageConfig(), read_only=True)
    assert (engine.get(b"kb") is None, engine.get(b"kc") is None) == (False, True)
    engine.close()
    node.turn(DropSnapshot(name="s1"))
    node.run_background()
    assert not (node.root / "snapshots" / "s1").exists()


def test_checkpoint_that_is_always_overtaken_ends_while_the_writes_wait(node: Node) -> None:
    node.turn(BuildSnapshot(name="s1"))
    built: list[SnapshotBuilt] = []
    for _ in range(BACKGROUND_ATTEMPTS):
        assert not built
        node.apply(node.puts(b"a"))
        node.actor.store.engine.flush()
        built += sent(node.run_background(), SnapshotBuilt)
    with closing(RocksEngine(node.root, "snapshots/s1", StorageConfig(), read_only=True)) as engine:
        assert [each.index for each in built] == [unpack_state(engine.get(STATE_KEY)).applied] == [node.index]
    assert not node.background


EXPORTER_STARTED = ActorStarted(actor="snapshot_exporter", incarnation=Incarnation(9))
EXPORT_ENDS = [
    DropExport(name="export-1"),
    ActorStarted(actor="gateway", incarnation=Incarnation(10)),
    HelperEnded(helper="snapshot_exporter", failure="killed"),
]


@pytest.mark.parametrize("end", EXPORT_ENDS, ids=lambda end: end.kind)
@pytest.mark.parametrize("is_built", [False, True])
def test_ended_export_leaves_no_checkpoint_and_no_helper(node: Node, end: Message, is_built: bool) -> None:
    export = ExportSnapshot(name="export-1", pieces=1)
    assert SpawnHelper("snapshot_exporter") in node.turn(export, EXPORTER_STARTED)
    if is_built:
        assert sent(node.run_background(), ExportSnapshot) == [export]
    effects = node.turn(end)
    if sent(effects, DropExport):
        effects += node.turn(ExportClosed(name="export-1"))
    while node.background:
        effects += node.run_background()
    assert list((node.root / "snapshots").iterdir()) == []
    assert len(sent(effects, ExportFailed if isinstance(end, HelperEnded) else StopActor)) == 1
    assert SpawnHelper("snapshot_exporter") in node.turn(ExportSnapshot(name="export-2", pieces=1))


@pytest.mark.parametrize(
    "release",
    [ExportClosed(name="export-1"), HelperEnded(helper="snapshot_exporter", failure=""), EXPORTER_STARTED],
    ids=lambda release: release.kind,
)
def test_checkpoint_of_a_cancelled_export_stays_while_the_helper_can_open_it(node: Node, release: Message) -> None:
    """Opening creates the directory and a file, which stayed if the deletion came first."""
    node.turn(ExportSnapshot(name="export-1", pieces=1), EXPORTER_STARTED)
    node.run_background()
    node.turn(DropExport(name="export-1"))
    assert not node.background
    node.turn(release)
    node.run_background()
    assert list((node.root / "snapshots").iterdir()) == []


def test_exports_share_one_helper_and_wait_for_its_start(node: Node) -> None:
    exports = [ExportSnapshot(name=f"export-{number}", pieces=1) for number in (1, 2)]
    assert node.turn(*exports).count(SpawnHelper("snapshot_exporter")) == 1
    assert not sent(node.run_background() + node.run_background(), ExportSnapshot)
    assert sent(node.turn(EXPORTER_STARTED), ExportSnapshot) == exports
    assert not sent(node.turn(DropExport(name="export-1")), StopActor)


def test_failed_snapshot_is_reported_without_index(node: Node) -> None:
    (node.root / "snapshots").write_text("a file, not a directory")
    node.turn(BuildSnapshot(name="s1"))
    effects = node.run_background()
    assert sent(effects, SnapshotBuilt)[0].index is None
    assert [effect.event for effect in effects if isinstance(effect, Log)] == ["snapshot_failed"]
    assert sent(node.apply(node.puts(b"a")), CommandsApplied)
    (node.root / "snapshots").unlink()


def stage_snapshot(node: Node, tmp_path: Path, stage: str) -> Index:
    """Build a snapshot on another node and move it to this node's stage directory, as the snapshot receiver does."""
    donor = Node(tmp_path / "donor")
    donor.root.mkdir()
    donor.open()
    donor.apply(*[donor.puts(b"donor%d" % number, member=OTHER) for number in range(5)])
    donor.turn(BuildSnapshot(name="s"))
    donor.run_background()
    (node.root / "stage").mkdir(exist_ok=True)
    (donor.root / "snapshots" / "s").rename(node.root / "stage" / stage)
    donor.stop()
    return Index(donor.index)


def test_install_replaces_the_store_with_the_snapshot(node: Node, tmp_path: Path) -> None:
    node.apply(node.puts(*[b"%06d" % number for number in range(2 * SLICE_ROWS)]))
    node.read(ReadKind.RANGE, range_of(b"\x00", b"\x00"))
    index = stage_snapshot(node, tmp_path, "t9")
    effects = node.turn(InstallSnapshot(stage="t9", index=index, term=Term(2)))
    assert [late.code for late in sent(effects, CallAnswered)] == [ErrorCode.LEADER_CHANGED]
    assert sent(effects, SnapshotInstalled) == [SnapshotInstalled(index=index, revision=6)]
    assert sent(effects, StoreProgressed)[0].applied == index
    assert not (node.root / "stage" / "t9").exists()
    node.work()
    (served,) = sent(node.read(ReadKind.RANGE, range_of(b"\x00", b"\x00")), ReadsServed)
    assert RangeResponse.FromString(served.results[0][1]).count == 5


@pytest.mark.parametrize("is_contradicted", [False, True])
def test_install_marks_a_store_that_a_leader_has_contradicted(
    node: Node, tmp_path: Path, *, is_contradicted: bool
) -> None:
    index = stage_snapshot(node, tmp_path, "t9")
    node.turn(InstallSnapshot(stage="t9", index=index, term=Term(2), is_contradicted=is_contradicted))
    assert (node.root / "damaged.1" / "unshared.json").exists() == is_contradicted


def test_install_waits_for_a_running_flush(node: Node, tmp_path: Path) -> None:
    """The engine is not closed during a background job. Messages that arrive after the install are handled after it."""
    node.apply(node.puts(b"a"))
    node.turn(FlushStore())
    index = stage_snapshot(node, tmp_path, "t9")
    node.index = index
    behind = node.puts(b"behind")
    assert node.turn(InstallSnapshot(stage="t9", index=index, term=Term(2))) == []
    assert node.apply(behind) == []
    node.now = Millis(node.now + REPORT_DELAY_MS)
    effects = node.run_background()
    kinds = [type(effect.message).__name__ for effect in effects if isinstance(effect, Send)]
    updates = ["StoreProgressed", "AuthChanged"]
    assert kinds == ["StoreFlushed", "SnapshotInstalled", *updates, "CommandsApplied", "EntriesApplied"]


@pytest.mark.parametrize("step", ["staged", "old store partly removed", "store replaced"])
def test_open_finishes_an_interrupted_install(node: Node, tmp_path: Path, step: str) -> None:
    """The node can crash at any step after the mark is durable; the snapshot then becomes the store."""
    node.apply(node.puts(b"mine"))
    node.stop()
    index = stage_snapshot(node, tmp_path, "t9")
    if step == "old store partly removed":
        (node.root / "store" / "CURRENT").unlink()
    if step == "store replaced":
        (node.root / "store").rename(tmp_path / "gone")
        (node.root / "stage" / "t9").rename(node.root / "store")
    (node.root / "stage" / "other.partial").mkdir()
    node.actor = node._make()
    opened = sent(node.open(LogMark(index, Term(2), b"", "t9")), StoreOpened)
    assert opened == [StoreOpened(applied=index, revision=6)]
    assert list((node.root / "stage").iterdir()) == []


def test_open_deletes_staged_snapshot_without_a_mark(node: Node, tmp_path: Path) -> None:
    """Without a durable mark the snapshot must not replace the store."""
    node.apply(node.puts(b"mine"))
    stage_snapshot(node, tmp_path, "t9")
    (node.root / "snapshots" / "stale").mkdir(parents=True)
    effects = node.restart()
    assert sent(effects, StoreOpened) == [StoreOpened(applied=Index(1), revision=2)]
    assert list((node.root / "stage").iterdir()) == []
    assert list((node.root / "snapshots").iterdir()) == []


def test_install_of_a_missing_stage_halts_the_node_fatally(node: Node) -> None:
    """The log's mark requires the snapshot."""
    effects = node.turn(InstallSnapshot(stage="missing", index=Index(3), term=Term(1)))
    assert [effect.fatal for effect in effects if isinstance(effect, Halt)] == [True]
    node.actor.store.engine.close()  # type: ignore[union-attr]


def test_progress_is_reported_at_most_once_a_second(node: Node) -> None:
    node.now = Millis(node.now + 1000)
    assert len(sent(node.apply(node.puts(b"a")), StoreProgressed)) == 1
    assert sent(node.apply(node.puts(b"b")), StoreProgressed) == []
    assert node.actor.deadline == node.now + REPORT_DELAY_MS
    node.now = Millis(node.now + REPORT_DELAY_MS)
    node.actor.end_turn(node.now)
    assert node.actor.deadline == node.now - REPORT_DELAY_MS + 1000
    node.now = Millis(node.now + 1000)
    effects = node.actor.wake(node.now) + node.actor.end_turn(node.now)
    assert [message.applied for message in sent(effects, StoreProgressed)] == [2]
    assert node.actor.deadline is None


def test_new_gateway_receives_the_stores_progress(node: Node) -> None:
    """A restarted gateway needs it before it serves clients."""
    assert len(sent(node.turn(ActorStarted(actor="gateway", incarnation=Incarnation(9))), StoreProgressed)) == 1
    assert sent(node.turn(ActorStarted(actor="wal", incarnation=Incarnation(9))), StoreProgressed) == []


def test_stop_flushes_the_store(node: Node) -> None:
    """The next incarnation starts at the same index without the log."""
    node.apply(node.puts(b"a"), node.puts(b"b"))
    assert [effect.failed for effect in node.stop() if isinstance(effect, Halt)] == [False]
    node.actor = node._make()
    assert sent(node.open(), StoreOpened) == [StoreOpened(applied=Index(2), revision=3)]


def test_metrics_have_etcds_names_and_the_stores_values(node: Node) -> None:
    """Counters and gauges use etcd's names."""
    node.apply(node.puts(b"a", b"b"))
    node.read(ReadKind.RANGE, range_of(b"a"), ReadKind.HASH_KV, HashKVRequest().SerializeToString())
    node.actor.measure()
    counters, gauges = node.actor.metrics.counters, node.actor.metrics.gauges
    assert (counters["etcd_mvcc_put_total"], counters["etcd_mvcc_range_total"]) == (2, 2)
    assert gauges["etcd_server_proposals_applied_total"] == 1
    assert (gauges["etcd_debugging_mvcc_keys_total"], gauges["etcd_debugging_mvcc_current_revision"]) == (2, 3)
    assert 0 < gauges["etcd_mvcc_db_total_size_in_use_in_bytes"] <= gauges["etcd_mvcc_db_total_size_in_bytes"]


def test_alarm_gauge_is_1_until_disarmed_then_0(node: Node) -> None:
    """A graph shows the end of the alarm."""
    shown = []
    for action in (AlarmRequest.ACTIVATE, AlarmRequest.DEACTIVATE):
        alarm = AlarmRequest(action=action, memberID=0x1F, alarm=AlarmType.NOSPACE)
        node.apply(node.commands(CommandKind.ALARM, alarm.SerializeToString()))
        node.actor.measure()
        shown.append(node.actor.metrics.gauges['etcd_debugging_server_alarms{server_id="1f",alarm_type="NOSPACE"}'])
    assert shown == [1, 0]


def test_durations_of_applies_commits_and_reads_are_counted(node: Node) -> None:
    node.apply(node.puts(b"a"), node.puts(b"b"))
    node.read(ReadKind.RANGE, range_of(b"a"), ReadKind.RANGE, range_of(b"a", revision=99))
    node.actor.measure()
    counted = {key: sum(counts) for key, counts in node.actor.metrics.buckets.items()}
    assert (counted[APPLY], counted[COMMIT], counted[RANGE], counted[RANGE_REFUSED]) == (2, 2, 1, 1)
    assert 0 < node.actor.metrics.sums[COMMIT] < node.actor.metrics.sums[APPLY]


def test_same_entries_give_the_same_hash_on_two_members(node: Node, tmp_path: Path) -> None:
    rng = random.Random(3)
    other = Node(tmp_path / "other")
    other.root.mkdir()
    other.open()
    for _ in range(20):
        entry = node.puts(*[rng.randbytes(1) for _ in range(5)], member=rng.choice([MEMBER, OTHER]))
        node.apply(entry)
        other.apply(entry)
    body = HashKVRequest().SerializeToString()
    (mine,), (theirs,) = (sent(each.read(ReadKind.HASH_KV, body), ReadsServed) for each in (node, other))
    assert mine.results == theirs.results
    assert (mine.results[0][0], mine.revision) == (ErrorCode.OK, 101)
    other.stop()


def test_applied_entries_are_reported_by_count_or_delay(node: Node) -> None:
    """The first entry is reported immediately, later ones after `REPORT_ENTRIES` or `REPORT_DELAY_MS`."""
    assert sent(node.apply(node.puts(b"a")), EntriesApplied) == [EntriesApplied(applied=Index(1))]
    reports = [sent(node.apply(node.puts(b"b")), EntriesApplied) for _ in range(REPORT_ENTRIES)]
    assert [message for message in reports if message] == [[EntriesApplied(applied=Index(REPORT_ENTRIES + 1))]]
    node.apply(node.puts(b"c"))
    due = node.actor.deadline
    assert due == node.now + REPORT_DELAY_MS
    node.now = due
    effects = node.actor.wake(due) + node.actor.end_turn(due)
    assert sent(effects, EntriesApplied) == [EntriesApplied(applied=Index(REPORT_ENTRIES + 2))]


def damage_a_block(node: Node, at: float = 1 / 3) -> Path:
    """Write 300 keys, and start again after a byte of their table has changed."""
    node.apply(*(node.puts(b"%04d" % number) for number in range(300)))
    node.stop()
    [table] = (node.root / "store").glob("*.sst")
    data = bytearray(table.read_bytes())
    data[int(len(data) * at)] ^= 0x55
    table.write_bytes(data)
    node.actor = node._make()
    node.open()
    return table


def test_corrupt_block_fails_only_its_reads_and_is_reported_once_with_the_file(node: Node) -> None:
    table = damage_a_block(node)
    effects = [effect for number in range(300) for effect in node.read(ReadKind.RANGE, range_of(b"%04d" % number))]
    assert {served.results[0][0] for served in sent(effects, ReadsServed)} == {ErrorCode.OK, ErrorCode.UNHEALTHY}
    [found] = sent(effects, StoreDamageFound)
    assert found.damage.is_usable
    assert "block checksum mismatch" in found.damage.reason
    assert table.name in found.damage.reason
    assert sent(node.apply(node.puts(b"new")), CommandsApplied)
    assert table.name in sent(node.restart(), StoreOpened)[0].damage.reason, "or `actd recover` could choose it"


def test_compaction_that_meets_a_corrupt_block_waits_and_entries_are_still_applied(node: Node) -> None:
    damage_a_block(node, at=0.75)
    node.apply(node.commands(CommandKind.COMPACT, CompactionRequest(revision=301).SerializeToString()))
    [found] = sent(node.work(), StoreDamageFound)
    assert found.damage.is_usable
    assert sent(node.apply(node.puts(b"new")), CommandsApplied)


def test_merge_that_meets_a_corrupt_block_restarts_the_applier_once(node: Node) -> None:
    damage_a_block(node)
    for is_restarted in (False, True):
        node.apply(node.puts(b"0150x"))
        effects = node.read(ReadKind.DEFRAGMENT, DefragmentRequest().SerializeToString())
        while node.background:
            effects += node.run_background()
        assert [each.fatal for each in effects if isinstance(each, Halt)] == [False] * (not is_restarted)
        if not is_restarted:
            node.actor._opener.close()  # as the end of its process does
            node.actor = node._make()
            (opened,) = sent(node.open(), StoreOpened)
            assert opened.damage.is_usable
            node.index = opened.applied


def test_write_that_meets_a_corrupt_block_closes_the_store_until_a_snapshot_replaces_it(node: Node) -> None:
    damage_a_block(node)
    effects = node.apply(node.puts(*(b"%04d" % number for number in range(300))))
    assert not sent(effects, StoreDamageFound)[-1].damage.is_usable
    assert node.apply(node.puts(b"dropped")) == []
    assert sent(node.read(ReadKind.RANGE, range_of(b"0000")), ReadsServed)[0].results[0][0] == ErrorCode.UNHEALTHY
    assert (node.root / "store" / "CURRENT").exists()
    assert (node.root / "store" / "UNREADABLE").exists(), "for the next start"
    (node.root / "stage").mkdir()
    RocksEngine(node.root, "stage/s", StorageConfig()).close()
    [installed] = sent(node.turn(InstallSnapshot(stage="s", index=Index(0), term=Term(0))), SnapshotInstalled)
    assert (node.root / installed.repair.kept / "store" / "CURRENT").exists()
    node.index = 0
    assert sent(node.apply(node.puts(b"new")), CommandsApplied)


def test_store_that_differs_stays_closed_after_a_restart_and_one_that_is_too_old_is_not_used(node: Node) -> None:
    node.apply(node.puts(b"a"))
    assert node.turn(StoreCompared(number=Index(0), result="differs")) == [], "that was before this store"
    assert sent(node.turn(StoreCompared(number=Index(1), result="differs")), StoreDamageFound)
    node.stop()
    node.actor = node._make()
    assert node.turn(StoreCompared(number=Index(1), result="verified")) == [], "it was meant for the previous applier"
    assert sent(node.open(), StoreOpened)[0].damage.cause == "differs"
    with pytest.raises(Corruption, match="differs"):
        copy_store(node.root, "", node.root / "saved")
    (node.root / "store" / "DIFFERS").unlink()
    assert sent(node.restart(), StoreOpened)[0].damage is None
    assert sent(node.restart(LogMark(Index(2), Term(2), b"", "")), StoreOpened)[0].damage.cause == "store"


@pytest.mark.parametrize("is_changed", [False, True])
def test_outvoted_store_is_used_again_only_if_it_is_acquitted_and_its_checksum_fits(
    node: Node, *, is_changed: bool
) -> None:
    node.index += 1
    node.apply(Entry(Term(2), Index(node.index), EntryKind.CONFIGURATION, Configuration((1,), version=V0_4).encode()))
    node.actor.store.complete_checksum(rows_checksum(node.actor.store.engine) - node.actor.store.state().checksum)
    node.apply(node.puts(b"b"))
    node.actor.store.engine.write([(b"~ a row of no table", b"")] * is_changed)
    assert node.turn(RecheckStore(is_acquitted=True)) == [], "the store is in use"
    node.turn(StoreCompared(number=Index(1), result="differs"))
    effects = node.turn(RecheckStore(is_acquitted=False)) + node.work()
    assert len(sent(effects, StoreRechecked)) == is_changed
    assert node.turn(RecheckStore(is_acquitted=False)) == []
    assert [type(each) for each in node.turn(RecheckStore(is_acquitted=True))] == [Halt] * (not is_changed)
    assert (node.root / "store" / "DIFFERS").exists() == is_changed


@pytest.mark.slow
@pytest.mark.parametrize("met_by", ["entry", "flush", "checkpoint", "stop"])
def test_row_that_changes_in_memory_is_replayed_and_stays_a_finding(node: Node, met_by: str) -> None:
    key = os.urandom(8).hex().encode()
    node.apply(node.puts(key))
    set_bit_after(rb"k" + key + rb"\x01.{8}")
    if met_by == "entry":
        effects = node.apply(node.commands(CommandKind.DELETE_RANGE, DeleteRangeRequest(key=key).SerializeToString()))
    else:
        messages = {"flush": FlushStore(), "checkpoint": BuildSnapshot(name="s"), "stop": StopActor()}
        effects = node.turn(messages[met_by]) + (node.run_background() if node.background else [])
    assert [each.fatal for each in effects if isinstance(each, Halt)] == [False]
    node.actor._opener.close()
    node.actor = node._make()
    effects = node.open()
    assert [(each.damage, each.applied) for each in sent(effects, StoreOpened)] == [(None, 0)]
    assert sent(effects, StoreWasWrong)
    node.actor.measure()
    assert node.actor.metrics.status.is_store_undecided


@pytest.mark.slow
def test_outvoted_store_stays_a_finding_because_the_others_can_have_one_wrong_entry(node: Node) -> None:
    node.apply(node.puts(b"a"))
    node.turn(StoreCompared(number=Index(1), result="differs"))
    (node.root / "stage").mkdir()
    RocksEngine(node.root, "stage/s", StorageConfig()).close()
    [installed] = sent(node.turn(InstallSnapshot(stage="s", index=Index(0), term=Term(0))), SnapshotInstalled)
    assert (node.root / installed.repair.kept / "unshared.json").exists()


@pytest.mark.parametrize("since", ["nothing", "deletion", "replacement"])
@pytest.mark.parametrize("has_changed_rows", [False, True])
def test_report_of_damage_counts_only_for_the_store_that_was_read(
    node: Node, tmp_path: Path, since: str, *, has_changed_rows: bool
) -> None:
    node.apply(node.puts(b"a"))
    node.turn(BuildSnapshot(name="read"))
    node.run_background()
    if since == "deletion":
        node.turn(DropSnapshot(name="read"))
    if since == "replacement":
        index = stage_snapshot(node, tmp_path, "s")
        assert sent(node.turn(InstallSnapshot(stage="s", index=index, term=Term(2))), SnapshotInstalled)
    effects = node.turn(CheckpointDamaged(name="read", reason="wrong", has_changed_rows=has_changed_rows))
    is_closed = has_changed_rows and since == "nothing"
    assert len(sent(effects, StoreDamageFound)) == (since == "nothing")
    assert (len(sent(effects, StoreWasWrong)), node.actor.store is None) == (is_closed, is_closed)


def next_scrub(node: Node) -> list[Effect]:
    effects: list[Effect] = []
    while not any(isinstance(each, RunInBackground) and each.label == "delete_checkpoint" for each in effects):
        node.now = node.actor.deadline or node.now
        woken = node.work()
        effects += woken
        node.background += [each for each in woken if isinstance(each, RunInBackground)]
        while node.background:
            effects += node.run_background()
    return effects


def test_scrub_keeps_its_interval_across_restarts_and_reads_the_files_instead_of_the_cache(tmp_path: Path) -> None:
    node = Node(tmp_path, scrubs=True)
    day_ms = CONFIG.storage.scrub_interval_ms
    node.open()
    node.apply(*(node.puts(b"%04d" % number) for number in range(300)))
    (tmp_path / "store" / "UNREADABLE").write_text("one wrong read")
    assert not sent(next_scrub(node), StoreDamageFound)
    finished = node.now
    node.now = Millis(node.now + day_ms // 2)
    node.restart()
    assert node.actor.deadline == finished + day_ms
    node.read(ReadKind.RANGE, RangeRequest(key=b"0", range_end=b"1").SerializeToString())
    with next((tmp_path / "store").glob("*.sst")).open("r+b") as table:
        table.write(b"damage")
    node.turn(ScrubStore())
    effects = next_scrub(node)
    assert sent(effects, StoreDamageFound)[0].damage.is_usable
    assert (sent(effects, StoreScrubbed), node.now < finished + day_ms) == ([], True)
    node.restart()
    assert "scrub_finished" not in [each.event for each in next_scrub(node) if isinstance(each, Log)], (
        "it meets that again"
    )
    node.stop()


@pytest.mark.parametrize("key", [lease_key(LeaseId(1)), ROLE + b"role", LINEAGE_KEY])
def test_scrub_finds_a_row_that_a_start_or_a_leader_could_not_decode(tmp_path: Path, key: bytes) -> None:
    node = Node(tmp_path, scrubs=True)
    node.open()
    assert node.actor.store is not None
    node.actor.store.engine.write([(key, b"\xc1")])
    assert sent(next_scrub(node), StoreDamageFound)[0].damage.is_usable
    node.stop()


@pytest.mark.parametrize("is_restarted", [False, True])
def test_rise_to_version_0_4_begins_the_scrub_that_makes_the_checksum(tmp_path: Path, *, is_restarted: bool) -> None:
    node = Node(tmp_path, scrubs=True)
    node.open()
    node.apply(node.puts(b"old"))
    next_scrub(node)
    node.restart()
    node.index += 1
    node.apply(Entry(Term(2), Index(node.index), EntryKind.CONFIGURATION, Configuration((1,), version=V0_4).encode()))
    if is_restarted:
        node.restart()
    store, rose = node.actor.store, node.now
    assert store is not None
    assert not store.is_checksum_whole
    next_scrub(node)
    assert node.now - rose < 1000
    assert has_right_checksum(store.engine)
    node.stop()


def test_first_alarm_of_its_own_size_begins_a_scrub(tmp_path: Path) -> None:
    node = Node(tmp_path, scrubs=True)
    node.open()
    next_scrub(node)
    alarm, began = AlarmRequest(action=AlarmRequest.ACTIVATE, alarm=NOSPACE, memberID=MEMBER), node.now
    node.apply(node.commands(CommandKind.ALARM, alarm.SerializeToString()))
    next_scrub(node)
    assert node.now - began < CONFIG.storage.scrub_interval_ms // 2
    node.stop()


def test_difference_that_nobody_decides_begins_a_scrub(tmp_path: Path) -> None:
    node = Node(tmp_path, scrubs=True)
    node.open()
    next_scrub(node)
    began = node.now
    node.turn(StoreCompared(number=Index(5), result="doubted"))
    next_scrub(node)
    assert node.now - began < CONFIG.storage.scrub_interval_ms // 2
    node.stop()


@pytest.mark.parametrize("results", [["doubted", "agreed"], ["doubted", "decided", "agreed"], ["agreed"]])
def test_difference_stays_a_finding_if_it_ends_undecided(tmp_path: Path, results: list[str]) -> None:
    node = Node(tmp_path)
    node.open()
    node.turn(*[StoreCompared(number=Index(5), result=each) for each in results])
    node.restart()
    node.actor.measure()
    assert node.actor.metrics.status.is_store_undecided == (len(results) == 2)
    node.stop()


def test_start_undoes_no_complete_entry_for_a_wrong_revision(tmp_path: Path) -> None:
    node = Node(tmp_path)
    node.open()
    node.apply(*[each._replace(data=with_time(each.data, 5000)) for each in (node.puts(b"a"), node.puts(b"b"))])
    node.stop()
    with closing(RocksEngine(tmp_path, "store", StorageConfig())) as engine:
        engine.write([(STATE_KEY, pack_state(unpack_state(engine.get(STATE_KEY))._replace(revision=2)))])
    assert "an entry has made a later one" in sent(Node(tmp_path).open(), StoreOpened)[0].damage.reason


@pytest.mark.parametrize("error_bytes", [1 << 32, -7])
def test_scrub_corrects_the_size_that_counts_for_the_quota(tmp_path: Path, error_bytes: int) -> None:
    node = Node(tmp_path, scrubs=True)
    node.open()
    node.apply(node.puts(b"a"), node.puts(b"b"))
    store = node.actor.store
    assert store is not None
    right = store.size
    store._writer.size_in_use += error_bytes
    node.apply(node.puts())
    next_scrub(node)
    assert (store.size, store.size_in_use) == (right, right)
    node.stop()


@pytest.mark.parametrize("is_whole", [True, False])
def test_scrub_for_a_recovery_also_compares_the_tables(tmp_path: Path, *, is_whole: bool) -> None:
    node = Node(tmp_path, scrubs=True)
    node.open()
    node.apply(node.puts(b"a"), node.puts(b"b"))
    assert node.actor.store is not None
    node.actor.store.engine.write([] if is_whole else [(KV + b"a", None)])
    node.turn(ScrubStore())
    assert sent(next_scrub(node), StoreScrubbed)[0].has_failed != is_whole
    node.stop()


def test_defragmentation_runs_in_background_and_frees_space(node: Node) -> None:
    """Reads continue. The gateway receives the new size before the answers."""
    node.apply(*(node.puts(b"k") for _ in range(20)))
    node.apply(node.commands(CommandKind.COMPACT, CompactionRequest(revision=21).SerializeToString()))
    node.work()
    store = node.actor.store
    assert store is not None
    before = store.size
    origin = Origin(MEMBER, GATEWAY, 1)
    body = DefragmentRequest().SerializeToString()
    ask = ServeReads(batch_number=7, data=encode_batch(origin, [ReadKind.DEFRAGMENT, body, ReadKind.DEFRAGMENT, body]))
    assert [code for code, _ in sent(node.turn(ask), ReadsServed)[0].results] == [ErrorCode.PENDING] * 2
    assert len(node.background) == 1
    effects: list[Effect] = []
    while node.background:
        effects += node.run_background()
        assert store.engine.get(b"kk") is not None
    kinds = [effect.message.kind for effect in effects if isinstance(effect, Send)]
    assert kinds == ["StoreProgressed", "CallAnswered", "CallAnswered"]
    assert sent(effects, StoreProgressed)[0].logical_bytes == store.size < before
    assert [(late.ticket[2], late.code) for late in sent(effects, CallAnswered)] == [(0, 0), (1, 0)]


def test_defragmentation_waits_for_a_running_compaction(node: Node) -> None:
    for _ in range(4):
        node.apply(node.puts(*[b"k"] * SLICE_ROWS))
    store = node.actor.store
    assert store is not None
    before = store.size
    node.apply(node.commands(CommandKind.COMPACT, CompactionRequest(revision=store.revision).SerializeToString()))
    node.read(ReadKind.DEFRAGMENT, b"")
    assert store.compacting
    assert not node.background
    effects = node.work()
    node.background += [effect for effect in effects if isinstance(effect, RunInBackground)]
    while node.background:
        effects += node.run_background()
    assert [late.code for late in sent(effects, CallAnswered)] == [ErrorCode.OK]
    assert store.size < before / 100


def test_stop_waits_for_one_table_of_a_defragmentation(node: Node) -> None:
    origin = Origin(MEMBER, GATEWAY, 1)
    body = DefragmentRequest().SerializeToString()
    node.turn(ServeReads(batch_number=7, data=encode_batch(origin, [ReadKind.DEFRAGMENT, body])))
    assert node.turn(StopActor()) == []
    effects = node.run_background()
    assert node.background == []
    assert len(sent(effects, CallAnswered)) == 1
    assert any(isinstance(effect, Halt) for effect in effects)


def test_growth_of_the_store_is_reported_at_once(node: Node) -> None:
    node.apply(node.commands(CommandKind.PUT, PutRequest(key=b"k", value=bytes(600_000)).SerializeToString()))
    effects = node.apply(node.commands(CommandKind.PUT, PutRequest(key=b"k", ignore_value=True).SerializeToString()))
    assert sent(effects, StoreProgressed)[0].logical_bytes > 1_200_000


def test_alarm_and_auth_changes_are_sent_before_the_answer(node: Node) -> None:
    """The gateway needs the new state before it sends early replies for later entries."""
    alarm = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=MEMBER, alarm=AlarmType.NOSPACE)
    effects = node.apply(node.commands(CommandKind.ALARM, alarm.SerializeToString()))
    progressed, answer = [each.message for each in effects if isinstance(each, Send) and each.to == "gateway"]
    assert isinstance(progressed, StoreProgressed)
    assert progressed.alarms == ((AlarmType.NOSPACE, MEMBER),)
    assert answer.kind == "CommandsApplied"
    effects = node.apply(node.commands(CommandKind.ROLE_ADD, b"\x0a\x01r"))
    changed, answer = [each.message for each in effects if isinstance(each, Send) and each.to == "gateway"]
    assert isinstance(changed, AuthChanged)
    assert answer.kind == "CommandsApplied"


def test_checkpoint_that_opens_as_an_older_store_is_damage(tmp_path: Path) -> None:
    node = Node(tmp_path, scrubs=True)
    node.open()
    manifest = tmp_path / STORE_DIR / manifest_of(tmp_path / STORE_DIR)
    for name in ("whole", "damaged"):
        record_at = manifest.stat().st_size
        node.apply(node.puts(b"key"))
        node.turn(FlushStore())
        node.run_background()
        if name == "damaged":
            with manifest.open("r+b") as file:
                os.pwrite(file.fileno(), b"\x40", record_at + 5)  # the high byte of its length
        node.turn(BuildSnapshot(name=name))
        effects = node.run_background()
        assert sent(effects, SnapshotBuilt)[0].index == (1 if name == "whole" else None)
    assert "end at entry 1 instead of 2" in sent(effects, StoreDamageFound)[0].damage.reason
    node.turn(FlushStore())
    assert sent(node.run_background(), StoreFlushed) == [StoreFlushed(durable=None)], "the log has the last copy"
    node.turn(ExportSnapshot(name="export-1", pieces=1))
    assert sent(node.run_background(), ExportFailed)[0].is_damaged


def test_store_whose_manifest_was_cut_keeps_the_tables_with_the_last_copy(tmp_path: Path) -> None:
    store = tmp_path / STORE_DIR
    sizes = []
    with closing(RocksEngine(tmp_path, STORE_DIR, StorageConfig())) as engine:
        for applied in (1, 9):
            engine.write([(STATE_KEY, pack_state(unpack_state(None)._replace(applied=Index(applied))))])
            engine.flush()
            sizes.append((store / manifest_of(store)).stat().st_size)
    os.truncate(store / manifest_of(store), sizes[0])
    tables = set(store.glob("*.sst"))
    effects = Node(tmp_path, scrubs=True).open(NO_MARK._replace(index=Index(9)))
    assert "the store has applied 1" in sent(effects, StoreOpened)[0].damage.reason
    assert set(store.glob("*.sst")) == tables


@pytest.mark.parametrize(("of_source", "own"), [("", ""), ("doubted", ""), ("", "doubted")])
def test_store_is_kept_if_it_or_the_source_of_its_snapshot_is_doubted(node: Node, of_source: str, own: str) -> None:
    (node.root / UNAGREED_FILE).write_text(of_source)
    install = stage_own_store(node)
    (node.root / UNAGREED_FILE).write_text(own)
    node.turn(install)
    assert (node.root / "damaged.1" / "unshared.json").exists() == bool(of_source or own)


def stage_own_store(node: Node) -> InstallSnapshot:
    rise = Configuration((MEMBER,), version=V0_4).encode()
    node.apply(node.puts(b"right"), node.puts()._replace(kind=EntryKind.CONFIGURATION, data=rise))
    node.turn(BuildSnapshot(name="s"))
    node.run_background()
    shutil.copytree(node.root / snapshot_path("s"), node.root / "stage/s")
    return InstallSnapshot(stage="s", index=Index(node.index), term=Term(2))


@pytest.mark.parametrize("doubt", ["", "doubted"])
def test_start_that_finishes_an_installation_keeps_the_old_store_until_it_agrees(node: Node, doubt: str) -> None:
    install = stage_own_store(node)
    (node.root / UNAGREED_FILE).write_text(doubt)
    node.restart(NO_MARK._replace(index=install.index, stage="s"))
    assert (node.root / "damaged.1" / STORE_DIR / "CURRENT").exists()
    assert (node.root / "damaged.1" / "unshared.json").exists() == bool(doubt)
    node.work()
    assert (node.root / "damaged.1").exists() == bool(doubt)


def test_start_keeps_nothing_if_the_old_store_is_gone(tmp_path: Path) -> None:
    node = Node(tmp_path, scrubs=True)
    node.open()
    install = stage_own_store(node)
    node.stop()
    shutil.rmtree(node.root / STORE_DIR)
    node.actor = node._make()
    node.open(NO_MARK._replace(index=install.index, stage="s"))
    assert not (node.root / "damaged.1").exists()
    node.stop()


@pytest.mark.parametrize("crashes", [False, True])
def test_store_with_writes_that_its_snapshot_lacks_is_kept_also_on_a_tight_disk(tmp_path: Path, crashes: bool) -> None:
    node = Node(tmp_path, scrubs=True)
    node.open()
    install = stage_own_store(node)
    node.apply(node.puts(b"only here"))
    if crashes:
        node.stop()
        node.actor = node._make()
    node.actor.spare_bytes = lambda _headroom_bytes: -1
    node.turn(OpenStore(mark=NO_MARK._replace(index=install.index, stage="s")) if crashes else install)
    node.stop()
    assert (node.root / "damaged.1" / "unshared.json").exists()


@pytest.mark.parametrize("crashes", [False, True])
def test_undecided_difference_outlives_its_store(node: Node, crashes: bool) -> None:
    install = stage_own_store(node)
    (node.root / UNDECIDED_FILE).touch()
    if crashes:
        node.restart(NO_MARK._replace(index=install.index, stage="s"))
    else:
        node.turn(install)
    assert (node.root / UNDECIDED_FILE).exists()


@pytest.mark.parametrize("spare_bytes", [-1 << 30, 0, 1 << 30])
def test_lagging_store_is_kept_unless_its_room_is_needed(node: Node, spare_bytes: int) -> None:
    node.actor.spare_bytes = lambda _headroom_bytes: spare_bytes
    node.turn(stage_own_store(node))
    assert (node.root / "damaged.1").exists() == (spare_bytes > 0)


def test_store_without_its_file_current_is_damaged(node: Node) -> None:
    (node.root / "store" / "CURRENT").unlink()
    node.turn(BuildSnapshot(name="s"))
    assert sent(node.run_background(), StoreDamageFound)


@pytest.mark.parametrize("key", [STATE_KEY, AUTH_KEY, COUNTS_KEY, LINEAGE_KEY, USER + b"u", ROLE + b"r"])
def test_row_that_cannot_be_decoded_is_damage_of_the_store_and_ends_no_member(node: Node, key: bytes) -> None:
    node.stop()
    with closing(RocksEngine(node.root, "store", StorageConfig())) as engine:
        engine.write([(key, b"\xc1\xff\xff")])
    node.actor = node._make()
    effects = node.open()
    assert not [each for each in effects if isinstance(each, Halt)]
    assert sent(effects, StoreOpened)[0].damage is not None
