"""Streams checkpoints of the store to the gateway as files in etcd's format, for `etcdctl snapshot save`.

This is a process of its own, so that the applier and clients do not wait for it. It serves all exports of its node in
turn, and writes nothing to the disk.
Invariant: it reads a piece only when the gateway has asked for it, so an export needs the memory of one piece.
The last piece follows a scrub of the checkpoint, because a restore would give a changed row a new checksum.
"""

from collections.abc import Callable, Generator
from contextlib import closing
from itertools import islice
from typing import Final

from actors.runtime.actor import ActorMetrics, Source
from actors.runtime.dispatch import Handlers
from actors.runtime.effects import Effect, Halt, Log, Send
from actors.runtime.internal_errors import InternalErrors
from protocol.errors import Corruption, DiskFailed, RowsChanged, StoreDamaged
from protocol.message import Message
from protocol.messages.gateway_applier import (
    ContinueExport,
    DropExport,
    ExportClosed,
    ExportFailed,
    ExportPiece,
    ExportSnapshot,
)
from protocol.messages.lifecycle import StopActor
from protocol.messages.raft_applier import CheckpointDamaged
from protocol.types import Millis
from storage.engine.engine import Engine
from storage.mvcc.records import STATE_KEY, unpack_state
from storage.scrub import scrub_slices
from storage.snapshot_dirs import snapshot_path
from storage.snapshot_file import etcd_file

PIECE_BYTES: Final = 512 * 1024
"""A piece has at least this size, unless it is the last, and less than twice as much."""
SLICES_PER_PIECE: Final = 128
"""Of the scrub. They read more rows than a piece has, so the client gets no long pause at the end."""


class SnapshotExporter:
    """The exports in progress."""

    name = "snapshot_exporter"

    def __init__(self, open_engine: Callable[[str], Engine]) -> None:
        self.metrics = ActorMetrics()
        self.deadline: Millis | None = None
        self._open_engine = open_engine
        self._exports: dict[str, Generator[ExportPiece | None]] = {}
        self._wanted: list[str] = []
        """The export of each piece that the gateway waits for."""
        self._handlers: Handlers[[], list[Effect]] = Handlers()
        self._handlers.add(StopActor, lambda _message: [Halt("stopped")])
        self._handlers.add(ExportSnapshot, self._on_export)
        self._handlers.add(ContinueExport, self._on_continue)
        self._handlers.add(DropExport, self._on_drop)

    def start(self, now: Millis) -> list[Effect]:
        return []

    def handle(self, message: Message, source: Source, now: Millis) -> list[Effect]:
        return self._handlers.of(message)(message)

    def wake(self, now: Millis) -> list[Effect]:
        """Send one piece, or scrub one slice for it."""
        name = self._wanted.pop(0) if self._wanted else None
        if name is None or name not in self._exports:
            return []
        try:
            piece = next(self._exports[name])
        except StopIteration:
            return []
        except (DiskFailed, Corruption) as error:
            failed = Log("error", "snapshot_failed", {"name": name, "reason": str(error)})
            found = [Send("applier", CheckpointDamaged.of(name, error))] if isinstance(error, StoreDamaged) else []
            return [failed, *found, Send("gateway", ExportFailed(name=name, is_damaged=bool(found)))]
        except Exception as error:  # noqa: BLE001 - only this export fails
            errors = InternalErrors(ActorMetrics())  # the gateway counts it
            errors.report(error, "export")
            return [*errors.take(), Send("gateway", ExportFailed(name=name, is_bug=True))]
        if piece is None:
            self._wanted.append(name)
            return []
        return [Send("gateway", piece)]

    def end_turn(self, now: Millis) -> list[Effect]:
        self.deadline = now if self._wanted else None
        return []

    def measure(self) -> None:
        """Do nothing: this actor has no gauges."""

    def check_invariants(self) -> None:
        """Do nothing: there are no invariants between the attributes."""

    def _on_export(self, message: ExportSnapshot) -> list[Effect]:
        self._exports[message.name] = self._pieces(message.name)
        return self._on_continue(message)

    def _on_continue(self, message: ExportSnapshot | ContinueExport) -> list[Effect]:
        self._wanted += [message.name] * message.pieces
        return []

    def _on_drop(self, message: DropExport) -> list[Effect]:
        self._exports.pop(message.name).close()
        return [Send("applier", ExportClosed(name=message.name))]

    def _pieces(self, name: str) -> Generator[ExportPiece | None]:
        """Yield the pieces, and None after each slice of the scrub."""
        path = snapshot_path(name)
        with closing(self._open_engine(path)) as engine, closing(self._scrub(engine, path)) as scrub:
            try:
                for piece in _pieces_of(engine, name):
                    yield from islice(scrub, SLICES_PER_PIECE if piece.remaining_bytes else None)
                    yield piece
            except Exception as error:  # noqa: BLE001 - it is raised again
                raise engine.classify_error(error) from None

    def _scrub(self, engine: Engine, path: str) -> Generator[None]:
        if not unpack_state(engine.get(STATE_KEY)).is_checksum_whole:
            return
        try:
            yield from scrub_slices(self._open_engine, path)
        except RowsChanged:
            raise
        except StoreDamaged:
            pass  # if the file does not need that block, it can be the only way to save the keys


def _pieces_of(engine: Engine, name: str) -> Generator[ExportPiece]:
    file = etcd_file(engine)
    remaining, size = file.size, 0
    parts: list[bytes] = []
    for node in file.pieces():
        for at in range(0, len(node), PIECE_BYTES):
            parts.append(node[at : at + PIECE_BYTES])
            size += len(parts[-1])
            if size >= min(PIECE_BYTES, remaining):
                remaining -= size
                yield ExportPiece(name=name, data=b"".join(parts), remaining_bytes=remaining)
                parts, size = [], 0
