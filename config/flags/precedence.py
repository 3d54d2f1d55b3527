"""Combines flags, environment variables and the configuration file, with etcd's rules of precedence.

A configuration file replaces everything else. Without one, a flag takes precedence over its variable, and a variable
over the default. The environment and the function that reads files are arguments.

Invariant: every given value is either in the settings, mentioned in a warning, or refused.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from config.flags import go_values
from config.flags.command_line import check_value, read_command_line
from config.flags.environment_variables import CONFIG_FILE_VARIABLE, read_variables
from config.flags.flag import Flag, FlagSupport, Kind
from config.flags.flag_table import FLAGS
from config.flags.yaml_file import read_config_file
from protocol.errors import ConfigError


class StartWarning(NamedTuple):
    """A message to log before the node starts."""

    event: str
    fields: dict[str, object]


class Settings:
    """The given values by the current flag names. Other flags have their defaults."""

    def __init__(self) -> None:
        self.given: dict[str, str] = {}
        self.warnings: list[StartWarning] = []
        self.where: dict[str, str] = {}
        """The source of each value: a flag, a variable or a key of the file."""

    def warn(self, event: str, **fields: object) -> None:
        """Log a warning at the start."""
        self.warnings.append(StartWarning(event, fields))

    def take(self, flag: Flag, value: str, where: str) -> None:
        """Store a value under the flag's current name.

        Raises:
            ConfigError: the flag was given under its old name too.
        """
        name = flag.current_name or flag.name
        if name in self.given:
            raise ConfigError(f"{self.where[name]} and {where} say the same thing; remove the older one")
        if flag.current_name:
            self.warn("flag has a newer name", given=where, use=f"--{name}")
        self.given[name] = FLAGS[name].choice(value)
        self.where[name] = where

    def source(self, name: str) -> str:
        """Return how the flag `name` was given, or else its name on the command line."""
        return self.where.get(name, f"--{name}")

    def text(self, name: str) -> str:
        """Return the value as text."""
        return self.given.get(name, FLAGS[name].default)

    def boolean(self, name: str) -> bool:
        """Return the value of a boolean flag."""
        return go_values.boolean(self.text(name) or "false")

    def number(self, name: str) -> int:
        """Return the value of a numeric flag."""
        return go_values.number(self.text(name))

    def milliseconds(self, name: str) -> int:
        """Return the value of a duration in milliseconds, rounded."""
        return round(go_values.nanoseconds(self.text(name) or "0") / 1e6)

    def parts(self, name: str) -> tuple[str, ...]:
        """Return the distinct elements of a list, in the given order."""
        return tuple(dict.fromkeys(part for part in go_values.split(self.text(name)) if part))

    def is_non_default(self, name: str) -> bool:
        """Return whether the given value means something other than the default."""
        if name not in self.given:
            return False
        flag = FLAGS[name]
        value = _parsed_value(flag, self.given[name])
        return value not in {_parsed_value(flag, each) for each in (flag.default, *flag.same_as_default)}


def _parsed_value(flag: Flag, value: str) -> object:
    """Return the parsed value, which is equal for different spellings."""
    if flag.kind is Kind.BOOLEAN:
        return go_values.boolean(value or "false")
    if flag.kind in (Kind.NUMBER, Kind.COUNT):
        return go_values.number(value or "0")
    if flag.kind is Kind.TIME:
        return go_values.nanoseconds(value or "0")
    return value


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
    return _from_file(path, read_text) if path else _from_command_line(command_line, environment)


def _from_command_line(command_line: Mapping[str, str], environment: Mapping[str, str]) -> Settings:
    settings = Settings()
    for name, value in command_line.items():
        settings.take(FLAGS[name], value, f"--{name}")
    variables = read_variables(environment, FLAGS)
    for key in variables.unknown:
        settings.warn("unrecognized environment variable", variable=key)
    for name, value in variables.values.items():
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
    settings.warn("the configuration file is used instead of all other flags and variables", path=path)
    for key in content.unknown:
        settings.warn("unrecognized key of the configuration file", path=path, key=key)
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


def check_support(settings: Settings, *, has_data: bool) -> None:
    """Warn about flags without an effect. Refuse flags that would be dangerous to ignore.

    A node that has data ignores them, as in etcd: it knows its cluster.

    Raises:
        ConfigError: a setting is refused.
    """
    for name in settings.given:
        flag = FLAGS[name]
        if flag.support is FlagSupport.SUPPORTED or not settings.is_non_default(name):
            continue
        if flag.support is FlagSupport.REFUSED and not has_data:
            raise ConfigError(f"{settings.source(name)}={settings.text(name)} is refused: {flag.note}")
        settings.warn("flag has no effect", flag=settings.source(name), value=settings.text(name), reason=flag.note)
