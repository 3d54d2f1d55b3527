"""The configuration of structlog for all processes: one line per event, with keys and values.

Invariant: a log that cannot be written, for example on a full disk, loses lines, but ends no process.
"""

import io
import logging
import os
import sys
from collections.abc import MutableMapping, Sequence
from pathlib import Path
from typing import Any, Final, TextIO, cast

# structlog imports rich and pygments if it can, for tracebacks that a node does not use: 4 MiB in every node.
_hides_rich = sys.modules.setdefault("rich", cast("Any", None)) is None
import structlog  # noqa: E402

if _hides_rich:
    del sys.modules["rich"]

get_logger: Final = structlog.get_logger
"""For a command that starts a node: its own import of structlog would come before the one above."""
LEVELS: Final = ("debug", "info", "warning", "error")
_STDOUT: Final = 1
_STDERR: Final = 2


class _LogFile(io.FileIO):
    """A file that ignores what cannot be written."""

    def write(self, data: Any, /) -> int:
        """Write `data`; return its size even if that fails."""
        size = memoryview(data).nbytes
        try:
            written = super().write(data)
        except OSError:
            return size
        return size if written is None else written  # None: the other end of a non-blocking pipe does not read


def open_log(path: Path) -> TextIO:
    """Return a file to append a log to; only this call can fail.

    Raises:
        OSError: the file cannot be opened.
    """
    return io.TextIOWrapper(io.BufferedWriter(_LogFile(path, "a")))


def ignore_failed_output() -> None:
    """Let this process and its children continue if they cannot write to stdout or stderr.

    If these are closed (`2>&-`), they become `/dev/null`. Otherwise the next file that is opened, such as one with
    data, would get their number, and messages of C libraries.
    """
    while (descriptor := os.open(os.devnull, os.O_RDWR)) <= _STDERR:
        pass
    os.close(descriptor)
    for number, name in ((_STDOUT, "stdout"), (_STDERR, "stderr")):
        if getattr(sys, name) is getattr(sys, f"__{name}__"):  # not replaced by a test
            raw = io.BufferedWriter(_LogFile(number, "w", closefd=False))
            setattr(sys, name, io.TextIOWrapper(raw, errors="backslashreplace", line_buffering=True))


class Tee:
    """A file that writes to several files."""

    def __init__(self, files: Sequence[TextIO]) -> None:
        self._files = files

    def write(self, text: str) -> int:
        for file in self._files:
            file.write(text)
        return len(text)

    def flush(self) -> None:
        for file in self._files:
            file.flush()


def _without_empty(_logger: object, _level: str, event: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
    return {name: value for name, value in event.items() if name == "event" or value not in ("", None, [], ())}


def _as_zap(_logger: object, level: str, event: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
    """Return the event with the keys of etcd's logger (zap), in its order."""
    event.pop("level", None)
    line = {"level": "warn" if level == "warning" else level, "ts": event.pop("timestamp"), "msg": event.pop("event")}
    return {**line, **event}


def configure_logs(style: str, level: str, outputs: Sequence[TextIO] = ()) -> None:
    """Configure structlog for this process and its children.

    Args:
        style: "console" for text, "json", or "zap" for JSON with the keys of etcd's log.
        level: the lowest level that is written: one of `LEVELS`, or "critical".
        outputs: the files to write to; stderr if empty.
    """
    file = outputs[0] if len(outputs) == 1 else cast("TextIO", Tee(outputs)) if outputs else sys.stderr
    renderer: structlog.typing.Processor
    if style in ("json", "zap"):
        renderer = structlog.processors.JSONRenderer(default=str, separators=(",", ":"))  # as scripts grep etcd's
    else:
        renderer = structlog.dev.ConsoleRenderer(
            colors=file.isatty() if len(outputs) < 2 else False,
            pad_event_to=24,
            exception_formatter=structlog.dev.plain_traceback,
        )
    processors: list[structlog.typing.Processor] = [
        structlog.contextvars.merge_contextvars,
        _without_empty,
        structlog.processors.add_log_level,
        structlog.processors.TimeStamper(fmt="iso", utc=True),
    ]
    if style in ("json", "zap"):
        # No local variables, which structlog adds by default: they can contain passwords and tokens.
        transformer = structlog.tracebacks.ExceptionDictTransformer(show_locals=False)
        processors.append(structlog.processors.ExceptionRenderer(transformer))
    if style == "zap":
        processors.append(_as_zap)
    structlog.configure(
        processors=[*processors, renderer],
        wrapper_class=structlog.make_filtering_bound_logger(getattr(logging, level.upper())),
        logger_factory=structlog.WriteLoggerFactory(file),
        cache_logger_on_first_use=False,
    )
