"""The store of API v2 in an etcd member: its state in a `.snap` file, and the requests in the log since then.

Below the root are `0` with the members, `1` with the keys of clients, and `2` with the users of API v2.
Invariant: after the same entries, nodes and index are those of etcd. The index names in-order keys, and conditions
compare it.
"""

import re
from collections.abc import Iterator
from datetime import datetime
from heapq import heapify, heappop, heappush
from typing import Any, Final

from protocol.protobuf.etcd_log_pb2 import V2Request
from protocol.v2 import TIME_NS_MAX
from storage.v2.writes import EXPIRATION_NS_MIN

Path = tuple[bytes, ...]

_VERSION: Final = (b"0", b"version")
_TIME: Final = re.compile(r"(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d)(?:\.(\d{1,9}))?(Z|[+-]\d\d:\d\d)")


class EtcdV2Node:
    """A file, or a directory with `children`."""

    __slots__ = ("children", "created", "expires_ns", "modified", "value")

    def __init__(self, value: bytes | None, index: int, expires_ns: int = 0) -> None:
        self.value = value or b""
        self.children: dict[bytes, EtcdV2Node] | None = {} if value is None else None
        self.created = self.modified = index
        self.expires_ns = expires_ns


class EtcdV2Store:
    """The nodes after a snapshot and the requests that were applied since."""

    def __init__(self, saved: dict[str, Any] | None) -> None:
        """Load the JSON object of a `.snap` file; None: an empty store.

        Raises:
            ValueError | KeyError | TypeError | AttributeError: the object does not have the form that etcd writes.
        """
        self.index = 0
        """etcd's index of the newest change."""
        self._root = EtcdV2Node(None, 0)
        self._expiring: list[tuple[int, Path]] = []
        """A heap. A row counts only if its node still has this expiry."""
        if saved is not None:
            self.index = int(saved["CurrentIndex"])
            self._root = self._loaded((), saved["Root"])
            heapify(self._expiring)

    def _loaded(self, path: Path, saved: dict[str, Any]) -> EtcdV2Node:
        children: dict[str, Any] | None = saved["Children"]
        node = EtcdV2Node(None if children is not None else saved["Value"].encode(), saved["CreatedIndex"])
        node.modified = saved["ModifiedIndex"]
        node.expires_ns = _nanoseconds(saved["ExpireTime"])
        if node.expires_ns:
            self._expiring.append((node.expires_ns, path))
        for name, child in (children or {}).items():
            assert node.children is not None, "it was created as a directory"
            node.children[name.encode()] = self._loaded((*path, name.encode()), child)
        return node

    def find(self, path: Path) -> EtcdV2Node | None:
        """Return the node at `path`, or None."""
        node: EtcdV2Node | None = self._root
        for name in path:
            if node is None or node.children is None:
                return None
            node = node.children.get(name)
        return node

    def client_nodes(self) -> list[tuple[bytes, EtcdV2Node]]:
        """Return the nodes of clients with their paths, in the order of their creation; parents precede children."""
        keys = self.find((b"1",))
        found = list(_below(b"", keys)) if keys is not None else []
        return sorted(found, key=lambda item: (item[1].created, item[0]))

    # --- requests ---------------------------------------------------------------------------------

    def skip(self, changes: int) -> None:
        """Count changes that etcd makes below `0` for entries which are no requests of API v2."""
        self.index += changes

    def set_cluster_version(self, version: bytes) -> None:
        """Store the version, which etcd 3.4 does with a request of API v2."""
        self.apply(V2Request(method=b"PUT", path=b"/" + b"/".join(_VERSION), value=version))

    def apply(self, request: V2Request) -> None:
        """Apply a request. As in etcd, an impossible one has no effect."""
        path = tuple(part for part in request.path.split(b"/") if part)
        has_condition = bool(request.previous_index or request.previous_value)
        if request.method == b"SYNC":
            self._expire(request.now_ns)
        elif request.method == b"POST":
            name = b"%020d" % (self.index + 1)
            self._create((*path, name), request, replace=False)
        elif request.method == b"DELETE":
            self._delete(path, request, has_condition=has_condition)
        elif request.method != b"PUT":
            return
        elif request.HasField("previous_exists") and not request.previous_exists:
            self._create(path, request, replace=False)
        elif has_condition or request.previous_exists:
            self._change(path, request, has_condition=has_condition)
        else:
            self._create(path, request, replace=True)

    def _create(self, path: Path, request: V2Request, *, replace: bool) -> None:
        old, value = self.find(path), request.value
        if request.refresh and replace:
            if old is None:
                return
            value = old.value
        if len(path) < 2 or (old is not None and (not replace or old.children is not None)):
            return
        index, directory = self.index + 1, self._root
        for name in path[:-1]:
            if directory.children is None:
                return
            directory = directory.children.setdefault(name, EtcdV2Node(None, index))
        if directory.children is None:
            return
        node = EtcdV2Node(None if request.directory else value, index)
        directory.children[path[-1]] = node
        if request.expires_ns >= EXPIRATION_NS_MIN:
            self._set_expiry(path, node, request.expires_ns)
        self.index = index

    def _change(self, path: Path, request: V2Request, *, has_condition: bool) -> None:
        node = self.find(path)
        if node is None or len(path) < 2 or (has_condition and not _matches(node, request)):
            return
        if node.children is not None and (request.value or not self._can_update_directories()):
            return
        self.index += 1
        if node.children is None:
            node.value = node.value if request.refresh else request.value
            node.modified = self.index
        self._set_expiry(path, node, request.expires_ns)

    def _can_update_directories(self) -> bool:
        """Return whether the time to live of a directory can be changed, which always fails in etcd 3.5."""
        version = self.find(_VERSION)
        return version is None or version.value < b"3.5"

    def _delete(self, path: Path, request: V2Request, *, has_condition: bool) -> None:
        node = self.find(path)
        if node is None or len(path) < 2 or (has_condition and not _matches(node, request)):
            return
        if node.children is not None and not (request.recursive or (request.directory and not node.children)):
            return
        self._remove(path)

    def _expire(self, now_ns: int) -> None:
        while self._expiring and self._expiring[0][0] <= now_ns:
            expires_ns, path = heappop(self._expiring)
            node = self.find(path)
            if node is not None and node.expires_ns == expires_ns:
                self._remove(path)

    def _remove(self, path: Path) -> None:
        parent = self.find(path[:-1])
        assert parent is not None, "the node exists"
        assert parent.children is not None, "it is in a directory"
        del parent.children[path[-1]]
        self.index += 1

    def _set_expiry(self, path: Path, node: EtcdV2Node, expires_ns: int) -> None:
        node.expires_ns = expires_ns
        if expires_ns:
            heappush(self._expiring, (expires_ns, path))


def _matches(node: EtcdV2Node, request: V2Request) -> bool:
    """Return whether a node is a file that fulfils the conditions of a request."""
    return (
        node.children is None
        and request.previous_value in (b"", node.value)
        and request.previous_index in (0, node.modified)
    )


def _below(path: bytes, directory: EtcdV2Node) -> Iterator[tuple[bytes, EtcdV2Node]]:
    for name, node in (directory.children or {}).items():
        child = path + b"/" + name
        yield child, node
        yield from _below(child, node)


def _nanoseconds(text: str) -> int:
    """Return a time in Go's format as nanoseconds since 1970; 0 for Go's zero time."""
    found = _TIME.fullmatch(text)
    if found is None:
        raise ValueError(f"{text!r} is not a time")
    seconds, fraction, zone = found.groups()
    if seconds.startswith("0001-"):
        return 0
    whole = round(datetime.fromisoformat(seconds + zone.replace("Z", "+00:00")).timestamp())
    return min(max(1, whole * 1_000_000_000 + int((fraction or "").ljust(9, "0"))), TIME_NS_MAX)
