"""Snapshot exports: make the files that clients save with `etcdctl snapshot save`.

The applier makes a checkpoint, a helper process writes it as one file, and the gateway reads the file in pieces.
Invariants: one export is written at a time; an export is deleted when its client does not need it any more.
"""

from collections import deque
from collections.abc import Callable
from typing import Final

from actors.runtime.effects import Effect, Send, SpawnHelper
from actors.runtime.internal_errors import InternalErrors
from protocol.errors import DiskFailed
from protocol.gateway_numbers import sender_of
from protocol.messages.actor_lifecycle import HelperEnded
from protocol.messages.maintenance import (
    DropExport,
    ExportPiece,
    ExportSnapshot,
    ExportWritten,
    ReadExport,
    SnapshotExported,
)
from storage.engine.disk_interface import Disk
from storage.snapshots.snapshot_directories import export_dir, export_path, snapshot_path

HELPER: Final = "snapshot_exporter"
EXPORT_KINDS: Final = ("ExportSnapshot", "ReadExport", "DropExport", "ExportWritten", "HelperEnded")
"""The messages that `SnapshotExports.handle` takes."""
PREFIX: Final = "export-"


class SnapshotExports:
    """The exports of the running gateways. A name contains a gateway's incarnation and the export's number."""

    def __init__(self, disk: Disk, checkpoint: Callable[[str], list[Effect]], errors: InternalErrors) -> None:
        """`checkpoint` starts a checkpoint with a name; its end is reported to `checkpointed`."""
        self._disk = disk
        self._errors = errors
        self._checkpoint = checkpoint
        self._waiting: deque[tuple[str, int]] = deque()
        self._current_export: tuple[str, int] | None = None
        self._is_current_dropped = False
        """Whether the client of the current export has gone."""
        self._finished_exports: dict[int, str] = {}

    def handle(self, message: object) -> list[Effect]:
        """Return the effects of one message of `EXPORT_KINDS`."""
        if isinstance(message, ExportSnapshot):
            self._waiting.append((f"{PREFIX}{message.incarnation}-{message.export_number}", message.export_number))
            return self._begin()
        if isinstance(message, ReadExport):
            return self._read(message)
        if isinstance(message, DropExport):
            return self._drop(message.export_number)
        if (
            isinstance(message, ExportWritten)
            and self._current_export is not None
            and message.name == self._current_export[0]
        ):
            if message.is_bug:
                self._errors.count()  # a helper has no metrics
            return self._end(message.size, message.failure, is_bug=message.is_bug)
        if (
            isinstance(message, HelperEnded)
            and message.helper == HELPER
            and self._current_export is not None
            and message.failure
        ):
            return self._end(0, message.failure)
        return []

    def checkpointed(self, name: str, failure: str) -> list[Effect]:
        """Start the helper that writes the checkpoint as one file; end the export if the checkpoint failed."""
        if failure:
            return self._end(0, failure)
        self._disk.make_dir(export_dir(name))
        return [SpawnHelper(HELPER, {"name": name})]

    def gateway_started(self, gateway: str) -> None:
        """Drop the exports of the previous process of a gateway."""
        current = [] if self._current_export is None else [self._current_export[1]]
        for export_number in [*current, *(number for _, number in self._waiting), *self._finished_exports]:
            if sender_of(export_number) == gateway:
                self._drop(export_number)

    def _begin(self) -> list[Effect]:
        if self._current_export is not None or not self._waiting:
            return []
        self._current_export = self._waiting.popleft()
        self._is_current_dropped = False
        return self._checkpoint(self._current_export[0])

    def _end(self, size: int, failure: str, *, is_bug: bool = False) -> list[Effect]:
        assert self._current_export is not None, "an export is in progress"
        name, export_number = self._current_export
        self._current_export = None
        self._disk.remove_tree(snapshot_path(name))
        effects: list[Effect] = []
        if failure or self._is_current_dropped:
            self._disk.remove_tree(export_dir(name))
        else:
            self._finished_exports[export_number] = name
        if not self._is_current_dropped:
            exported = SnapshotExported(export_number=export_number, size=size, failure=failure, is_bug=is_bug)
            effects.append(Send(sender_of(export_number), exported))
        return effects + self._begin()

    def _read(self, message: ReadExport) -> list[Effect]:
        name = self._finished_exports.get(message.export_number)
        if name is None:
            return []
        gateway = sender_of(message.export_number)
        try:
            file = self._disk.open(export_path(name))
            data = file.read_at(message.offset, message.size)
            file.close()
        except DiskFailed as error:
            return [Send(gateway, SnapshotExported(export_number=message.export_number, size=0, failure=str(error)))]
        except Exception as error:  # noqa: BLE001 - only this export fails
            self._errors.report(error, "export")
            failed = SnapshotExported(export_number=message.export_number, size=0, failure=repr(error), is_bug=True)
            return [Send(gateway, failed)]
        return [Send(gateway, ExportPiece(export_number=message.export_number, offset=message.offset, data=data))]

    def _drop(self, export_number: int) -> list[Effect]:
        if self._current_export is not None and self._current_export[1] == export_number:
            self._is_current_dropped = True
        self._waiting = deque(waiting for waiting in self._waiting if waiting[1] != export_number)
        name = self._finished_exports.pop(export_number, None)
        if name is not None:
            self._disk.remove_tree(export_dir(name))
        return []


def is_export(name: str) -> bool:
    """Whether the checkpoint with this name belongs to an export."""
    return name.startswith(PREFIX)
