"""The control: real etcd with the same clients, faults and checks. A fault found here is a bug of the tests."""

from pathlib import Path

import pytest

from testing.chaos.run_phases import run
from testing.chaos.scenarios import SCENARIOS, Settings

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]
ETCD_SCENARIOS = ("kill-nodes", "kill-all", "pause-nodes", "halves", "one-way", "ring-and-bridge", "bad-network")


@pytest.mark.needs("etcd")
@pytest.mark.chaos
@pytest.mark.parametrize("name", ETCD_SCENARIOS)
def test_checks_find_no_fault_in_etcd(name: str, tmp_path: Path) -> None:
    """All checks accept etcd's responses."""
    verdict = run(Settings(SCENARIOS[name], 1, 10.0, target="etcd"), tmp_path / "run")
    assert verdict.ok, [*verdict.safety, *verdict.liveness]
    assert verdict.faults
    assert verdict.outcomes()["grpc ok"]
