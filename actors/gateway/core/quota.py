"""The quota of the store: requests over it are refused, and the alarm NOSPACE is raised.

The free space of the member's volume is a second quota, if the quorum needs this member: one full disk of three must
not stop the cluster. It raises the alarm without a request, because the writes of other members' clients fill it too.
Invariant: a request over the quota is refused after the alarm is raised, or has failed to be.
"""

from collections.abc import Callable
from typing import Final

from actors.gateway.core.batches import Batch, Batcher
from actors.gateway.core.calls import Call, Calls, OnAnswer
from actors.runtime.effects import Log
from protocol.errors import ErrorCode
from protocol.messages.gateway_applier import StoreProgressed
from protocol.messages.gateway_raft import VolumeFilled, VolumeNeeded
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import Index, MemberId
from storage.volumes import UNLIMITED_BYTES, margin_bytes

PUT_OVERHEAD_BYTES: Final = 256
"""Added to key and value when a put is counted against the quota (etcd-semantics, rule 52)."""
SPARED_LOOKS: Final = 10
COPIED_REQUESTS_MAX: Final = 16
"""The copies in flight store at most as much as so many full requests, because other volumes can be smaller."""
COPY_FACTOR: Final = 4
"""Copies must fit into the volume so many times: other members admit theirs meanwhile, and a merge rewrites them."""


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
        self.spare_bytes: Callable[[int], int] = lambda _headroom_bytes: UNLIMITED_BYTES
        self.free_bytes: Callable[[], int] = lambda: UNLIMITED_BYTES
        """Both as in `Volumes`; set by the process."""
        self._member = member
        self._quota_bytes = quota_bytes or UNLIMITED_BYTES
        self._limit_bytes = self._quota_bytes
        """The quota, or the size at which the volume is full if that is less."""
        self._calls = calls
        self._raise_alarm = raise_alarm
        self.used_bytes = 0
        """The size in the last `StoreProgressed`, and what was applied since.

        Not what was proposed: while nothing is applied no report comes, and refused puts would add up to an alarm.
        """
        self.headroom_bytes = 0
        self.copied_bytes_max = COPIED_REQUESTS_MAX * calls.config.limits.max_request_bytes
        self._reported = Index(0)
        self._is_needed = self._is_always_needed = False
        """Whether the volume counts."""
        self._spared_looks = 0
        self._promised: dict[Call, int] = {}
        """The most that each copy on its way can store. One whose client is gone can still be applied."""
        self._promised_bytes = 0
        self._waiting: list[Call] = []
        self._is_raising = False
        calls.rooms.append(self)

    def would_exceed(self, size: int, count: int) -> bool:
        """Whether `count` further commands of `size` bytes together exceed the quota."""
        needed = self.used_bytes + size + count * PUT_OVERHEAD_BYTES
        if self._limit_bytes <= needed < self._quota_bytes:
            self._measure_volume()  # somebody may have made room
        return self._limit_bytes <= needed

    def look_for_room(self) -> bool:
        """Return whether the store can grow by its margin, so that an alarm would not return at once.

        Each member calls this each second of an alarm, so all know the full ones. A volume no longer counts when the
        others have been a quorum without it for `SPARED_LOOKS`.
        """
        margin = margin_bytes(self.used_bytes)
        is_full = self._measure_volume() <= margin
        self._spared_looks = self._spared_looks + 1 if is_full and not self._is_always_needed else 0
        if is_full:
            self._calls.scheduler.send("raft", VolumeFilled())
        return self._quota_bytes - self.used_bytes > margin and (not is_full or self._spared_looks > SPARED_LOOKS)

    def _measure_volume(self) -> int:
        spare_bytes = self.spare_bytes(self.headroom_bytes)
        self._limit_bytes = min(
            self._quota_bytes, self.used_bytes + spare_bytes if self._is_needed else UNLIMITED_BYTES
        )
        return spare_bytes

    def promise(self, call: Call, size: int) -> bool:
        """Count `size` bytes that a command may store, until it is applied; return False if they may not fit."""
        if self.would_exceed(self._promised_bytes + size, 0):
            return False
        if size:
            if self._promised_bytes + size > self.copied_bytes_max or not self.fits_volume(size):
                return False
            self._promised[call] = size
            self._promised_bytes += size
        return True

    def fits_volume(self, copied_bytes: int) -> bool:
        """Whether to admit copies, also if the quorum can spare this volume: one entry would fill all at once."""
        return COPY_FACTOR * (self._promised_bytes + copied_bytes) <= self.spare_bytes(self.headroom_bytes)

    def applied(self, batch: Batch, results: tuple[tuple[int, bytes], ...], index: Index, commands: Batcher) -> None:
        """Count the batch in the entry `index`, unless the store has reported its size since."""
        if index > self._reported:
            self.used_bytes += batch.size + len(batch.calls) * PUT_OVERHEAD_BYTES
            for at, (code, _) in enumerate(results):
                if code and code not in (ErrorCode.PENDING, ErrorCode.QUEUED):  # denied puts raise no alarm
                    self.used_bytes -= len(batch.calls[at].request) + PUT_OVERHEAD_BYTES
        elif commands.waiting and self.would_exceed(0, 0):
            self._raise()  # those that wait were admitted while there was room
        if self._promised:
            for call in batch.calls if commands.unanswered or commands.waiting else list(self._promised):
                self._promised_bytes -= self._promised.pop(call, 0)

    def on_progressed(self, message: StoreProgressed, voters: list[MemberId]) -> None:
        self.used_bytes, self._reported = message.logical_bytes, message.applied
        self.headroom_bytes = message.headroom_bytes
        self.is_raised = (rpc.NOSPACE, self._member) in message.alarms
        is_voter = self._member in voters
        self._is_needed = self._is_always_needed = is_voter and len(voters) < 3
        if self._measure_volume() < 0 and is_voter:
            if self._is_needed:
                self._raise()
            else:
                self._calls.scheduler.send("raft", VolumeFilled())

    def on_needed(self, _message: VolumeNeeded) -> None:
        self._is_needed, self._spared_looks = True, 0
        if self._measure_volume() < 0:
            self._raise()

    def refuse_after_alarm(self, call: Call) -> None:
        """Raise the alarm, then refuse an open call, so that its client can find the alarm."""
        self._waiting.append(call)
        self._raise()

    def _raise(self) -> None:
        if not self._is_raising and not self.is_raised:
            self._is_raising = True
            if self._limit_bytes < self._quota_bytes:
                remedy = "make room, or see `actdctl doctor`"
                log = Log("error", "volume_nearly_full", {"headroom_bytes": self.headroom_bytes, "remedy": remedy})
                self._calls.scheduler.effects.append(log)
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
