"""Checks large txns in steps during several turns, so that they do not delay other clients.

Most large txns have large values and few operations, and need one step only. So new txns come first, and those with
more steps are checked one after the other; in both queues, clients take turns. Only one txn is kept parsed, because
that takes up to thirty times its bytes; the others are parsed again. After the check the core handles a txn like any
other request.
Invariant: a turn starts no step after `STEPS_PER_TURN`.
"""

from typing import Final, NamedTuple

from actors.gateway.auth.credentials_from_headers import Credentials
from actors.gateway.core_interface import CallHandler
from actors.gateway.open_calls import OpenCalls
from actors.gateway.rpc_table import Method, RoutingDecision, route_txn_in_steps
from actors.gateway.sharing.queue import FairQueue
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
        self._txns: dict[int, _Txn] = {}
        self._new: FairQueue[int] = FairQueue()
        """Txns before their first step."""
        self._long: FairQueue[int] = FairQueue()
        self._parsed: tuple[int, Steps[RoutingDecision]] | None = None
        """The one txn that is kept parsed, and its check; it is in neither queue."""
        self.deadline: Millis | None = None
        """When `work` has something to do."""

    def open(
        self, call_id: int, method: Method, body: bytes, now: Millis, deadline: Millis | None, credentials: Credentials
    ) -> None:
        """Queue a txn for its check."""
        if self._calls.open(call_id, credentials.holder, len(body), now, deadline, self._timeout_ms):
            self._txns[call_id] = _Txn(call_id, method, body, deadline, credentials)
            self._new.append(credentials.holder.path, call_id)
            self.deadline = now
        else:
            self._core.finish(call_id, ErrorCode.TOO_MANY_REQUESTS, b"")

    def work(self, now: Millis) -> None:
        """Run the next steps, and submit checked txns to the core; called at the end of a turn while txns wait."""
        steps_left = STEPS_PER_TURN
        while steps_left > 0 and self._txns:
            is_new = bool(self._new)
            if is_new or self._parsed is None:
                txn = self._txns[(self._new if is_new else self._long).popleft()]
                steps = route_txn_in_steps(txn.body, self._operations_max)
                steps_left -= len(txn.body) // BYTES_PER_STEP if self._calls.is_open(txn.call_id) else 0
            else:
                txn, steps = self._txns[self._parsed[0]], self._parsed[1]
                self._parsed = None
            if not self._calls.is_open(txn.call_id):
                del self._txns[txn.call_id]
                continue
            steps_left -= 1
            try:
                next(steps)
            except StopIteration as end:
                del self._txns[txn.call_id]
                self._submit_checked(txn, end.value, now)
                continue
            except Exception as error:  # noqa: BLE001 - only this txn fails
                del self._txns[txn.call_id]
                self._core.errors.report(error, "request")
                self._core.answer(txn.call_id, ErrorCode.INTERNAL, b"")
                continue
            if self._parsed is None and not (is_new and self._long):
                self._parsed = (txn.call_id, steps)
            else:
                self._long.append(txn.credentials.holder.path, txn.call_id)
        self.deadline = Millis(now + 1) if self._txns else None

    def forget_closed(self) -> None:
        """Drop the waiting txns whose calls are closed."""
        for call_id in [*self._new, *self._long]:
            if not self._calls.is_open(call_id):
                del self._txns[call_id]
                self._new.discard(call_id)
                self._long.discard(call_id)

    def _submit_checked(self, txn: _Txn, decision: RoutingDecision, now: Millis) -> None:
        def decided(_body: bytes, _operations_max: int) -> RoutingDecision:
            return decision

        self._calls.close(txn.call_id)
        self._core.submit(
            txn.call_id, txn.method._replace(route_request=decided), txn.body, now, txn.deadline, txn.credentials
        )

    def waiting(self) -> list[int]:
        """Return the calls whose txn is not checked."""
        return list(self._txns)
