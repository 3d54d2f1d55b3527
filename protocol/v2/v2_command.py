"""Format of the requests of etcd's v2 keys API: writes in the log, and reads.

The gateway decides the action, the time and the expiry, so applying a command needs no clock. Logs keep this format, so
it has a version.
Example: msgpack of `[1, 1, b"/message", b"Hello", false, false, b"", 0, 0, false, 1700000000000000000]`.
"""

from enum import IntEnum
from typing import Final, NamedTuple

import msgpack

from protocol.errors import ClientError, Corruption, ErrorCode
from protocol.msgpack_packer import pack
from protocol.v2.v2_path_rules import is_v2_path

V2_FORMAT_VERSION: Final = 1
DIRECTORY_FORMAT_VERSION: Final = 2
"""Has the same fields, for the commands that `V2Command.has_strict_tree`. All others stay readable for older builds."""
TIME_NS_MAX: Final = (1 << 63) - 1
"""The year 2262."""
RAISED_INDEX_MAX: Final = 1 << 50
"""Leaves enough indexes for all later changes, also for clients whose numbers have 53 bits."""


class V2Action(IntEnum):
    """What a command does, and what a watcher gets. The numbers are on disk and never reused."""

    SET = 1
    CREATE = 2
    CREATE_IN_ORDER = 3
    """Creates a node whose name is the index of the change. Its event is `create`."""
    UPDATE = 4
    COMPARE_AND_SWAP = 5
    DELETE = 6
    COMPARE_AND_DELETE = 7
    EXPIRE = 8
    """Removes all nodes whose time to live has ended at `now_ns`; proposed by the leader."""
    RAISE_INDEX = 9
    """Gives all later changes an index above `previous_index`, which another server has reached. A client that waits
    from an older index on gets an error and reads again, because it can have missed changes of that server.
    """


V2_REMOVALS: Final = (V2Action.DELETE, V2Action.COMPARE_AND_DELETE, V2Action.EXPIRE)


class V2Command(NamedTuple):
    """One write. Times are nanoseconds since 1970."""

    action: V2Action
    path: bytes = b"/"
    """The v3 key: the name of the key space, which is normally empty, and the path in the v2 API."""
    value: bytes = b""
    directory: bool = False
    """The node to create is a directory, or the node to delete can be one."""
    recursive: bool = False
    previous_value: bytes = b""
    """Condition of a `COMPARE_...` action; b"": none."""
    previous_index: int = 0
    """As `previous_value`; 0: none."""
    expires_ns: int = 0
    """When the node expires; 0: never."""
    refresh: bool = False
    """Keep the value, and notify no watcher."""
    now_ns: int = 0
    """When the gateway accepted the request; responses have the remaining time to live."""
    is_old: bool = False
    """A command for a directory in format 1. It is applied as it was when it was logged, or members would differ."""

    @property
    def has_strict_tree(self) -> bool:
        """Whether it makes no directory below a file, and finds the directories above one that format 1 has made."""
        is_update = self.action == V2Action.UPDATE and not self.value
        return (self.directory or self.recursive or is_update) and not self.is_old


_FIELD_TYPES: Final = (int, bytes, bytes, bool, bool, bytes, int, int, bool, int)
_ACTIONS: Final = {int(action): action for action in V2Action}


class V2Read(NamedTuple):
    """One read of a node, or of a directory with the nodes in it."""

    path: bytes
    recursive: bool
    now_ns: int


def encode_v2_command(command: V2Command) -> bytes:
    """Return the body of a V2 command."""
    return pack((DIRECTORY_FORMAT_VERSION if command.has_strict_tree else V2_FORMAT_VERSION, *command[:-1]))


def decode_v2_command(data: bytes) -> V2Command:
    """Return the command in `data`.

    Raises:
        Corruption: `data` has an unknown version; the node must halt, because a member that skips it would differ.
        ClientError: `data` is no valid command. All members refuse it.
    """
    try:
        version, *fields = msgpack.unpackb(data)
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise ClientError(ErrorCode.MALFORMED) from error
    if version not in (V2_FORMAT_VERSION, DIRECTORY_FORMAT_VERSION):
        raise Corruption(f"v2 command of format {version!r:.20}, this build knows up to {DIRECTORY_FORMAT_VERSION}")
    if tuple(map(type, fields)) != _FIELD_TYPES or fields[0] not in _ACTIONS:
        raise ClientError(ErrorCode.MALFORMED)
    command = V2Command(_ACTIONS[fields[0]], *fields[1:])
    if version == V2_FORMAT_VERSION and command.has_strict_tree:
        command = command._replace(is_old=True)
    in_order = command.action == V2Action.CREATE_IN_ORDER
    new_path = command.path.rstrip(b"/") + b"/0" if in_order else command.path
    if command.action == V2Action.RAISE_INDEX and not 0 <= command.previous_index <= RAISED_INDEX_MAX:
        raise ClientError(ErrorCode.MALFORMED)
    if not (is_v2_path(new_path) and 0 <= command.expires_ns <= TIME_NS_MAX and 0 <= command.now_ns <= TIME_NS_MAX):
        raise ClientError(ErrorCode.MALFORMED)
    return command


def encode_v2_read(read: V2Read) -> bytes:
    """Return the body of a V2 read."""
    return pack(read)


def decode_v2_read(data: bytes) -> V2Read:
    """Return the read in `data`, which comes from a gateway of the same version."""
    return V2Read(*msgpack.unpackb(data))
