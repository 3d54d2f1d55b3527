"""The properties of a flag: kind of value, default, and support in actd."""

from enum import Enum
from typing import NamedTuple


class Kind(Enum):
    """The format of a value. The texts appear in docs/reference/flags.md and in error messages."""

    TEXT = "text"
    BOOLEAN = "true or false"
    NUMBER = "number"
    COUNT = "non-negative number"
    TIME = "duration such as 100ms or 1h30m"
    URLS = "URLs, separated by commas"
    LIST = "list, separated by commas"
    SWITCH = "no value, or any value after ="


class FlagSupport(Enum):
    """The effect of a value that is not the default."""

    SUPPORTED = "supported"
    IGNORED = "accepted with a warning"
    REFUSED = "refused"


class Flag(NamedTuple):
    """One row of the table."""

    name: str
    kind: Kind
    default: str
    support: FlagSupport
    note: str
    """What the flag does in actd, or why it is ignored or refused."""
    choices: tuple[str, ...] = ()
    """The only valid values; empty: any."""
    same_as_default: tuple[str, ...] = ()
    """Values that actd treats like the default."""
    current_name: str = ""
    """The current name of a renamed flag, or ""."""
    is_actd_only: bool = False
    """Whether the flag does not exist in etcd."""

    @property
    def environment(self) -> str:
        """The name of the flag's environment variable."""
        return ("ACTD_" if self.is_actd_only else "ETCD_") + self.name.upper().replace("-", "_").replace(".", "_")

    def choice(self, value: str) -> str:
        """Return the element of `choices` that `value` means, or else `value`.

        Case does not matter, and an empty value means the default: etcd accepts both for some of these flags.
        """
        if not self.choices:
            return value
        return next((each for each in self.choices if each.lower() == value.lower()), value or self.default)


class FlagGroup(NamedTuple):
    """The flags under one heading of `--help`."""

    title: str
    flags: tuple[Flag, ...]
