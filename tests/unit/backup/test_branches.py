"""Several clusters at one URL: who deletes what, and when a restore asks."""

import copy
import threading
from collections.abc import Collection
from contextlib import nullcontext, suppress
from functools import partial
from pathlib import Path
from unittest import mock

import pytest
from test_archive import GENERATION, HOUR_MS, KEY, World, twins
from test_doubtful_times import Story

from actors.supervisor import backup_check
from backup import plans, succession
from backup.archive import THREADS, Archive, FileDamaged
from backup.bucket import BucketFailed
from backup.catalog import NOWHERE, About, ArchiveError, Catalog, History, Target
from backup.entries import last_write
from commands import standby
from commands.backup import END, Source
from config.backup import BackupConfig
from config.cluster import StorageConfig
from protocol.entries import LogPosition
from protocol.timeline import EMPTY_LINEAGE, LINEAGE_MAX, Origin
from protocol.types import Index
from testing.simulator.storage.recorder import START_MS

DAY_MS = 24 * HOUR_MS


def production_and_child(origin: Origin, *, keep_ms: int = HOUR_MS, lost: int = 0) -> tuple[World, World]:
    """Return a cluster that keeps five hours, and one that has begun without its last `lost` writes."""
    production, child = twins()
    production.bucket.unix_ms = lambda: max(production.unix_ms, child.unix_ms)
    production.describe(5 * HOUR_MS)
    production.seconds(lost)
    child.lineage, child.unix_ms = copy.copy(production.lineage), production.unix_ms + 1000
    child.branch(origin, keep_ms)
    child.seconds(2)
    return production, child


def directory_of(world: World, *, is_only_voter: bool = True) -> succession.Directory:
    return succession.Directory(1, world.lineage, world.generation.began_ms, world.store.applied, is_only_voter)


def run_for(world: World, hours: int, keep_ms: int = HOUR_MS) -> None:
    for _ in range(hours):
        world.seconds(1, HOUR_MS)
        world.copy()
        world.tidy(keep_ms)


@pytest.mark.parametrize("origin", [Origin.RESTORE, Origin.RECOVERY])
def test_a_child_with_all_entries_is_the_same_branch_with_a_gap_before_it(origin: Origin) -> None:
    production, child = production_and_child(origin)
    catalog = child.archive.catalog()
    assert catalog.choose(Target()).generation == child.generation
    assert [(depth, each.generation) for depth, each in catalog.tree()][1] == (1, child.generation)
    before = Target(unix_ms=production.unix_ms - 1)
    assert catalog.choose(before).generation == production.generation
    with pytest.raises(ArchiveError, match="writes may be missing"):
        production.restore(unix_ms=production.unix_ms + 500)


@pytest.mark.parametrize("case", ["earlier moment", "parent still runs", "unrelated"])
@pytest.mark.parametrize("target", [Target(), Target(revision=2), Target(unix_ms=1 << 41)])
def test_two_branches_are_shown_and_not_chosen_by_time_or_revision(case: str, target: Target) -> None:
    origin = Origin.FOUNDING if case == "unrelated" else Origin.RESTORE
    production, child = production_and_child(origin, lost=case == "earlier moment")
    if case == "parent still runs":
        production.describe(5 * HOUR_MS, branches=(child.generation.began_ms,))
    catalog = child.archive.catalog()
    with pytest.raises(
        ArchiveError, match=f"(?s)several branches.*generation {child.generation.began_ms}.*--generation"
    ):
        catalog.choose(target)
    assert catalog.choose(target, production.generation.began_ms).end == production.point


def test_an_entry_that_two_logs_have_needs_a_generation() -> None:
    production, child = twins()
    production.describe(HOUR_MS)
    child.lineage = copy.copy(production.lineage)
    production.seconds(5)
    end = LogPosition(production.store.term, production.store.applied)
    child.branch(Origin.RESTORE, HOUR_MS)
    from_file = child.lineage[-1]._replace(branch=end, commit=end.index, first=Index(1), highest_ms=0)
    child.lineage = (*production.lineage, from_file)
    child.describe(HOUR_MS)
    child.seconds(8)
    catalog = child.archive.catalog()
    assert catalog.choose(Target(index=end.index + 1)).generation == child.generation
    with pytest.raises(ArchiveError, match="several generations have that entry"):
        catalog.choose(Target(index=end.index))


def test_a_descendant_deletes_its_parent_after_the_keep_of_that() -> None:
    production, child = production_and_child(Origin.RESTORE, keep_ms=6 * HOUR_MS)
    run_for(child, 4, 6 * HOUR_MS)
    assert production.restore().revision == production.store.revision
    run_for(child, 2, 6 * HOUR_MS)
    assert list(child.archive.catalog().histories) == [child.generation]


@pytest.mark.parametrize("case", ["unrelated", "parent still runs", "release 0.3"])
def test_nobody_else_deletes_a_generation(case: str) -> None:
    production, child = production_and_child(Origin.FOUNDING if case == "unrelated" else Origin.RESTORE)
    if case == "parent still runs":
        production.describe(5 * HOUR_MS, branches=(child.generation.began_ms,))
    elif case == "release 0.3":
        for note in production.history().notes("about"):
            del production.bucket[note.name]
    files = production.history().files
    run_for(child, 8, 6 * HOUR_MS)
    assert production.history().files == files


def test_a_descendant_whose_clock_has_been_ahead_from_its_start_deletes_nothing_early() -> None:
    production, child = twins()
    production.describe(5 * HOUR_MS)
    files, child.lineage = production.history().files, copy.copy(production.lineage)
    production.bucket.unix_ms = lambda: child.unix_ms
    child.unix_ms += 365 * DAY_MS
    child.seconds(0)
    child.put(b"before", b"the first copy")
    child.branch(Origin.RESTORE, 5 * HOUR_MS)
    run_for(child, 4, 5 * HOUR_MS)
    assert production.history().files == files


def test_a_descendant_with_a_longer_keep_holds_on_to_its_parent() -> None:
    """A node without a lasting disk begins a generation with the restart that changes the setting."""
    _, child = production_and_child(Origin.RESTORE, keep_ms=DAY_MS)
    run_for(child, 8, DAY_MS)
    child.branch(Origin.RESTORE, HOUR_MS)  # a drill with an old setting
    run_for(child, 1)
    assert len(child.archive.catalog().histories) == 3


def test_a_descendant_with_a_shorter_keep_still_deletes_its_parent_in_the_end() -> None:
    _, child = production_and_child(Origin.RESTORE)
    run_for(child, 4)
    assert len(child.archive.catalog().histories) == 2
    run_for(child, 3)
    assert list(child.archive.catalog().histories) == [child.generation]


@pytest.mark.parametrize(("settings", "hours"), [([1] * 7, 6), ([4] * 3 + [1] * 7, 9)])
def test_a_shorter_keep_takes_no_moment_that_was_written_under_a_longer_one(settings: list[int], hours: int) -> None:
    world, keeps = World(), []
    world.describe(5 * HOUR_MS)
    for setting in settings:
        history = world.history()
        about = plans.with_keep(About(keep_ms=setting * HOUR_MS), history, setting * HOUR_MS)
        world.archive.write_about(history, about)
        run_for(world, 1, about.keep_ms)
        keeps.append(about.keep_ms // HOUR_MS)
    assert keeps == [5] * hours + [1]


def test_a_manifest_that_cannot_be_read_for_a_while_loses_no_piece() -> None:
    world = World()
    first, revision = world.history().copies[0], world.point.revision
    run_for(world, 30, 30 * DAY_MS)
    world.archive.damage(first.name, "is missing")
    world.tidy(30 * DAY_MS)
    assert world.restore(revision=revision).revision == revision


def test_the_end_is_refused_if_a_voter_has_not_seen_the_files() -> None:
    """Each member has a directory of its own at the same path, and the next leader has written to its own."""
    world = World()
    world.describe(HOUR_MS, voters=(10, 11))
    world.archive.write_note(world.generation, "seen", 10)
    with pytest.raises(ArchiveError, match=r"members b have not seen.* --to entry:1$"):
        world.history().check_seen()
    world.archive.write_note(world.generation, "seen", 11)
    world.history().check_seen()


@pytest.mark.parametrize("wrong", ["the log's clock", "the bucket's clock", "both for a moment", "doubtful"])
def test_one_wrong_clock_makes_no_file_old(wrong: str) -> None:
    world = Story().world
    world.unix_ms = START_MS + 2000
    world.bucket.unix_ms = lambda: world.unix_ms
    run_for(world, 3, DAY_MS)
    true_ms, year_ms = world.unix_ms, 365 * DAY_MS
    if wrong == "the log's clock":
        world.bucket.unix_ms = lambda: true_ms
    elif wrong == "the bucket's clock":
        world.bucket.unix_ms = lambda: true_ms + year_ms
    world.is_doubtful = wrong == "doubtful"
    world.seconds(1, 1 if wrong == "the bucket's clock" else year_ms)
    if wrong != "both for a moment":
        world.seconds(40, 1 if wrong == "the bucket's clock" else HOUR_MS)
    assert not plans.deletions(world.archive.catalog(), world.generation, true_ms + 2 * year_ms, DAY_MS)


@pytest.mark.parametrize("other", ["predecessor", "successor"])
def test_a_node_claims_a_backup_only_when_nobody_else_writes(other: str, monkeypatch: pytest.MonkeyPatch) -> None:
    world, claims = World(), []
    world.describe(HOUR_MS, beats=True)
    write_note = world.archive.write_note

    def beat() -> None:
        world.unix_ms += 5000
        if len(claims) < 2:
            write_note(world.generation, "seen", 1)

    def pause(_seconds: float) -> None:
        if other == "predecessor":
            beat()

    if other == "successor":  # it claims at the same moment
        monkeypatch.setattr(world.archive, "write_note", lambda *arguments: beat() or write_note(*arguments))
    while len(claims) < 3:
        claims.append(succession.await_claim(world.archive, world.generation.cluster, ["http://n1"], pause))
    assert [claim is None for claim in claims] == [True, True, False]


@pytest.mark.parametrize(
    ("about", "text"),
    [
        ({}, "whether it runs"),
        ({"beats": True, "peer_urls": (("http://n1",), ("http://n2",))}, "cannot ask"),
        ({"beats": True, "peer_urls": (("http://n2",),)}, "cannot ask"),
    ],
)
def test_a_backup_whose_cluster_may_still_exist_is_not_claimed(about: dict[str, object], text: str) -> None:
    world = World()
    world.describe(HOUR_MS, **about)
    with pytest.raises(ArchiveError, match=text):
        succession.await_claim(world.archive, world.generation.cluster, ["http://n1"], lambda _seconds: None)


@pytest.mark.parametrize("gap", [None, "cut", "entries", "time"])
def test_a_moment_before_a_gap_can_be_of_an_abandoned_past(gap: str | None) -> None:
    production, child = production_and_child(Origin.RECOVERY)
    end, target = production.point, Target(revision=2)
    if gap == "cut":
        production.archive.write_note(GENERATION, "cut", end.index + 5)
    link = {
        "commit": end.index + (gap == "entries"),
        "commit_ms": 0 if gap == "entries" else end.unix_ms + (gap == "time"),
    }
    child.lineage = (*child.lineage[:-1], child.lineage[-1]._replace(**link))  # type: ignore[arg-type]  # numbers
    child.describe(HOUR_MS)
    catalog = child.archive.catalog()
    with pytest.raises(ArchiveError, match="gap after that moment") if gap else nullcontext():
        catalog.refuse_before_gap(catalog.histories[GENERATION], target, "")


def test_a_running_cluster_reads_only_its_own_past() -> None:
    world = World()
    world.describe(HOUR_MS)
    world.seconds(2)
    parent = world.lineage[-1].id
    with pytest.raises(ArchiveError, match="no generation of this cluster's timeline"):
        world.archive.catalog().choose_for(parent + 2, Target(revision=2))
    with pytest.raises(ArchiveError, match="has no readable data"):  # it was rolled back, and has begun another one
        world.archive.catalog().choose_for(parent, Target(revision=2), GENERATION.began_ms + 1)
    world.branch(Origin.FOUNDING, HOUR_MS)
    for timeline, generation in ((parent, GENERATION), (world.lineage[-1].id, world.generation)):
        assert world.archive.catalog().choose_for(timeline, Target(revision=4)).generation == generation


def test_silence_counts_only_while_the_bucket_takes_writes() -> None:
    world = World()
    world.describe(HOUR_MS, beats=True)
    with mock.patch.object(world.bucket, "put", side_effect=BucketFailed("outage")):
        assert succession.await_claim(world.archive, GENERATION.cluster, ["http://n1"], lambda _seconds: None) is None


def test_a_possible_drill_is_not_restored_at_a_start() -> None:
    _, drill = production_and_child(Origin.RESTORE)
    drill.describe(HOUR_MS, beats=True)
    with pytest.raises(ArchiveError, match="whether that was a drill"):
        succession.await_claim(drill.archive, GENERATION.cluster, ["http://n1"], lambda _seconds: None)


def test_of_a_node_that_restores_and_its_predecessor_that_returns_one_gives_way() -> None:
    production, child = twins()
    production.describe(HOUR_MS, beats=True)
    archive, cluster, directory = production.archive, GENERATION.cluster, directory_of(production)
    claim = succession.await_claim(archive, cluster, ["http://n1"], lambda _seconds: None)
    archive.write_note(production.generation, "wanted", 1)
    assert claim.holds()
    assert succession.successor_of(archive, directory) is None
    assert not claim.holds()
    child.lineage = production.lineage
    child.branch(Origin.RESTORE, HOUR_MS)
    files = set(production.bucket)
    assert succession.successor_of(archive, directory) == child.generation
    assert set(production.bucket) == files, "or a pod that is started again and again keeps its generation young"


@pytest.mark.parametrize("is_only_voter", [False, True])
@pytest.mark.parametrize("event", ["nothing", "its leader beats", "the other beats", "a member starts", "an outage"])
def test_only_a_leader_of_its_own_lets_a_member_start_beside_another_generation(
    event: str, monkeypatch: pytest.MonkeyPatch, *, is_only_voter: bool
) -> None:
    """To have seen a restore at the start excuses nothing: it can be a predecessor that has woken up."""
    production, drill = production_and_child(Origin.RESTORE)
    production.unix_ms = drill.unix_ms
    production.seconds(1)
    production.describe(5 * HOUR_MS, branches=(drill.generation.began_ms,))
    assert succession.successor_of(production.archive, directory_of(production)) is None, "a drill stops nothing"
    drill.describe(HOUR_MS, is_successor=True)
    notes = {"its leader beats": (GENERATION, 0), "the other beats": (drill.generation, 0)}
    notes["a member starts"] = GENERATION, 99

    def pause(_seconds: float) -> None:
        production.unix_ms += succession.BEAT_MS
        if event == "an outage":
            raise BucketFailed("no answer")
        if event in notes:
            production.archive.write_note(notes[event][0], "seen", notes[event][1])

    logged = mock.Mock(lineage=production.lineage, generation=GENERATION.began_ms, members=[1])
    logged.all_voters.return_value = (1,) if is_only_voter else (1, 2)
    directory = mock.Mock(member=1, path=Path("missing"))
    directory.read_log.return_value = mock.Mock(
        configuration=logged, last=production.store.applied, times_ms={}, mark=1
    )
    monkeypatch.setattr(backup_check, "read_store", lambda *_: (0, 0))
    monkeypatch.setattr(backup_check, "_open", lambda _config: production.bucket)
    monkeypatch.setattr(backup_check, "time", mock.Mock(sleep=pause))
    reason = backup_check.reason_not_to_serve(BackupConfig(url="s3://bucket"), directory, StorageConfig())
    assert (drill.generation.folder in reason) == (is_only_voter or event != "its leader beats")


def test_an_unrelated_cluster_stops_a_start_only_if_it_was_not_seen_or_beats() -> None:
    production, staging = production_and_child(Origin.FOUNDING)
    find = partial(succession.successor_of, production.archive, directory_of(production))
    assert find() == staging.generation
    production.describe(5 * HOUR_MS, branches=(staging.generation.began_ms,))
    assert find() is None
    staging.describe(HOUR_MS, beats=True)
    assert find() == staging.generation


def test_a_restore_after_a_recovery_succeeds_the_timeline_before_both() -> None:
    production, child = production_and_child(Origin.RECOVERY)
    assert succession.successor_of(production.archive, directory_of(production)) == child.generation
    find = partial(succession.successor_of, production.archive, directory_of(production, is_only_voter=False))
    assert find() == child.generation
    beat = partial(child.seconds, 1), partial(production.archive.write_note, child.generation, "seen", 0)
    member = directory_of(production, is_only_voter=False)
    assert succession.has_leader(production.archive, member, lambda _s: [each() for each in beat]), "it is repaired"
    child.branch(Origin.RESTORE, HOUR_MS)
    assert find() == child.generation


def test_a_survivor_starts_beside_the_writes_that_its_recovery_has_given_up() -> None:
    production, survivor = production_and_child(Origin.RECOVERY, lost=3)
    assert succession.successor_of(production.archive, directory_of(survivor)) is None


@pytest.mark.parametrize("generations", ["kept", "moved away"])
def test_a_restore_to_a_moment_before_a_move_stops_both_disks_until_one_is_moved_away(
    generations: str,
) -> None:
    first, world = production_and_child(Origin.RESTORE)
    moved, given_up = directory_of(world), world.history()
    world.lineage = first.lineage
    world.branch(Origin.RESTORE, HOUR_MS)
    for name in [name for name in world.bucket if generations != "kept" and world.generation.folder not in name]:
        del world.bucket[name]
    find = partial(succession.successor_of, world.archive)
    assert find(moved) == world.generation
    world.describe(HOUR_MS, branches=(given_up.generation.began_ms,))
    assert find(directory_of(world)) == (given_up.generation if generations == "kept" else None)


def test_an_older_image_of_a_parent_that_has_gone_on_is_no_ancestor_although_it_is_shorter() -> None:
    image, moved = World(), World()
    for world in (image, moved):
        world.lineage = image.lineage
        world.describe(HOUR_MS)
    moved.seconds(9)
    moved.branch(Origin.RESTORE, HOUR_MS)
    moved.lineage = (*image.lineage, moved.lineage[-1]._replace(highest_ms=moved.point.unix_ms))
    assert succession.successor_of(image.archive, directory_of(moved)) is None
    image.seconds(1, HOUR_MS)
    assert succession.successor_of(image.archive, directory_of(moved)) == image.generation


@pytest.mark.parametrize(("other_ms", "is_outdated"), [(0, False), (-1, True), (1, True)])
def test_a_disk_is_outdated_by_a_generation_of_its_own_name_that_ends_with_another_entry(
    other_ms: int, *, is_outdated: bool
) -> None:
    world = World()
    world.describe(HOUR_MS)
    world.seconds(3)
    times_ms = {world.point.index: world.point.unix_ms + other_ms, world.point.index + 1: 1}
    found = succession.successor_of(world.archive, directory_of(world)._replace(times_ms=times_ms))
    assert found == (world.generation if is_outdated else None)


@pytest.mark.parametrize(("above_ms", "is_outdated"), [(0, False), (-1, True)])
def test_a_disk_is_outdated_by_an_end_after_its_highest_time(above_ms: int, *, is_outdated: bool) -> None:
    world = World()
    world.describe(HOUR_MS)
    directory = directory_of(world)._replace(last_index=1000, highest_ms=world.point.unix_ms + above_ms)
    assert succession.successor_of(world.archive, directory) == (world.generation if is_outdated else None)


def test_a_child_does_not_know_which_of_two_generations_of_its_parent_it_has() -> None:
    production, child = production_and_child(Origin.FORCE)
    assert succession.successor_of(child.archive, directory_of(child)) is None
    production.generation = production.generation._replace(began_ms=1)
    production.describe(HOUR_MS)
    production.copy()
    assert succession.successor_of(child.archive, directory_of(child)) is not None


def test_invalid_files_make_no_generation_an_encrypted_one_and_cost_few_rounds() -> None:
    world, other = World(), GENERATION._replace(began_ms=1)
    for number in range(1000):
        world.bucket.put(f"{other.folder}/pieces/1-{number:x}-1-00000000.zst.age", b"x")
    listing = mock.patch.object(world.bucket, "list", wraps=world.bucket.list)
    with mock.patch("backup.archive.Catalog", wraps=Catalog) as rounds, listing as listings:
        assert not world.archive.catalog().histories[other].is_encrypted
    assert (rounds.call_count, listings.call_count) == (10, 1)


@pytest.mark.parametrize("index", [1, 900], ids=["contradicting", "beyond the end"])
@pytest.mark.parametrize("sizes", [[1] * 1000, range(1, 1001), range(1000, 0, -1)], ids=["equal", "rise", "fall"])
def test_invalid_log_files_cost_few_rounds(index: int, sizes: Collection[int]) -> None:
    world = World()
    world.seconds(2)
    for term, size in enumerate(sizes, 9):
        world.bucket.put(
            f"{GENERATION.folder}/log/{index:012}-{index:012}-t{term}-r1-1-{size}-00000000.zst", bytes(size)
        )
    with mock.patch("backup.archive.Catalog", wraps=Catalog) as rounds:
        assert world.archive.catalog().histories[GENERATION].end == world.point
    assert rounds.call_count <= 14


def denying(world: World, names: Collection[str]) -> Archive:
    """Return a new reader of the world's bucket, which may not read these files."""
    bucket = mock.Mock(wraps=world.bucket)
    bucket.get = lambda name: world.bucket.get(name + "?" * (name in names))
    return Archive(bucket)


def runs_of(names: list[str]) -> list[list[str]]:
    """Return what a cold class, or a change of the bucket's key, can make unreadable: the first files, or the last."""
    return [run for at in range(1, len(names)) for run in (names[:at], names[at:])]


@pytest.mark.parametrize("lost", [0, 2], ids=["continued", "branched"])
def test_files_that_may_not_be_read_change_no_answer_but_to_a_refusal(lost: int) -> None:
    production, child = production_and_child(Origin.RESTORE, lost=lost)
    child.term += 1  # as every restore does
    child.seconds(1)
    answers = 0
    for denied in runs_of(sorted(child.bucket, key=child.bucket.stored_ms.__getitem__)):
        with suppress(ArchiveError, BucketFailed):
            history = denying(child, denied).catalog().choose(Target())
            history.base(Target())
            assert (lost, history.end) == (0, child.point), denied
            answers += 1
        for is_only_voter in (False, True):
            with suppress(ArchiveError, BucketFailed):
                outdated = directory_of(production, is_only_voter=is_only_voter)
                assert succession.successor_of(denying(child, denied), outdated), denied
    assert answers or lost


def test_an_image_does_not_own_later_files_that_it_may_not_read() -> None:
    world = World()
    world.describe(HOUR_MS)
    image, earlier = directory_of(world), set(world.bucket)
    world.seconds(3)
    assert succession.successor_of(denying(world, set(world.bucket) - earlier), image) == world.generation


def test_one_of_several_voters_does_not_wait_for_a_given_up_parent_that_may_not_be_read() -> None:
    production, child = production_and_child(Origin.RESTORE, lost=2)
    child.describe(HOUR_MS, branches=(production.generation.began_ms,))
    earlier = set(child.bucket)
    child.seconds(3)
    assert succession.successor_of(denying(child, earlier), directory_of(child, is_only_voter=False)) is None


@pytest.mark.parametrize(("named", "counts"), [(1, False), (10**12, True), (10**18 - 1, False)])
def test_a_name_raises_the_revision_of_a_restore_only_as_far_as_later_names_can_go(named: int, *, counts: bool) -> None:
    world = World()
    world.seconds(3)
    world.bucket.put(added := f"{GENERATION.folder}/log/9000-9000-t1-r{named}-{world.unix_ms}-1-00000000.zst", b"x")
    with mock.patch("commands.backup.open_archive", return_value=denying(world, [added])):
        source = Source("", f"entry:{world.point.index}", None, None)
        assert source.highest_revision == (named if counts else world.point.revision)


def test_a_member_that_waits_for_a_later_generation_does_not_serve_when_the_bucket_fails() -> None:
    directory, answers = mock.MagicMock(), [ArchiveError("unread"), BucketFailed("503"), GENERATION, False]
    with mock.patch.multiple(
        backup_check,
        RETRY_S=0,
        _can_be_outdated=mock.Mock(return_value=True),
        read_store=mock.Mock(side_effect=ArchiveError("none")),
        _read=mock.Mock(side_effect=answers),
    ):
        assert "may be outdated" in backup_check.reason_not_to_serve(mock.Mock(), directory, mock.Mock())


def test_the_doubts_in_the_names_of_files_that_may_not_be_read_count() -> None:
    story = Story()
    story.write(30, 40_000)
    earlier = set(story.world.bucket)
    story.write(2)
    catalog = denying(story.world, set(story.world.bucket) - earlier).catalog()
    with pytest.raises(ArchiveError):
        catalog.choose(Target()).base(Target(unix_ms=story.true_ms + 20_000))


def test_a_merge_of_earlier_files_does_not_refute_a_last_one_that_may_not_be_read() -> None:
    world = World()
    world.seconds(14)
    last, end = world.history().logs[-1].name, world.point
    world.unix_ms += 1000
    world.tidy(HOUR_MS)
    assert any(log.level for log in world.history().logs)
    assert denying(world, [last]).catalog().histories[GENERATION].named_end == end


@pytest.mark.parametrize("has_gone_on", [False, True])
def test_a_quiet_cluster_that_may_not_be_read_is_not_taken_for_the_past_of_its_drill(*, has_gone_on: bool) -> None:
    production, drill = production_and_child(Origin.RESTORE)
    if has_gone_on:
        production.describe(5 * HOUR_MS, branches=(drill.generation.began_ms,))
    catalog = denying(drill, drill.bucket.list(production.generation.folder)).catalog()
    with pytest.raises(ArchiveError, match="may not be read") if has_gone_on else nullcontext():
        assert catalog.choose(Target()).generation == drill.generation


def test_files_that_may_not_be_read_are_as_encrypted_as_their_names_say() -> None:
    world = World(str(KEY.to_public()))
    world.seconds(2)
    for denied in runs_of(list(world.bucket)):
        with suppress(BucketFailed):
            archive = denying(world, denied)
            assert archive.find_encrypted(archive.catalog()), denied
    world = World()
    world.bucket.put(added := f"{GENERATION._replace(began_ms=1).folder}/pieces/1-a-1-00000000.zst.age", b"x")
    archive = denying(world, [added])
    assert not archive.find_encrypted(archive.catalog()), "an added file is no generation"


@pytest.mark.parametrize("added_ms", [0, 2**42], ids=["oldest", "newest"])
def test_added_files_that_may_not_be_read_are_no_outage_of_the_bucket(added_ms: int) -> None:
    world = World()
    world.seconds(3)
    added = [f"{GENERATION.folder}/about/0-1-{number:08x}.json" for number in range(20)]
    for name in added:
        world.bucket[name], world.bucket.stored_ms[name] = b"x", added_ms
    assert denying(world, added).catalog().choose(Target()).end == world.point


def test_a_generation_with_only_its_note_left_is_still_encrypted() -> None:
    world, other = World(), GENERATION._replace(began_ms=1)
    world.archive.write_about(History(other, []), About(keep_ms=HOUR_MS, is_encrypted=True))
    assert world.archive.catalog().histories[other].is_encrypted


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_merged_logs_alone_show_whether_a_generation_is_encrypted(*, is_encrypted: bool) -> None:
    world = World(*[str(KEY.to_public())] * is_encrypted)
    world.seconds(12)
    world.tidy(HOUR_MS)
    for name in [name for name in world.bucket if not name.endswith(".zip")]:
        del world.bucket[name]
    assert world.bucket
    assert world.archive.find_encrypted(world.archive.catalog()) == GENERATION.folder * is_encrypted


def test_an_earlier_generation_that_may_not_be_read_stops_no_later_one(monkeypatch: pytest.MonkeyPatch) -> None:
    production, child = production_and_child(Origin.RESTORE)
    archive, fetch = Archive(child.bucket), child.archive._fetch
    monkeypatch.setattr(archive, "_fetch", lambda name: None if production.generation.folder in name else fetch(name))
    assert archive.catalog().choose(Target(), child.generation.began_ms).copies


def test_a_folder_that_is_deleted_while_it_is_read_is_no_failure_of_the_bucket() -> None:
    world, other = World(), GENERATION._replace(began_ms=1)
    with pytest.raises(FileDamaged):
        world.archive.get(f"{other.folder}/about/1-1-00000000.json")


def test_a_backup_without_a_usable_file_is_not_called_absent() -> None:
    world = World()
    for name in list(world.bucket):
        world.bucket.put(name, b"x")
    with pytest.raises(ArchiveError, match="no file of the backup is usable"):
        world.archive.catalog().choose(Target())


def test_an_ancestor_that_wakes_up_excuses_no_successor_of_its_child() -> None:
    first, world = production_and_child(Origin.RESTORE)
    second = directory_of(world, is_only_voter=False)
    world.branch(Origin.RESTORE, HOUR_MS)
    first.describe(HOUR_MS, branches=(world.generation.began_ms,))
    assert succession.successor_of(world.archive, second) == world.generation


def test_after_more_restores_than_a_lineage_has_only_the_last_disk_serves() -> None:
    first, world = production_and_child(Origin.RESTORE)
    for _ in range(LINEAGE_MAX + 2):
        world.branch(Origin.RESTORE, HOUR_MS)
    find = partial(succession.successor_of, world.archive)
    assert find(directory_of(world)) is None
    for name in [name for name in world.bucket if world.generation.folder not in name]:
        del world.bucket[name]
    assert (find(directory_of(first)), find(directory_of(world))) == (world.generation, None)


@pytest.mark.parametrize("other", ["another id", "no lineage", "unrelated"])
@pytest.mark.parametrize("is_only_voter", [True, False])
def test_a_generation_stops_a_disk_whatever_it_has_lost_of_their_relation(other: str, is_only_voter: bool) -> None:
    production, child = twins()
    production.describe(HOUR_MS)
    child.generation = child.generation._replace(cluster=GENERATION.cluster + (other == "another id"))
    child.branch(Origin.FOUNDING, HOUR_MS)
    child.lineage = () if other == "no lineage" else child.lineage
    child.describe(HOUR_MS)
    find = partial(succession.successor_of, production.archive, directory_of(production, is_only_voter=is_only_voter))
    assert find() == child.generation


def test_a_successor_that_has_lost_its_data_still_stops_a_disk() -> None:
    production, child = production_and_child(Origin.RESTORE)
    child.describe(HOUR_MS, copied=1)
    for name in [name for name in child.bucket if child.generation.folder in name and "/about/" not in name]:
        del child.bucket[name]
    assert succession.successor_of(production.archive, directory_of(production)) == child.generation
    assert succession.successor_of(child.archive, directory_of(child)) is None


def test_a_node_neither_lists_what_lies_beside_the_backup_nor_follows_an_invalid_name() -> None:
    world = World()
    world.describe(HOUR_MS, beats=True)
    world.bucket.put(f"{GENERATION._replace(began_ms=10**14 - 1).folder}/seen/1-0-00000000.json", b"")
    with mock.patch.object(world.bucket, "list", wraps=world.bucket.list) as listed:
        assert succession.successor_of(world.archive, directory_of(world)) is None
        claim = succession.await_claim(world.archive, GENERATION.cluster, ["http://n1"], lambda _seconds: None)
    assert {call.args for call in listed.call_args_list} == {("v1",)}
    assert claim.next_generation(START_MS) == START_MS + 1


def test_a_child_continues_neither_of_two_generations_of_its_parents_timeline() -> None:
    production, clone = twins()
    production.describe(HOUR_MS)
    clone.lineage, clone.generation = production.lineage, GENERATION._replace(began_ms=START_MS + 1)
    clone.describe(HOUR_MS)
    clone.seconds(1)
    clone.copy()
    production.seconds(3)
    production.branch(Origin.RESTORE, HOUR_MS)
    with pytest.raises(ArchiveError, match="several branches"):
        production.archive.catalog().choose(Target(revision=clone.store.revision))


def test_invalid_files_stop_no_disk() -> None:
    world = World()
    world.describe(HOUR_MS)
    folder = GENERATION._replace(began_ms=START_MS + 5).folder
    for name in ("about/1-9-00000000.json", "log/000000000002-000000000009-t1-r5-1-100-00000000.zst"):
        world.bucket.put(f"{folder}/{name}", b"")
    assert succession.successor_of(world.archive, directory_of(world)) is None


def test_an_ancestor_that_has_gone_on_stops_a_disk() -> None:
    production, child = production_and_child(Origin.RESTORE)
    assert succession.successor_of(child.archive, directory_of(child)) is None
    production.seconds(1)
    assert succession.successor_of(child.archive, directory_of(child)) == production.generation


def test_no_restore_at_the_start_beside_another_cluster() -> None:
    production, other = twins()
    production.describe(HOUR_MS, beats=True)
    other.generation = other.generation._replace(cluster=GENERATION.cluster + 1)
    other.branch(Origin.FOUNDING, HOUR_MS)
    production.branch(Origin.RESTORE, HOUR_MS, beats=True, branches=(other.generation.began_ms,))
    with pytest.raises(ArchiveError, match=other.generation.folder):
        succession.await_claim(production.archive, GENERATION.cluster, ["http://n1"], lambda _seconds: None)


def test_an_only_voter_lacks_no_entry_of_its_own_generation() -> None:
    world = World()
    world.describe(HOUR_MS)
    copied = directory_of(world)
    world.seconds(1)
    assert succession.successor_of(world.archive, copied) == world.generation
    assert succession.successor_of(world.archive, copied._replace(is_only_voter=False)) is None
    never_led = succession.Directory(1, EMPTY_LINEAGE, 0, 0, is_only_voter=True)
    assert succession.successor_of(world.archive, never_led) == world.generation


def test_a_full_bucket_keeps_no_member_with_data_from_starting(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World()
    world.describe(HOUR_MS, beats=True)

    def refuse(_name: str, _data: bytes) -> None:
        raise BucketFailed("full")

    monkeypatch.setattr(world.bucket, "put", refuse)
    assert succession.successor_of(world.archive, directory_of(world)) is None


def test_a_later_upload_refutes_an_invalid_file_that_claims_to_follow_the_end() -> None:
    world = World()
    world.seconds(1)
    world.bucket.put(f"{GENERATION.folder}/log/000000000002-000099999999-t1-r5-1-100-00000000.zst", b"")
    with pytest.raises(ArchiveError, match="has 0 bytes"):
        world.restore()
    world.seconds(1)
    assert world.restore().revision == world.store.revision


def test_a_descendant_with_another_cluster_id_is_in_the_line_of_its_parent() -> None:
    production, child = twins()
    production.describe(HOUR_MS)
    child.lineage, child.generation = production.lineage, GENERATION._replace(cluster=7)
    child.branch(Origin.RESTORE, HOUR_MS)
    for cluster in (None, 7, GENERATION.cluster):
        catalog = production.archive.catalog(cluster)
        assert (len(catalog.histories), catalog.choose(Target()).generation) == (2, child.generation)
    child.generation = GENERATION._replace(cluster=8)
    child.branch(Origin.FOUNDING, HOUR_MS)
    assert len(production.archive.catalog(7).histories) == 2


def test_a_first_copy_without_a_time_is_no_leap() -> None:
    world = World()
    world.seconds(2)
    history = world.history()
    history.points.insert(0, NOWHERE)
    assert plans.Ages(history, [], world.unix_ms).of(START_MS, START_MS) == 3000


def test_generations_are_deleted_also_if_none_lives_as_long_as_its_keep_or_names_all_its_ancestors() -> None:
    """As on a machine without a lasting disk, which restores every hour."""
    world, hours = World(), LINEAGE_MAX + 4
    world.describe(hours * HOUR_MS)
    for _ in range(hours + 6):
        world.branch(Origin.RESTORE, hours * HOUR_MS)
        world.seconds(1, HOUR_MS)
    world.tidy(hours * HOUR_MS)
    catalog = world.archive.catalog()
    assert len(catalog.histories) == hours
    assert catalog.choose(Target()).generation == world.generation


def test_generations_are_deleted_also_if_one_clock_has_put_all_their_names_a_year_ahead() -> None:
    world = World()
    world.generation = world.generation._replace(began_ms=world.generation.began_ms + 365 * 24 * HOUR_MS)
    for _ in range(6):
        world.branch(Origin.RESTORE, 2 * HOUR_MS)
        world.seconds(1, HOUR_MS)
    world.tidy(2 * HOUR_MS)
    assert len(world.archive.catalog().with_data()) <= 3


@pytest.mark.parametrize("unarchived_ms", [0, 50])
def test_a_start_with_a_clock_that_is_hours_ahead_makes_no_file_old(unarchived_ms: int) -> None:
    world = World()
    run_for(world, 2, 6 * HOUR_MS)
    world.term += 1
    world.seconds(1, unarchived_ms)  # the first entry of a term has the time of the last write
    world.seconds(2, 4 * HOUR_MS)
    world.copy()
    world.tidy(7 * HOUR_MS)
    assert world.restore(revision=2).revision == 2


@pytest.mark.parametrize("unread", [1, 2])
def test_notes_that_are_not_delivered_hide_no_successor_and_no_keep(unread: int) -> None:
    production, child = production_and_child(Origin.RESTORE)
    child.term += 1  # as every restore does
    child.seconds(1)
    child.describe(HOUR_MS)
    child.tidy()
    notes, get = [note.name for note in child.history().notes("about")], child.bucket.get
    archive = Archive(child.bucket)
    find = partial(succession.successor_of, archive, directory_of(production))
    with mock.patch.object(child.bucket, "get", side_effect=lambda name: get(name + "?" * (name in notes[-unread:]))):
        for step in (find, lambda: list(archive.tidy(archive.catalog(), child.generation, child.unix_ms, 1 << 40))):
            with pytest.raises(ArchiveError, match="about") if unread == 2 else nullcontext():
                assert step() in (child.generation, [])
    assert find() == child.generation


@pytest.mark.parametrize("unread", [1, 2])
def test_an_unread_note_does_not_bring_back_the_one_before_it(unread: int) -> None:
    production, drill = production_and_child(Origin.RESTORE)
    production.describe(5 * HOUR_MS, branches=(drill.generation.began_ms,))
    for note in production.history().notes("about")[-unread:]:
        production.bucket[note.name] = bytes(note.size)
    with pytest.raises(ArchiveError, match="several branches"):
        Archive(production.bucket).catalog().choose(Target())


def test_an_unread_manifest_does_not_let_a_shorter_keep_count() -> None:
    world = World()
    world.describe(5 * HOUR_MS)
    for copy_file in world.history().copies:
        world.bucket[copy_file.name] = bytes(copy_file.size)
    history = Archive(world.bucket).catalog().histories[world.generation]
    assert plans.with_keep(About(keep_ms=1), history, 1).keep_ms == 5 * HOUR_MS


def test_a_successor_with_another_cluster_id_and_unread_notes_is_not_overlooked() -> None:
    production, child = twins()
    production.describe(HOUR_MS)
    child.lineage, child.generation = production.lineage, child.generation._replace(cluster=GENERATION.cluster + 1)
    child.branch(Origin.RESTORE, HOUR_MS)
    child.term += 1
    child.seconds(1)
    for note in child.archive.catalog().histories[child.generation].notes("about"):
        child.bucket[note.name] = bytes(note.size)
    with pytest.raises(ArchiveError, match="restore that --generation"):
        succession.successor_of(Archive(child.bucket), directory_of(production))


def test_a_second_leap_of_the_clock_does_not_vouch_for_the_first() -> None:
    world = World()
    world.describe(HOUR_MS)
    for days in (40, 3):
        world.term += 1
        world.seconds(1, days * 24 * HOUR_MS)
        world.copy()
        world.seconds(2)
    world.tidy(HOUR_MS)
    assert world.restore(revision=2).revision == 2


@pytest.mark.parametrize(("days", "is_kept"), [(2, True), (7, False)])
def test_a_leap_of_a_year_ages_nothing_and_the_time_after_it_does(days: int, *, is_kept: bool) -> None:
    world = World()
    world.describe(5 * DAY_MS)
    world.seconds(2, DAY_MS)
    world.copy()
    world.seconds(3, DAY_MS // 2)
    world.term += 1
    world.seconds(1, 365 * DAY_MS)
    for _ in range(days):
        world.copy()
        world.seconds(2, DAY_MS // 2)
    world.tidy(5 * DAY_MS)
    assert (world.history().copies[0].point.unix_ms < START_MS + DAY_MS) == is_kept


def test_a_member_that_writes_once_after_each_start_deletes_too() -> None:
    world = World()
    world.describe(HOUR_MS)
    for _ in range(plans.HELD_STEPS_MAX + 3):
        world.term += 1
        world.seconds(1, 24 * HOUR_MS)
        world.copy()
        world.tidy(HOUR_MS)
    assert len(world.history().copies) <= plans.HELD_STEPS_MAX + 2


def test_a_time_that_a_child_has_taken_back_makes_its_parent_no_older() -> None:
    production, child = production_and_child(Origin.RESTORE)
    catalog = child.archive.catalog()
    parent = catalog.histories[production.generation]
    parent._first_ms[parent.end.doubts + 1] = 1
    assert parent.ended_ms(parent.end, child.unix_ms) == parent.end.unix_ms
    assert parent.ended_ms(parent.end, parent.end.unix_ms - 1) == 1, "that time has not come"


def test_a_bucket_that_refuses_requests_at_once_is_read_in_turn() -> None:
    production, _ = production_and_child(Origin.RESTORE)
    get = production.bucket.get

    def get_only_here(name: str) -> bytes:
        if threading.current_thread() is not threading.main_thread():
            raise BucketFailed("SlowDown")
        return get(name)

    with mock.patch.object(production.bucket, "get", get_only_here):
        assert len(Archive(production.bucket, threads=THREADS).catalog().with_data()) == 2


def test_a_catalog_reads_small_files_at_once() -> None:
    production, _ = production_and_child(Origin.RESTORE)
    get, pair = production.bucket.get, threading.Barrier(2, timeout=60)

    def get_beside_another(name: str) -> bytes:
        if "/about/" in name:
            pair.wait()
        return get(name)

    with mock.patch.object(production.bucket, "get", get_beside_another):
        assert len(Archive(production.bucket, threads=THREADS).catalog().with_data()) == 2


def test_a_child_that_has_begun_just_before_a_leap_is_as_young_as_the_end_of_that() -> None:
    """Its machine may have started with the time at which it was switched off."""
    _, child = production_and_child(Origin.RESTORE)
    child.seconds(1, 40 * DAY_MS)
    history = child.history()
    assert plans._begun_by_ms(history) == history.end.unix_ms


@pytest.mark.parametrize("loss", ["cut", "deleted", "all empty"])
@pytest.mark.parametrize("is_child", [True, False])
def test_the_end_is_refused_if_a_later_generation_has_lost_all_its_data(loss: str, *, is_child: bool) -> None:
    production, child = production_and_child(Origin.RESTORE)
    lost, left = (child, production) if is_child else (production, child)
    lost.describe(HOUR_MS, copied=1)
    for name in [name for name in child.bucket if name.startswith(lost.generation.folder)]:
        if loss == "all empty":
            child.bucket[name] = b""
        elif "/log/" in name or "/copies/" in name:
            child.bucket.pop(name) if loss == "deleted" else child.bucket.put(name, child.bucket[name][:-1])
    catalog = Archive(child.bucket).catalog()
    with pytest.raises(ArchiveError, match="has had data") if is_child else nullcontext():
        assert catalog.choose(Target()).generation == left.generation
    assert catalog.choose(Target(), left.generation.began_ms).end == left.point


def test_what_descends_from_a_branch_is_a_branch() -> None:
    production, child = production_and_child(Origin.RESTORE)
    production.describe(5 * HOUR_MS, parted=(child.lineage[-1].id,))
    child.branch(Origin.FORCE, HOUR_MS)
    run_for(child, 8)
    assert list(child.archive.catalog().histories) == [production.generation, child.generation]
    assert [each.generation for each in child.archive.catalog().tips()] == [production.generation, child.generation]


def test_a_member_that_was_restored_from_a_file_and_has_never_run_owns_only_its_own_cluster() -> None:
    production, child = production_and_child(Origin.RESTORE)
    *parent, named = child.lineage
    for half, found in ((named.id >> 32, None), (named.id >> 32 ^ 2, child.generation)):
        lineage = (*parent, named._replace(id=half << 32))
        assert backup_check._can_be_outdated(mock.Mock(lineage=lineage, members=[1]), 1)
        directory = succession.Directory(1, lineage, 0, 1, is_only_voter=False)
        assert succession.successor_of(production.archive, directory) == found


@pytest.mark.parametrize("is_standby", [True, False])
def test_no_command_takes_a_possible_drill_unasked(monkeypatch: pytest.MonkeyPatch, *, is_standby: bool) -> None:
    production, _ = production_and_child(Origin.RESTORE)
    for module in ("backup", "standby"):
        monkeypatch.setattr(f"commands.{module}.open_archive", lambda *_: production.archive)
    take = partial(standby._source, mock.MagicMock(url=""), delay_s=0) if is_standby else partial(Source, "", END, None)
    with pytest.raises(ArchiveError, match="whether that was a drill"):
        take(None)
    take(production.generation.began_ms)


@pytest.mark.parametrize("size", [0, 9])
@pytest.mark.parametrize("place", ["log", "copies", "a later generation"])
def test_an_empty_file_stops_a_restore_only_if_its_name_says_that_it_was_cut(place: str, size: int) -> None:
    _, world = production_and_child(Origin.RESTORE)
    after = world.point._replace(index=world.point.index + 1, revision=world.point.revision + 1)
    names = {"log": f"log/{after.index}-{after.text}-|.zst", "copies": f"copies/{after.text}-1-|.json"}
    generation = world.generation._replace(began_ms=world.generation.began_ms + (place not in names))
    for name in [names[place]] if place in names else [names["log"], "about/1-|.json"]:
        world.bucket.put(f"{generation.folder}/{name.replace('|', f'{size}-00000000')}", b"")
    with pytest.raises(ArchiveError) if size else nullcontext():
        Archive(world.bucket).catalog().choose(Target()).base(Target())


@pytest.mark.parametrize("is_ceded", [True, False])
def test_a_replaced_node_cedes_no_write_of_a_client(*, is_ceded: bool) -> None:
    old, new = production_and_child(Origin.RESTORE, lost=not is_ceded)
    old.compact(2)
    old.log()
    written = last_write(old.entries)
    if about := succession.ceding(old.archive.catalog(), old.history(), new.generation.began_ms, written):
        old.archive.write_about(old.history(), about)
    assert len(new.archive.catalog().tips()) == (1 if is_ceded else 2)
    assert (succession.successor_of(new.archive, directory_of(new)) is None) == is_ceded
    assert succession.successor_of(old.archive, directory_of(old)) == new.generation


@pytest.mark.parametrize("lacks", [0, 1])
def test_generation_that_was_only_begun_stops_a_start_only_for_writes_that_the_node_lacks(lacks: int) -> None:
    production, _ = twins()
    production.describe(HOUR_MS, beats=True)
    archive, begun = production.archive, production.generation._replace(began_ms=production.generation.began_ms + 5)
    about = archive.catalog().histories[production.generation].about.model_copy(update={"copied": 0})
    archive.write_about(History(begun, []), about)
    archive.write_note(begun, "late", production.store.applied + lacks)
    assert succession.successor_of(archive, directory_of(production)) == (begun if lacks else None)
