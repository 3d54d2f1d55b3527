"""Reads `cluster.toml`, and says what is wrong with it."""

import difflib
import tomllib
from pathlib import Path
from typing import Final

from pydantic import BaseModel, ValidationError
from pydantic_core import ErrorDetails

from config.cluster_settings import (
    AuthConfig,
    ClusterConfig,
    CompactionConfig,
    HttpConfig,
    LeasesConfig,
    LimitsConfig,
    LinksConfig,
    RaftConfig,
    StorageConfig,
    SupervisionConfig,
    WatchConfig,
)
from config.dashboard_settings import DashboardConfig
from config.node_addresses_and_directories import NodeConfig
from config.setting_errors import describe, errors_of
from config.tls_and_curve_settings import CurveConfig, PeerTlsConfig, TlsConfig
from protocol.errors import ConfigError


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
        raise ConfigError("\n".join(f"{path}: {_error_text(problem)}" for problem in errors_of(error))) from error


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
    "client_transport_security": TlsConfig,
    "peer_transport_security": PeerTlsConfig,
    "curve": CurveConfig,
}


def _error_text(problem: ErrorDetails) -> str:
    """Return a message with the key, the problem and the solution."""
    place = problem["loc"]
    where = ".".join(str(part) for part in place)
    if problem["type"] == "extra_forbidden":
        sections = [_SECTIONS[str(part)] for part in place[:-1] if str(part) in _SECTIONS]
        section = sections[-1] if sections else ClusterConfig
        known = sorted(section.model_fields)
        close = difflib.get_close_matches(str(place[-1]), known, n=1)
        hint = f"did you mean {close[0]}?" if close else f"known keys are {', '.join(known)}"
        return f"{where}: unknown key; {hint}"
    return f"{where}: {describe(problem)}" if where else describe(problem)
