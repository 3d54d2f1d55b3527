"""Converts a checkpoint of the store into a snapshot file in etcd's format, for `etcdctl snapshot save`.

This is a process of its own, so that the applier and clients do not wait for it. It needs memory for one slice
and one buffer. Only this node reads the file, so it is not synced.
"""

from collections.abc import Callable, Iterator
from typing import Final

from actors.runtime.actor import ActorMetrics, Source
from actors.runtime.dispatch import Handlers
from actors.runtime.effects import Effect, Halt, Log, Send
from actors.runtime.internal_errors import InternalErrors
from protocol.errors import Corruption, DiskFailed
from protocol.message import Message
from protocol.messages import gateway_applier, lifecycle
from protocol.types import Millis
from storage.bbolt import BoltWriter
from storage.engine.disk import Disk, DiskFile
from storage.engine.engine import Engine, SliceBudget
from storage.snapshot_dirs import export_path, snapshot_path
from storage.snapshot_file import etcd_buckets

ROWS_PER_SLICE: Final = 1000
"""Small rows between two turns of the actor's loop, which the watchdog expects."""
BUFFER_BYTES: Final = 1024 * 1024
"""Bytes in one write to the file."""


class SnapshotExporter:
    """One export."""

    name = "snapshot_exporter"

    def __init__(self, disk: Disk, open_engine: Callable[[str], Engine], arguments: dict[str, object]) -> None:
        self.metrics = ActorMetrics()
        self.deadline: Millis | None = None
        self._disk = disk
        self._open_engine = open_engine
        self._name = str(arguments["name"])
        self._work: Iterator[int | None] = iter(())
        self._handlers: Handlers[[Millis], list[Effect]] = Handlers()
        self._handlers.add(lifecycle.StopActor, lambda _message, _now: [Halt("stopped")])

    def start(self, now: Millis) -> list[Effect]:
        """Prepare the export; each `wake` writes a slice."""
        self._work = self._export()
        self.deadline = now
        return []

    def handle(self, message: Message, source: Source, now: Millis) -> list[Effect]:
        return self._handlers.of(message)(message, now)

    def wake(self, now: Millis) -> list[Effect]:
        """Write one slice; report the result after the last one."""
        if self.deadline is None or now < self.deadline:
            return []
        self.deadline = now
        try:
            size = next(self._work)
        except (DiskFailed, Corruption) as error:
            return self._end(0, str(error))
        except Exception as error:  # noqa: BLE001 - only this export fails
            errors = InternalErrors(self.metrics)
            errors.report(error, "export")
            return errors.take() + self._end(0, repr(error), is_bug=True)
        return [] if size is None else self._end(size, "")

    def end_turn(self, now: Millis) -> list[Effect]:
        """Do nothing: `wake` has returned all effects."""
        return []

    def measure(self) -> None:
        """Do nothing: this actor has no gauges."""

    def check_invariants(self) -> None:
        """Do nothing: there are no invariants between the attributes."""

    def _export(self) -> Iterator[int | None]:
        """Write the file; yield None after each slice and the size of the file at the end."""
        engine = self._open_engine(snapshot_path(self._name))
        file = self._disk.open(export_path(self._name), create=True)
        try:
            buffered = _BufferedFile(file)
            writer = BoltWriter(buffered.write_at)
            budget = SliceBudget(ROWS_PER_SLICE)
            for bucket, pairs in etcd_buckets(engine):
                writer.begin(bucket)
                for key, value in pairs:
                    writer.put(key, value)
                    if budget.is_spent_by(value):
                        yield None
                writer.end()
            size = writer.finish()
            buffered.flush()
        finally:
            engine.close()
            file.close()
        yield size

    def _end(self, size: int, failure: str, *, is_bug: bool = False) -> list[Effect]:
        self.deadline = None
        written = gateway_applier.ExportWritten(name=self._name, size=size, failure=failure, is_bug=is_bug)
        log = Log("info", "snapshot_exported", {"name": self._name, "size": size, "failure": failure})
        return [log, Send("applier", written), Halt("done")]


class _BufferedFile:
    """Combines consecutive writes into larger ones."""

    def __init__(self, file: DiskFile) -> None:
        self._file = file
        self._at = 0
        self._buffer = bytearray()

    def write_at(self, at: int, data: bytes) -> None:
        if at != self._at + len(self._buffer) or len(self._buffer) >= BUFFER_BYTES:
            self.flush()
            self._at = at
        self._buffer += data

    def flush(self) -> None:
        if self._buffer:
            self._file.write_at(self._at, bytes(self._buffer))
            self._at += len(self._buffer)
            self._buffer.clear()
