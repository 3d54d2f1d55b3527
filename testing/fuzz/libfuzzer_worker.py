"""Fuzz one target in a separate process, to measure its memory: `python -m testing.fuzz.libfuzzer_worker NAME ...`.

The engine `guided` is libFuzzer (package `atheris`), which searches for inputs that cover more code. It instruments the
code under test during the import, so this module must not import that code earlier. The engine `blind` uses random
mutations only.
"""

import argparse
import json
import logging
import sys
import tempfile
from importlib import import_module
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from testing.fuzz.target_interface import FuzzTarget

UNDER_TEST: Final = ["protocol", "config", "storage", "actd", "actors"]
REPORT: Final = "fuzz report: "


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("target")
    parser.add_argument("--engine", choices=("guided", "blind"), required=True)
    parser.add_argument("--seconds", type=float, required=True)
    parser.add_argument("--seed", type=int, required=True)
    parser.add_argument("--corpus", type=Path, required=True, help="directory for inputs that cover new code")
    parser.add_argument("--found", type=Path, required=True, help="directory for failing inputs")
    return parser.parse_args()


def _quiet() -> None:
    """Disable the log messages about refused frames."""
    import structlog

    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))


def _blind(arguments: argparse.Namespace) -> int:
    from testing.fuzz.random_fuzzer import for_seconds, run_random_inputs
    from testing.fuzz.runner import InputFailed, InputRunner, peak_mib
    from testing.fuzz.target_table import TARGETS

    _quiet()
    target = TARGETS[arguments.target]
    runner = InputRunner(target, arguments.found)
    failure = ""
    try:
        run_random_inputs(target, runner, Random(arguments.seed), for_seconds(arguments.seconds))
    except InputFailed as failed:
        failure = str(failed)
    metrics = {"inputs": runner.inputs, "peak_mib": peak_mib(), "slowest_s": runner.slowest_s, "failure": failure}
    sys.stdout.write(REPORT + json.dumps(metrics) + "\n")
    return 1 if failure else 0


def _guided(arguments: argparse.Namespace) -> int:
    atheris: Any = import_module("atheris")
    with atheris.instrument_imports(include=UNDER_TEST):
        targets = import_module("testing.fuzz.target_table")
    from testing.fuzz.runner import (
        CPU_S_MAX,
        HANG_S_MAX,
        INPUT_BYTES_MAX,
        RSS_MIB_MAX,
        InputFailed,
        InputRunner,
        peak_mib,
    )

    _quiet()
    target: FuzzTarget = targets.TARGETS[arguments.target]
    runner = InputRunner(target, arguments.found)
    reported_at = 0

    def one_input(data: bytes) -> None:
        nonlocal reported_at
        try:
            runner.run(data)
        except InputFailed as failed:
            _write_report(runner, peak_mib(), str(failed))
            raise
        if runner.inputs >= reported_at * 1.05 + 1:
            # libFuzzer ends the process without a callback: the last line is the report.
            reported_at = runner.inputs
            _write_report(runner, peak_mib(), "")

    assert CPU_S_MAX < HANG_S_MAX, "the time limit must be below the hang timeout"
    arguments.corpus.mkdir(parents=True, exist_ok=True)
    arguments.found.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="actd-fuzz-") as scratch:
        seeds = Path(scratch) / "seeds"
        seeds.mkdir()
        for number, data in enumerate(target.seeds()):
            (seeds / f"{number:05}").write_bytes(data)
        words = Path(scratch) / "words"
        words.write_text("".join('"' + "".join(f"\\x{byte:02x}" for byte in word) + '"\n' for word in target.words))
        options = [
            f"-max_total_time={int(arguments.seconds)}", f"-seed={arguments.seed}", f"-dict={words}",
            f"-max_len={INPUT_BYTES_MAX}", f"-timeout={HANG_S_MAX}", f"-rss_limit_mb={RSS_MIB_MAX}",
            f"-artifact_prefix={arguments.found}/{target.name}-", "-verbosity=1", "-print_final_stats=1",
        ]  # fmt: skip
        atheris.Setup([sys.argv[0], *options, str(arguments.corpus), str(seeds)], one_input)
        atheris.Fuzz()
    return 0


def _write_report(runner: Any, peak_mib: float, failure: str) -> None:
    metrics = {"inputs": runner.inputs, "peak_mib": peak_mib, "slowest_s": runner.slowest_s, "failure": failure}
    sys.stdout.write(REPORT + json.dumps(metrics) + "\n")
    sys.stdout.flush()


def main() -> int:
    """Fuzz the target; return 1 if an input failed."""
    arguments = _arguments()
    return _guided(arguments) if arguments.engine == "guided" else _blind(arguments)


if __name__ == "__main__":
    sys.exit(main())
