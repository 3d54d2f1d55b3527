"""The applier's part of `etcdctl snapshot save`: it makes the checkpoints, and runs the helper that reads them.

The helper sends the pieces directly to the gateway.
Invariants: the helper runs only while there are exports; a checkpoint is deleted when its stream has ended and the
helper can no longer open it, because opening creates files, even for reading.
"""

from collections.abc import Callable
from typing import Final

from actors.runtime.dispatch import Handlers
from actors.runtime.effects import Effect, Send, SpawnHelper
from protocol.messages.gateway_applier import ContinueExport, DropExport, ExportClosed, ExportFailed, ExportSnapshot
from protocol.messages.lifecycle import ActorStarted, HelperEnded, StopActor

HELPER: Final = "snapshot_exporter"


class SnapshotExports:
    """The exports of the running gateway."""

    def __init__(self, checkpoint: Callable[[str], list[Effect]], delete: Callable[[str], list[Effect]]) -> None:
        """`checkpoint` starts a checkpoint with a name, and its end is reported to `checkpointed`."""
        self._checkpoint = checkpoint
        self._delete = delete
        self._exports: dict[str, ExportSnapshot] = {}
        self._checkpointed: list[str] = []
        """The helper has these exports, or gets them when it has started."""
        self._closing: list[str] = []
        """The checkpoints of ended streams that the helper may still use."""
        self._is_spawned = False
        self._has_started = False

    def add_handlers(self, handlers: Handlers[[], list[Effect]]) -> None:
        handlers.add(ExportSnapshot, self._on_export)
        handlers.add(ContinueExport, lambda message: [Send(HELPER, message)])
        handlers.add(DropExport, lambda message: self._drop([message.name]))
        handlers.add(ExportClosed, lambda message: self._delete_closed([message.name]))
        handlers.add(HelperEnded, self._on_helper_ended)

    def checkpointed(self, name: str, *, has_failed: bool, is_damaged: bool) -> list[Effect]:
        if name not in self._exports:
            return self._delete(name)
        if has_failed:
            return [*self._delete(name), *self._fail([name], is_damaged=is_damaged)]
        self._checkpointed.append(name)
        return [Send(HELPER, self._exports[name])] if self._has_started else []

    def on_actor_started(self, message: ActorStarted) -> list[Effect]:
        if message.actor == "gateway":
            return self._drop(list(self._exports))
        if message.actor != HELPER:
            return []
        self._has_started = True
        effects = self._delete_closed(self._closing)  # the supervisor has killed a helper that was still stopping
        return [*effects, *[Send(HELPER, self._exports[name]) for name in self._checkpointed], *self._drop([])]

    def _on_export(self, message: ExportSnapshot) -> list[Effect]:
        self._exports[message.name] = message
        spawn = [] if self._is_spawned else [SpawnHelper(HELPER)]  # it starts during the checkpoint
        self._is_spawned = True
        return [*spawn, *self._checkpoint(message.name)]

    def _on_helper_ended(self, message: HelperEnded) -> list[Effect]:
        effects = self._delete_closed(self._closing)
        if not message.failure:
            return effects
        self._is_spawned = self._has_started = False
        return effects + self._fail(list(self._exports))

    def _delete_closed(self, names: list[str]) -> list[Effect]:
        closed = [name for name in self._closing if name in names]
        self._closing = [name for name in self._closing if name not in names]
        return [effect for name in closed for effect in self._delete(name)]

    def _fail(self, names: list[str], *, is_damaged: bool = False) -> list[Effect]:
        return [
            *[Send("gateway", ExportFailed(name=name, is_damaged=is_damaged)) for name in names],
            *self._drop(names),
        ]

    def _drop(self, names: list[str]) -> list[Effect]:
        """Forget these exports, and stop the helper if there are no others."""
        effects: list[Effect] = []
        for name in names:
            self._exports.pop(name, None)
            if name in self._checkpointed:
                self._checkpointed.remove(name)
                if self._has_started:
                    self._closing.append(name)
                    effects.append(Send(HELPER, DropExport(name=name)))
                else:
                    effects += self._delete(name)
        if self._has_started and not self._exports:
            self._is_spawned = self._has_started = False
            effects.append(Send(HELPER, StopActor()))
        return effects
