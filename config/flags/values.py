"""`Settings`: the values of the flags that a node was given, their sources, and the warnings about them.

The parsers of booleans, integers and durations accept the same texts as Go's flag package, and raise `ValueError` with
Go's message for others.
"""

import os.path
import re
from pathlib import Path
from typing import Final, NamedTuple

from config.flags.table import FLAGS, Flag, Kind
from protocol.durations import GO_UNITS_NS, duration_ns
from protocol.errors import ConfigError

TRUE: Final = frozenset({"1", "t", "T", "true", "TRUE", "True"})
FALSE: Final = frozenset({"0", "f", "F", "false", "FALSE", "False"})
INT64_MAX: Final = 2**63 - 1
UINT64_MAX: Final = 2**64 - 1

NO_LIMIT: Final = 1 << 62


def boolean(text: str) -> bool:
    if text in TRUE:
        return True
    if text in FALSE:
        return False
    raise ValueError("parse error")


def number(text: str) -> int:
    """Return a signed integer. As in Go, 0x, 0o, 0b and _ between digits are allowed."""
    if re.fullmatch(r"[+-]?0[0-7]+", text):
        text = re.sub(r"^([+-]?)0", r"\g<1>0o", text)
    try:
        value = int(text, 0)
    except ValueError:
        raise ValueError("parse error") from None
    if text != text.strip():
        raise ValueError("parse error")
    if not -INT64_MAX - 1 <= value <= INT64_MAX:
        raise ValueError("value out of range")
    return value


def count(text: str) -> int:
    """Return a non-negative integer."""
    if text.startswith(("-", "+")):
        raise ValueError("parse error")
    return number(text)


def nanoseconds(text: str) -> int:
    """Return a duration, such as 1h30m or 1.5s, in nanoseconds."""
    sign, rest = (-1, text[1:]) if text.startswith("-") else (1, text.removeprefix("+"))
    try:
        total = duration_ns(rest, GO_UNITS_NS)
    except ValueError:
        raise ValueError("parse error") from None
    if total > INT64_MAX:
        raise ValueError("value out of range")
    return sign * total


def split(text: str) -> list[str]:
    """Return the elements of a comma-separated list. An empty text has none."""
    return [part.strip() for part in text.split(",")] if text else []


def check(kind: Kind, text: str) -> None:
    """Raise `ValueError` if `text` is not a valid value of `kind`."""
    if kind is Kind.BOOLEAN:
        boolean(text)
    elif kind is Kind.NUMBER:
        number(text)
    elif kind is Kind.COUNT:
        count(text)
    elif kind is Kind.TIME and text:
        nanoseconds(text)


class StartWarning(NamedTuple):
    """A message to log before the node starts."""

    event: str
    fields: dict[str, object]


class Settings:
    """The given values by the current flag names. Other flags have their defaults."""

    def __init__(self) -> None:
        self.given: dict[str, str] = {}
        self.guessed: set[str] = set()
        """The names in `given` whose values the node has chosen itself."""
        self.warnings: list[StartWarning] = []
        self.where: dict[str, str] = {}
        """The source of each value: a flag, a variable or a key of the file."""

    def warn(self, event: str, **fields: object) -> None:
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
        return boolean(self.text(name) or "false")

    def number(self, name: str) -> int:
        return number(self.text(name))

    def milliseconds(self, name: str) -> int:
        """Return the value of a duration in milliseconds, rounded."""
        return round(nanoseconds(self.text(name) or "0") / 1e6)

    def parts(self, name: str) -> tuple[str, ...]:
        """Return the distinct elements of a list, in the given order."""
        return tuple(dict.fromkeys(part for part in split(self.text(name)) if part))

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
        return boolean(value or "false")
    if flag.kind in (Kind.NUMBER, Kind.COUNT):
        return number(value or "0")
    if flag.kind is Kind.TIME:
        return nanoseconds(value or "0")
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
