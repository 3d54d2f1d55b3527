"""Reads etcd's YAML (or JSON) configuration file and returns the corresponding flags.

Keys are flag names, except in the sections for TLS, sockets and discovery. Durations are numbers of nanoseconds, as in
Go, or texts as for flags.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple

from config.flags.flag_definition import Flag, Kind
from config.flags.go_value_parsers import UINT64_MAX
from protocol.errors import ConfigError

_TLS: Final = (
    "cert-file", "key-file", "client-cert-file", "client-key-file", "client-cert-auth", "trusted-ca-file", "auto-tls",
)  # fmt: skip
SECTIONS: Final[dict[str, dict[str, str]]] = {
    "client-transport-security": {
        **{key: key for key in _TLS},
        "allowed-hostname": "client-cert-allowed-hostname",
        "crl-file": "client-crl-file",
    },
    "peer-transport-security": {
        **{key: f"peer-{key}" for key in _TLS},
        "allowed-cn": "peer-cert-allowed-cn",
        "allowed-hostname": "peer-cert-allowed-hostname",
        "crl-file": "peer-crl-file",
        "skip-client-san-verification": "peer-skip-client-san-verification",
    },
    "socket-options": {"reuse-port": "socket-reuse-port", "reuse-address": "socket-reuse-address"},
    "discovery-config": {
        key: f"discovery-{key}"
        for key in (
            "endpoints", "token", "dial-timeout", "request-timeout", "keepalive-time", "keepalive-timeout",
            "insecure-transport", "insecure-skip-tls-verify", "cert", "key", "cacert", "user", "password",
        )
    },
}  # fmt: skip
"""The keys of each section, and their flags."""

BRACKETS_MAX: Final = 200
"""Limits the time for nested brackets: PyYAML needs a second for 500 levels. Real configurations have far fewer."""


class FileSettings(NamedTuple):
    """The settings in a file."""

    values: dict[str, str]
    """By flag name."""
    unknown: list[str]
    """Keys that do not exist."""


def read_config_file(path: str, text: str, table: Mapping[str, Flag]) -> FileSettings:
    """Return the settings in `text`, the content of the file at `path`.

    Raises:
        ConfigError: the text is not YAML or not a mapping, or a value has the wrong type.
    """
    if text.count("[") + text.count("{") > BRACKETS_MAX:
        raise ConfigError(f"{path}: more than {BRACKETS_MAX} opening brackets")
    import yaml  # most nodes have no such file, and would keep the module in memory

    try:
        content = yaml.safe_load(text)
        if isinstance(content, dict):
            content = {str(key): _with_text_keys(value) for key, value in content.items()}
    except (yaml.YAMLError, ValueError, TypeError, AttributeError, RecursionError) as error:
        # PyYAML does not catch Python's errors for invalid dates, long numbers and keys that are not hashable.
        raise ConfigError(f"{path}: not valid YAML: {' '.join(str(error).split())}") from error
    found = FileSettings({}, [])
    if content is None:
        return found
    if not isinstance(content, dict):
        raise ConfigError(f"{path}: must be a mapping of keys to values")
    for key, value in content.items():
        section = SECTIONS.get(key)
        if section is None:
            _take(path, found, key, key, value, table)
        elif isinstance(value, dict):
            for inner, each in value.items():
                _take(path, found, f"{key}.{inner}", section.get(inner, ""), each, table)
        elif value is not None:
            raise ConfigError(f"{path}: {key}: must be a section with its own keys")
    return found


def _with_text_keys(value: object) -> object:
    return {str(key): each for key, each in value.items()} if isinstance(value, dict) else value


def _take(path: str, found: FileSettings, key: str, name: str, value: object, table: Mapping[str, Flag]) -> None:
    flag = table.get(name)
    if flag is None or flag.kind is Kind.SWITCH or name in ("config-file", "version"):
        found.unknown.append(key)
    elif value is not None:
        found.values[name] = _command_line_value(path, key, flag, value)


def _command_line_value(path: str, key: str, flag: Flag, value: object) -> str:
    """Return a value in the form for the command line."""
    if isinstance(value, bool):
        if flag.kind is not Kind.BOOLEAN:
            raise ConfigError(f"{path}: {key}: expected {flag.kind.value}, not a boolean; put the value in quotes")
        return "true" if value else "false"
    if isinstance(value, int):
        if abs(value) > UINT64_MAX:
            raise ConfigError(f"{path}: {key}: value out of range")
        return f"{value}ns" if flag.kind is Kind.TIME else str(value)
    if isinstance(value, str):
        return value
    if isinstance(value, list) and flag.kind in (Kind.LIST, Kind.URLS):
        parts = [part for part in value if isinstance(part, str)]
        if len(parts) == len(value):
            return ",".join(parts)
    # Do not print the value: aliases can expand to a text that fills the memory.
    raise ConfigError(f"{path}: {key}: expected {flag.kind.value}, not a {type(value).__name__}")
