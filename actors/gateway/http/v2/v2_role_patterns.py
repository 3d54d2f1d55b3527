"""Roles as the v2 API shows them: two lists of patterns instead of v3's key ranges.

A pattern is a key, or with `*` at its end a prefix. Keys begin with the name of the v2 key space, which is normally
empty; patterns do not have it.
"""

from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from protocol.log_entries.caller_identity import ROOT
from protocol.protobuf import rpc_pb2 as rpc
from protocol.protobuf.auth_pb2 import Permission
from storage.auth.v2_permissions import V2_GUEST
from storage.key_range_index import prefix_end

_GUEST: Final = "guest"
_ALL_KEYS: Final = (b"\x00", b"\x00")
_EVERYTHING: Final = "/*"
RequestRange = tuple[bytes, bytes]
"""`key` and `range_end` of a permission."""


class Patterns(NamedTuple):
    """What a role can read and write."""

    read: frozenset[str] = frozenset()
    write: frozenset[str] = frozenset()

    def as_json(self) -> Any:
        """Return the value of `permissions`."""
        return {"kv": {"read": sorted(self.read), "write": sorted(self.write)}}


def translated(role: str) -> str:
    """Return the name in the other API. `guest` has the name `V2_GUEST` in v3, and the reverse."""
    return {_GUEST: V2_GUEST, V2_GUEST: _GUEST}.get(role, role)


def show_role(name: str, permissions: Iterable[Permission], key_space: bytes) -> Any:
    """Return the JSON value of a role with its v3 name."""
    everything = frozenset((_EVERYTHING,))
    patterns = Patterns(everything, everything) if name == ROOT else patterns_of(permissions, key_space)
    return {"role": translated(name), "permissions": patterns.as_json()}


def patterns_of(permissions: Iterable[Permission], key_space: bytes) -> Patterns:
    """Return the patterns for the permissions of v3."""
    read, write = set(), set()
    for permission in permissions:
        pattern = _pattern((permission.key, permission.range_end), key_space)
        if permission.permType in (Permission.READ, Permission.READWRITE):
            read.add(pattern)
        if permission.permType in (Permission.WRITE, Permission.READWRITE):
            write.add(pattern)
    return Patterns(frozenset(read), frozenset(write))


def changes(
    role: str, permissions: Iterable[Permission], wanted: Patterns, key_space: bytes
) -> list[rpc.AuthRoleGrantPermissionRequest | rpc.AuthRoleRevokePermissionRequest]:
    """Return the requests that give a role with these permissions the patterns `wanted`."""
    permissions = list(permissions)
    old = patterns_of(permissions, key_space)
    ranges = {_pattern(each, key_space): each for each in ((known.key, known.range_end) for known in permissions)}
    requests: list[rpc.AuthRoleGrantPermissionRequest | rpc.AuthRoleRevokePermissionRequest] = []
    for pattern in sorted(old.read | old.write | wanted.read | wanted.write):
        reads, writes = pattern in wanted.read, pattern in wanted.write
        if (reads, writes) == (pattern in old.read, pattern in old.write):
            continue
        key, range_end = ranges.get(pattern) or _range(pattern, key_space)
        if reads or writes:
            kind = Permission.READWRITE if reads and writes else Permission.READ if reads else Permission.WRITE
            permission = Permission(permType=kind, key=key, range_end=range_end)
            requests.append(rpc.AuthRoleGrantPermissionRequest(name=role, perm=permission))
        else:
            requests.append(rpc.AuthRoleRevokePermissionRequest(role=role, key=key, range_end=range_end))
    return requests


def _pattern(key_range: RequestRange, key_space: bytes) -> str:
    """Return the pattern of a range. A range that has none, or is not in the key space, is shown as `etcdctl` does."""
    key, range_end = key_range
    if key_range == _ALL_KEYS:
        return "*"
    text = key.removeprefix(key_space).decode("utf-8", "replace")
    if key.startswith(key_space) and range_end in (b"", prefix_end(key)):
        return f"{text}*" if range_end else text
    return f"[{key.decode('utf-8', 'replace')}, {range_end.decode('utf-8', 'replace')})"


def _range(pattern: str, key_space: bytes) -> RequestRange:
    key = key_space + pattern.removesuffix("*").encode()
    if not key:
        return _ALL_KEYS
    return key, prefix_end(key) if pattern.endswith("*") else b""
