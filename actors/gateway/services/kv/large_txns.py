"""Checks large txns in steps during several turns, so that they do not delay other clients.

Most large txns have large values and few operations, and need one step only. So new txns get every second step, and
those with more steps are checked one after the other; in both queues, clients take turns. Only one txn is kept parsed,
because that takes up to thirty times its bytes. After the check the core handles a txn like any other request.
"""

from google.protobuf.message import DecodeError

from actors.gateway.core.calls import Call
from actors.gateway.core.methods import Route
from actors.gateway.core.router import Core
from actors.gateway.core.sharing import FairQueue
from actors.gateway.services.kv.methods import TXN, check_txn_in_steps
from actors.gateway.services.kv.validation import Steps
from actors.runtime.scheduler import Task
from protocol.errors import ClientError, ErrorCode


class LargeTxns:
    """The large txns of one gateway whose check is not done."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._new: FairQueue[Call] = FairQueue()
        """Txns before their first step."""
        self._long: FairQueue[Call] = FairQueue()
        self._parsed: tuple[Call, Steps[Route]] | None = None
        """The one txn that is kept parsed, and its check; it is in neither queue."""
        self._was_new = False
        self._task = Task(core.scheduler, self._work, is_bulk=True)
        core.calls.rooms.append(self)
        core.serve(TXN, self._add)

    def _add(self, call: Call) -> None:
        self._core.open(call)
        self._core.order.keep_place(call)
        self._new.append(call.credentials.holder.path, call)
        self._task.plan()

    def _has_work(self) -> bool:
        return bool(self._new or self._long or self._parsed)

    def _work(self) -> bool:
        if not self._has_work():
            return False
        # In turn, or a flood of new ones would let no check end.
        is_new = self._was_new = bool(self._new) and not (self._was_new and (self._long or self._parsed))
        if is_new or self._parsed is None:
            call = (self._new if is_new else self._long).popleft()
            self._core.calls.refuse_if_late(call)
            limits = self._core.config.limits
            steps = check_txn_in_steps(call.body, limits.max_txn_ops, limits.max_nested_txn_ops)
        else:
            (call, steps), self._parsed = self._parsed, None
        if not call.is_open or self._step(call, steps):
            return self._has_work()
        if self._parsed is None and not (is_new and self._long):
            self._parsed = (call, steps)
        else:
            self._long.append(call.credentials.holder.path, call)
        return self._has_work()

    def _step(self, call: Call, steps: Steps[Route]) -> bool:
        """Run one step of a check; return whether it was the last."""
        try:
            next(steps)
        except StopIteration as end:
            call.route = end.value
            self._core.calls.close(call)
            # From the beginning, because the client's token may have become invalid meanwhile.
            self._core.order.after_detour(call, self._core.route)
        except Exception as error:  # noqa: BLE001 - only this txn fails
            self._core.calls.fail(call, ClientError(ErrorCode.MALFORMED) if isinstance(error, DecodeError) else error)
        else:
            return False
        return True

    def waiting_calls(self) -> list[Call]:
        return [*self._new, *self._long, *([self._parsed[0]] if self._parsed else [])]

    def drop_closed(self) -> None:
        for call in [*self._new, *self._long]:
            if not call.is_open:
                self._new.discard(call)
                self._long.discard(call)
