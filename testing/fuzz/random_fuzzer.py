"""Fuzzing without coverage guidance: runs the seeds, and then random mutations of them.

The quick tests use it, and platforms without `atheris`. A seed determines the sequence of inputs.
"""

import time
from collections.abc import Callable, Iterator
from random import Random

from testing.fuzz.mutation import Mutator
from testing.fuzz.runner import InputRunner
from testing.fuzz.target_interface import FuzzTarget


def run_random_inputs(
    target: FuzzTarget, runner: InputRunner, rng: Random, should_continue: Callable[[], bool]
) -> None:
    """Run the seeds, then mutated inputs while `should_continue` returns True.

    Raises:
        InputFailed: an input caused a failure.
    """
    corpus = target.seeds()
    for data in corpus:
        runner.run(data)
    mutator = Mutator(rng, target.words)
    while should_continue():
        runner.run(mutator.mutate(corpus))


def for_seconds(seconds: float) -> Callable[[], bool]:
    """Return a function that returns True for `seconds` after its first call, and at least once."""

    def answers() -> Iterator[bool]:
        until = time.monotonic() + seconds
        yield True
        while True:
            yield time.monotonic() < until

    return answers().__next__
