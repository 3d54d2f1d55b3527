"""Snapshot exports: make the files that clients save with `etcdctl snapshot save`.

The applier makes a checkpoint, a helper process writes it as one file, and the gateway takes the file as a spool.
Invariants: one export is written at a time; an export is deleted when its client does not need it any more.
"""

from collections import deque
from collections.abc import Callable
from typing import Final

from actors.runtime.dispatch import Handlers
from actors.runtime.effects import Effect, Send, SpawnHelper
from actors.runtime.internal_errors import InternalErrors
from protocol.errors import DiskFailed
from protocol.messages.gateway_applier import DropExport, ExportSnapshot, ExportWritten, SnapshotExported
from protocol.messages.lifecycle import HelperEnded
from storage.snapshot_dirs import export_dir, export_path, snapshot_path
from storage.spool import SpoolDirectory

HELPER: Final = "snapshot_exporter"
PREFIX: Final = "export-"


class SnapshotExports:
    """The exports of the running gateway. A name contains the gateway's incarnation and the export's number."""

    def __init__(
        self, spools: SpoolDirectory, checkpoint: Callable[[str], list[Effect]], errors: InternalErrors
    ) -> None:
        """`checkpoint` starts a checkpoint with a name; its end is reported to `checkpointed`."""
        self._spools = spools
        self._disk = spools.disk
        self._errors = errors
        self._checkpoint = checkpoint
        self._waiting: deque[tuple[str, int]] = deque()
        self._current_export: tuple[str, int] | None = None
        self._is_current_dropped = False
        """Whether the client of the current export has gone."""

    def add_handlers(self, handlers: "Handlers[[], list[Effect]]") -> None:
        handlers.add(ExportSnapshot, self._on_export)
        handlers.add(DropExport, self._on_drop)
        handlers.add(ExportWritten, self._on_written)
        handlers.add(HelperEnded, self._on_helper_ended)

    def _on_export(self, message: ExportSnapshot) -> list[Effect]:
        self._waiting.append((f"{PREFIX}{message.incarnation}-{message.export_number}", message.export_number))
        return self._begin()

    def _on_written(self, message: ExportWritten) -> list[Effect]:
        if self._current_export is None or message.name != self._current_export[0]:
            return []
        if message.is_bug:
            self._errors.count()  # a helper has no metrics
        return self._end(message.failure, is_bug=message.is_bug)

    def _on_helper_ended(self, message: HelperEnded) -> list[Effect]:
        has_failed = message.helper == HELPER and self._current_export is not None and message.failure
        return self._end(message.failure) if has_failed else []

    def checkpointed(self, name: str, failure: str) -> list[Effect]:
        """Start the helper that writes the checkpoint as one file; end the export if the checkpoint failed."""
        if failure:
            return self._end(failure)
        self._disk.make_dir(export_dir(name))
        return [SpawnHelper(HELPER, {"name": name})]

    def gateway_started(self) -> None:
        self._waiting.clear()
        self._is_current_dropped = True

    def _begin(self) -> list[Effect]:
        if self._current_export is not None or not self._waiting:
            return []
        self._current_export = self._waiting.popleft()
        self._is_current_dropped = False
        return self._checkpoint(self._current_export[0])

    def _end(self, failure: str, *, is_bug: bool = False) -> list[Effect]:
        assert self._current_export is not None, "an export is in progress"
        name, export_number = self._current_export
        self._current_export = None
        effects: list[Effect] = []
        if not self._is_current_dropped:
            spool = None if failure else self._hand_over(name)
            effects.append(Send("gateway", SnapshotExported(export_number=export_number, spool=spool, is_bug=is_bug)))
        self._disk.remove_tree(snapshot_path(name))
        self._disk.remove_tree(export_dir(name))
        return effects + self._begin()

    def _hand_over(self, name: str) -> str | None:
        try:
            spool = self._spools.new_path()
            self._disk.rename(export_path(name), spool)
        except DiskFailed:
            return None
        return spool

    def _on_drop(self, message: DropExport) -> list[Effect]:
        export_number = message.export_number
        if self._current_export is not None and self._current_export[1] == export_number:
            self._is_current_dropped = True
        self._waiting = deque(waiting for waiting in self._waiting if waiting[1] != export_number)
        return []


def is_export(name: str) -> bool:
    return name.startswith(PREFIX)
