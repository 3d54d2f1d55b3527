"""The quota of the store: requests over it are refused, and the alarm NOSPACE is raised.

Invariant: a request over the quota is refused after the alarm is raised, or has failed to be.
"""

from collections.abc import Callable
from typing import Final

from actors.gateway.core.calls import Call, Calls, OnAnswer
from protocol.errors import ErrorCode
from protocol.messages.gateway_applier import StoreProgressed
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import MemberId

PUT_OVERHEAD_BYTES: Final = 256
"""Added to key and value when a put is counted against the quota (etcd-semantics, rule 52)."""


class Quota:
    """The size of the store with what was applied since its last report, and the calls that exceed the quota."""

    def __init__(
        self,
        member: MemberId,
        quota_bytes: int,
        calls: Calls,
        raise_alarm: Callable[[rpc.AlarmType.ValueType, MemberId, OnAnswer], None],
    ) -> None:
        """`quota_bytes` is 0 if there is no quota."""
        self.is_raised = False
        """Whether the alarm NOSPACE is raised for this member."""
        self._member = member
        self._quota_bytes = quota_bytes
        self._calls = calls
        self._raise_alarm = raise_alarm
        self._used_bytes = 0
        """The size in the last `StoreProgressed`, and what was applied since.

        Not what was proposed: while nothing is applied no report comes, and refused puts would add up to an alarm.
        """
        self._waiting: list[Call] = []
        self._is_raising = False
        calls.rooms.append(self)

    def would_exceed(self, size: int, count: int) -> bool:
        """Whether `count` further commands of `size` bytes together exceed the quota."""
        return 0 < self._quota_bytes <= self._used_bytes + size + count * PUT_OVERHEAD_BYTES

    def applied(self, size: int, count: int) -> None:
        self._used_bytes += size + count * PUT_OVERHEAD_BYTES

    def on_progressed(self, message: StoreProgressed) -> None:
        self._used_bytes = message.logical_bytes
        self.is_raised = (rpc.NOSPACE, self._member) in message.alarms

    def refuse_after_alarm(self, call: Call) -> None:
        """Raise the alarm, then refuse an open call, so that its client can find the alarm."""
        self._waiting.append(call)
        if not self._is_raising:
            self._is_raising = True
            self._raise_alarm(rpc.NOSPACE, self._member, self._on_raised)

    def _on_raised(self, _code: int, _body: bytes) -> None:
        self._is_raising = False
        waiting, self._waiting = self._waiting, []
        for call in waiting:
            self._calls.answer(call, ErrorCode.NO_SPACE, b"")

    def waiting_calls(self) -> list[Call]:
        return self._waiting

    def drop_closed(self) -> None:
        self._waiting = [call for call in self._waiting if call.is_open]
