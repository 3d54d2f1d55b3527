"""Ends this member's alarm NOSPACE when it has room again, if `storage.auto_disarm_nospace` says so.

Invariant: a member disarms only its own alarm, because it knows neither the quota nor the volume of another one.
"""

from typing import Final

from actors.gateway.core.router import Core
from actors.runtime.effects import Log
from actors.runtime.scheduler import Timer
from protocol.commands import CommandKind
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import Millis

INTERVAL_MS: Final = 1000


class SpaceWatch:
    """Looks for room at intervals while the alarm stands: no entry tells that a volume has grown."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._timer = Timer(core.scheduler, self._look)
        self._is_disarming = False
        if core.config.storage.auto_disarm_nospace:
            core.on_progress.append(lambda _message: self._plan())

    def _plan(self) -> None:
        if self._core.quota.is_raised and self._timer.due is None:
            self._timer.set(Millis(self._core.scheduler.now + INTERVAL_MS))

    def _look(self) -> None:
        core = self._core
        self._plan()
        if core.quota.is_raised and not self._is_disarming and core.quota.has_room():
            self._is_disarming = True
            action, member = rpc.AlarmRequest.DEACTIVATE, core.identity.member
            request = rpc.AlarmRequest(action=action, memberID=member, alarm=rpc.NOSPACE)
            core.propose(CommandKind.ALARM, request.SerializeToString(), self._on_answer)

    def _on_answer(self, code: int, _body: bytes) -> None:
        self._is_disarming = False
        if not code:
            self._core.scheduler.effects.append(Log("info", "nospace_disarmed", {}))
