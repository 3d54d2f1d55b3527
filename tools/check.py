"""Checks a change before a commit, in under a minute: `python -m tools.check`. With `--full` it runs everything.

It runs lint, format, types, and the quick tests that a change can affect: those that import a changed module, directly
or through other modules. The nearest come first, and `TESTS_TIME_LIMIT_S` ends them. Changed test files run completely.
A change is everything that differs from the branch `main`, also if it is not committed. The first run takes half a
minute longer, because mypy checks all modules.

`--full` runs all tests, also on the newest Python, and then all chaos scenarios, long tests, thousands of simulator
seeds, fuzzing, random requests, slow client builds and a short benchmark. This takes hours and needs an idle machine.
To run some parts only, give the beginnings of their names:
`python -m tools.check kubernetes "random requests"`.
"""

import json
import os
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, Final

import pytest
import typer
from rich.console import Console
from rich.table import Table

from tools.command import Command

Part = tuple[str, list[str]]
ROOT: Final = Path(__file__).parent.parent

STATIC: Final[tuple[Part, ...]] = (
    ("lint", ["ruff", "check", "."]),
    ("format", ["ruff", "format", "--check", "."]),
    ("types", ["mypy"]),
)
KUBERNETES: Final = ("tests/interop/test_kubernetes.py", "tests/interop/test_kubernetes_repair.py")
INTEGRATIONS: Final = "tests/interop/test_integrations.py"
UPGRADES: Final = "tests/chaos/test_upgrades.py"
WITH_PROCESSES: Final = "processes and not chaos and not long"
FULL: Final[tuple[Part, ...]] = (
    ("compile", ["tools.compile"]),
    ("tests", ["pytest", "-n", "auto", "-q"]),
    ("newest Python", ["tools.newest_python"]),
    ("pyzmq's sockets", ["pytest", "-n", "auto", "-q", "-m", WITH_PROCESSES, "--link-sockets=pyzmq"]),
    ("chaos, every scenario", ["pytest", "-n", "auto", "-q", "-m", "chaos"]),
    (
        "long tests",
        ["pytest", "-m", "long", "-q", *(f"--ignore={each}" for each in (*KUBERNETES, INTEGRATIONS, UPGRADES))],
    ),
    ("upgrades", ["pytest", "-m", "long", "-q", UPGRADES]),
    ("integrations", ["pytest", "-m", "long", "-q", INTEGRATIONS]),
    ("kubernetes", ["pytest", "-m", "long", "-q", *KUBERNETES]),
    ("simulator, 2,000 seeds", ["tools.simulate", "--seeds", "0..2000", "--jobs", "2"]),
    ("memberships, 2,000 seeds", ["tools.simulate", "--core", "--seeds", "0..2000", "--jobs", "2"]),
    ("members by the API, 300 seeds", ["tools.simulate", "--members", "--seeds", "0..300", "--jobs", "2"]),
    ("two releases, 300 seeds", ["tools.simulate", "--upgrades", "--seeds", "0..300", "--jobs", "2"]),
    ("spares, 300 seeds", ["tools.simulate", "--spares", "--seeds", "0..300", "--jobs", "2"]),
    ("repairs, 5,000 seeds", ["tools.simulate", "--repair", "--seeds", "0..4999", "--jobs", "2"]),
    ("backups, 1,000 seeds", ["tools.simulate", "--backup", "--seeds", "0..999", "--jobs", "2"]),
    ("v2 clients, 300 seeds", ["tools.simulate", "--v2", "--seeds", "0..300", "--jobs", "2"]),
    ("small limits, bytes", ["tools.simulate", "--small-limits=bytes", "--bursts", "--seeds", "0..600", "--jobs", "2"]),
    *(
        (f"small limits, all, {mode}", ["tools.simulate", "--small-limits=all", f"--{mode}", "--seeds", "0..200"])
        for mode in ("bursts", "watches", "leases", "v2", "members")
    ),
    ("small limits, processes, bytes", ["tools.random_requests", "--small-limits=bytes", "--minutes", "5"]),
    ("small limits, processes, all", ["tools.random_requests", "--small-limits=all", "--minutes", "3"]),
    ("fuzzing, a minute for each target", ["tools.fuzz", "--seconds", "60"]),
    ("300 rounds against etcd", ["pytest", "-q", "tests/interop/test_kv_against_etcd.py", "--etcd-rounds=300"]),
    ("random requests, half an hour", ["tools.random_requests", "--minutes", "30"]),
    ("benchmark, one round", ["tools.bench.compare_servers", "--rounds", "1", "--scale", "0.1"]),
)
TESTS_OF_ALL_FILES: Final = (
    "tests/test_docs.py",
    "tests/test_docstrings.py",
    "tests/test_imports.py",
    "tests/test_tidy.py",
)
QUICK_TESTS: Final = "not slow and not processes and not chaos and not long"
TEST_FILES_MAX: Final = 40
"""Unchanged test files of one run: importing more would take too much of the time."""
TESTS_TIME_LIMIT_S: Final = 30
"""Time for unchanged test files. What a module's tests cost differs by a factor of a hundred, so no number of files
would keep the promise of a minute."""
NO_TESTS: Final = 5
"""The exit status of pytest if the markers exclude all tests."""

app = Command("check", __doc__)


def _lines(directory: Path, *command: str) -> list[str]:
    return subprocess.run(command, cwd=directory, check=True, capture_output=True, text=True).stdout.splitlines()


def changed_files(directory: Path) -> list[str]:
    """Return the files that differ from the branch `main`, including uncommitted and new ones, without deleted ones."""
    branches = _lines(directory, "git", "branch", "--all", "--format=%(refname:short)")
    main = "origin/main" if "origin/main" in branches else "main"
    (base,) = _lines(directory, "git", "merge-base", "HEAD", main)
    new = _lines(directory, "git", "ls-files", "--others", "--exclude-standard")
    return sorted({*_lines(directory, "git", "diff", "--name-only", "--diff-filter=d", base), *new})


def importers() -> dict[str, list[str]]:
    """Return the files that import each file. `pyproject.toml` adds the files that tests read."""
    folders = 'src = [".", "tests", "tests/*", "tests/*/*"]'
    graph = _lines(
        ROOT, sys.executable, "-m", "ruff", "analyze", "graph", "--direction=dependents", "--config", folders
    )
    return dict(json.loads("".join(graph)))


def affected_tests(changed: Sequence[str], importers: Mapping[str, Sequence[str]]) -> list[str]:
    """Return the unchanged test files that import a changed file, directly or not; the nearest come first.

    The imports of `conftest.py` are ignored, because all tests load it.
    """
    found = list(changed)
    for name in found:
        found += [file for file in importers.get(name, ()) if file not in found and not file.endswith("conftest.py")]
    return [name for name in found[len(changed) :] if is_test(name) and name not in TESTS_OF_ALL_FILES]


def is_test(name: str) -> bool:
    return name.startswith("tests/") and Path(name).name.startswith("test_")


def test_parts(changed: Sequence[str], affected: Sequence[str]) -> list[Part]:
    """Return the calls of pytest: changed files completely, quick tests of the others."""
    run = ["pytest", "-n", "auto", "-q"]
    own = [name for name in changed if is_test(name) and name not in TESTS_OF_ALL_FILES]
    others = [*TESTS_OF_ALL_FILES, *affected[:TEST_FILES_MAX]]
    quick = [*run, "-p", "tools.check", f"--session-timeout={TESTS_TIME_LIMIT_S}", "-m", QUICK_TESTS]
    return [("changed tests", [*run, *own])] * bool(own) + [("other tests", [*quick, *others])]


def pytest_sessionfinish(session: pytest.Session) -> None:
    """Report a run that reached its time limit without a failure as passed. pytest calls this: see `test_parts`."""
    if session.exitstatus == pytest.ExitCode.INTERRUPTED and not session.testsfailed:
        session.exitstatus = pytest.ExitCode.OK


def parts_named(names: Sequence[str]) -> list[Part]:
    """Return the parts of a full run whose names begin with one of `names`."""
    parts = (*STATIC, *FULL)
    for name in names:
        if not any(part.startswith(name) for part, _ in parts):
            raise typer.BadParameter(f"no part begins with {name!r}; there are: {', '.join(part for part, _ in parts)}")
    return [part for part in parts if part[0].startswith(tuple(names))]


@app.command()
def check(
    names: Annotated[list[str] | None, typer.Argument(help="run the parts whose names begin so")] = None,
    full: Annotated[bool, typer.Option("--full", help="run everything; takes hours")] = False,
) -> None:
    """Check the changes, or everything, or some parts. Exit with status 1 if a part fails."""
    table = Table(box=None, pad_edge=False)
    for column in ("part", "result", "seconds"):
        table.add_column(column)
    changes = not (full or names)
    changed = changed_files(ROOT) if changes else []
    affected = affected_tests(changed, importers()) if changed else []
    parts = [*STATIC, *test_parts(changed, affected)] if changes else parts_named(names or [""])
    failed = False
    environment = os.environ | ({} if changes else {"ACTD_BUILD_SLOW_CLIENTS": "1"})
    for name, module in parts:
        began = time.monotonic()
        status = subprocess.run([sys.executable, "-m", *module], cwd=ROOT, env=environment, check=False).returncode
        passed = status in (0, NO_TESTS)
        failed = failed or not passed
        table.add_row(name, "passed" if passed else f"FAILED ({status})", f"{time.monotonic() - began:.0f}")
    Console().print(table)
    if changes:
        more = len(affected) - TEST_FILES_MAX
        least = f", and {more} test files that import the change only indirectly" if more > 0 else ""
        typer.echo(
            f"Not run: slow tests, except in changed files{least}; and what was left after {TESTS_TIME_LIMIT_S} s. "
            "bin/test runs all tests."
        )
    raise typer.Exit(1 if failed else 0)


if __name__ == "__main__":
    app()
