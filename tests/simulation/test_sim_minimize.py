"""Minimizing a failing run: unnecessary options are removed, and the result was run."""

import random
import re
import subprocess
import sys
from collections.abc import Callable
from dataclasses import replace

import pytest
from seeds import seeds

from actors.runtime.actor import Actor
from actors.wal import WalActor
from protocol.node import NodeIdentity
from testing.simulator.cluster.actor_factory import ProductionActorFactory
from testing.simulator.cluster.machine import Machine
from testing.simulator.cluster.settings import draw_config
from testing.simulator.runs.auth import run_auth_seed
from testing.simulator.runs.failures import SimulationFailed
from testing.simulator.runs.leases import run_lease_seed
from testing.simulator.runs.membership import run_member_seed
from testing.simulator.runs.minimize import RUNS_MAX, minimize, pinned
from testing.simulator.runs.options import Options
from testing.simulator.runs.phases import run_seed
from testing.simulator.runs.report import Report
from testing.simulator.runs.watches import run_watch_seed
from testing.simulator.storage.power_cut_disk import SimDisk


class _LosesLog(ProductionActorFactory):
    """A node starts with an empty log after each restart."""

    def make_wal(self, node: Machine, identity: NodeIdentity) -> Actor:
        return WalActor(SimDisk(random.Random(1)), self._config.storage, identity)


def _run(seed: int, options: Options) -> Report:
    return run_seed(seed, options, actor_factory=_LosesLog(draw_config(seed, 3, options.extreme_settings)))


@pytest.mark.slow
def test_failing_run_is_minimized() -> None:
    """A lost log needs only one restart, so at most one fault kind, one extreme value and one client are left."""
    options = Options(nodes=3)
    seed, report = next(
        (seed, report) for seed in seeds() if (report := _run(seed, options)).failure and len(report.kinds) > 3
    )
    assert report.failure is not None
    notified: list[str] = []
    smaller = minimize(lambda candidate: _run(seed, candidate), options, report, notified.append)
    assert smaller.report.failure is not None
    assert smaller.report.failure.rule == report.failure.rule
    assert len(smaller.options.faults or ()) <= 1
    assert len(smaller.options.extreme_settings or ()) <= 1
    assert smaller.options.ticks < options.ticks
    assert smaller.options.clients == 1
    assert smaller.runs <= RUNS_MAX
    assert len(notified) >= 3
    again = _run(seed, smaller.options)
    assert again.digest == smaller.report.digest, "the smaller run is replayed by its options"


@pytest.mark.slow
@pytest.mark.parametrize("run", [run_member_seed, run_lease_seed, run_watch_seed, run_auth_seed])
def test_pinned_options_repeat_run_in_every_mode(run: Callable[[int, Options], Report]) -> None:
    """`pinned` fixes exactly the faults, values, nodes and clients that the seed chose."""
    options = Options(ticks=30)
    report = run(11, options)
    same = pinned(options, report)
    assert run(11, same).digest == report.digest
    assert run(11, replace(same, clients=1)).digest != report.digest
    assert run(11, replace(same, ticks=20)).digest != report.digest


def test_minimized_run_breaks_same_rule() -> None:
    """A candidate that breaks another rule, or none, is rejected."""
    first = Report(1, nodes=3, clients=2, tick_us=100, kinds=["loss", "stop"], failure=SimulationFailed("a", "x"))

    def run(options: Options) -> Report:
        rule = "a" if "loss" in (options.faults or ()) else "b"
        return Report(1, tick_us=100, virtual_us=10**6, failure=SimulationFailed(rule, ""))

    smaller = minimize(run, Options(), first)
    assert smaller.options.faults == {"loss"}
    assert smaller.options == replace(smaller.options, ticks=1, nodes=1, clients=1)


@pytest.mark.slow
def test_minimize_command_without_failure_prints_no_replay() -> None:
    command = [sys.executable, "-m", "tools.simulate", "--seed", "3", "--ticks", "10", "--minimize"]
    good = subprocess.run(command, capture_output=True, text=True, check=True, timeout=100)
    assert re.search(r"trace digest\s+[0-9a-f]{64}", good.stderr)
    assert "replay" not in good.stderr
    bad = subprocess.run([*command, "--faults", "locusts"], capture_output=True, text=True, check=False, timeout=100)
    assert bad.returncode == 2
    assert "locusts" in bad.stderr
    for wrong, named in ((["--core"], "--core"), (["--leases", "--members"], "modes")):
        refused = subprocess.run([*command, *wrong], capture_output=True, text=True, check=False, timeout=100)
        assert refused.returncode == 2
        assert named in refused.stderr
