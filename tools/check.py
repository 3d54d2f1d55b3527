"""Checks a change before a commit, in under a minute: `python -m tools.check`. With `--full` it runs everything.

It runs lint, format, types, and the quick tests that a change can affect: those that import a changed module, directly
or through other modules. The nearest come first, and `TESTS_TIME_LIMIT_S` ends them. Changed test files run completely.
A change is everything that differs from the branch `main`, also if it is not committed. The first run takes half a
minute longer, because mypy checks all modules.

`--full` runs all tests, also on the newest Python, all chaos scenarios, long tests, thousands of simulator seeds,
fuzzing, random requests and a short benchmark. This takes hours and needs an idle machine. `checks.toml` records the
commit at which each part has last passed, and the stalest parts run first. `--full --minutes 20` runs those that fit
into 20 minutes, and `--minutes 0` only shows the record. To run some parts only, give the beginnings of their names:
`python -m tools.check kubernetes "random requests"`.
"""

import json
import math
import os
import random
import signal
import subprocess
import sys
import time
import tomllib
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from importlib import import_module
from pathlib import Path
from typing import Annotated, Any, Final, NamedTuple

import psutil
import typer
from rich.console import Console
from rich.table import Table

from commands.command import Command
from protocol.errors import NodeError
from testing.launcher.process import send_signal

Part = tuple[str, list[str]]
ROOT: Final = Path(__file__).parent.parent

STATIC: Final[tuple[Part, ...]] = (
    ("lint", ["ruff", "check", "."]),
    ("format", ["ruff", "format", "--check", "."]),
    ("types", ["mypy"]),
)
LONG_TESTS: Final = {
    "upgrades": ("tests/chaos/test_upgrades.py",),
    "integrations": ("tests/interop/test_integrations.py", "tests/interop/test_clients.py"),
    "kubernetes": ("tests/interop/test_kubernetes.py", "tests/interop/test_kubernetes_repair.py"),
    "migration": tuple(f"tests/interop/test_{name}.py" for name in ("migration", "kubernetes_migration", "standby")),
    "release": ("tests/packages/test_release.py",),
    "long tests, benchmarks": ("tests/interop/test_benchmarks.py",),
    "long tests, interop": ("tests/interop",),
    "long tests, actdctl and dashboard": ("tests/ctl", "tests/dashboard"),
    "long tests, packages and workshop": ("tests/packages", "tests/workshop"),
    "long tests, others": ("tests",),
}
"""The parts into which the tests with the marker `long` are divided. A test belongs to the first that has its path."""
SEED: Final = random.randrange(1, 1 << 31)
"""For the parts that try something new in each run."""
WITH_PROCESSES: Final = "processes and not chaos and not long"


def chaos(scenario: str, *options: str) -> list[str]:
    return ["tools.chaos", f"--scenario={scenario}", f"--seed={SEED}", f"--report=build/{scenario}", *options]


def long_tests() -> Iterator[Part]:
    ignored: list[str] = []
    for name, paths in LONG_TESTS.items():
        yield name, ["pytest", "-m", "long", "-q", *paths, *ignored]
        ignored += [f"--ignore={path}" for path in paths]


FULL: Final[tuple[Part, ...]] = (
    ("tests", ["pytest", "-n", "auto", "--dist", "worksteal", "-q", "--all"]),
    (
        "pyzmq's sockets",
        ["pytest", "-n", "auto", "--dist", "worksteal", "-q", "-m", WITH_PROCESSES, "--link-sockets=pyzmq"],
    ),
    ("chaos, every scenario", ["pytest", "-n", "auto", "-q", "-m", "chaos"]),
    *long_tests(),
    ("simulator's tests, other seeds", ["pytest", "-n", "auto", "-q", "tests/simulation", f"--first-seed={SEED}"]),
    ("simulator, 2,000 seeds", ["tools.simulate", "--seeds", "0..2000", "--jobs", "2"]),
    ("memberships, 2,000 seeds", ["tools.simulate", "--core", "--seeds", "0..2000", "--jobs", "2"]),
    ("members by the API, 300 seeds", ["tools.simulate", "--members", "--seeds", "0..300", "--jobs", "2"]),
    ("two releases, 300 seeds", ["tools.simulate", "--upgrades", "--seeds", "0..300", "--jobs", "2"]),
    ("spares, 300 seeds", ["tools.simulate", "--spares", "--seeds", "0..300", "--jobs", "2"]),
    ("repairs, 5,000 seeds", ["tools.simulate", "--repair", "--seeds", "0..4999", "--jobs", "2"]),
    ("timelines, 5,000 seeds", ["tools.simulate", "--timelines", "--seeds", "0..4999", "--jobs", "2"]),
    ("rollbacks, 1,000 seeds", ["tools.simulate", "--rollbacks", "--seeds", "0..999", "--jobs", "2"]),
    ("backups, 1,000 seeds", ["tools.simulate", "--backup", "--seeds", "0..999", "--jobs", "2"]),
    ("shared backups, 2,000 seeds", ["tools.simulate", "--shared-backup", "--seeds", "0..1999", "--jobs", "2"]),
    *(
        (f"{mode}, 300 seeds", ["tools.simulate", f"--{mode}", "--seeds", "0..300", "--jobs", "2"])
        for mode in ("leases", "watches", "auth")
    ),
    ("overload, 60 seeds", ["tools.simulate", "--overload", "--seeds", "0..59", "--jobs", "2"]),
    ("v2 clients, 300 seeds", ["tools.simulate", "--v2", "--seeds", "0..300", "--jobs", "2"]),
    ("small limits, bytes", ["tools.simulate", "--small-limits=bytes", "--bursts", "--seeds", "0..600", "--jobs", "2"]),
    *(
        (f"small limits, all, {mode}", ["tools.simulate", "--small-limits=all", f"--{mode}", "--seeds", "0..200"])
        for mode in ("bursts", "watches", "leases", "v2", "members")
    ),
    *(
        (f"small limits, {scale}, processes, {scenario}", chaos(scenario, f"--small-limits={scale}", "--rounds=2"))
        for scale in ("bytes", "all")
        for scenario in ("survival", "bursts")
    ),
    ("fuzzing, a minute for each target", ["tools.fuzz", "--seconds", "60"]),
    ("costly requests, 10 minutes", ["tools.request_costs", "--search-minutes", "10"]),
    ("300 rounds against etcd", ["pytest", "-q", "tests/interop/test_kv_against_etcd.py", "--etcd-rounds=300"]),
    ("random requests against etcd, 10 minutes", ["tools.random_requests", "--minutes", "10"]),
    ("survival, 10 minutes", chaos("survival", "--rounds=10")),
    ("bursts, 10 minutes", chaos("bursts", "--rounds=10")),
    ("record of costs", ["tools.bench.costs"]),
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
INTERRUPTED: Final = 2
NO_TESTS: Final = 5
"""The exit status of pytest if the markers exclude all tests."""
RECORD_FILE: Final = "checks.toml"
RECORD_HEADER: Final = "# The commit at which each part of `python -m tools.check --full` has last passed.\n"
STOP_TIMEOUT_S: Final = 30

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


def pytest_sessionfinish(session: Any) -> None:
    """Report a run that reached its time limit without a failure as passed. pytest calls this: see `test_parts`."""
    if session.exitstatus == INTERRUPTED and not session.testsfailed:
        session.exitstatus = 0


def parts_named(names: Sequence[str]) -> list[Part]:
    """Return the parts of a full run whose names begin with one of `names`."""
    parts = (*STATIC, *FULL)
    for name in names:
        if not any(part.startswith(name) for part, _ in parts):
            raise typer.BadParameter(f"no part begins with {name!r}; there are: {', '.join(part for part, _ in parts)}")
    return [part for part in parts if part[0].startswith(tuple(names))]


class Row(NamedTuple):
    """What is known about a part: the commit of its last pass, and the time that it takes at least."""

    seconds: int = 0
    commit: str | None = None


class Record:
    """The file of a checkout that says when each part has last passed."""

    def __init__(self, checkout: Path) -> None:
        self._checkout = checkout
        self._file = checkout / RECORD_FILE

    def read(self) -> defaultdict[str, Row]:
        """Return the row of each part. Raise `NodeError` if the file is damaged."""
        try:
            rows = tomllib.loads(self._file.read_text()) if self._file.exists() else {}
            return defaultdict(Row, {name: Row(**row) for name, row in rows.items()})
        except (tomllib.TOMLDecodeError, TypeError) as error:
            raise NodeError(f"{self._file}: {error}; correct that line, or delete it") from None

    def write(self, name: str, row: Row) -> None:
        """Replace the row of a part, and forget the parts that no longer exist."""
        rows, lines = self.read() | {name: row}, [RECORD_HEADER]
        for part in (part for part, _ in (*STATIC, *FULL) if part in rows):
            commit = f', commit = "{rows[part].commit}"' if rows[part].commit else ""
            lines.append(f'"{part}" = {{ seconds = {rows[part].seconds}{commit} }}\n')
        self._file.write_text("".join(lines))

    def exact_commit(self) -> str | None:
        """Return the commit that the checkout equals, apart from the record; None if it has changes."""
        changes = _lines(self._checkout, "git", "status", "--porcelain", "--", f":!{RECORD_FILE}")
        return None if changes else _lines(self._checkout, "git", "rev-parse", "--short=12", "HEAD")[0]

    def commits_since(self, commit: str | None) -> float:
        """Return how many commits differ between that one and the checkout; infinite if it is unknown."""
        if commit is None:
            return math.inf
        count = ("git", "rev-list", "--count", f"{commit}...HEAD", "--", f":!{RECORD_FILE}")
        try:
            return int(_lines(self._checkout, *count)[0])
        except subprocess.CalledProcessError:
            return math.inf


def run_module(module: Sequence[str], limit_s: float = math.inf, **variables: str) -> int | None:
    """Return the exit status of `python -m`; None if it has reached the time limit, and was ended with all it began."""
    with subprocess.Popen([sys.executable, "-m", *module], cwd=ROOT, env=os.environ | variables) as process:
        try:
            return process.wait(None if limit_s == math.inf else limit_s)
        except subprocess.TimeoutExpired:
            tree = [psutil.Process(process.pid), *psutil.Process(process.pid).children(recursive=True)]
            send_signal(tree, signal.SIGINT)
            send_signal(psutil.wait_procs(tree, STOP_TIMEOUT_S)[1], signal.SIGKILL)
            return None


def run_stalest(parts: Sequence[Part], record: Record, limit_s: float) -> dict[str, str]:
    """Run the parts that fit into the time, the stalest first, and record their passes. Return the result of each."""
    end, rows, results = time.monotonic() + limit_s, record.read(), {}
    for name, module in sorted(parts, key=lambda part: -record.commits_since(rows[part[0]].commit)):
        began = time.monotonic()
        if began + rows[name].seconds >= end:
            results[name] = "not run"
            continue
        typer.echo(f"== {name}")
        commit = record.exact_commit()
        # The end of the time would hide a failure, and the caller's options could leave tests out.
        options = "--exitfirst" if limit_s < math.inf else ""
        # As on CI, a test fails without a program that it needs.
        status = run_module(module, end - began, CI="true", ACTD_BUILD_SLOW_CLIENTS="1", PYTEST_ADDOPTS=options)
        seconds = math.ceil(time.monotonic() - began)
        if status is None:
            results[name] = "out of time"
            record.write(name, rows[name]._replace(seconds=seconds))  # or it would take the next run's time too
        elif status != 0:
            results[name] = f"FAILED ({status})"
            record.write(name, rows[name]._replace(commit=None))  # so it is the first to run again
        elif commit is None or commit != record.exact_commit():
            results[name] = "passed, with uncommitted changes"
        else:
            results[name] = "passed"
            record.write(name, Row(seconds, commit))
    return results


def check_parts(parts: Sequence[Part], limit_s: float) -> bool:
    """Run parts of a full run, and print their record. Return whether none has failed, and one has passed."""
    began, record = time.monotonic(), Record(ROOT)
    if limit_s and run_module(["tools.compile"], limit_s):
        return False
    results = run_stalest(parts, record, limit_s - (time.monotonic() - began))
    table, rows = Table("part", "result", "seconds", "last passed", "commits ago", box=None), record.read()
    for name, result in results.items():
        seconds, commit = rows[name]
        passed = (commit[:8], str(record.commits_since(commit)).replace("inf", "?")) if commit else ("never",)
        table.add_row(name, result, str(seconds or ""), *passed)
    Console().print(table)
    kinds = {result[:6] for result in results.values()}
    return "FAILED" not in kinds and ("passed" in kinds or not limit_s)


def check_changes() -> bool:
    """Run lint, format, types and the tests of the changed files. Return whether all have passed."""
    changed = changed_files(ROOT)
    affected = affected_tests(changed, importers()) if changed else []
    table, failed = Table("part", "result", "seconds", box=None), False
    for name, module in (*STATIC, *test_parts(changed, affected)):
        began = time.monotonic()
        status = run_module(module)
        passed = status in (0, NO_TESTS)
        failed = failed or not passed
        table.add_row(name, "passed" if passed else f"FAILED ({status})", f"{time.monotonic() - began:.0f}")
    Console().print(table)
    more = len(affected) - TEST_FILES_MAX
    least = f", and {more} test files that import the change only indirectly" if more > 0 else ""
    typer.echo(
        f"Not run: slow tests, except in changed files{least}; and what was left after {TESTS_TIME_LIMIT_S} s. "
        "bin/test --all runs them."
    )
    return not failed


@app.command()
def check(
    names: Annotated[list[str] | None, typer.Argument(help="run the parts whose names begin so")] = None,
    full: Annotated[bool, typer.Option("--full", help="run everything, the stalest parts first")] = False,
    minutes: Annotated[float | None, typer.Option(min=0, help="time limit of a full run; implies --full")] = None,
) -> None:
    """Check the changes, or everything, or some parts. Exit with status 1 if a part fails, or none passes."""
    import_module("pytest")  # one line says what is missing, if only a node is installed
    if full or names or minutes is not None:
        passed = check_parts(parts_named(names or [""]), math.inf if minutes is None else 60 * minutes)
    else:
        passed = check_changes()
    raise typer.Exit(0 if passed else 1)


if __name__ == "__main__":
    app()
