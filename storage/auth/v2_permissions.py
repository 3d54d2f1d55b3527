"""Permission checks for requests of etcd's v2 API.

A request needs the rights that etcd asks for: on its path, and with `recursive` on everything that begins with it. Keys
belong to v3 as well, so it also needs v3's rights on every other key that it reads or changes.
"""

from typing import Final

from protocol.errors import ClientError, ErrorCode
from protocol.log_entries.caller_identity import ROOT, Identity
from protocol.v2.v2_command import V2Action, V2Command, V2Read
from storage.auth.auth_store import AuthStore, Grants
from storage.key_range_index import KeyRange, prefix_end
from storage.mvcc.record_format import request_bounds
from storage.mvcc.unwritten_changes import Reader
from storage.v2.v2_node_lookup import find_node
from storage.v2.v2_record_format import range_below

V2_GUEST: Final = "v2-guest"
"""The role of requests to the v2 API without credentials, where it is called `guest`.

Here it has another name: a role `guest` for users of v3 must not give its rights to everybody.
"""


def check_v2_command(auth_store: AuthStore, identity: Identity, command: V2Command, reader: Reader) -> None:
    """Raise `ClientError` unless the user can make this change.

    The response has the previous value, and a condition tests it, so only creating a node needs no right to read.
    """
    grants = _limits(auth_store, identity)
    if grants is None:
        return
    _require(command.action != V2Action.RAISE_INDEX)
    path = command.path
    can_write = grants.write.cover(*_requested(path, recursive=command.recursive))
    if command.action not in (V2Action.CREATE, V2Action.CREATE_IN_ORDER):
        can_write = can_write and grants.read.cover(*_requested(path, recursive=False))
    if can_write and _changes_nodes_below(command, reader):
        can_write = grants.write.cover(*range_below(b"", path))
    _require(can_write)


def check_v2_read(auth_store: AuthStore, identity: Identity, read: V2Read, reader: Reader) -> None:
    """Raise `ClientError` unless the user can read the node, and if it is a directory, the nodes in it."""
    grants = _limits(auth_store, identity)
    if grants is None:
        return
    can_read = grants.read.cover(*_requested(read.path, recursive=read.recursive))
    if can_read and not read.recursive and _is_directory(reader, read.path):
        can_read = grants.read.cover(*range_below(b"", read.path))
    _require(can_read)


def check_v2_wait(auth_store: AuthStore, identity: Identity, read: V2Read) -> None:
    """Raise `ClientError` unless the user can wait for changes. Events have only the changed node."""
    grants = _limits(auth_store, identity)
    _require(grants is None or grants.read.cover(*_requested(read.path, recursive=read.recursive)))


def _limits(auth_store: AuthStore, identity: Identity) -> Grants | None:
    """Return what the user can do, or None for the role root. The gateway has checked the password in this request, so
    its auth revision does not matter.
    """
    if auth_store.has_role(identity.user, ROOT):
        return None
    if identity.user in auth_store.users:
        return auth_store.grants_of(identity.user)
    return auth_store.grants_without_user(V2_GUEST)


def _changes_nodes_below(command: V2Command, reader: Reader) -> bool:
    """Return whether the command creates a node in the directory, or lets it expire with all nodes in it."""
    if command.action == V2Action.CREATE_IN_ORDER:
        return True
    return bool(command.expires_ns) and (command.directory or _is_directory(reader, command.path))


def _is_directory(reader: Reader, path: bytes) -> bool:
    node = find_node(reader, path)
    return node is not None and node.is_directory


def _requested(path: bytes, *, recursive: bool) -> KeyRange:
    return request_bounds(path, prefix_end(path) if recursive else b"")


def _require(holds: bool) -> None:
    if not holds:
        raise ClientError(ErrorCode.PERMISSION_DENIED)
