"""`Settings`: the values of the flags that a node was given, their sources, and the warnings about them."""

import os.path
from pathlib import Path
from typing import Final, NamedTuple

from config.flags import go_value_parsers
from config.flags.flag_definition import Flag, Kind
from config.flags.flag_table import FLAGS
from protocol.errors import ConfigError

NO_LIMIT: Final = 1 << 62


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
        return self.given.get(name, FLAGS[name].default)

    def boolean(self, name: str) -> bool:
        return go_value_parsers.boolean(self.text(name) or "false")

    def number(self, name: str) -> int:
        return go_value_parsers.number(self.text(name))

    def milliseconds(self, name: str) -> int:
        """Return the value of a duration in milliseconds, rounded."""
        return round(go_value_parsers.nanoseconds(self.text(name) or "0") / 1e6)

    def parts(self, name: str) -> tuple[str, ...]:
        """Return the distinct elements of a list, in the given order."""
        return tuple(dict.fromkeys(part for part in go_value_parsers.split(self.text(name)) if part))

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
        return go_value_parsers.boolean(value or "false")
    if flag.kind in (Kind.NUMBER, Kind.COUNT):
        return go_value_parsers.number(value or "0")
    if flag.kind is Kind.TIME:
        return go_value_parsers.nanoseconds(value or "0")
    return value


def data_dir_of(settings: Settings) -> Path:
    """Return the absolute path of this node's data directory."""
    given = settings.given.get("data-dir") or f"{settings.text('name')}.etcd"
    return Path(os.path.abspath(given))  # noqa: PTH100 - does not follow links, unlike Path.resolve


def adjusted(settings: Settings, name: str, value: int, lowest: int, highest: int = NO_LIMIT) -> int:
    """Return the supported value next to `value`, with a warning if it is another one."""
    used = min(max(value, lowest), highest)
    if used != value:
        settings.warn("flag has an unsupported value", flag=settings.source(name), value=value, used=used)
    return used
