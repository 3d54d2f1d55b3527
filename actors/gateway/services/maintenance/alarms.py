"""Logs the alarms, and ends NOSPACE when there is room again, if `storage.auto_disarm_nospace` says so.

Invariant: nobody disarms the alarm of another member that it hears, because only that knows its quota and its volume.
One that returns without room raises its alarm again.
"""

from typing import Final

from actors.gateway.core.router import Core
from actors.runtime.effects import Log
from actors.runtime.scheduler import Timer
from protocol.commands import CommandKind
from protocol.messages.gateway_applier import StoreProgressed
from protocol.messages.gateway_raft import ListSilentMembers, SilentMembersListed
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import NO_MEMBER, MemberId, Millis
from storage.alarms import Alarm, alarm_name

INTERVAL_MS: Final = 1000
REMEDY: Final = "writes are refused; see `actdctl doctor`"


class AlarmWatch:
    """Looks at intervals while an alarm stands: no entry tells that a volume has grown."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._timer = Timer(core.scheduler, self._look)
        self._alarms: tuple[Alarm, ...] = ()
        self._logged: tuple[Alarm, ...] = ()
        self._is_disarming = False
        core.on_progress.append(self._on_progress)
        core.handlers.add(SilentMembersListed, lambda message: self._disarm(message.members))

    def _on_progress(self, message: StoreProgressed) -> None:
        self._alarms = message.alarms
        self._plan()

    def _plan(self) -> None:
        if (self._alarms or self._logged) and self._timer.due is None:
            self._timer.set(Millis(self._core.scheduler.now + INTERVAL_MS))

    def _look(self) -> None:
        core = self._core
        if core.watermark.is_caught_up:  # a replay shows those of the past
            self._log()
            if core.quota.look_for_room() and core.config.storage.auto_disarm_nospace:
                self._disarm()
                if core.is_leader and not self._is_disarming:
                    core.scheduler.send("raft", ListSilentMembers())
        self._plan()

    def _log(self) -> None:
        names, effects = {view.member: view.name for view in self._core.members}, self._core.scheduler.effects
        for kind, member in sorted(set(self._alarms) ^ set(self._logged)):
            fields: dict[str, object] = {"alarm": alarm_name(kind), "member": names.get(member) or f"{member:x}"}
            if (kind, member) in self._alarms:
                effects.append(Log("error", "alarm_raised", fields | {"remedy": REMEDY}))
            else:
                effects.append(Log("info", "alarm_ended", fields))
        self._logged = self._alarms

    def _disarm(self, silent: tuple[MemberId, ...] = ()) -> None:
        """The leader also ends the alarm of a member that is down, or that a repair or a removal has left behind."""
        core = self._core
        known = {NO_MEMBER, *(view.member for view in core.members)}.difference(silent)
        for kind, member in () if self._is_disarming else self._alarms:
            if kind == rpc.NOSPACE and (member == core.identity.member or (core.is_leader and member not in known)):
                self._is_disarming = True
                request = rpc.AlarmRequest(action=rpc.AlarmRequest.DEACTIVATE, memberID=member, alarm=rpc.NOSPACE)
                core.propose(CommandKind.ALARM, request.SerializeToString(), self._on_answer)
                return

    def _on_answer(self, _code: int, _body: bytes) -> None:
        self._is_disarming = False
