"""Translates flag settings into the format, level, destinations and rotation of the log."""

import json
import os.path
from typing import Final, NamedTuple

from config.flags.given_values import Settings
from protocol.errors import ConfigError

LOG_LEVELS: Final = {
    "debug": "debug", "info": "info", "warn": "warning", "error": "error", "dpanic": "critical", "panic": "critical",
    "fatal": "critical",
}  # fmt: skip
"""The log level of actd for each of etcd's."""
STREAMS: Final = ("stderr", "stdout")
MIB_MAX: Final = 100
"""The size of a log file if the rotation settings have none, as in etcd."""


class LogRotation(NamedTuple):
    """When a log file is renamed, and which old files are kept."""

    bytes_max: int
    files_max: int
    """The number of old files that are kept; 0: all."""
    days_max: int
    """The age of old files that are kept; 0: any."""
    local_time: bool
    """Whether the names of old files have the local time instead of UTC."""


class LogPlan(NamedTuple):
    """Format, level and destinations of the node's log."""

    style: str
    level: str
    outputs: tuple[str, ...]
    """`stderr`, `stdout`, or the path of a file."""
    rotation: LogRotation | None = None


def log_plan(settings: Settings) -> LogPlan:
    """Return the settings of the log.

    Raises:
        ConfigError: the destinations or the rotation settings are invalid.
    """
    level = settings.text("log-level")
    if settings.boolean("debug"):
        level = "debug"
    outputs = tuple(
        "stderr" if output in ("default", "systemd/journal") else output for output in settings.parts("log-outputs")
    )
    if len(outputs) > 1 and "default" in settings.parts("log-outputs"):
        raise ConfigError(f'{settings.source("log-outputs")}: multi logoutput for "default" is not supported yet')
    if "systemd/journal" in settings.parts("log-outputs"):
        settings.warn("the log goes to stderr, which systemd sends to the journal", flag=settings.source("log-outputs"))
    files = tuple(
        output if output in STREAMS else os.path.abspath(output)  # noqa: PTH100 - does not follow links, unlike Path.resolve
        for output in dict.fromkeys(outputs)
    ) or ("stderr",)
    style = "zap" if settings.text("log-format") == "json" else "console"
    rotation = _rotation(settings) if settings.boolean("enable-log-rotation") else None
    if rotation is not None and set(files) <= set(STREAMS):
        reason = "--log-outputs names no file"
        settings.warn("flag has no effect", flag=settings.source("enable-log-rotation"), reason=reason)
    return LogPlan(style, LOG_LEVELS[level], files, rotation)


def _rotation(settings: Settings) -> LogRotation:
    name = "log-rotation-config-json"
    try:
        table = json.loads(settings.text(name))
        numbers = [int(table.get(key, 0)) for key in ("maxsize", "maxbackups", "maxage")]
    except (ValueError, TypeError, AttributeError, RecursionError):
        raise ConfigError(f'{settings.source(name)}: must be JSON like {{"maxsize": 100}}, with numbers') from None
    if table.get("compress"):
        settings.warn("flag has no effect", flag=f"{settings.source(name)}: compress", reason="old files stay as text")
    size_mib, files_max, days_max = (max(0, number) for number in numbers)
    return LogRotation((size_mib or MIB_MAX) << 20, files_max, days_max, bool(table.get("localtime")))
