"""Reads `cluster.toml`, and says of a refused setting what is wrong, what the value must be, and which key was meant.

Invariant: each invalid setting has one text. Errors that only follow from another one are omitted.
"""

import difflib
import tomllib
from pathlib import Path
from typing import Final

from pydantic import BaseModel, ValidationError
from pydantic_core import ErrorDetails

from config.backup import BackupConfig
from config.cluster import (
    AuthConfig,
    ClusterConfig,
    CompactionConfig,
    DashboardConfig,
    HttpConfig,
    LeasesConfig,
    LimitsConfig,
    LinksConfig,
    RaftConfig,
    StorageConfig,
    SupervisionConfig,
    WatchConfig,
)
from config.node import NodeConfig
from config.tls import CurveConfig, PeerTlsConfig, TlsConfig
from protocol.errors import ConfigError

_LIMITS: Final = {
    "greater_than_equal": "must be at least {ge}",
    "less_than_equal": "must be at most {le}",
    "literal_error": "must be {expected}",
    "too_short": "must not be empty",
    "string_too_short": "must not be empty",
}
"""Texts for error types with a limit, which pydantic puts into the context of the error."""
_KINDS: Final = {"int": "a whole number", "bool": "true or false", "string": "text in quotes", "tuple": "a list"}
"""The required value for each kind at the beginning of an error type, such as `int_parsing`."""
_SECTIONS: Final[dict[str, type[BaseModel]]] = {
    "nodes": NodeConfig,
    "raft": RaftConfig,
    "limits": LimitsConfig,
    "http": HttpConfig,
    "watch": WatchConfig,
    "storage": StorageConfig,
    "leases": LeasesConfig,
    "compaction": CompactionConfig,
    "auth": AuthConfig,
    "supervision": SupervisionConfig,
    "links": LinksConfig,
    "dashboard": DashboardConfig,
    "backup": BackupConfig,
    "client_transport_security": TlsConfig,
    "peer_transport_security": PeerTlsConfig,
    "curve": CurveConfig,
}
"""The model of each section, whose keys are suggested for an unknown key."""
_REMOVED: Final = {
    "gateways": "a node has one gateway; for more readers and watchers add learners (docs/scaling.md)",
    "raft.commit_update_delay_ms": "followers with clients get each commit index immediately",
}
"""Settings of earlier versions, and what holds instead."""


def errors_of(error: ValidationError) -> list[ErrorDetails]:
    """Return the invalid settings, without errors that follow from an invalid part.

    Pydantic drops an invalid element of a list, and then also reports that the list is too short.
    """
    problems = error.errors()
    places = [problem["loc"] for problem in problems]
    return [
        problem
        for problem in problems
        if not any(place != problem["loc"] and place[: len(problem["loc"])] == problem["loc"] for place in places)
    ]


def describe(problem: ErrorDetails) -> str:
    """Return what is wrong with a value, and what it must be."""
    kind, given = problem["type"], problem["input"]
    if kind == "value_error":
        return problem["msg"].removeprefix("Value error, ")
    if kind == "missing":
        return "missing; it has no default"
    if kind in _LIMITS:
        text = _LIMITS[kind].format_map(problem["ctx"])
    else:
        text = f"must be {_KINDS.get(kind.partition('_')[0], 'a section with its own keys')}"
    is_shown = isinstance(given, str | int | float | bool) and problem["loc"][:1] != ("backup",)
    return f"{text}, not {given!r}" if is_shown else text


def describe_with_key(problem: ErrorDetails) -> str:
    place = problem["loc"]
    where = ".".join(str(part) for part in place)
    if where in _REMOVED:
        return f"{where}: this setting was removed, so delete its line: {_REMOVED[where]}"
    if problem["type"] == "extra_forbidden":
        sections = [_SECTIONS[str(part)] for part in place[:-1] if str(part) in _SECTIONS]
        section = sections[-1] if sections else ClusterConfig
        known = sorted(section.model_fields)
        close = difflib.get_close_matches(str(place[-1]), known, n=1)
        hint = f"did you mean {close[0]}?" if close else f"known keys are {', '.join(known)}"
        return f"{where}: unknown key; {hint}"
    return f"{where}: {describe(problem)}" if where else describe(problem)


def load_config(path: Path) -> ClusterConfig:
    """Return the configuration in `path`.

    Raises:
        ConfigError: the file cannot be read, is not TOML, or has an invalid setting; the message names file and key.
    """
    try:
        table = tomllib.loads(path.read_text())
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read: {error.strerror}") from error
    except (ValueError, RecursionError) as error:
        # tomllib raises its own error, but also ValueError for long numbers and RecursionError for deep nesting.
        raise ConfigError(f"{path}: not valid TOML: {error}") from error
    try:
        return ClusterConfig.model_validate(table)
    except ValidationError as error:
        raise ConfigError("\n".join(f"{path}: {describe_with_key(problem)}" for problem in errors_of(error))) from error
