"""Fault plans are deterministic, contain every fault, and end within the run."""

import pytest

from testing.chaos.faults.table import FAULTS
from testing.chaos.scenarios import EVERYTHING, SCENARIOS, plan_faults


def test_scenarios_cover_all_faults() -> None:
    with_faults = [scenario for scenario in SCENARIOS.values() if scenario.faults]
    assert len(with_faults) >= 12
    assert {fault for scenario in with_faults for fault in scenario.faults} == set(FAULTS)


@pytest.mark.parametrize("name", sorted(SCENARIOS))
@pytest.mark.parametrize("kind", ["actd", "etcd"])
def test_same_seed_gives_same_plan(name: str, kind: str) -> None:
    """Every fault ends before the run does."""
    scenario = SCENARIOS[name]
    made = plan_faults(scenario, kind, 7, 12.0)
    assert made == plan_faults(scenario, kind, 7, 12.0)
    assert all(0 < planned_fault.begins_s < planned_fault.ends_s <= 12.0 for planned_fault in made)
    if scenario.faults and kind == "actd":
        assert made


def test_long_plan_has_every_fault() -> None:
    """Ten minutes contain all faults that need no right to mount."""
    made = plan_faults(SCENARIOS["combined"], "actd", 1, 600.0)
    assert {planned_fault.fault for planned_fault in made} == set(EVERYTHING)


@pytest.mark.parametrize("seed", range(1, 9))
def test_short_run_has_a_fault(seed: int) -> None:
    """Ten seconds contain at least one fault of every scenario that has faults, and it ends in time."""
    for name, scenario in SCENARIOS.items():
        planned_faults = plan_faults(scenario, "actd", seed, 10.0)
        assert bool(planned_faults) == bool(scenario.faults), name
        assert all(planned_fault.ends_s <= 10.0 for planned_fault in planned_faults), name
