"""Finds the members of a new cluster in a registry: each member registers, and waits until all have.

The registries use the keys of etcd, so that they work with its tools and with discovery.etcd.io.
"""

from collections.abc import Callable
from typing import NamedTuple, Protocol

from protocol.errors import ConfigError


class Registration(NamedTuple):
    """One member in a registry."""

    member: str
    """The member id, in hexadecimal."""
    urls: str
    """Its name and peer URLs, `NAME=URL,NAME=URL`."""


class Registry(Protocol):
    """The place where the members of one new cluster register. Methods raise `OSError` if a request fails."""

    size_key: str
    """The key in which an operator has stored the number of members."""

    def size(self) -> str:
        """Return the value of `size_key`, or an empty string."""
        ...

    def members(self) -> list[Registration]:
        """Return the registered members, the first one first."""
        ...

    def register(self, own: Registration) -> None:
        """Add a member."""
        ...


def join_registry(registry: Registry, own: Registration, pause: Callable[[str], None]) -> str:
    """Register a member. Return the value for --initial-cluster when all members have registered.

    `pause` is called with the reason before each further attempt.

    Raises:
        ConfigError: the size is not valid, the cluster is complete without this member, or two members have one name.
    """
    while True:
        try:
            size = _size(registry)
            members = registry.members()[:size]
            if not any(each.member == own.member for each in members):
                if len(members) == size:
                    raise ConfigError(f"discovery: the cluster is full: {registry.size_key} allows {size} members")
                registry.register(own)
            elif len(members) < size:
                pause(f"{len(members)} of {size} members have registered")
            elif len({each.urls.partition("=")[0] for each in members}) < size:
                raise ConfigError("discovery: two members have the same --name; give each its own, and use a new token")
            else:
                return ",".join(each.urls for each in members)
        except OSError as error:
            pause(str(error))


def _size(registry: Registry) -> int:
    size = registry.size()
    if not size.isascii() or not size.isdigit() or int(size) == 0:
        raise ConfigError(
            f"discovery: {registry.size_key} must be the number of members, not {size!r}; create the key first"
        )
    return int(size)
