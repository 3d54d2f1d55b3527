"""The backup in the simulator, and the faults that Gardener's and Litestream's users have met, planted into it."""

import contextlib
from collections.abc import Callable
from functools import partial

import pytest
from seeds import first_failure, run_until

from actors.backup.actor import BackupActor
from actors.raft import probes
from backup import catalog as catalogs
from backup import plans
from backup.archive import Archive
from backup.bucket import BucketFailed
from protocol.entries import EntryKind
from testing.simulator.cluster.network import NO_NETWORK_FAULTS
from testing.simulator.faults.plan import FaultPlan
from testing.simulator.runs.backup import AGING, STORIES, run_backup_seed
from testing.simulator.runs.options import Options
from testing.simulator.runs.report import Report
from testing.simulator.runs.shared_backup import EXACT, KEPT, NOT_CHOSEN, run_shared_backup_seed
from testing.simulator.storage.faulty_bucket import MemoryBucket

write_log, entries, deletions = Archive.write_log, Archive.entries, plans.deletions
TWO_LEADERS = Options(nodes=3, fault_plan=FaultPlan(NO_NETWORK_FAULTS, {"false_refusal": 1.5}))
"""Leaders are replaced while they still run."""


@pytest.mark.long
def test_backups_of_two_leaders_at_once_break_no_rule() -> None:
    run_until(partial(run_backup_seed, options=TWO_LEADERS), log_backup_started=20)


def without_faults(seed: int, extreme_settings: frozenset[str] | None = None) -> Report:
    """Run the first story, in which no file is damaged."""
    return run_backup_seed(seed * len(STORIES), Options(faults=frozenset(), extreme_settings=extreme_settings))


def test_a_log_that_is_cut_after_each_entry_leaves_no_gap_without_faults() -> None:
    cuts = frozenset({"raft.snapshot_count", "raft.snapshot_catchup_entries"})
    counts = run_until(partial(without_faults, extreme_settings=cuts), log_log_cut=10)
    assert "log_backup_log_resumed" not in counts


def test_a_bucket_that_refuses_deletions_is_still_verified(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_arguments):
        yield
        raise BucketFailed("access denied")

    monkeypatch.setattr(Archive, "tidy", refuse)
    run_until(without_faults, log_backup_verified=1)


def name_with_another_revision(patch: pytest.MonkeyPatch) -> None:
    """Gardener #1044."""
    patch.setattr(Archive, "write_log", lambda *a: write_log(*a[:3], a[3]._replace(revision=a[3].revision + 1)))


def restore_reads_half_a_file(patch: pytest.MonkeyPatch) -> None:
    """Only the restore does, because a leader whose own check fails begins a new generation."""

    class Hasty(Archive):
        def entries(self, log, part, data):
            return entries(self, log, part, data[: len(data) // 2])

        def _try_content(self, name, data):
            """Its catalog takes the files as valid, or nothing would count as restorable."""

    patch.setattr("testing.simulator.runs.backup.Archive", Hasty)


def replay_decides_on_leases(patch: pytest.MonkeyPatch) -> None:
    """Gardener #1046: leases do not end where they did in the cluster."""

    def planted(*arguments):
        found = entries(*arguments)
        return [each._replace(kind=EntryKind.NOOP) if each.kind == EntryKind.LEASE_UPKEEP else each for each in found]

    patch.setattr(Archive, "entries", planted)


def failed_upload_counts_as_done(patch: pytest.MonkeyPatch) -> None:
    """Litestream #752: a gap in the chain."""

    def planted(*arguments):
        with contextlib.suppress(BucketFailed):
            return write_log(*arguments)
        return write_log(Archive(MemoryBucket()), *arguments[1:])

    patch.setattr(Archive, "write_log", planted)


def saves_nothing_new(patch: pytest.MonkeyPatch) -> None:
    """Litestream #781: it believes in what the bucket has already."""
    patch.setattr(BackupActor, "_is_whole", True)
    patch.setattr(BackupActor, "_is_doubted", property(lambda _: False, lambda *_: None), raising=False)
    patch.setattr(BackupActor, "_is_copy_old", lambda *_: False)


@pytest.mark.long
@pytest.mark.parametrize(
    ("plant", "rule"),
    [
        (name_with_another_revision, "a cluster keeps its generation"),
        (restore_reads_half_a_file, "what is restorable restores"),
        (replay_decides_on_leases, "a restore has the cluster's state"),
        (failed_upload_counts_as_done, "the backup has what it reports"),
        (saves_nothing_new, "the backup catches up"),
    ],
)
def test_planted_bug_is_found(plant: Callable, rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    plant(monkeypatch)
    first_failure(run_backup_seed, {rule})


@pytest.mark.slow
def test_clean_up_that_takes_too_much_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    """Litestream #1084: a gap after its own clean-up."""
    monkeypatch.setattr(plans, "deletions", lambda catalog, own, now, keep: deletions(catalog, own, now, keep // 4))
    first_failure(lambda seed: run_backup_seed(seed * len(STORIES), AGING), {KEPT})


@pytest.mark.long
def test_clusters_that_share_a_bucket_break_no_rule() -> None:
    run_until(run_shared_backup_seed, runs_min=5, backup_restores=20, backup_refusals=5, fault_backup_clocks=2)


def believes_a_clock_that_jumps(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(probes.PeerProbes, "_is_steady", lambda *_: True)
    patch.setattr("backup.replay.ASKER_SKEW_MS", 1 << 60)
    # It shows while a clock is still ahead at the end. With the usual faults that can take hundreds of seeds.
    patch.setattr("testing.simulator.runs.shared_backup.WRONG_CLOCK_TIMEOUTS_MAX", 1000)
    patch.setattr("testing.simulator.runs.shared_backup.CLOCK_ERRORS_MS", (365 * 24 * 3_600_000,))


def takes_the_newest_generation(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(catalogs.History, "continues", lambda one, other: one.generation > other.generation)


def deletes_what_is_older_than_its_own_keep(patch: pytest.MonkeyPatch) -> None:
    def planted(catalog, own, now_ms, keep_ms):
        old = [each for each in catalog.with_data() if each.generation < own and each.end.unix_ms < now_ms - keep_ms]
        return [file for history in old for file in history.files if "/about/" not in file.name]

    patch.setattr(plans, "deletions", planted)


@pytest.mark.long
@pytest.mark.parametrize(
    ("plant", "rule"),
    [
        (believes_a_clock_that_jumps, EXACT),
        (takes_the_newest_generation, NOT_CHOSEN),
        (deletes_what_is_older_than_its_own_keep, KEPT),
    ],
)
def test_fault_of_release_0_3_is_found(plant: Callable, rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    plant(monkeypatch)
    options = Options(nodes=3, faults=frozenset())
    accident = "recovery_after_loss" if rule == KEPT else "recovery_in_partition"
    first_failure(partial(run_shared_backup_seed, options=options, accidents=(accident,)), {rule})
