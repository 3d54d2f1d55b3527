"""Each mode keeps its rules, has what it is for, and repeats a run. `tools.check --full` runs thousands of seeds."""

import os
from functools import partial

import pytest
from seeds import Run, passed, run_until, seeds

from testing.simulator.runs.auth import run_auth_seed
from testing.simulator.runs.backup import AGING, STORIES, run_backup_seed
from testing.simulator.runs.leases import run_lease_seed
from testing.simulator.runs.membership import run_member_seed
from testing.simulator.runs.options import Options
from testing.simulator.runs.phases import run_seed
from testing.simulator.runs.repair import run_repair_seed
from testing.simulator.runs.rollbacks import run_rollback_seed
from testing.simulator.runs.spares import run_spare_seed
from testing.simulator.runs.timelines import run_timeline_seed
from testing.simulator.runs.upgrades import run_upgrade_seed
from testing.simulator.runs.v2 import run_v2_seed
from testing.simulator.runs.watches import run_watch_seed

RANDOM_SEEDS_FROM = int(os.environ["ACTD_RANDOM_SEEDS_FROM"])
"""Drawn by `tests/conftest.py`; it is in the header of the run and in every failure."""
EVENTS: dict[Run, dict[str, int]] = {
    run_seed: {"entries_with_time": 100, "log_snapshot_installed": 1},
    run_auth_seed: {"checked": 30, "denied": 30, "refused_old_revision": 3},
    run_backup_seed: dict.fromkeys(("fault_bucket", "backup_merged", "log_backup_verified", "lease_expired"), 1),
    run_lease_seed: {"lease_promises": 200, "lease_expired": 100, "lease_reported_expired": 3, "lease_fenced": 1},
    run_member_seed: {"members_member_add": 5, "members_member_remove": 5, "joined": 5},
    run_repair_seed: {"repair_new_identity": 3},
    run_rollback_seed: {"rollback_reported": 1, "rollback_undone": 1},
    run_spare_seed: {"replaced_under_faults": 1},
    run_timeline_seed: {"log_copy_waits": 1, "timeline_chosen": 1},
    run_upgrade_seed: {"went_back": 1, "answer_cluster_version_too_old": 1, "new_commands": 1},
    run_v2_seed: {"v2_events_received": 20, "v2_nodes_expired": 1},
    run_watch_seed: {"watch_events_checked": 100, "watches_complete": 18, "watches_opened": 30},
}
"""The modes, and what the seeds of each must have at least."""


@pytest.mark.slow
@pytest.mark.parametrize("run", EVENTS)
def test_mode_has_its_events_and_breaks_no_rule(run: Run) -> None:
    run_until(run, runs_min=5, **EVENTS[run])


@pytest.mark.slow
def test_backup_deletes_old_copies_and_keeps_its_moments() -> None:
    run_until(lambda seed: run_backup_seed(seed * len(STORIES), AGING), backup_copies_deleted=10)


@pytest.mark.slow
@pytest.mark.parametrize("run", EVENTS)
def test_same_seed_has_same_digest(run: Run) -> None:
    (seed,), short = seeds(1), partial(run, options=Options(nodes=3, ticks=40))
    assert passed(short(seed)).digest == short(seed).digest


@pytest.mark.parametrize("offset", range(10))
def test_random_seed_breaks_no_rule(offset: int) -> None:
    """These seeds differ from run to run. `python -m tools.simulate --seed N --status` repeats one."""
    assert passed(run_seed(RANDOM_SEEDS_FROM + offset)).acknowledged > 0


@pytest.mark.slow
@pytest.mark.parametrize(("run", "first"), [*((run_seed, each) for each in (10, 25, 40, 55)), (run_member_seed, 10)])
def test_more_random_seeds_break_no_rule(run: Run, first: int) -> None:
    for seed in range(RANDOM_SEEDS_FROM + first, RANDOM_SEEDS_FROM + first + 15):
        assert passed(run(seed)).acknowledged > 0
