"""The backup actor of a leader that has been deposed, with a script in the place of raft."""

import random
import shutil
from collections.abc import Sequence
from contextlib import nullcontext
from functools import partial
from itertools import pairwise
from pathlib import Path
from unittest.mock import Mock, patch

import pyrage
import pytest

from actors.backup.actor import SOON_MS, STOP_MS_MAX, STOP_WITHOUT_DISK_MS_MAX, BackupActor
from actors.backup.pace import Pace
from actors.runtime.actor import Source
from actors.runtime.effects import Effect, Halt, Log, RunInBackground, Send
from backup.archive import Archive
from backup.bucket import BucketFailed, open_bucket
from backup.catalog import About, ArchiveError, History, Target
from backup.names import NOTE, Point
from backup.succession import BEAT_MS, replacement_of
from backup.witnesses import awaits_hash
from config.backup import BackupConfig
from protocol.entries import Entry, EntryKind, MemberHash
from protocol.message import Message
from protocol.messages.lifecycle import StopActor
from protocol.messages.raft_applier import BuildSnapshot, CheckpointDamaged, DropSnapshot
from protocol.messages.raft_backup import (
    BackupCheckpointBuilt,
    BackupReported,
    BeginGeneration,
    LogFilled,
    LogRead,
    ReadLog,
    WriteOwed,
)
from protocol.timeline import Origin
from protocol.types import Index, MemberId, Millis, Term
from protocol.versions import V0_3
from storage.mvcc.records import KV, LOG, STATE_KEY, pack_state
from storage.snapshot_dirs import snapshot_path
from testing.simulator.storage.faulty_bucket import MemoryBucket
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.power_cut_disk import SimDisk
from testing.simulator.storage.recorder import GENERATION, Recorder


class Leader:
    """An actor whose archive has a copy and a log, and a raft that commits nothing more."""

    def __init__(
        self,
        generation: int,
        recipients: Sequence[str] = (),
        *,
        restores: bool = False,
        url: str = "s3://scripted",
        **arguments: int,
    ) -> None:
        disk, bucket = SimDisk(random.Random(1)), MemoryBucket()
        self.bucket, open_engine = bucket, partial(SimEngine, disk)
        self.store = store = Recorder(Archive(bucket), disk, open_engine, V0_3)
        store.seconds(1)
        store.copy()
        store.seconds(1)
        index = store.point.index
        self.read = LogRead(applied=index, commit=index, generation=generation, unix_ms=store.unix_ms)
        config, pace = (
            BackupConfig(url=url, verify_every="1h", restore_at_start=restores),
            Pace(first_verification_ms=5000),
        )
        archive = Archive(bucket, recipients)
        self._actor = BackupActor(
            GENERATION.cluster, MemberId(1), config, archive, disk, open_engine, {"name": "backup-1", **arguments}, pace
        )
        self._now, self.is_hanging = Millis(0), False
        self.foreign: Point | None = None
        """A point that the log contradicts."""
        self._mailbox: list[Message] = []
        self._actor.start(self._now)

    def run(self, duration_ms: int, *messages: Message) -> list[Effect]:
        """Give it the messages, and run turns for so long or until it halts. Return their effects."""
        actor, effects, end = self._actor, [], self._now + duration_ms
        self._mailbox[:0] = messages
        while self._now < end and not any(isinstance(effect, Halt) for effect in effects):
            self._now = Millis(self._now + SOON_MS)
            received, self._mailbox = self._mailbox, []
            for message in received:
                actor.handle(message, Source("raft"), self._now)
            for effect in actor.wake(self._now) + actor.end_turn(self._now):
                effects.append(effect)
                if isinstance(effect, RunInBackground) and not self.is_hanging:
                    self._mailbox.append(effect.job())
                elif isinstance(effect, Send) and isinstance(effect.message, ReadLog):
                    self._mailbox.append(
                        self.read.model_copy(update={"is_foreign": effect.message.after == self.foreign})
                    )
        return effects


def begins_generation(effects: list[Effect]) -> bool:
    return any(isinstance(each, Send) and isinstance(each.message, BeginGeneration) for each in effects)


def test_deposed_leader_no_longer_proposes_its_generation() -> None:
    """If it is elected again, it would replace the one that its successor has begun."""
    leader = Leader(generation=0)
    assert begins_generation(leader.run(1000))
    effects = leader.run(5000, StopActor())
    assert isinstance(effects[-1], Halt)
    assert not begins_generation(effects)


@pytest.mark.parametrize(
    ("logged", "waits"),
    [((), False), (((5, 1),), False), (((5, 2),), True), (((4, 1), (5, 2)), True), (((5, 2), (5, 1)), False)],
)
def test_copy_waits_for_the_own_hash_of_a_check_that_others_have_answered(logged: tuple, waits: bool) -> None:
    awaits = partial(awaits_hash, MemberId(1), [MemberHash(number, member, 7) for number, member in logged])
    assert (awaits(needs_witness=False), awaits(needs_witness=True)) == (waits, waits or len(logged) < 2)


@pytest.mark.parametrize(("noted", "is_elsewhere"), [("old", True), ("new", True), ("old", False)])
def test_only_voter_at_another_address_continues_only_what_was_written_there(noted: str, *, is_elsewhere: bool) -> None:
    leader = Leader(generation=GENERATION.began_ms)
    archive = leader.store.archive
    archive.write_about(archive.catalog().histories[GENERATION], About(keep_ms=1, voters=(1,), peer_urls=((noted,),)))
    leader.read = leader.read.model_copy(
        update={"voters": (1,), "peer_urls": (("new",),), "is_elsewhere": is_elsewhere}
    )
    assert begins_generation(leader.run(1000)) == (is_elsewhere and noted == "old")


def test_only_voter_in_a_copied_directory_begins_a_generation() -> None:
    leader = Leader(generation=GENERATION.began_ms)
    leader.read = leader.read.model_copy(update={"voters": (1,), "is_copy": True})
    assert begins_generation(leader.run(1000))


def test_only_voter_begins_its_generation_also_at_a_stop() -> None:
    leader = Leader(generation=0)
    leader.read = leader.read.model_copy(update={"voters": (1,)})
    assert begins_generation(leader.run(1000, StopActor()))


def test_child_under_another_id_writes_nothing_in_clear_beside_its_encrypted_parent() -> None:
    leader = Leader(generation=0)
    store = leader.store
    store.archive = Archive(store.archive._bucket, [str(pyrage.x25519.Identity.generate().to_public())])
    store.generation = GENERATION._replace(cluster=GENERATION.cluster + 1)
    store.describe(1000)
    store.copy()
    leader.read = leader.read.model_copy(update={"lineage": store.lineage})
    assert not begins_generation(leader.run(1000))


@pytest.mark.parametrize(("term", "is_damage"), [(1, True), (2, False)])
def test_files_of_a_later_leader_beyond_a_gap_are_no_damage(term: int, *, is_damage: bool) -> None:
    leader = Leader(GENERATION.began_ms)
    leader.run(2000)
    store = leader.store
    store.term = Term(term)
    store.put(b"not", b"archived")
    store.archived += 1
    store.seconds(1)
    events = [each.event for each in leader.run(5000) if isinstance(each, Log)]
    assert ("backup_verification_failed" in events) == is_damage


def test_follower_reports_a_bucket_that_stays_behind_its_store() -> None:
    """It has a mirror of the files, and the leader still writes to the old server."""
    follower = Leader(GENERATION.began_ms, check=GENERATION.began_ms, revision=4)

    def events(duration_ms: int) -> list[str]:
        return [
            each.event if isinstance(each, Log) else "end"
            for each in follower.run(duration_ms)
            if isinstance(each, Log | Halt)
        ]

    assert (follower.store.point.revision, events(10_000), events(30_000)) == (3, [], ["backup_failed"])
    follower.store.seconds(1)
    assert events(60_000) == ["backup_recovered", "end"]


@pytest.mark.parametrize("arguments", [{}, {"check": GENERATION.began_ms}])
def test_a_bucket_that_hangs_from_the_start_is_reported(arguments: dict[str, int]) -> None:
    member = Leader(GENERATION.began_ms, (), **arguments)
    member.is_hanging = True
    assert [each.event for each in member.run(31_000) if isinstance(each, Log)] == ["backup_failed"]


def test_new_recipients_leave_the_wish_for_a_copy_to_the_next_leader() -> None:
    """That one can have the old recipients again, who cannot read the log files in between."""
    leader = Leader(GENERATION.began_ms, [str(pyrage.x25519.Identity.generate().to_public())])
    leader.run(2000)
    assert leader.store.archive.catalog().histories[GENERATION].notes("wanted")


@pytest.mark.parametrize("has_begun", [True, False])
@pytest.mark.parametrize("lost", ["nothing", "/pieces/", "/copies/"])
def test_no_generation_begins_in_clear_beside_an_encrypted_one_of_any_cluster(has_begun: bool, lost: str) -> None:
    leader, disk = Leader(GENERATION.began_ms * has_begun), SimDisk(random.Random(2))
    recipient = str(pyrage.x25519.Identity.generate().to_public())
    other = Recorder(Archive(leader.bucket, [recipient]), disk, partial(SimEngine, disk))
    other.generation = GENERATION._replace(cluster=GENERATION.cluster + 1, began_ms=1)
    other.copy()
    for name in [name for name in leader.bucket if other.generation.folder + lost in name]:
        del leader.bucket[name]
    reasons = [str(each.fields.get("reason")) for each in leader.run(2000) if isinstance(each, Log)]
    assert any("is encrypted" in reason for reason in reasons) != has_begun


@pytest.mark.parametrize("skipped", [0, 1])
def test_an_entry_that_was_skipped_after_its_upload_leads_to_a_new_copy(skipped: int) -> None:
    leader = Leader(GENERATION.began_ms)
    leader.read = leader.read.model_copy(update={"skipped": skipped})
    sent = [each.message for each in leader.run(2000) if isinstance(each, Send)]
    assert any(isinstance(each, BuildSnapshot) for each in sent) == bool(skipped)


def left_behind(effects: list[Effect]) -> list[dict[str, object]]:
    assert isinstance(effects[-1], Halt)
    return [each.fields for each in effects if isinstance(each, Log) and each.event == "backup_left_behind"]


def test_stop_says_so_if_the_first_listing_has_not_ended() -> None:
    leader = Leader(GENERATION.began_ms)
    leader.is_hanging = True
    assert left_behind(leader.run(500) + leader.run(5000, StopActor())) == [{"archived": 0}]
    assert left_behind(Leader(GENERATION.began_ms).run(5000, StopActor())) == []


def test_stop_after_a_cut_of_the_log_begins_a_copy_and_without_it_the_end_is_refused() -> None:
    leader = Leader(GENERATION.began_ms)
    leader.run(2000)
    archived = leader.store.point
    end = archived._replace(index=archived.index + 9, revision=archived.revision + 9)
    leader.read = leader.read.model_copy(update={"is_cut": True, "end": end, "applied": end.index, "commit": end.index})
    effects = leader.run(5000, StopActor())
    assert any(isinstance(each, Send) and isinstance(each.message, BuildSnapshot) for each in effects)
    assert left_behind(effects) == [{"archived": archived.revision}]
    with pytest.raises(ArchiveError, match="writes may be missing"):
        leader.store.archive.catalog().histories[GENERATION].base(Target())


@pytest.mark.parametrize("hangs", [False, True])
def test_stop_that_comes_during_an_upload_reads_the_log_once_more_or_says_so(*, hangs: bool) -> None:
    """The upload has no revision, as one with a lease or a user."""
    leader = Leader(GENERATION.began_ms)
    leader.run(2000)
    last = leader.store.point._replace(index=leader.store.point.index + 1)
    entries, idle = (Entry(Term(last.term), Index(last.index), EntryKind.NOOP, b""),), leader.read
    leader.read = idle.model_copy(update={"entries": entries, "end": last})
    leader.is_hanging = hangs
    while not any(isinstance(each, RunInBackground) for each in leader.run(SOON_MS)):
        pass
    leader.read = idle
    effects = leader.run(5000, StopActor())
    reads = any(isinstance(each, Send) and isinstance(each.message, ReadLog) for each in effects)
    assert (reads, bool(left_behind(effects))) == (not hangs, hangs)


@pytest.mark.parametrize("at_stop", [False, True])
@pytest.mark.parametrize("is_uploaded", [False, True])
def test_end_is_refused_while_a_write_waits_behind_an_upload(*, at_stop: bool, is_uploaded: bool) -> None:
    leader = Leader(GENERATION.began_ms)
    leader.run(2000)
    last = leader.store.point._replace(index=leader.store.point.index + 1)
    entry = Entry(Term(last.term), Index(last.index), EntryKind.NOOP, b"")
    leader.read, leader.is_hanging = leader.read.model_copy(update={"entries": (entry,), "end": last}), True
    leader.run(2000)
    leader.is_hanging = False
    leader.run(2000, WriteOwed(index=last.index + (-1 if is_uploaded else 5)), *[StopActor()] * at_stop)
    with nullcontext() if is_uploaded else pytest.raises(ArchiveError, match="later entries"):
        Archive(leader.bucket).catalog().choose(Target()).check_seen()


def test_empty_file_in_the_place_of_a_cut_decides_nothing() -> None:
    disk, bucket = SimDisk(random.Random(1)), MemoryBucket()
    store = Recorder(Archive(bucket), disk, partial(SimEngine, disk))
    store.seconds(1)
    store.copy()
    bucket.put(f"{GENERATION.folder}/cut/1000000-0-00000000.json", b"")
    assert store.archive.catalog().histories[GENERATION].base(Target())


def voting_leader(**arguments: int) -> Leader:
    leader = Leader(GENERATION.began_ms, (), **arguments)
    leader.read = leader.read.model_copy(update={"voters": (1,)})
    return leader


@pytest.mark.parametrize(("term", "inherited", "is_clone"), [(1, 0, True), (1, 1, True), (1, 2, False), (2, 0, False)])
def test_files_of_its_term_that_no_earlier_actor_has_written_end_the_generation(
    term: int, inherited: int, *, is_clone: bool
) -> None:
    """Raft finds nothing wrong with them, as when their times are doubtful."""
    assert begins_generation(voting_leader(term=term, inherited=inherited).run(1000)) == is_clone


@pytest.mark.parametrize(("is_intact", "differs"), [(True, False), (True, True), (False, True)])
def test_file_of_a_clone_within_its_log_is_noticed(*, is_intact: bool, differs: bool) -> None:
    """Without a key the leader only knows that it has not written the file, as if the entries were equal."""
    leader = voting_leader(term=1, inherited=2)
    leader.run(2000)
    store, idle = leader.store, leader.read
    (log,) = store.seconds(1)
    if not is_intact:
        leader.bucket.put(log.name, bytes(log.size))
    last = log.last._replace(index=log.last.index + 1, unix_ms=log.last.unix_ms + 1)
    entries = tuple(Entry(Term(1), Index(index), EntryKind.NOOP, b"") for index in (log.first, last.index))
    entries = entries if differs else (store.entries[-1], entries[1])
    leader.read = idle.model_copy(update={"entries": entries, "end": last})
    while not any(isinstance(each, RunInBackground) for each in leader.run(SOON_MS)):
        pass
    leader.read = idle
    effects = leader.run(70_000)
    sent = [each.message for each in effects if isinstance(each, Send)]
    assert any(isinstance(each, BackupReported) and each.has_met_clone for each in sent) == (not differs)
    assert Archive(leader.bucket).catalog().histories[GENERATION].is_forked == (is_intact and differs)
    assert not is_intact or any(isinstance(each, Halt) for each in effects), "the next actor begins a generation"
    assert log.name in leader.bucket.list("") or not is_intact


def test_files_of_a_term_that_began_before_the_upgrade_can_be_those_of_its_predecessor() -> None:
    assert not begins_generation(voting_leader(term=1, began_old=True).run(1000))


@pytest.mark.parametrize(("is_upgraded", "restarts"), [(False, 0), (True, 0), (False, 1)])
def test_resumed_machine_writes_nothing_over_the_files_since_its_snapshot(*, is_upgraded: bool, restarts: int) -> None:
    leader = voting_leader(term=1, inherited=0 if is_upgraded else 2)
    for voters in (() if is_upgraded else (1,), (1,)):
        leader.read = leader.read.model_copy(update={"voters": voters})
        leader.run(2000)
    leader.store.term += restarts
    (log,) = leader.store.seconds(1)
    entries = (Entry(Term(1), Index(log.first), EntryKind.NOOP, b""),)
    leader.read = leader.read.model_copy(update={"entries": entries, "end": log.last._replace(term=1, doubts=1)})
    assert isinstance(leader.run(5000)[-1], Halt)
    assert not any(point.is_doubtful for point in leader.store.archive.ends(GENERATION).values())


def test_actor_that_has_seen_a_later_term_does_not_write_a_jump_as_its_last_file() -> None:
    leader = voting_leader(term=1, inherited=2)
    leader.run(2000)
    leader.store.term += 1
    (log,) = leader.store.seconds(1)
    while leader._actor._stop_at is None:
        leader.run(SOON_MS)
    entries = (Entry(Term(1), Index(log.first), EntryKind.NOOP, b""),)
    leader.read = leader.read.model_copy(update={"entries": entries, "end": log.last._replace(term=1, doubts=1)})
    leader._mailbox[:] = [leader.read if isinstance(each, LogRead) else each for each in leader._mailbox]
    assert isinstance(leader.run(5000)[-1], Halt)
    assert not any(point.is_doubtful for point in leader.store.archive.ends(GENERATION).values())


@pytest.mark.parametrize("is_intact", [True, False])
def test_covered_file_of_an_earlier_term_that_the_log_contradicts_ends_the_generation(*, is_intact: bool) -> None:
    leader = voting_leader(term=2)
    store, start = leader.store, leader.store.archived
    (covered,) = store.seconds(1)
    store.archived = start
    store.seconds(1)
    if not is_intact:
        leader.bucket.put(covered.name, bytes(covered.size))
    leader.foreign = covered.last
    assert begins_generation(leader.run(1000)) == is_intact


@pytest.mark.parametrize("voters", [(), (1, 2, 3)])
def test_deposed_leader_writes_no_file_of_a_later_term(voters: tuple[int, ...]) -> None:
    """Its successor would take that for a clone's. Without voters, the actor has started at cluster version 0.3."""
    leader = Leader(GENERATION.began_ms, (), term=1, inherited=2)
    leader.read = leader.read.model_copy(update={"voters": voters})
    leader.run(2000)
    last = leader.store.point._replace(index=leader.store.point.index + 1, term=2)
    entries = (Entry(Term(2), Index(last.index), EntryKind.NOOP, b""),)
    leader.read = leader.read.model_copy(update={"entries": entries, "end": last})
    assert isinstance(leader.run(5000, StopActor())[-1], Halt)
    assert leader.store.archive.catalog().histories[GENERATION].end == leader.store.point


@pytest.mark.parametrize(
    ("origin", "event", "is_branch"),
    [
        (Origin.RESTORE, "deposed", True),
        (Origin.RESTORE, "stops after a pause beside its successor", False),
        (Origin.RESTORE, "idle beside its successor", True),
        (Origin.RECOVERY, "deposed", True),
        (Origin.RECOVERY, "deposed after a pause", False),
        (Origin.RECOVERY, "deposed after a suspension", False),
        (Origin.RECOVERY, "node stops", True),
        (Origin.FORCE, "idle with restore_at_start", True),
        (Origin.RESTORE, "idle in a long copy", True),
    ],
)
def test_leader_notes_a_drill_without_waiting_for_its_minute(origin: Origin, event: str, *, is_branch: bool) -> None:
    leader = Leader(GENERATION.began_ms, restores="idle" in event)
    leader.read = leader.read.model_copy(
        update={"lineage": leader.store.lineage, "is_finishing": event == "node stops"}
    )
    if "copy" in event:  # the script makes no checkpoint
        leader.store.archive.write_note(GENERATION, "wanted", 1)
    leader.run(7000)
    leader.store.branch(origin, 1000, is_successor="successor" in event)
    leader.store.archive.write_note(leader.store.generation, "seen", 0)
    leader._now = Millis(leader._now + 20_000 * ("pause" in event))
    if "suspension" in event:  # only the time of day shows it
        leader.read = leader.read.model_copy(update={"unix_ms": leader.store.now_ms + 60_000})
    leader.run(12_000, *[] if "idle" in event else [StopActor()])
    assert len(leader.store.archive.catalog().tips()) == 1 + is_branch
    assert bool(leader.store.archive.catalog().histories[GENERATION].about.branches) == is_branch, "for its next start"


def test_busy_leader_looks_for_a_clone_during_a_long_copy() -> None:
    leader = Leader(GENERATION.began_ms)
    leader.store.archive.write_note(GENERATION, "wanted", 1)  # the script makes no checkpoint
    leader.run(7000)
    leader.store.seconds(1)
    effects = []
    for _ in range(15):
        leader._actor._quiet_since = leader._now  # as after an upload
        effects += leader.run(5000)
    assert any(isinstance(effect, Halt) for effect in effects)


def test_beat_on_a_mount_changes_a_name_and_leaves_no_more_files() -> None:
    leader, seen = Leader(GENERATION.began_ms, restores=True, url="file:///scripted"), []
    for _ in range(20):
        leader.run(3 * BEAT_MS)
        seen.append({name for name in leader.bucket if "/seen/" in name})
    assert all(before != after and len(after) <= 3 for before, after in pairwise(seen))


@pytest.mark.parametrize(("tables", "problem"), [((), ""), ((KV,), "contradict"), ((KV, LOG), "the log give")])
def test_only_voter_copies_no_wrong_store(tables: tuple[bytes, ...], problem: str) -> None:
    leader = Leader(GENERATION.began_ms)
    store, engine = leader.store, leader.store.store.engine
    store.put(b"account", b"balance=100")
    store.log()
    rows = [(key, row) for key, row in engine.scan(b"", b"\xff") if key.startswith(tables)]
    engine.write([(key, row.replace(b"=100", b"=900")) for key, row in rows])
    store.archive.write_note(GENERATION, "wanted", 1)
    store.disk.make_dir(snapshot_path("backup-1"))
    assert engine.checkpoint(snapshot_path("backup-1"))()
    leader.run(500)
    built = BackupCheckpointBuilt(name="backup-1", index=store.point.index, term=store.point.term)
    failures = [each for each in leader.run(3000, built) if isinstance(each, Log) and each.event == "backup_failed"]
    assert [problem in str(each.fields["reason"]) for each in failures] == [True] * bool(problem)
    assert len(store.archive.catalog().histories[GENERATION].copies) == (1 if problem else 2)


def test_changed_row_is_reported_before_its_checkpoint_is_dropped() -> None:
    leader = Leader(GENERATION.began_ms)
    store, engine = leader.store, leader.store.store.engine
    state = store.store.state()._replace(checksum=1, is_checksum_whole=True)
    engine.write([(STATE_KEY, pack_state(state))])
    store.archive.write_note(GENERATION, "wanted", 1)
    store.disk.make_dir(snapshot_path("backup-1"))
    assert engine.checkpoint(snapshot_path("backup-1"))()
    leader.run(500)
    effects = leader.run(3000, BackupCheckpointBuilt(name="backup-1", index=store.point.index, term=store.point.term))
    told = [each.message for each in effects if isinstance(each, Send)]
    found, dropped = [each for each in told if isinstance(each, CheckpointDamaged | DropSnapshot)]
    assert isinstance(found, CheckpointDamaged)
    assert (found.name, found.has_changed_rows, dropped) == ("backup-1", True, DropSnapshot(name="backup-1"))
    assert len(store.archive.catalog().histories[GENERATION].copies) == 1


@pytest.mark.parametrize(("has_won", "is_successor"), [(True, True), (True, False), (False, True)])
def test_only_voter_stops_only_for_a_successor_that_has_won(*, has_won: bool, is_successor: bool) -> None:
    leader = Leader(GENERATION.began_ms, restores=True)
    leader.read = leader.read.model_copy(update={"lineage": leader.store.lineage, "voters": (1,)})
    leader.run(7000)
    leader.store.branch(Origin.RESTORE, 1000, is_successor=is_successor)
    if has_won:
        leader.store.archive.write_note(leader.store.generation, "seen", 0)
    leader.run(7000)
    assert bool(leader._actor._report().successor) == (is_successor and has_won)


@pytest.mark.parametrize("is_successor", [True, False])
def test_hold_ends_only_with_a_listing_that_has_no_successor(*, is_successor: bool) -> None:
    leader = Leader(GENERATION.began_ms, restores=True)
    leader.read = leader.read.model_copy(update={"lineage": leader.store.lineage, "voters": (1,)})
    leader.run(7000)
    leader.store.branch(Origin.RESTORE, 1000, is_successor=is_successor)
    leader.store.archive.write_note(leader.store.generation, "seen", 0)
    leader.read = leader.read.model_copy(update={"hold": 2})
    with patch.object(leader.bucket, "list", side_effect=BucketFailed("503")):
        leader.run(20_000)
    assert not leader._actor._report().checked
    assert isinstance(leader.run(2000)[-1], Halt) == is_successor
    assert leader._actor._report().checked == (0 if is_successor else 2)


@pytest.mark.parametrize("writes", [0, 1])
def test_replaced_node_reports_and_does_not_cede_the_writes_of_its_last_read(writes: int) -> None:
    leader = Leader(GENERATION.began_ms, restores=True)
    store = leader.store
    store.describe(1000)
    leader.read = leader.read.model_copy(update={"lineage": store.lineage, "voters": (1,)})
    leader.run(7000)
    store.branch(Origin.RESTORE, 1000, is_successor=True)
    store.archive.write_note(store.generation, "seen", 0)
    store.put(b"not", b"archived")
    last_read = {"entries": tuple(store.entries[-1:]), "end": store.point} if writes else {}
    leader.read = leader.read.model_copy(update={"hold": 2, **last_read})
    assert len(left_behind(leader.run(7000))) == writes
    assert bool(store.archive.catalog().histories[GENERATION].about.ceded_at) != writes


def test_second_voter_is_reported_as_noted_only_when_the_note_is_written() -> None:
    """That report ends the fence, and a successor that can read the old note waits for nobody."""
    leader = Leader(GENERATION.began_ms, restores=True)
    leader.store.describe(1000)
    leader.read = leader.read.model_copy(update={"lineage": leader.store.lineage, "voters": (1,)})
    get = leader.bucket.get
    with patch.object(leader.bucket, "get", lambda name: get("" if "/about/" in name else name)):
        leader.run(7000)
        leader.read = leader.read.model_copy(update={"voters": (1, 2)})
        leader.run(7000)
        assert leader._actor._report().noted_voters == (1,)
    leader.run(7000)
    assert leader._actor._report().noted_voters == (1, 2)


def test_new_actor_ends_a_hold_only_without_a_successor_although_it_has_a_second_voter() -> None:
    leader = Leader(GENERATION.began_ms, restores=True)
    leader.store.describe(1000)
    leader.read = leader.read.model_copy(update={"lineage": leader.store.lineage, "voters": (1, 2), "hold": 2})
    leader.store.branch(Origin.RESTORE, 1000, is_successor=True)
    leader.store.archive.write_note(leader.store.generation, "seen", 0)
    leader.run(7000)
    report = leader._actor._report()
    assert (report.checked, report.successor) == (0, leader.store.generation.began_ms)


@pytest.mark.parametrize("restores", [True, False])
def test_directory_without_room_for_the_next_copy_is_reported_before_that_is_due(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, restores: bool
) -> None:
    """Only a successor needs room for all of it."""
    leader, usage = Leader(GENERATION.began_ms, restores=restores, url="file:///scripted"), shutil.disk_usage(tmp_path)
    monkeypatch.setattr(leader._actor._archive, "check_room", Archive(open_bucket(tmp_path.as_uri())).check_room)
    for free, fails in ((4 * 10**7, True), (5 * 10**7 + 1, restores), (6 * 10**7, False)):
        monkeypatch.setattr(shutil, "disk_usage", Mock(return_value=usage._replace(total=10**9, free=free)))
        leader.run(Pace().tidy_ms + 2000)
        assert leader._actor._report().progress["failing"] == ("room",) * fails


@pytest.mark.parametrize("fault", ["", "damaged", "no listing"])
def test_node_without_a_disk_stops_quietly_only_if_its_backup_restores(fault: str) -> None:
    leader = Leader(GENERATION.began_ms, restores=True)
    leader.read = leader.read.model_copy(update={"is_finishing": True})
    leader.run(2000)
    if fault == "damaged":  # the script makes no checkpoint
        leader.store.archive.write_note(GENERATION, "damaged", 1)
    with patch.object(leader.bucket, "list", side_effect=BucketFailed("503")) if "list" in fault else nullcontext():
        effects = leader.run(10_000, StopActor())
    assert any(isinstance(each, Log) and each.event == "backup_left_behind" for each in effects) == bool(fault)


@pytest.mark.parametrize(("voters", "is_uploaded"), [((1,), False), ((1, 2), True)])
def test_only_voter_without_a_disk_counts_nothing_after_a_gap_as_uploaded(voters: tuple, *, is_uploaded: bool) -> None:
    leader = Leader(GENERATION.began_ms, restores=True)
    whole, end = leader.read.model_copy(update={"voters": voters}), leader.store.point._replace(index=900)
    leader.read = whole
    leader.run(2000)
    leader.read = whole.model_copy(update={"is_cut": True, "end": end})
    sent = [each.message for each in leader.run(2000) if isinstance(each, Send)]
    reports = [each for each in sent if isinstance(each, BackupReported)]
    assert any(each.uploaded == end.index for each in reports) == is_uploaded


def test_filled_log_is_read_before_the_next_second() -> None:
    leader = Leader(GENERATION.began_ms)
    leader.run(2500)

    def reads(*messages: Message) -> bool:
        return any(isinstance(each, Send) and isinstance(each.message, ReadLog) for each in leader.run(100, *messages))

    assert (reads(), reads(LogFilled())) == (False, True)


def test_verification_reads_the_manifest_again() -> None:
    leader = Leader(GENERATION.began_ms)
    leader.run(2000)
    (name,) = [each for each in leader.bucket if "/copies/" in each]
    leader.bucket.put(name, leader.bucket.get(name)[::-1])
    assert "backup_verification_failed" in [each.event for each in leader.run(5000) if isinstance(each, Log)]


def test_copy_after_a_loss_shares_no_piece() -> None:
    leader = Leader(GENERATION.began_ms)
    leader.read = leader.read.model_copy(update={"voters": (1,), "unix_ms": leader.store.unix_ms + 1000})
    leader.run(7000)  # past the first verification, which would find it too
    leader.bucket.delete(next(each for each in leader.bucket if "/copies/" in each))
    leader.run(Pace().tidy_ms + 2000)
    store = leader.store
    store.disk.make_dir(snapshot_path("backup-1"))
    assert store.store.engine.checkpoint(snapshot_path("backup-1"))()
    with patch.object(Archive, "write_copy", return_value=iter(())) as write_copy:
        leader.run(2000, BackupCheckpointBuilt(name="backup-1", index=store.point.index, term=store.point.term))
    assert write_copy.call_args.kwargs["is_fresh"]


def test_stop_makes_a_copy_if_the_last_listing_shows_a_loss() -> None:
    leader = Leader(GENERATION.began_ms, restores=True)
    leader.read = leader.read.model_copy(update={"voters": (1,), "is_finishing": True})
    leader.run(2000)
    leader.bucket.delete(next(each for each in leader.bucket if "/pieces/" in each))
    effects = leader.run(9000, StopActor())
    assert any(isinstance(each, Send) and isinstance(each.message, BuildSnapshot) for each in effects)
    assert "backup_left_behind" in [each.event for each in effects if isinstance(each, Log)], "no checkpoint has come"


@pytest.mark.parametrize("has_leader", [True, False])
def test_end_is_refused_while_a_follower_misses_the_files_of_its_leader(has_leader: bool) -> None:
    follower = Leader(GENERATION.began_ms, check=GENERATION.began_ms, term=99)
    follower.read = follower.read.model_copy(update={"has_leader": has_leader})
    follower.run(20_000)
    with pytest.raises(ArchiveError, match="written elsewhere") if has_leader else nullcontext():
        Archive(follower.bucket).catalog().choose(Target()).check_seen()
    follower.store.seconds(1)
    Archive(follower.bucket).catalog().choose(Target()).check_seen()


@pytest.mark.parametrize("revision", [1, 2])
def test_only_a_founder_without_writes_gives_way_to_another(revision: int) -> None:
    other = Leader(GENERATION.began_ms, restores=True)
    other.read = other.read.model_copy(update={"lineage": other.store.lineage})
    other.run(2000)
    own, lineage = History(GENERATION._replace(began_ms=1), []), (other.store.lineage[0]._replace(id=7),)
    assert bool(replacement_of(Archive(other.bucket).catalog(), own, lineage, revision)) == (revision == 1)


@pytest.mark.parametrize("generation", [GENERATION.began_ms, 0], ids=["its own", "none yet"])
@pytest.mark.parametrize(("fault", "stops"), [("list", False), ("list", True), ("put", False)])
def test_late_write_is_noted_although_the_leader_has_begun_to_write_nothing(
    generation: int, fault: str, *, stops: bool
) -> None:
    leader = Leader(generation)
    leader.read = leader.read.model_copy(update={"unix_ms": GENERATION.began_ms + 1})
    put = leader.bucket.put

    def put_only_notes(name: str, data: bytes) -> None:
        if data != NOTE:
            raise BucketFailed("full")
        put(name, data)

    with patch.object(
        leader.bucket, fault, put_only_notes if fault == "put" else Mock(side_effect=BucketFailed("403"))
    ):
        leader.run(1000)
        leader.run(
            2000,
            WriteOwed(index=leader.store.point.index + 5, generation=generation or GENERATION.began_ms + 1),
            *[StopActor()] * stops,
        )
    with pytest.raises(ArchiveError, match=r"later entries|has had data"):
        Archive(leader.bucket).catalog().choose(Target()).check_seen()


def test_leader_that_hands_over_notes_a_voter_that_has_just_joined() -> None:
    leader = Leader(GENERATION.began_ms)
    leader.read = leader.read.model_copy(update={"voters": (1,)})
    leader.run(2500)
    leader.read = leader.read.model_copy(update={"voters": (1, 2)})
    leader.run(5000, StopActor())
    with pytest.raises(ArchiveError, match="have not seen"):
        Archive(leader.bucket).catalog().choose(Target()).check_seen()


def test_generation_begins_where_its_leader_has_noted_a_late_write() -> None:
    leader, name = Leader(generation=0), GENERATION.began_ms + 10**9
    with patch.object(leader.bucket, "list", side_effect=BucketFailed("403")):
        leader.run(2000, WriteOwed(index=99, generation=name))
    sent = [each.message for each in leader.run(3000) if isinstance(each, Send)]
    assert BeginGeneration(generation=name) in sent


def test_leader_notes_a_new_voter_during_a_long_copy() -> None:
    leader = Leader(GENERATION.began_ms)
    leader.read = leader.read.model_copy(update={"voters": (1,)})
    leader.store.archive.write_note(GENERATION, "wanted", 1)  # the script makes no checkpoint
    leader.run(2000)
    leader.read = leader.read.model_copy(update={"voters": (1, 2)})
    leader.run(2 * BEAT_MS)
    about = Archive(leader.bucket).catalog().histories[GENERATION].about
    assert about is not None
    assert about.voters == (1, 2)


@pytest.mark.parametrize(("is_emptied", "logged"), [(False, "late/999"), (True, "backup_vanished")])
def test_leader_reports_a_late_note_that_is_not_of_its_log_or_is_all_that_is_left(
    logged: str, *, is_emptied: bool
) -> None:
    leader = Leader(GENERATION.began_ms)
    if is_emptied:
        leader.bucket.clear()
    leader.store.archive.write_note(GENERATION, "late", 999)
    assert any(logged in repr(each) for each in leader.run(2000) if isinstance(each, Log))


@pytest.mark.parametrize(("noted_ms", "name"), [(500, 1000), (5000, 5001), (10**14 - 1, 1000)])
def test_note_moves_the_name_of_a_generation_only_a_little(noted_ms: int, name: int) -> None:
    archive = Leader(GENERATION.began_ms).store.archive
    archive.write_note(GENERATION._replace(began_ms=noted_ms), "late", 9)
    assert archive.catalog().name_from(1000) == name


def test_stop_waits_longer_for_the_note_of_a_new_voter() -> None:
    leader = Leader(GENERATION.began_ms)
    leader.read = leader.read.model_copy(update={"voters": (1,)})
    leader.run(2000)
    actor = leader._actor
    actor._on_stop(StopActor())
    usual = actor._ends_at
    actor._about = actor._about.model_copy(update={"voters": (2,)})  # as the read after the stop shows
    assert actor._ends_at - usual == STOP_WITHOUT_DISK_MS_MAX - STOP_MS_MAX
