"""Adds up the sizes of keys for each child of a prefix, for the server's `du` and for the client's.

The keys of a child are neighbours in key order, so a child is complete when the next one begins, and only the largest
ones are kept: a prefix with millions of children needs no more memory than one with few.
"""

import heapq
from typing import Final

from protocol.documents.usage import OTHERS, Child, DiskUsage, DiskUsageRequest, key_bytes, key_text

NAME_BYTES_MAX: Final = 256
"""Children whose names agree in this many bytes after the prefix count as one."""
PREFIXES_CHARACTERS_MAX: Final = 1 << 20
"""Each listed child repeats the prefix, so fewer are listed for a long one."""
Sizes = tuple[int, int, int]
"""Keys, live bytes and bytes of history."""


def child_name(key: bytes, prefix_bytes: int, separator: bytes) -> bytes:
    """Return what follows the prefix in a key, up to and with the next separator.

    A separator directly after the prefix does not count, or all keys of Kubernetes would be the one child `/`.
    """
    name = key[prefix_bytes : prefix_bytes + NAME_BYTES_MAX]
    at = name.find(separator, 1)
    return name if at < 0 else name[: at + len(separator)]


def _sum(first: Sizes, second: Sizes) -> Sizes:
    return first[0] + second[0], first[1] + second[1], first[2] + second[2]


class Children:
    """The largest children of one prefix, and the sum of the others."""

    def __init__(self, request: DiskUsageRequest, *, has_history: bool = True) -> None:
        self.prefix = key_bytes(request.prefix)
        self.separator = key_bytes(request.separator)
        self._prefix_text = key_text(self.prefix)
        self._limit = min(request.limit, 1 + PREFIXES_CHARACTERS_MAX // (1 + len(self._prefix_text)))
        self._has_history = has_history
        self._last: tuple[bytes, Sizes] | None = None
        """The child to which the next keys may belong."""
        self._largest: list[tuple[int, bytes, Sizes]] = []
        """A heap by bytes."""
        self._total: Sizes = (0, 0, 0)
        self._count = 0

    def add(self, name: bytes, sizes: Sizes) -> None:
        """Count sizes for the child with this `child_name`; call it in key order."""
        self._total = _sum(self._total, sizes)
        last = self._last
        if last is not None and last[0] == name:
            self._last = name, _sum(last[1], sizes)
            return
        self._last = name, sizes
        self._count += 1
        if last is not None:
            push = heapq.heappush if len(self._largest) < self._limit else heapq.heappushpop
            push(self._largest, (last[1][1] + last[1][2], *last))

    def usage(self, keys_expected: int, *, is_complete: bool, is_restricted: bool = False) -> DiskUsage:
        """Return what has been counted so far."""
        rows = [row[1:] for row in self._largest] + ([self._last] if self._last else [])
        rows = sorted(rows, key=lambda row: (-row[1][1] - row[1][2], row[0]))[: self._limit]
        keys, live, history = (total - sum(sizes[at] for _, sizes in rows) for at, total in enumerate(self._total))
        return DiskUsage(
            prefix=self._prefix_text,
            total=self._child(self._prefix_text, self._total),
            children=tuple(self._listed(name, sizes) for name, sizes in rows),
            others=self._child(OTHERS, (keys, live, history)),
            other_children=self._count - len(rows),
            keys_expected=keys_expected,
            is_complete=is_complete,
            is_restricted=is_restricted,
        )

    def _listed(self, name: bytes, sizes: Sizes) -> Child:
        is_prefix = name[1:].endswith(self.separator) or len(name) == NAME_BYTES_MAX
        return self._child(self._prefix_text + key_text(name), sizes, is_prefix=is_prefix)

    def _child(self, name: str, sizes: Sizes, *, is_prefix: bool = True) -> Child:
        history = sizes[2] if self._has_history else None
        return Child(name=name, is_prefix=is_prefix, keys=sizes[0], live_bytes=sizes[1], history_bytes=history)
