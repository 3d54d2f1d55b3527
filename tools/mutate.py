"""Mutation testing: `python -m tools.mutate raft` prints the small changes of the code that no quick test notices.

mutmut makes the mutants, about 12,000. Its own runner instruments all of them and runs every test that enters the
function. This one draws a sample, and runs only the quick tests that reach the changed statement.
Each mutant lives in a forked process, so no file is changed.
"""

import ast
import hashlib
import inspect
import os
import pkgutil
import resource
import signal
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from types import CodeType
from typing import Annotated, Any, Final

import hypothesis
import pytest
import typer

from commands.command import Command

_GATEWAY_TESTS: Final = (
    "*core* early_replies large_txns late_answers loop_turns maintenance reads_after_restart request_batching services "
    "sharing *streams watch_rules client_* internal_errors expensive_requests"
)
PARTS: Final = {
    "raft": (
        "raft/**/*.py",
        "unit/raft",
        "paper",
        "scenarios",
        "properties/test_raft_*.py",
        "unit/actors/test_raft_*.py",
        "unit/actors/test_lost_data.py",
        "unit/actors/test_joining.py",
        "simulation/test_sim_core.py",
    ),
    "mvcc": (
        "storage/mvcc/**/*.py",
        "unit/storage",
        "unit/kv_rules",
        "unit/actors/test_applier.py",
        "unit/actors/test_read_queue.py",
        "unit/actors/test_reply_at_commit.py",
        "unit/actors/test_unusual_commands.py",
        "unit/actd/test_range_stream.py",
        "unit/gateway/test_watch_*.py",
        "unit/gateway/test_large_revision.py",
        "unit/gateway/test_request_batching.py",
        "properties/test_guarded_put.py",
        "properties/test_txn_compares.py",
        "properties/test_unfinished_entries.py",
    ),
    "wal": ("storage/wal/*.py", "unit/*/test_*wal*.py", "properties/test_wal_*.py", "simulation/test_power_cut_wal.py"),
    "gateway": ("actors/gateway/core/**/*.py", *(f"unit/gateway/test_{name}.py" for name in _GATEWAY_TESTS.split())),
}
"""The sources of each part, and then its tests in `tests/`."""
TEST_CPU_S: Final = 5.0
"""A test that needs more is not used."""
FILE_CPU_S: Final = 0.5
"""After this time with one mutant, no further test of a file is started."""
MEMORY_BYTES_MAX: Final = 4 << 30
_KILLED: Final = 77
"""The exit code after a failed test; pytest has none like it."""

app = Command("mutate", __doc__)


@dataclass
class Mutant:
    """One change of one function."""

    name: str
    """`path:hash`. It stays the same while other lines change, and the sample is the mutants with the lowest hashes."""
    path: Path
    lines: range
    """From the start of the statement to the change."""
    module: Any
    mutation: Any

    def source(self) -> str:
        return str(self.module.deep_replace(self.mutation.original_node, self.mutation.mutated_node).code)

    def install(self) -> None:
        """Replace the code of the function, so that the change also holds where it was imported by name."""
        functions = [
            code
            for code in _nested(compile(self.source(), self.path, "exec"))
            if code.co_flags & inspect.CO_NEWLOCALS and "<" not in code.co_qualname
        ]
        code = [code for code in functions if code.co_firstlineno <= self.lines[0]][-1]
        function = pkgutil.resolve_name(".".join(self.path.with_suffix("").parts) + ":" + code.co_qualname)
        getattr(function, "__func__", function).__code__ = code

    def __str__(self) -> str:
        pairs = zip(self.module.code.splitlines(), self.source().splitlines(), strict=False)
        old, new = next(pair for pair in pairs if pair[0] != pair[1])
        return f"{self.name} line {self.lines[-1]}\n  - {old.strip()}\n  + {new.strip()}"


def _nested(code: CodeType) -> Iterator[CodeType]:
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant
            yield from _nested(constant)


def mutants_of(path: Path, seed: int) -> Iterator[Mutant]:
    """Yield the mutants in the bodies of a module's functions, except those of assertions."""
    from mutmut.mutation.file_mutation import create_mutations

    source = path.read_text()
    statements = {node.lineno: node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.stmt)}
    module, mutations, _, _ = create_mutations(str(path), source)
    seen: Counter[str] = Counter()
    for mutation in mutations:
        function = mutation.contained_by_top_level_function
        if not hasattr(function, "params") or mutation.source_span is None:
            continue
        line = mutation.source_span.start_line
        start = max(start for start in statements if start <= line)
        if not isinstance(statements[start], ast.Assert | ast.FunctionDef):
            change = f"{function.name.value} {module.code_for_node(mutation.mutated_node)}"
            seen[change] += 1
            digest = hashlib.sha256(f"{seed} {change} {seen[change]}".encode()).hexdigest()[:8]
            yield Mutant(f"{path}:{digest}", path, range(start, line + 1), module, mutation)


def _affordable(seconds: dict[pytest.Item, float]) -> Iterator[pytest.Item]:
    """Yield the fastest tests first. With one budget for all files, a mutant would never meet a slow file's tests."""
    spent: defaultdict[Path, float] = defaultdict(float)
    for item in sorted(seconds, key=seconds.__getitem__):
        if spent[item.path] < FILE_CPU_S:
            spent[item.path] += seconds[item]
            yield item


class Trial:
    """A plugin of pytest that runs the tests once to see which lines they reach, and then for each mutant."""

    def __init__(self, mutants: list[Mutant], directory: Path) -> None:
        self._mutants = mutants
        self._directory = directory
        self._failed = False

    def pytest_sessionstart(self) -> None:
        phases = [hypothesis.Phase.explicit, hypothesis.Phase.generate]  # any failing example will do
        hypothesis.settings.register_profile("mutants", hypothesis.settings(), derandomize=True, phases=phases)
        hypothesis.settings.load_profile("mutants")

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        assert not report.failed, report.longreprtext

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_makereport(self, call: pytest.CallInfo[None]) -> None:
        self._failed |= call.excinfo is not None

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        import coverage

        paths = {str(mutant.path) for mutant in self._mutants}
        recorder = coverage.Coverage(data_file=self._directory / "coverage", include=paths, config_file=False)
        if os.fork() == 0:
            self._record(recorder, session.items)
        assert os.wait()[1] == 0, "the tests could not be recorded"
        recorder.load()
        reached = {path: recorder.get_data().contexts_by_lineno(str(Path(path).resolve())) for path in paths}
        seconds = dict(line.split() for line in (self._directory / "seconds").read_text().splitlines())
        print(f"{len(seconds)} of {len(session.items)} tests pass within {TEST_CPU_S} s")
        killed = 0
        for mutant in self._mutants:
            numbers = {number for line in mutant.lines for number in reached[str(mutant.path)].get(line, ())}
            reaching = {session.items[int(number)]: float(seconds[number]) for number in numbers & seconds.keys()}
            items = list(_affordable(reaching))
            if os.fork() == 0:
                self._attack(mutant, items)
            status = os.waitstatus_to_exitcode(os.wait()[1])
            assert status == _KILLED or status <= 0, f"{mutant.name} could not be tried"
            if status:
                killed += 1
            else:
                print(f"survived {len(items)} tests: {mutant}", flush=True)
        print(f"killed {killed} of {len(self._mutants)}")
        return True

    def _passes(self, item: pytest.Item, following: pytest.Item | None, cpu_s: float) -> bool:
        self._failed = False
        signal.setitimer(signal.ITIMER_PROF, cpu_s)
        item.ihook.pytest_runtest_protocol(item=item, nextitem=following)
        signal.setitimer(signal.ITIMER_PROF, 0)
        return not self._failed

    def _record(self, recorder: Any, items: list[pytest.Item]) -> None:
        """Write down the lines and the time of each quick test that passes, and end the process."""
        signal.signal(signal.SIGPROF, lambda *_: pytest.skip("too slow"))
        with (self._directory / "seconds").open("w") as file, recorder.collect():
            for number, (item, following) in enumerate(zip(items, [*items[1:], None], strict=True)):
                recorder.switch_context(str(number))
                start = time.process_time()
                if self._passes(item, following, TEST_CPU_S):
                    print(number, time.process_time() - start, file=file)
        recorder.save()
        os._exit(0)

    def _attack(self, mutant: Mutant, items: list[pytest.Item]) -> None:
        """End the process with 0 if the mutant survives. An endless loop ends it by SIGPROF."""
        resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
        mutant.install()
        for item, following in zip(items, [*items[1:], None], strict=False):
            if not self._passes(item, following, 2 * TEST_CPU_S):
                os._exit(_KILLED)
        os._exit(0)


def _find(pattern: str) -> list[Path]:
    if found := sorted(Path().glob(pattern)):
        return found
    raise FileNotFoundError(f"no file matches {pattern}")


@app.command()
def main(
    part: Annotated[str, typer.Argument(help=" | ".join(PARTS))],
    names: Annotated[list[str] | None, typer.Argument(help="only these mutants, as a run has printed them")] = None,
    sample: Annotated[int, typer.Option(help="the number of mutants")] = 200,
    seed: Annotated[int, typer.Option(help="another seed gives another sample")] = 0,
    tests: Annotated[list[str] | None, typer.Option(help="a pattern in tests/, instead of those of the part")] = None,
) -> None:
    """Print the mutants that survive, and the score. Run it in the root of the checkout."""
    if part not in PARTS:
        raise typer.BadParameter(f"the parts are {', '.join(PARTS)}")
    sources, *own_tests = PARTS[part]
    paths = {Path(name.split(":")[0]) for name in names} if names else _find(sources)
    mutants = [mutant for path in paths for mutant in mutants_of(path, seed) if not names or mutant.name in names]
    drawn = sorted(mutants, key=lambda mutant: mutant.name.split(":")[::-1])[:sample]
    print(f"{len(drawn)} of {len(mutants)} mutants")
    files = [str(path) for pattern in tests or own_tests for path in _find(f"tests/{pattern}")]
    with tempfile.TemporaryDirectory(prefix="actd-") as directory:
        trial = Trial(sorted(drawn, key=lambda mutant: (mutant.path, mutant.lines[-1])), Path(directory))
        options = ["-p", "no:terminal", "-o", "addopts=", "-m", "not (slow or long or processes)", "--assert=plain"]
        raise typer.Exit(pytest.main([*options, f"--basetemp={directory}/t", *files], plugins=[trial]))


if __name__ == "__main__":
    app()
