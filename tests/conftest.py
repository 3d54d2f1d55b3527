"""Fixtures for all test suites."""

import gc
import json
import os
import random
import signal
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import hypothesis
import pytest

# The tests start hundreds of Python processes. If the environment forbids them to keep bytecode, each one compiles all
# modules again, which takes longer than most tests.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False
# A shell starts a background job with SIGINT ignored. Commands would inherit that, and not end at a test's Ctrl-C.
signal.signal(signal.SIGINT, signal.default_int_handler)

# Collecting the tests creates millions of objects that stay. The actors of a node use this threshold too.
gc.set_threshold(20_000)

from tools.compile import import_compiled

COMPILED = "ACTD_TESTS_COMPILED" in os.environ
"""If set, the tests' own processes use compiled modules too. Nodes in their own processes always do."""
if COMPILED:
    assert import_compiled.use(), "python -m tools.compile first"

from clusters import DEFAULT_LINKS, RUNNING_CLUSTERS, STABLE_LEADER, Cluster, running
from programs import left_out, need
from promises import PROMISED, is_quick_run, names_of

from actors.runtime.internal_errors import FILE_VARIABLE
from testing.injected_error import InjectedError

# No deadline per example, because the time depends on the machine's load. Each test has a time limit.
hypothesis.settings.register_profile("actd", deadline=None)
hypothesis.settings.load_profile("actd")

SLOWEST_SHOWN = 25
WAITING_WORKERS_MAX = 6
UMASK = os.umask(0o022)
os.umask(UMASK)
MakeCluster = Callable[..., Cluster]
RANDOM_SEEDS_FROM = os.environ.setdefault("ACTD_RANDOM_SEEDS_FROM", str(random.randrange(10**6, 10**9)))
"""The simulator's first random seed of this run. It is set before the workers start, so that they inherit it."""


def pytest_report_header() -> str:
    """Return the header line with the simulator's random seeds."""
    return f"simulator: random seeds from {RANDOM_SEEDS_FROM} (set ACTD_RANDOM_SEEDS_FROM to repeat them)"


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers() -> int:
    """Return the number of processes for `-n auto`: five for two cores, because many tests wait for real nodes."""
    cores = len(os.sched_getaffinity(0))
    return cores + min(cores * 3 // 2, WAITING_WORKERS_MAX)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Leave slow tests out of a quick run. Skip tests that replace parts of the sources if these are compiled."""
    if is_quick_run(config):
        slow = {item for item in items if any(map(item.get_closest_marker, ("slow", "processes")))}
        slow = {item for item in slow if PROMISED.isdisjoint(names_of(item.nodeid))}
        config.hook.pytest_deselected(items=list(slow))
        items[:] = [item for item in items if item not in slow]
    for item in items if COMPILED else ():
        if item.get_closest_marker("sources"):
            item.add_marker(pytest.mark.skip(reason="it changes the sources or inherits from them"))


def pytest_collection_finish() -> None:
    """Exclude the modules and the collected tests from garbage collection, which would visit them again and again."""
    gc.freeze()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Look for the programs of the marker `needs` before a fixture starts a cluster."""
    need(*(name for marker in item.iter_markers("needs") for name in marker.args))


def pytest_sessionfinish(session: pytest.Session) -> None:
    """On CI and in a full check, a run that has skipped all its tests has not passed."""
    reporter = session.config.pluginmanager.get_plugin("terminalreporter")
    stats = reporter.stats if reporter and not hasattr(session.config, "workerinput") else {}
    if os.environ.get("CI") == "true" and "skipped" in stats and "passed" not in stats and not session.exitstatus:
        session.exitstatus = pytest.ExitCode.NO_TESTS_COLLECTED


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    """Say which tests did not run, and what they need."""
    if skipped := terminalreporter.stats.get("skipped"):
        terminalreporter.section("left out")
        for line in left_out(skipped, each_test=config.get_verbosity() >= 0):
            terminalreporter.line(line)
    if is_quick_run(config):
        terminalreporter.line("These were the quick tests. bin/test --all also runs the slow ones.")


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the options for the selection of tests, for random requests to etcd, and for the sockets of clusters."""
    parser.addoption("--quick", action="store_true", help="leave out slow tests, unless they are selected")
    parser.addoption("--all", action="store_true", help="run slow tests in spite of --quick, and print the slowest")
    parser.addoption("--etcd-rounds", type=int, default=10, help="rounds of random requests to etcd and actd")
    parser.addoption("--etcd-first-round", type=int, default=0, help="the first round, to repeat a failure")
    parser.addoption("--first-seed", type=int, default=0, help="where the tests of the simulator begin their seeds")
    parser.addoption("--link-sockets", choices=("direct", "pyzmq"), help="links.sockets of the tests' cluster files")


def pytest_configure(config: pytest.Config) -> None:
    """Select the sockets between the processes of a node, and let `--all` print the slowest tests."""
    if config.option.all and config.option.durations is None:
        config.option.durations = SLOWEST_SHOWN
    if sockets := config.getoption("--link-sockets"):
        DEFAULT_LINKS["sockets"] = sockets


@pytest.fixture(scope="session")
def etcd_rounds(request: pytest.FixtureRequest) -> range:
    first = int(request.config.getoption("--etcd-first-round"))
    return range(first, first + int(request.config.getoption("--etcd-rounds")))


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Iterator[None]:
    """Add the logs of the clusters to the report of a failed test."""
    outcome: Any = yield
    report = outcome.get_result()
    if report.when == "call" and report.failed:
        made = getattr(item, "funcargs", {}).get("make_cluster", _Maker(Path())).made
        for cluster in (*made, *RUNNING_CLUSTERS):
            report.sections.append((f"log of {cluster.directory}", cluster.log[-20_000:]))


class _Maker:
    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.made: list[Cluster] = []

    def __call__(self, nodes: int = 3, **sections: dict[str, object]) -> Cluster:
        """Create the configuration file of a cluster; nothing is started."""
        cluster = Cluster(self._directory / f"{self._directory.name}-{len(self.made)}", nodes, **sections)
        self.made.append(cluster)
        return cluster


@pytest.fixture
def make_cluster(tmp_path: Path) -> Iterator[MakeCluster]:
    """Makes clusters for one test and kills their processes after it."""
    maker = _Maker(tmp_path)
    yield maker
    for cluster in maker.made:
        cluster.close()


@pytest.fixture
def cluster(make_cluster: MakeCluster) -> Cluster:
    """Three nodes under one launcher, with a leader."""
    made = make_cluster()
    made.start()
    return made


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three nodes for all tests of a module. The tests do not stop them, and the leader stays the same."""
    with running(Cluster(tmp_path_factory.mktemp("shared"), raft=STABLE_LEADER)) as made:
        made.start()
        yield made


@pytest.fixture(scope="session", autouse=True)
def _temporary_files(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Let nodes make the directories of their sockets where pytest removes what killed nodes leave."""
    os.environ["TMPDIR"] = str(tmp_path_factory.mktemp("t"))


@pytest.fixture(scope="session", autouse=True)
def internal_errors(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The file to which this process and all that it starts append their internal errors."""
    path = tmp_path_factory.mktemp("errors") / "internal.json"
    path.touch()
    os.environ[FILE_VARIABLE] = str(path)
    return path


@pytest.fixture(autouse=True)
def _no_internal_errors(internal_errors: Path) -> Iterator[None]:
    """Fail a test during which actd survived a bug, whatever the test asserts and however it has started actd."""
    yield
    errors = [json.loads(line) for line in internal_errors.read_text().splitlines()]
    internal_errors.write_text("")
    tracebacks = [error["traceback"] for error in errors if error["error"] != InjectedError.__name__]
    assert not tracebacks, f"{len(tracebacks)} internal errors, the first:\n{tracebacks[0]}"


@pytest.fixture(autouse=True)
def _umask() -> Iterator[None]:
    """Reset the umask for each test: a node within the test's process changes it."""
    os.umask(UMASK)
    yield
    os.umask(UMASK)
