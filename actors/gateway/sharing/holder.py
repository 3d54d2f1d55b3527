"""Who holds a part of a shared limit, and who loses at the limit.

A holder is one connection. Connections cost nothing, so holders are compared as a tree: first the users, then the
addresses of one user, then the seconds in which its connections were opened, and only then the connections. So ten
thousand connections of one program count as one, or as a few if only their age tells them from other clients.
"""

from collections.abc import Hashable
from typing import Final
from weakref import ReferenceType

from storage.spool import SpoolFile

STRANGERS_PERCENT: Final = 1
"""The part of each limit that strangers keep against users, because logins and health checks come without a token."""

Path = tuple[Hashable, ...]
"""A place in a tree, from the root down."""


class Holder:
    """One connection of a client, on any transport."""

    __slots__ = (
        "address",
        "common_name",
        "group",
        "is_stranger",
        "kept_bytes",
        "path",
        "responses",
        "second",
        "spill",
        "user",
    )

    def __init__(self, address: str = "", connected_at_ms: int = 0, common_name: str = "") -> None:
        """`address` is without the port; `common_name` is that of a verified client certificate."""
        self.address = address
        self.second = connected_at_ms // 1000
        self.common_name = common_name
        self.is_stranger = True
        """Whether the client has made no call yet, or none with valid credentials while authentication is enabled."""
        self.user = ""
        self.group: Path = (None, address, self.second)
        """The same for connections that cannot be told apart."""
        self.path: Path = (*self.group, self)
        self.kept_bytes = 0
        """Memory that services keep for this client, outside the buffers of its connection."""
        self.responses: dict[object, bytes] = {}
        """Responses that are kept until the client has read them. Several holders can share one."""
        self.spill: tuple[ReferenceType[SpoolFile], int] | None = None
        """The file that takes its next unread response, and the size of that file (`ClientSpools.spill`)."""

    def identify(self, user: str) -> None:
        """Count the connection for `user` from now on; without authentication all clients are the user ""."""
        if self.is_stranger or user != self.user:
            self.is_stranger, self.user = False, user
            self.group = (user, self.address, self.second)
            self.path = (*self.group, self)


NODE: Final = Holder("node")
"""The holder of the requests that the node makes itself."""
NODE.identify("")


def address_of(peer: object) -> str:
    """Return the host in the `peername` of a transport, or "" for a socket file."""
    return str(peer[0]) if isinstance(peer, tuple) else ""


def losses(held: dict[Holder, int], excess: int, limit: int) -> dict[Holder, int]:
    """Return how much each holder must give up so that `excess` is freed; the one that loses first comes first.

    Strangers lose until they have `STRANGERS_PERCENT` of `limit`. Among equal holders, the earlier in `held` loses.
    """
    strangers = [(holder, amount) for holder, amount in held.items() if holder.is_stranger]
    users = [(holder, amount) for holder, amount in held.items() if not holder.is_stranger]
    of_strangers = min(excess, max(0, _total(strangers) - limit * STRANGERS_PERCENT // 100))
    found: dict[Holder, int] = {}
    _cut(strangers, of_strangers, 0, found)
    _cut(users, excess - of_strangers, 0, found)
    return found


def _total(holdings: list[tuple[Holder, int]]) -> int:
    return sum([amount for _, amount in holdings])


def _cut(holdings: list[tuple[Holder, int]], excess: int, depth: int, found: dict[Holder, int]) -> None:
    """Take `excess` from the largest branches of the tree at `depth`, so that these end up equal."""
    if excess <= 0 or not holdings:
        return
    if len(holdings) == 1:
        found[holdings[0][0]] = min(excess, holdings[0][1])
        return
    branches: dict[Hashable, list[tuple[Holder, int]]] = {}
    for holding in holdings:
        branches.setdefault(holding[0].path[depth], []).append(holding)
    largest_first = sorted([(_total(branch), branch) for branch in branches.values()], key=lambda each: -each[0])
    count = together = 0
    for size, _ in largest_first:
        if together - count * size >= excess:
            break
        count += 1
        together += size
    level, above_level = divmod(max(0, together - excess), count)
    for position, (size, branch) in enumerate(largest_first[:count]):
        keeps = level + 1 if position >= count - above_level else level
        _cut(branch, size - keeps, depth + 1, found)
