"""The service `actd.Usage`: who loads a member, what fills the store, and which requests were slow (docs/usage.md).

Keys and prefixes are printable text (`key_text`). With authentication, a user gets only what that user may read.
"""

import re
from collections.abc import Iterable, Sequence
from datetime import datetime
from typing import Final, Literal, Self

from pydantic import Field

from protocol.documents.rpc import Document, Rpc

OTHERS: Final = "(others)"
"""The name of the row with all that has no row of its own, and of users and addresses that the viewer may not know."""
TOP_SECONDS_MAX: Final = 10
TOP_ROWS_MAX: Final = 20
"""Rows of each table of a `Top`, besides `OTHERS`."""
TOP_TABLES: Final = ("users", "addresses", "connections", "methods", "prefixes")
CHILDREN_MAX: Final = 1000
BYTES_PER_REQUEST: Final = 1024
"""In comparisons of loads, this many bytes weigh as much as a request, an event or a millisecond."""
_CONTROLS: Final = {code: rf"\x{code:02x}" for code in (*range(32), 127)}
_ESCAPE: Final = re.compile(rb"\\x([0-9a-f]{2})")


def key_text(key: bytes) -> str:
    r"""Return a key as text that is safe in a terminal: the backslash and what is not printable become `\xNN`.

    >>> print(key_text(b"caf\xc3\xa9/\x00\xff"))
    café/\x00\xff
    """
    key = key.replace(b"\\", rb"\x5c")
    text = key.decode(errors="backslashreplace")
    if not text.isprintable():
        text = text.translate(_CONTROLS)
    # A loop over the characters would cost the gateway a second for each megabyte.
    return text if text.isprintable() else key.decode("ascii", "backslashreplace").translate(_CONTROLS)


def key_bytes(text: str) -> bytes:
    """Return the key for which `key_text` gives this text."""
    return _ESCAPE.sub(lambda found: bytes.fromhex(found[1].decode()), text.encode())


class TopRequest(Document):
    """Count during the next `seconds`; with a `prefix`, only requests for keys that have it."""

    seconds: int = Field(2, ge=1, le=TOP_SECONDS_MAX)
    prefix: str = ""


class Load(Document):
    """The load of one user, address, method or prefix. The name is empty for requests without a user or a key."""

    name: str = ""
    requests_per_s: float = 0
    errors_per_s: float = 0
    """Requests that were refused or have failed."""
    refused_per_s: float = 0
    """Those of the errors that were "too many requests"."""
    in_bytes_per_s: float = 0
    out_bytes_per_s: float = 0
    time_ms_per_s: float = 0
    """From arrival to answer. Requests overlap, so it can exceed 1000."""
    events_per_s: float = 0
    """Events sent to watchers."""

    @classmethod
    def sum(cls, name: str, loads: Sequence[Load]) -> Self:
        """Return the sum of loads under a new name."""
        return cls(name=name, **{rate: sum(getattr(load, rate) for load in loads) for rate in RATES})

    @property
    def weight(self) -> float:
        """One number by which loads are compared."""
        size = (self.in_bytes_per_s + self.out_bytes_per_s) / BYTES_PER_REQUEST
        return self.requests_per_s + self.events_per_s + self.time_ms_per_s + size


RATES: Final = tuple(Load.model_fields)[1:]


def heaviest(loads: Iterable[Load]) -> tuple[Load, ...]:
    """Return one row for each name, the heaviest first; those beyond `TOP_ROWS_MAX` are summed in a last one."""
    by_name: dict[str, list[Load]] = {}
    for load in loads:
        by_name.setdefault(load.name, []).append(load)
    rest = by_name.pop(OTHERS, [])
    rows = sorted((Load.sum(name, same) for name, same in by_name.items()), key=lambda row: -row.weight)
    rest += rows[TOP_ROWS_MAX:]
    return (*rows[:TOP_ROWS_MAX], *([Load.sum(OTHERS, rest)] if rest else []))


class Top(Document):
    """The load during `seconds`. Each table adds up to `total`."""

    seconds: int
    total: Load = Load()
    users: tuple[Load, ...] = ()
    addresses: tuple[Load, ...] = ()
    """By host."""
    connections: tuple[Load, ...] = ()
    """By `host:port`."""
    methods: tuple[Load, ...] = ()
    prefixes: tuple[Load, ...] = ()
    is_sampled: bool = False
    """Whether the numbers are estimates, because there were too many requests to count each."""
    is_restricted: bool = False
    """Whether requests are left out because the user may not read their keys."""
    unreachable: dict[str, str] = Field(default_factory=dict)
    """The members that are not included, by name, with the reason."""


class DiskUsageRequest(Document):
    """Measure the children of `prefix`, whose names end with `separator`, and list the `limit` largest."""

    prefix: str = ""
    separator: str = Field("/", min_length=1, max_length=16)
    limit: int = Field(50, ge=1, le=CHILDREN_MAX)


class Child(Document):
    """One key, or all keys with a prefix. actd counts bytes as its quota does; for etcd they are keys and values."""

    name: str = ""
    """The whole key or prefix."""
    is_prefix: bool = True
    keys: int = 0
    live_bytes: int = 0
    history_bytes: int | None = 0
    """Old versions and deletions, which a compaction frees; None if the server does not tell."""


class DiskUsage(Document):
    """What has been measured so far; the progress is `total.keys` of `keys_expected`."""

    prefix: str
    total: Child
    children: tuple[Child, ...]
    """The largest first, by live bytes and history together."""
    others: Child
    """The sum of the `other_children`, which are not listed."""
    other_children: int
    keys_expected: int
    is_complete: bool
    is_restricted: bool = False
    """Whether keys may be left out because the user may not read them."""


class SlowRequest(Document):
    """A request that was slow or large. `total_ms` is the sum of the three times after it."""

    time: datetime
    """When it ended."""
    member: str
    reason: Literal["slow", "large"]
    user: str
    address: str
    method: str
    key: str
    range_end: str
    request_bytes: int
    response_bytes: int
    result: str
    """`OK`, or the name of the error."""
    total_ms: int
    gateway_ms: int
    """Waiting for a leader or for its turn, and hashing passwords."""
    raft_ms: int
    """Waiting for the quorum, the disk, and earlier work of the store."""
    store_ms: int
    """Reading or applying it, together with the others of its batch."""
    similar: int = 0
    """Further slow or large requests of this host, user and method in the same second."""


class SlowRequests(Document):
    """The recent slow requests, the newest first."""

    requests: tuple[SlowRequest, ...] = ()
    unreachable: dict[str, str] = Field(default_factory=dict)
    """The members that are not included, by name, with the reason."""


TOP: Final = Rpc(172, "actd.Usage", "Top", Top)
DISK_USAGE: Final = Rpc(173, "actd.Usage", "DiskUsage", DiskUsage)
SLOW_REQUESTS: Final = Rpc(174, "actd.Usage", "SlowRequests", SlowRequests)
