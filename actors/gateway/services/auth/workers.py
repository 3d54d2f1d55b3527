"""The threads that check and hash passwords, and the queue in front of them.

Invariants:
* at most `PASSWORD_WORKERS_MAX` threads work on passwords, so that the event loop keeps a processor;
* at most `PASSWORD_JOBS_MAX` passwords wait; the users whose passwords they are take turns, and so do the clients
  that try one user's.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from actors.gateway.core.calls import Call, Steps
from actors.gateway.core.router import Core
from actors.gateway.core.scheduler import TurnHook
from actors.gateway.sharing.limit import SharedLimit
from actors.gateway.sharing.queue import FairQueue
from actors.runtime.effects import RunInBackground
from protocol.errors import ClientError, ErrorCode
from protocol.messages.authentication import PasswordHashFinished

PASSWORD_WORKERS_MAX: Final = 2
PASSWORD_JOBS_MAX: Final = 1000


class PasswordWorkers:
    """Gives the jobs of open calls to threads."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._waiting: dict[Call, Callable[[], bytes]] = {}
        self._turns: FairQueue[Call] = FairQueue()
        self._limit: SharedLimit[Call] = SharedLimit(
            PASSWORD_JOBS_MAX, lambda call: core.calls.answer(call, ErrorCode.TOO_MANY_REQUESTS, b"")
        )
        self._running: dict[int, tuple[Call, list[Exception]]] = {}
        """By the number of the job; with the list in which its thread leaves an unexpected exception."""
        self._last_number = 0
        self._hook = TurnHook(core.scheduler, self._start)
        core.calls.rooms.append(self)
        core.handlers.add(PasswordHashFinished, self._on_finished)

    def run(self, call: Call, user: str, job: Callable[[], bytes], *, is_quick: bool = False) -> Steps:
        """Return the result of `job`, or raise its `ClientError`. A quick job runs first, and has no limit."""
        self._core.open(call)
        if not is_quick and not self._limit.take(call.credentials.holder, call):
            raise ClientError(ErrorCode.TOO_MANY_REQUESTS)
        self._waiting[call] = job
        (self._turns.appendleft if is_quick else self._turns.append)((user, *call.credentials.holder.path), call)
        self._hook.plan()
        try:
            return (yield)
        finally:  # also when the call ends without an answer, which closes its generator
            self._forget(call)

    def _forget(self, call: Call) -> None:
        self._waiting.pop(call, None)
        self._turns.discard(call)
        self._limit.release(call)

    def _start(self) -> bool:
        while self._waiting and len(self._running) < PASSWORD_WORKERS_MAX:
            call = self._turns.popleft()
            self._last_number += 1
            unexpected: list[Exception] = []
            self._running[self._last_number] = call, unexpected
            work = partial(_run, self._last_number, self._waiting[call], unexpected)
            self._core.scheduler.effects.append(RunInBackground(work, "password"))
            self._forget(call)
        return bool(self._waiting)

    def _on_finished(self, message: PasswordHashFinished) -> None:
        call, unexpected = self._running.pop(message.job_number)
        for error in unexpected:
            self._core.errors.report(error, "password")
        self._core.calls.answer(call, message.code, message.result)

    def waiting_calls(self) -> list[Call]:
        return [*self._waiting, *(call for call, _ in self._running.values())]

    def drop_closed(self) -> None:
        """Do nothing: `run` removes a job when its call ends."""


def _run(number: int, job: Callable[[], bytes], unexpected: list[Exception]) -> PasswordHashFinished:
    try:
        return PasswordHashFinished(job_number=number, code=0, result=job())
    except ClientError as error:
        return PasswordHashFinished(job_number=number, code=int(error.code), result=b"")
    except Exception as error:  # noqa: BLE001 - only this call fails
        unexpected.append(error)
        return PasswordHashFinished(job_number=number, code=int(ErrorCode.INTERNAL), result=b"")
