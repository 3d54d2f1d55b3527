"""With limits divided by 1,000, small inputs reach every bound: `testing.small_limits` and the runs that use it."""

import ast
import subprocess
import sys
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

import pytest

from testing.small_limits import EXEMPT, PACKAGES, Scale, divided, limits_in

ROOT = Path(__file__).parents[2]
NEW_MODULE = b"""
SPOOL_BYTES_MAX = 64 << 20
HALF_BYTES = SPOOL_BYTES_MAX // 2
ROWS_PER_TURN: int = 20_000
RETRIES = 100
HEADER_BYTES = 512
TIMEOUT_MS = 60_000
ID_MAX = (1 << 63) - 1
class Settings:
    max_things_bytes: int = Field(2 << 30, ge=0, le=4_000_000_000)
"""


def python(*arguments: str) -> str:
    """Return the output of a Python process, which must succeed."""
    done = subprocess.run([sys.executable, *arguments], cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-6000:] + done.stderr[-6000:]
    return done.stdout + done.stderr


@pytest.mark.parametrize(("scale", "counts"), [(Scale.BYTES, (20_000, 100)), (Scale.ALL, (20, 4))])
def test_limits_of_a_new_module_are_divided(scale: Scale, counts: tuple[int, int]) -> None:
    """Times, sizes of fields and the ends of integer types stay; computed limits follow."""
    names: dict[str, Any] = {"Field": lambda default, **bounds: (default, bounds)}
    exec(compile(divided("actors.new", NEW_MODULE, scale), "new", "exec"), names)  # noqa: S102
    assert (names["SPOOL_BYTES_MAX"], names["HALF_BYTES"]) == (67_108, 33_554)
    assert (names["ROWS_PER_TURN"], names["RETRIES"]) == counts
    assert (names["HEADER_BYTES"], names["TIMEOUT_MS"], names["ID_MAX"]) == (512, 60_000, (1 << 63) - 1)
    assert names["Settings"].max_things_bytes == (2_147_483, {"ge": 0, "le": 4_000_000})


@pytest.mark.slow
def test_every_exemption_names_a_limit_that_exists() -> None:
    """A stale pattern could exempt a later limit without a reason."""
    names = [
        limit.name
        for package in PACKAGES
        for path in (ROOT / package).rglob("*.py")
        for limit in limits_in(".".join(path.relative_to(ROOT).with_suffix("").parts), ast.parse(path.read_bytes()))
    ]
    assert not [pattern for pattern in EXEMPT if not any(fnmatchcase(name, pattern) for name in names)]


def test_only_a_process_with_the_flag_imports_small_limits() -> None:
    """The second process would get the code of the first if that were cached."""
    program = "import sys, testing.small_limits as s; s.use(sys.argv)\n"
    program += "import protocol.codec as c; print(c.MESSAGE_BYTES_MAX)"
    small, real = int(python("-c", program, "--small-limits=bytes")), int(python("-c", program))
    assert small == real // 1000


@pytest.mark.long
@pytest.mark.parametrize(("scale", "seeds"), [(Scale.BYTES, "0..12"), (Scale.ALL, "3..6")])
def test_simulated_bursts_keep_all_rules(scale: Scale, seeds: str) -> None:
    output = python("-m", "tools.simulate", "--bursts", "--small-limits", scale, "--seeds", seeds, "--jobs", "1")
    assert "watch_events_checked" in output


@pytest.mark.long
@pytest.mark.processes
def test_bursts_end_no_real_process(tmp_path: Path) -> None:
    """This seed deletes large values under a watch with `prev_kv`, which has ended the gateways."""
    arguments = ("--small-limits", "bytes", "--scenario", "bursts", "--seed", "2", "--minutes", "0")
    assert "passed" in python("-m", "tools.chaos", *arguments, f"--report={tmp_path}")
