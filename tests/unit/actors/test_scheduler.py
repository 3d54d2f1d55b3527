"""Tasks share the time of an actor."""

from collections import Counter

import pytest

from actors.runtime.scheduler import TURN_S, WAIT_S_MAX, WEIGHT_MAX, Scheduler, Task
from protocol.types import Millis


class Process:
    """A scheduler whose clock advances with the steps of its tasks."""

    def __init__(self) -> None:
        self.scheduler, self.now_s = Scheduler(), 0.0
        self.scheduler.clock = lambda: self.now_s
        self.used_s: Counter[str] = Counter()

    def add(self, name: str, step_s: float, *, is_bulk: bool = False) -> Task:
        def step() -> bool:
            self.now_s += step_s
            self.used_s[name] += step_s
            return True

        task = Task(self.scheduler, step, is_bulk=is_bulk)
        task.plan()
        return task

    def run(self, duration_s: float) -> Counter[str]:
        """Run whole turns; return the time that each task has had."""
        self.used_s, until_s = Counter(), self.now_s + duration_s
        while self.now_s < until_s:
            self.scheduler.now = Millis(int(1000 * self.now_s))
            self.scheduler.wake()
            self.scheduler.end_turn()
        return self.used_s


def test_tasks_get_equal_times_whatever_their_steps_take_and_a_late_one_has_saved_nothing() -> None:
    process = Process()
    process.add("entries", 0.02)
    process.run(5)
    process.add("reads", 0.0003)
    process.add("list", 0.001, is_bulk=True)
    assert list(process.run(3).values()) == pytest.approx([1, 1, 1], abs=0.03)


def test_share_rises_while_a_task_is_behind() -> None:
    process = Process()
    process.add("entries", 0.005)
    compaction = process.add("compaction", 0.001, is_bulk=True)
    compaction.note(is_behind=True)
    assert process.run(0.1)["compaction"] < 0.07
    process.run(1)
    assert process.run(1 + WEIGHT_MAX)["entries"] == pytest.approx(1, abs=0.03)
    compaction.note(is_behind=False)
    assert process.run(2)["entries"] == pytest.approx(1, abs=0.03)


def test_task_that_is_behind_does_not_multiply_a_long_step() -> None:
    process = Process()
    process.add("compaction", 0.001, is_bulk=True).behind_since = Millis(-10_000)
    process.add("entries", 2)
    assert process.run(5) == pytest.approx({"entries": 4, "compaction": 2 + WAIT_S_MAX}, abs=0.01)


def test_turn_ends_in_time() -> None:
    process = Process()
    assert process.scheduler.deadline is None
    process.add("entries", 0.003)
    assert TURN_S - 0.003 < process.run(1e-9)["entries"] <= TURN_S
    assert process.scheduler.deadline == 0
