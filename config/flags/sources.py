"""Reads flags from the command line, environment variables and the configuration file, with etcd's precedence.

A configuration file replaces everything else. Without one, a flag takes precedence over its variable, such as
`ETCD_NAME` for `--name`, and a variable over the default. The environment and the function that reads files are
arguments.

The command line follows Go's flag package: `-x` equals `--x`, and `--x=v` equals `--x v`. A boolean flag takes a value
only after `=`, and the last of several values is used.

The file is YAML or JSON. Its keys are flag names, except in the sections for TLS, sockets and discovery. Durations are
numbers of nanoseconds, as in Go, or texts as for flags.

Invariant: every given value is either in the settings, mentioned in a warning, or refused.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from difflib import get_close_matches
from typing import TYPE_CHECKING, Final, NamedTuple

from config.flags import values as flags_values
from config.flags.table import FLAGS, Flag, Kind
from config.flags.values import UINT64_MAX, Settings
from protocol.errors import ConfigError

if TYPE_CHECKING:
    from yaml import Node

CONFIG_FILE_VARIABLE: Final = "ETCD_CONFIG_FILE"
NO_SETTINGS: Final = frozenset({"ETCD_UNSUPPORTED_ARCH", CONFIG_FILE_VARIABLE})
"""Variables of etcd that do not belong to a flag."""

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
NEEDED_BACKUP_FLAGS: Final = ("recipients", "keep", "restore-at-start")
"""After `backup-`. Without one of them, data is silently readable or lost."""
NEVER_EMPTY: Final = {
    "backup-recipients": "give a public key, or leave it out for a backup that is not encrypted",
    "backup-keep": "give a time, such as 30d",
}
"""With their remedies."""
BRACKETS_MAX: Final = 200
"""Limits the time for nested brackets: PyYAML needs a second for 500 levels. Real configurations have far fewer."""


class CommandLineError(Exception):
    """The command line is invalid. The text is the one of Go's flag package."""


class HelpRequested(Exception):
    """The command line contains `-h` or `--help`."""


def read_command_line(arguments: Sequence[str], table: Mapping[str, Flag]) -> dict[str, str]:
    """Return the given flags by name, in the order of their first appearance.

    Raises:
        HelpRequested: the command line asks for help.
        CommandLineError: a flag is unknown, or its value is missing or invalid, or an argument is not a flag.
    """
    given: dict[str, str] = {}
    rest = list(arguments)
    while rest:
        argument = rest.pop(0)
        if argument in ("-", "--") or not argument.startswith("-"):
            stray = argument if argument != "--" else next(iter(rest), "")
            if argument == "--" and not rest:
                break
            stray = re.sub(r"(?<=AGE-SECRET-KEY-)\w+", "...", stray)
            raise CommandLineError(f'"{stray}" is not a valid flag')
        name, equals, value = argument.removeprefix("-").removeprefix("-").partition("=")
        if not name or name.startswith("-"):
            raise CommandLineError(f"bad flag syntax: {argument}")
        flag = table.get(name)
        if flag is None:
            if name in ("h", "help"):
                raise HelpRequested
            raise CommandLineError(f"flag provided but not defined: -{name}")
        if not equals:
            if flag.kind in (Kind.BOOLEAN, Kind.SWITCH):
                value = "true"
            elif rest:
                value = rest.pop(0)
            else:
                raise CommandLineError(f"flag needs an argument: -{name}")
        try:
            check_value(flag, value)
        except ValueError as error:
            kind = "boolean value" if flag.kind is Kind.BOOLEAN else "value"
            raise CommandLineError(f'invalid {kind} "{value}" for flag -{name}: {error}') from None
        if flag.is_actd_only and flag.kind is Kind.LIST and given.get(name, value) != value:  # in etcd the last wins
            raise CommandLineError(f"flag -{name} is given twice; give it once, a list with commas")
        given[name] = value
    return given


def check_value(flag: Flag, value: str) -> None:
    """Raise `ValueError` if `value` is not valid for `flag`."""
    if not value.isprintable() and any("\ud800" <= character <= "\udfff" for character in value):
        # Undecodable bytes arrive as surrogates, which cannot be encoded later.
        raise ValueError("not valid UTF-8")
    flags_values.check(flag.kind, value)
    if flag.choices and flag.choice(value) not in flag.choices:
        raise ValueError(f"must be one of {', '.join(repr(choice) for choice in flag.choices)}")


def read_variables(
    environment: Mapping[str, str], flags: Mapping[str, Flag], warn: Callable[..., None]
) -> dict[str, str]:
    """Return the values in the environment that are not empty, by the name of their flag.

    Calls `warn` for each variable that begins like those of etcd, but belongs to no flag.
    """
    by_variable = {flag.environment: flag for flag in flags.values() if flag.name not in ("config-file", "version")}
    values = {}
    for key, value in sorted(environment.items()):
        if key not in by_variable:
            if key.startswith("ETCD_") and key not in NO_SETTINGS:
                warn("unrecognized environment variable", variable=key)
        elif value:
            values[by_variable[key].name] = value
    return values


class FileSettings(NamedTuple):
    """The settings in a file."""

    values: dict[str, str]
    """By flag name."""
    unknown: list[str]
    """Keys that do not exist."""
    repeated: list[str]
    """Keys of which only the last value counts, as in etcd. That of a section replaces the whole section."""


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
    found = FileSettings({}, [], [])
    if content is None:
        return found
    if not isinstance(content, dict):
        raise ConfigError(f"{path}: must be a mapping of keys to values")
    found.repeated.extend(_repeated_keys(yaml.compose(text, yaml.SafeLoader), SECTIONS))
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


def _repeated_keys(node: Node | None, sections: Iterable[str] = ()) -> Iterator[str]:
    pairs = [(str(key.value), value) for key, value in node.value] if node and node.tag.endswith(":map") else []
    yield from (key for key, count in Counter(key for key, _ in pairs).items() if count > 1 and key != "<<")
    last = dict(pairs)
    yield from (f"{key}.{inner}" for key in sections if key in last for inner in _repeated_keys(last[key]))


def _with_text_keys(value: object) -> object:
    return {str(key): each for key, each in value.items()} if isinstance(value, dict) else value


def _take(path: str, found: FileSettings, key: str, name: str, value: object, table: Mapping[str, Flag]) -> None:
    flag = table.get(name)
    if flag is None or flag.kind is Kind.SWITCH or name in ("config-file", "version"):
        found.unknown.extend([key, *(f"{key}.{inner}" for inner in (value if isinstance(value, dict) else ()))])
    elif value is not None:
        found.values[name] = _command_line_value(path, key, flag, value)
    elif name in NEVER_EMPTY:  # `_refuse_empty` refuses it
        found.values[name] = ""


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


def read_settings(
    arguments: Sequence[str], environment: Mapping[str, str], read_text: Callable[[str], str]
) -> Settings:
    """Return the settings of a node.

    Args:
        arguments: the command line without the program name.
        environment: the environment variables.
        read_text: returns the content of a file, or raises OSError.

    Raises:
        CommandLineError: the command line is invalid.
        HelpRequested: the command line asks for help.
        ConfigError: a variable or the file is invalid.
    """
    command_line = read_command_line(arguments, FLAGS)
    path = command_line.get("config-file") or environment.get(CONFIG_FILE_VARIABLE, "")
    settings = _from_file(path, read_text) if path else _from_command_line(command_line, environment)
    variables = {key: value for key, value in environment.items() if value and key.startswith(("ETCD_", "ACTD_"))}
    _check_backup_flags(settings, path, variables | {f"--{name}": value for name, value in command_line.items()})
    _refuse_empty(settings, environment)
    others = command_line.keys() | {name for name, flag in FLAGS.items() if flag.environment in environment}
    if path and others - {"config-file"}:
        settings.warn("the configuration file is used instead of all other flags and variables", path=path)
    return settings


def _refuse_empty(settings: Settings, environment: Mapping[str, str]) -> None:
    """An empty value comes from a variable or a secret that is missing. The default would expose or delete data."""
    for name, remedy in NEVER_EMPTY.items() if settings.given.get("backup-url") else ():
        variable = FLAGS[name].environment
        if (name in settings.given or variable in environment) and not settings.given.get(name, "").strip(", "):
            raise ConfigError(f"{settings.where.get(name, variable)}: is empty; {remedy}")


def _check_backup_flags(settings: Settings, path: str, values: Mapping[str, str]) -> None:
    """Refuse a variable or flag that is meant for one of `NEEDED_BACKUP_FLAGS`, and would be passed over."""
    given = {name: settings.given.get(f"backup-{name}") for name in NEEDED_BACKUP_FLAGS}
    if not settings.given.get("backup-url"):
        del given["keep"], given["recipients"]  # scripts for etcd's snapshots have such variables
    for key, value in values.items():
        missing = [name for name, taken in given.items() if taken is None or (path and taken != value)]
        for name in get_close_matches(key.lower().replace("_", "-").partition("backup-")[2], missing, 1, 0.8):
            remedy = f"set backup-{name} in {path}" if path else f"write {FLAGS[f'backup-{name}'].environment}"
            raise ConfigError(f"{key}: would be ignored; unset it, or {remedy}")


def _from_command_line(command_line: Mapping[str, str], environment: Mapping[str, str]) -> Settings:
    settings = Settings()
    for name, value in command_line.items():
        settings.take(FLAGS[name], value, f"--{name}")
    for name, value in read_variables(environment, FLAGS, settings.warn).items():
        key = FLAGS[name].environment
        if name in command_line:
            settings.warn("environment variable is overridden by its flag", variable=key, flag=f"--{name}")
        else:
            _check(FLAGS[name], value, key)
            settings.take(FLAGS[name], value, key)
    return settings


def _from_file(path: str, read_text: Callable[[str], str]) -> Settings:
    try:
        text = read_text(path)
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"{path}: cannot be read: {getattr(error, 'strerror', None) or error}") from error
    content = read_config_file(path, text, FLAGS)
    settings = Settings()
    for key in content.unknown:
        if "backup" in key.lower() or "recipient" in key.lower():  # etcd has none; it would be missing or in clear
            raise ConfigError(f"{path}: {key}: is no setting of the backup; correct it")
        settings.warn("unrecognized key of the configuration file", path=path, key=key)
    for key in content.repeated:
        settings.warn("repeated key of the configuration file; only its last value is used", path=path, key=key)
    for name, value in content.values.items():
        where = f"{path}: {name}"
        _check(FLAGS[name], value, where)
        settings.take(FLAGS[name], value, where)
    return settings


def _check(flag: Flag, value: str, where: str) -> None:
    try:
        check_value(flag, value)
    except ValueError as error:
        raise ConfigError(f'invalid value "{value}" for {where}: {error}') from None
