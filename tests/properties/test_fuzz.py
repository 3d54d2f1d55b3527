"""Short runs of the fuzz targets: seeds, inputs that once failed, and random inputs; and tests of the fuzzer itself."""

from collections.abc import Callable
from pathlib import Path
from random import Random

import pytest
from typer.testing import CliRunner

from actors.gateway.core.sharing import NODE
from testing.fuzz import runner as fuzz_runner
from testing.fuzz.mutation import Mutator
from testing.fuzz.random_fuzzer import run_random_inputs
from testing.fuzz.runner import INPUT_BYTES_MAX, InputFailed, InputRunner
from testing.fuzz.target_interface import FuzzedData, FuzzTarget
from testing.fuzz.target_table import TARGETS
from tools import fuzz as command

KEPT = Path(__file__).parent.parent / "fuzz_inputs"
INPUTS_PER_TARGET = 150


def true_times(count: int) -> Callable[[], bool]:
    """Return a function that returns True `count` times."""
    answers = iter([True] * count)
    return lambda: next(answers, False)


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(TARGETS))
def test_target_accepts_seeds_and_mutations(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The inputs are the same in every run; `python -m tools.fuzz` runs for longer."""
    monkeypatch.setattr(NODE, "kept_bytes", 0)  # earlier tests of this process have left streams open
    runner = InputRunner(TARGETS[name], tmp_path)
    run_random_inputs(TARGETS[name], runner, Random(1), true_times(INPUTS_PER_TARGET))
    assert runner.inputs > INPUTS_PER_TARGET


@pytest.mark.parametrize("path", sorted(KEPT.glob("*-*")), ids=lambda path: path.name)
def test_input_that_once_failed_passes(path: Path, tmp_path: Path) -> None:
    InputRunner(TARGETS[path.name.partition("-")[0]], tmp_path).run(path.read_bytes())


def fail_for_letter_x(data: bytes) -> None:
    """A target that fails for inputs with an x."""
    if b"x" in data:
        raise KeyError(data)


BUGGY = FuzzTarget("buggy", "anything", fail_for_letter_x, lambda: [b"abc"], (b"x",))


def test_failing_input_is_stored_with_its_replay_command(tmp_path: Path) -> None:
    runner = InputRunner(BUGGY, tmp_path / "found")
    with pytest.raises(InputFailed, match=r"KeyError(.|\n)*replay: python -m tools.fuzz --target buggy --replay"):
        run_random_inputs(BUGGY, runner, Random(3), true_times(1000))
    (kept,) = (tmp_path / "found").iterdir()
    assert b"x" in kept.read_bytes()
    assert runner.inputs < 1000


def test_slow_and_large_inputs_fail(tmp_path: Path) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(fuzz_runner, "CPU_S_MAX", -1.0)
        with pytest.raises(InputFailed, match=r"0\.0 s for 3 bytes"):
            InputRunner(BUGGY, tmp_path).run(b"abc")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(fuzz_runner, "MEMORY_MIB_MAX", -1)
        runner = InputRunner(BUGGY, tmp_path)
        with pytest.raises(InputFailed, match="grown by 0 MiB, the limit is -1 MiB"):
            run_random_inputs(BUGGY, runner, Random(1), true_times(100))


def test_same_seed_gives_same_mutations() -> None:
    corpus = [b"abc" * 1000, b"", bytes(range(256))]
    mutators = (Mutator(Random(7), [b"word"]), Mutator(Random(7), [b"word"]))
    first, again = ([mutator.mutate(corpus) for _ in range(300)] for mutator in mutators)
    assert first == again
    assert len(set(first)) > 250
    assert max(map(len, first)) <= INPUT_BYTES_MAX
    assert any(b"word" in data for data in first)


def test_fuzzed_data_is_zero_or_empty_after_its_end() -> None:
    fuzzed_data = FuzzedData(b"\x01\x02abc")
    assert (fuzzed_data.number(256), fuzzed_data.number(2), fuzzed_data.take(2), bool(fuzzed_data)) == (
        1,
        0,
        b"ab",
        True,
    )
    assert (fuzzed_data.rest(), fuzzed_data.number(1000), fuzzed_data.take(5), bool(fuzzed_data)) == (
        b"c",
        0,
        b"",
        False,
    )


@pytest.mark.slow
def test_command_fuzzes_and_replays(tmp_path: Path) -> None:
    paths = [f"--corpus={tmp_path / 'corpus'}", f"--found={tmp_path / 'found'}"]
    words = ["--target=protobuf", "--seconds=0.2", "--seed=1", "--blind", *paths]
    done = CliRunner().invoke(command.app, words)
    assert done.exit_code == 0, done.output
    target, engine, inputs, *_, result = done.output.splitlines()[1].split()
    assert (target, engine, result) == ("protobuf", "blind", "passed")
    assert int(inputs.replace(",", "")) > len(TARGETS["protobuf"].seeds())

    kept = tmp_path / "input"
    kept.write_bytes(b"\0\0abc")
    done = CliRunner().invoke(command.app, ["--target=protobuf", f"--replay={kept}", *paths])
    assert done.exit_code == 0, done.output
    assert done.output.startswith("passed in")
    assert CliRunner().invoke(command.app, ["--target=nobody"]).exit_code == 2
