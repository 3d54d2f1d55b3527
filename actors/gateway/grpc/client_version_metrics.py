"""Counts calls by the version of the client library in `client-api-version`, as etcd does.

Invariant: at most `VERSIONS_MAX` versions have their own counters; the others share one.
"""

from collections.abc import Iterator
from typing import Final

from protocol.errors import GrpcCode

VERSION_FIELD: Final = b"client-api-version"
UNKNOWN_VERSION: Final = "unknown"
"""The label of clients that send no version."""
OTHER_VERSIONS: Final = "others"
VERSIONS_MAX: Final = 100
INVALID_VERSION: Final = (GrpcCode.INVALID_ARGUMENT, "etcdserver: invalid client api version")
"""The error for a version that is not valid UTF-8."""
UNARY: Final = 0
STREAM: Final = 1

CallCounts = list[int]
"""The numbers of unary calls and of streams of one client version."""


class ClientVersionCounts:
    """The counters of one port."""

    def __init__(self) -> None:
        self._counts: dict[str, CallCounts] = {}

    def counts_of(self, version: str) -> CallCounts:
        """Return the counters of a version; the caller keeps the list and increments its items."""
        counts = self._counts.get(version)
        if counts is None:
            name = version if len(self._counts) < VERSIONS_MAX else OTHER_VERSIONS
            counts = self._counts.setdefault(name, [0, 0])
        return counts

    def samples(self) -> Iterator[tuple[str, dict[str, str], float]]:
        """Yield name, labels and value of each counter."""
        for version, counts in self._counts.items():
            for kind, count in zip(("unary", "stream"), counts, strict=True):
                if count:
                    labels = {"type": kind, "client_api_version": version}
                    yield "etcd_server_client_requests_total", labels, count
