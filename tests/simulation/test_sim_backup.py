"""The backup in the simulator, and the faults that Gardener's and Litestream's users have met, planted into it."""

import contextlib
from collections import Counter
from collections.abc import Callable

import pytest

from actors.backup import BackupActor
from backup import plans
from backup.archive import Archive
from backup.bucket import BucketFailed
from protocol.entries import EntryKind
from testing.simulator.cluster.network import NO_NETWORK_FAULTS
from testing.simulator.faults.plan import FaultPlan
from testing.simulator.runs.backup import run_backup_seed
from testing.simulator.runs.options import Options

write_log, entries, deletions = Archive.write_log, Archive.entries, plans.deletions
TWO_LEADERS = Options(nodes=3, fault_plan=FaultPlan(NO_NETWORK_FAULTS, {"false_refusal": 1.5}))
"""Leaders are replaced while they still run."""


def test_leader_that_was_deposed_before_its_generation_began_continues_that_of_its_successor() -> None:
    assert run_backup_seed(16, TWO_LEADERS).failure is None


def test_every_restorable_moment_has_the_state_of_the_cluster() -> None:
    counts: Counter[str] = Counter()
    for seed in (1, 2, 3, 12):
        report = run_backup_seed(seed)
        assert report.failure is None, seed
        counts.update(report.counts)
    happened = ("fault_bucket", "backup_merged", "backup_copies_deleted", "log_backup_verified", "lease_expired")
    assert all(counts[each] for each in happened), counts


def test_a_deposed_leader_does_not_take_the_next_ones_files_for_damage() -> None:
    assert run_backup_seed(143).failure is None


def test_a_log_that_is_cut_after_each_entry_leaves_no_gap_without_faults() -> None:
    cuts = frozenset({"raft.snapshot_count", "raft.snapshot_catchup_entries"})
    report = run_backup_seed(0, Options(faults=frozenset(), extreme_settings=cuts))
    assert report.failure is None
    assert report.counts["log_log_cut"] > 10
    assert "log_backup_log_resumed" not in report.counts


def test_a_bucket_that_refuses_deletions_is_still_verified(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_arguments):
        yield
        raise BucketFailed("access denied")

    monkeypatch.setattr(Archive, "tidy", refuse)
    report = run_backup_seed(0, Options(faults=frozenset()))
    assert report.failure is None
    assert report.counts["log_backup_verified"]


def name_with_another_revision(patch: pytest.MonkeyPatch) -> None:
    """Gardener #1044."""
    patch.setattr(Archive, "write_log", lambda *a: write_log(*a[:3], a[3]._replace(revision=a[3].revision + 1)))


def overlap_counts_as_duplicate(patch: pytest.MonkeyPatch) -> None:
    """Gardener #1043: two leaders have written overlapping files."""

    def planted(catalog, *arguments):
        pairs = [pair for each in catalog.histories.values() for pair in zip(each.logs, each.logs[1:], strict=False)]
        return deletions(catalog, *arguments) + [later for log, later in pairs if later.first <= log.last.index]

    patch.setattr(plans, "deletions", planted)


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
            write_log(*arguments)
        return True

    patch.setattr(Archive, "write_log", planted)


def clean_up_takes_too_much(patch: pytest.MonkeyPatch) -> None:
    """Litestream #1084: a gap after its own clean-up."""
    patch.setattr(plans, "deletions", lambda catalog, cluster, now, keep: deletions(catalog, cluster, now, keep // 4))


def saves_nothing_new(patch: pytest.MonkeyPatch) -> None:
    """Litestream #781: it believes in what the bucket has already."""
    patch.setattr(BackupActor, "_is_whole", True)
    patch.setattr(BackupActor, "_is_doubted", property(lambda _: False, lambda *_: None), raising=False)
    patch.setattr(BackupActor, "_is_copy_old", lambda *_: False)


@pytest.mark.parametrize(
    ("plant", "seed", "rule"),
    [
        (name_with_another_revision, 0, "what is restorable restores"),
        (overlap_counts_as_duplicate, 2, "a kept moment loses no part"),
        (replay_decides_on_leases, 1, "a restore has the cluster's state"),
        (failed_upload_counts_as_done, 8, "the backup has what it reports"),
        (clean_up_takes_too_much, 1, "a kept moment loses no part"),
        (saves_nothing_new, 0, "the backup catches up"),
    ],
)
def test_planted_bug_is_found(plant: Callable, seed: int, rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    plant(monkeypatch)
    failure = run_backup_seed(seed, TWO_LEADERS if plant is overlap_counts_as_duplicate else None).failure
    assert failure is not None
    assert failure.rule == rule
