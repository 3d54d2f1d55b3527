"""A seed gives the same trace in every process, with compiled modules (in the subprocess) and without (here)."""

import json
import os
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from testing.simulator.raft_core.run import run_core_seed
from testing.simulator.runs.membership import run_member_seed
from testing.simulator.runs.options import Options
from testing.simulator.runs.phases import run_seed

ROOT = Path(__file__).parents[2]
PRINT_DIGESTS = """
import json
from tools.compile import import_compiled
import_compiled.use()
from test_sim_determinism import digests
print(json.dumps(digests()))
"""


def digests() -> dict[str, str]:
    found = {f"nodes, seed {seed}": run_seed(seed).digest for seed in (3, 25, 34)}
    return found | {"core": run_core_seed(4).digest, "members": run_member_seed(12).digest}


def _digests_in_subprocess(hash_seed: str) -> dict[str, str]:
    paths = os.pathsep.join((str(ROOT), str(Path(__file__).parent)))
    environment = {**os.environ, "PYTHONHASHSEED": hash_seed, "PYTHONPATH": paths}
    command = [sys.executable, "-c", PRINT_DIGESTS]
    result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False, timeout=200)
    assert result.returncode == 0, result.stderr
    found: dict[str, str] = json.loads(result.stdout)
    return found


@pytest.mark.long
def test_digests_are_the_same_under_two_hash_seeds() -> None:
    """The order of sets and dicts of strings must not affect a run."""
    with ThreadPoolExecutor() as pool:
        first, second = pool.map(_digests_in_subprocess, ("0", "1"))
    assert first == second, "a hash seed changed a run"
    assert first == digests(), "the process changed a run"


@pytest.mark.slow
def test_command_repeats_the_run_of_a_seed() -> None:
    command = [sys.executable, "-m", "tools.simulate", "--core", "--seed", "4"]
    environment = {**os.environ, "COLUMNS": "200"}
    result = subprocess.run(command, env=environment, capture_output=True, text=True, check=True, timeout=100)
    found = re.search(r"trace digest\s+([0-9a-f]{64})", result.stdout + result.stderr)
    assert found is not None, f"no digest was printed: {result.stderr}"
    assert found.group(1) == run_core_seed(4).digest


def test_different_seeds_have_different_digests() -> None:
    options = Options(nodes=3, ticks=40)
    digests = [run_seed(seed, options).digest for seed in (11, 12, 11)]
    assert digests[0] == digests[2], "the same seed gave two traces"
    assert digests[0] != digests[1], "two seeds gave one trace"
