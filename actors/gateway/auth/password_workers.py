"""The threads that check and hash passwords, and the queue in front of them.

Invariants:
* at most `PASSWORD_WORKERS_MAX` threads work on passwords, so that the event loop keeps a processor;
* at most `PASSWORD_JOBS_MAX` passwords wait; the users take turns, so many attempts for one user delay no other user.
"""

from collections import deque
from collections.abc import Callable, Container
from functools import partial
from typing import Final, NamedTuple

from actors.runtime.effects import Effect, RunInBackground
from actors.runtime.internal_errors import InternalErrors
from protocol.errors import ClientError, ErrorCode
from protocol.messages.authentication import PasswordHashFinished

PASSWORD_WORKERS_MAX: Final = 2
PASSWORD_JOBS_MAX: Final = 1000


class _PasswordJob(NamedTuple):
    call_id: int
    run: Callable[[], bytes]


class PasswordWorkers:
    """Gives the jobs of open calls to threads."""

    def __init__(self, open_calls: Container[int], errors: InternalErrors) -> None:
        """`open_calls` has the calls that still need their result; jobs of other calls are not run."""
        self.waiting: dict[str, deque[_PasswordJob]] = {}
        """Jobs that wait for a thread, by user."""
        self._open_calls = open_calls
        self._waiting_count = 0
        self._errors = errors
        self._running: dict[int, list[Exception]] = {}
        """For each running job, where its thread leaves an unexpected exception."""

    @property
    def is_full(self) -> bool:
        """Whether `PASSWORD_JOBS_MAX` jobs wait."""
        return self._waiting_count >= PASSWORD_JOBS_MAX

    def add(self, call_id: int, user: str, run: Callable[[], bytes], *, quick: bool) -> None:
        """Queue a job; a `quick` one runs before the user's other jobs."""
        queue = self.waiting.setdefault(user, deque())
        (queue.appendleft if quick else queue.append)(_PasswordJob(call_id, run))
        self._waiting_count += 1

    def _next(self) -> _PasswordJob:
        """Return the next job of the next user."""
        user = next(iter(self.waiting))
        queue = self.waiting.pop(user)
        job = queue.popleft()
        self._waiting_count -= 1
        if queue:
            self.waiting[user] = queue
        return job

    def start(self) -> list[Effect]:
        """Return jobs for free threads; called at the end of each turn."""
        effects: list[Effect] = []
        while self.waiting and len(self._running) < PASSWORD_WORKERS_MAX:
            job = self._next()
            if job.call_id in self._open_calls:
                self._running[job.call_id] = []
                effects.append(RunInBackground(partial(_run, job, self._running[job.call_id]), "password"))
        return effects

    def finished(self, call_id: int) -> None:
        """Note that the thread of a job is free."""
        for error in self._running.pop(call_id):
            self._errors.report(error, "password")

    def calls(self) -> list[int]:
        """Return the calls whose job is running or waits for a thread."""
        return [*self._running, *(job.call_id for queue in self.waiting.values() for job in queue)]


def _run(job: _PasswordJob, unexpected: list[Exception]) -> PasswordHashFinished:
    try:
        return PasswordHashFinished(call_id=job.call_id, code=0, result=job.run())
    except ClientError as error:
        return PasswordHashFinished(call_id=job.call_id, code=int(error.code), result=b"")
    except Exception as error:  # noqa: BLE001 - only this call fails
        unexpected.append(error)
        return PasswordHashFinished(call_id=job.call_id, code=int(ErrorCode.INTERNAL), result=b"")
