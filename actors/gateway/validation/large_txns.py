"""Checks large txns in steps during several turns, so that they do not delay other clients.

Most large txns have large values and few operations, and need one step only. So new txns come first, and those with
more steps are checked one after the other. Only one of the latter is kept parsed, because that takes up to thirty times
its bytes; the others are parsed again. After the check the core handles a txn like any other request.
Invariant: a turn starts no step after `STEPS_PER_TURN`.
"""

from collections import deque
from typing import Final, NamedTuple

from actors.gateway.auth.credentials_from_headers import Credentials
from actors.gateway.core_interface import CallHandler
from actors.gateway.open_calls import OpenCalls
from actors.gateway.rpc_table import Method, RoutingDecision, route_txn_in_steps
from actors.gateway.validation.request_validation import Steps
from protocol.errors import ErrorCode
from protocol.types import Millis

STEPS_PER_TURN: Final = 3
"""Each step takes one or two milliseconds."""
BYTES_PER_STEP: Final = 64 * 1024
"""Parsing this number of bytes counts as one step."""


class _Txn(NamedTuple):
    call_id: int
    method: Method
    body: bytes
    deadline: Millis | None
    credentials: Credentials


class LargeTxns:
    """The large txns of one gateway whose check is not done."""

    def __init__(self, core: CallHandler, calls: OpenCalls, operations_max: int, timeout_ms: int) -> None:
        self._core = core
        self._calls = calls
        self._operations_max = operations_max
        self._timeout_ms = timeout_ms
        self._new: deque[_Txn] = deque()
        """Txns before their first step."""
        self._long: deque[_Txn] = deque()
        self._steps: Steps[RoutingDecision] | None = None
        """The check of the first txn in `_long`, if that is parsed."""
        self.deadline: Millis | None = None
        """When `work` has something to do."""

    def open(
        self, call_id: int, method: Method, body: bytes, now: Millis, deadline: Millis | None, credentials: Credentials
    ) -> None:
        """Queue a txn for its check."""
        if self._calls.open(call_id, len(body), now, deadline, self._timeout_ms):
            self._new.append(_Txn(call_id, method, body, deadline, credentials))
            self.deadline = now
        else:
            self._core.finish(call_id, ErrorCode.TOO_MANY_REQUESTS, b"")

    def work(self, now: Millis) -> None:
        """Run the next steps, and submit checked txns to the core; called at the end of a turn while txns wait."""
        steps_left = STEPS_PER_TURN
        while steps_left > 0 and (self._new or self._long):
            queue = self._new or self._long
            txn = queue[0]
            steps = None if queue is self._new else self._steps
            if not self._calls.is_open(txn.call_id):
                self._forget_first(queue)
                continue
            if steps is None:
                steps = route_txn_in_steps(txn.body, self._operations_max)
                steps_left -= len(txn.body) // BYTES_PER_STEP
            steps_left -= 1
            try:
                next(steps)
            except StopIteration as end:
                self._forget_first(queue)
                self._submit_checked(txn, end.value, now)
                continue
            except Exception as error:  # noqa: BLE001 - only this txn fails
                self._core.errors.report(error, "request")
                self._core.answer(txn.call_id, ErrorCode.INTERNAL, b"")
                continue
            if queue is self._new:
                self._long.append(self._new.popleft())
            if self._long[0] is txn:
                self._steps = steps
        self.deadline = Millis(now + 1) if self._new or self._long else None

    def _forget_first(self, queue: deque[_Txn]) -> None:
        queue.popleft()
        if queue is self._long:
            self._steps = None

    def _submit_checked(self, txn: _Txn, decision: RoutingDecision, now: Millis) -> None:
        def decided(_body: bytes, _operations_max: int) -> RoutingDecision:
            return decision

        self._calls.close(txn.call_id)
        self._core.submit(
            txn.call_id, txn.method._replace(route_request=decided), txn.body, now, txn.deadline, txn.credentials
        )

    def waiting(self) -> list[int]:
        """Return the calls whose txn is not checked."""
        return [txn.call_id for txn in (*self._new, *self._long)]
