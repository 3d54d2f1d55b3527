"""The threads that check and hash passwords, and the queue in front of them.

Invariants:
* at most `PASSWORD_WORKERS_MAX` threads work on passwords, so that the event loop keeps a processor;
* at most `PASSWORD_JOBS_MAX` passwords wait; the users whose passwords they are take turns, and so do the clients
  that try one user's.
"""

from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from actors.gateway.sharing.holder import Holder
from actors.gateway.sharing.limit import SharedLimit
from actors.gateway.sharing.queue import FairQueue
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

    def __init__(self, refuse: Callable[[int], None], errors: InternalErrors) -> None:
        """`refuse` fails a call whose job has no place."""
        self.waiting: dict[int, _PasswordJob] = {}
        """Jobs that wait for a thread, by call id."""
        self._refuse = refuse
        self._turns: FairQueue[int] = FairQueue()
        self._limit: SharedLimit[int] = SharedLimit(PASSWORD_JOBS_MAX, self._evict)
        self._errors = errors
        self._running: dict[int, list[Exception]] = {}
        """For each running job, where its thread leaves an unexpected exception."""

    def add(self, call_id: int, holder: Holder, user: str, run: Callable[[], bytes], *, quick: bool) -> None:
        """Queue a job, or refuse it; a `quick` one runs before all others."""
        if quick or self._limit.take(holder, call_id):
            self.waiting[call_id] = _PasswordJob(call_id, run)
            (self._turns.appendleft if quick else self._turns.append)((user, *holder.path), call_id)
        else:
            self._refuse(call_id)

    def forget(self, call_id: int) -> None:
        """Drop the job of a call, if one waits."""
        if self.waiting.pop(call_id, None) is not None:
            self._turns.discard(call_id)
            self._limit.release(call_id)

    def _evict(self, call_id: int) -> None:
        self.forget(call_id)
        self._refuse(call_id)

    def start(self) -> list[Effect]:
        """Return jobs for free threads; called at the end of each turn."""
        effects: list[Effect] = []
        while self.waiting and len(self._running) < PASSWORD_WORKERS_MAX:
            job = self.waiting[self._turns.popleft()]
            self.forget(job.call_id)
            self._running[job.call_id] = []
            effects.append(RunInBackground(partial(_run, job, self._running[job.call_id]), "password"))
        return effects

    def finished(self, call_id: int) -> None:
        """Note that the thread of a job is free."""
        for error in self._running.pop(call_id):
            self._errors.report(error, "password")

    def calls(self) -> list[int]:
        """Return the calls whose job is running or waits for a thread."""
        return [*self._running, *self.waiting]


def _run(job: _PasswordJob, unexpected: list[Exception]) -> PasswordHashFinished:
    try:
        return PasswordHashFinished(call_id=job.call_id, code=0, result=job.run())
    except ClientError as error:
        return PasswordHashFinished(call_id=job.call_id, code=int(error.code), result=b"")
    except Exception as error:  # noqa: BLE001 - only this call fails
        unexpected.append(error)
        return PasswordHashFinished(call_id=job.call_id, code=int(ErrorCode.INTERNAL), result=b"")
