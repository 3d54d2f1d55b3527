"""Runs the tasks of the backup actor side by side.

Each is a generator that yields what it waits for: a pause, an answer of raft, or a blocking call, which runs in a
thread.
"""

from collections.abc import Callable, Generator, Iterator
from functools import partial
from typing import Any, cast

from actors.runtime.effects import Effect, Log, RunInBackground, Send
from protocol.errors import NodeError
from protocol.message import Message
from protocol.messages.raft_backup import BackupJobEnded
from protocol.types import Millis

type Task[Result] = Generator[int | Message | Callable[[], Any], Any, Result]
"""Yields a pause in milliseconds, a request to raft or a blocking call, and gets the answer or the result."""


class Tasks:
    """The tasks that have not ended, by name, and their effects in this turn."""

    def __init__(self) -> None:
        self.now = Millis(0)
        self.wake_at: dict[str, Millis] = {}
        """The end of each pause."""
        self.failures: set[str] = set()
        """The kinds of work whose last attempt has failed."""
        self._running: dict[str, Task[None]] = {}
        self._outcomes: dict[str, tuple[Any, Exception | None]] = {}
        self._effects: list[Effect] = []

    def __contains__(self, name: str) -> bool:
        return name in self._running

    def add(self, name: str, task: Task[None], start_at: Millis) -> None:
        self._running[name], self.wake_at[name] = task, start_at

    def hurry(self, name: str) -> None:
        """End the pause of a task, if it is in one."""
        if name in self.wake_at:
            self.wake_at[name] = self.now

    def wake(self) -> None:
        for name in [name for name, at in self.wake_at.items() if at <= self.now]:
            del self.wake_at[name]
            self.resume(name)

    def resume(self, name: str, result: object = None, error: Exception | None = None) -> None:
        try:
            awaited = self._running[name].send(result) if error is None else self._running[name].throw(error)
        except StopIteration:
            del self._running[name]
            return
        if isinstance(awaited, int):
            self.wake_at[name] = Millis(self.now + awaited)
        elif isinstance(awaited, Message):
            self.tell_raft(awaited)
        else:
            self._effects.append(RunInBackground(partial(self._run, name, awaited), f"backup_{name}"))

    def _run(self, name: str, job: Callable[[], Any]) -> Message:
        try:
            self._outcomes[name] = job(), None
        except NodeError as error:
            self._outcomes[name] = None, error
        return BackupJobEnded(task=name)

    def on_job_ended(self, ended: BackupJobEnded) -> None:
        self.resume(ended.task, *self._outcomes.pop(ended.task))

    def attempt[Result](self, what: str, task: Task[Result]) -> Task[Result | None]:
        """Return the result of a task, or None after a failure, which is reported until `what` succeeds."""
        try:
            result = yield from task
        except NodeError as error:
            self.fail(what, str(error))
            return None
        if what in self.failures:
            self.failures.remove(what)
            self.log("info", "backup_recovered", task=what)
        return result

    def fail(self, what: str, reason: str) -> None:
        if what not in self.failures:
            self.log("error", "backup_failed", task=what, reason=reason)
        self.failures.add(what)

    def log(self, level: str, event: str, **fields: object) -> None:
        self._effects.append(Log(level, event, fields))

    def tell_raft(self, message: Message) -> None:
        self._effects.append(Send("raft", message))

    def take_effects(self) -> list[Effect]:
        effects, self._effects = self._effects, []
        return effects


def call[Result](job: Callable[[], Result]) -> Task[Result]:
    return cast("Result", (yield job))


def step_by_step(steps: Iterator[None], check: Callable[[], None] = lambda: None) -> Task[None]:
    while (yield partial(next, steps, True)) is None:
        check()
