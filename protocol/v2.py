"""What gateway and store share of etcd's v2 keys API: the format of writes and reads, valid paths, and errors.

The gateway decides the action, the time and the expiry, so applying a command needs no clock. Logs keep this format, so
it has a version.
Example: msgpack of `[1, 1, b"/message", b"Hello", false, false, b"", 0, 0, false, 1700000000000000000]`.
"""

from enum import IntEnum
from typing import Final, NamedTuple

import msgpack

from protocol.errors import ClientError, Corruption, ErrorCode
from protocol.packer import pack

PATH_PARTS_MAX: Final = 128
"""Limit for the parts of a path, because creating a node writes a row for each directory above it.

A domain name has at most 127 labels, which SkyDNS stores as the parts of a path.
"""

V2_FORMAT_VERSION: Final = 1
DIRECTORY_FORMAT_VERSION: Final = 2
"""Has the same fields, for the commands that `V2Command.has_strict_tree`. All others stay readable for older builds."""
TIME_NS_MAX: Final = (1 << 63) - 1
"""The year 2262."""
RAISED_INDEX_MAX: Final = 1 << 50
"""Leaves enough indexes for all later changes, also for clients whose numbers have 53 bits."""


def is_v2_path(path: bytes) -> bool:
    """Return whether v2 requests can name this path: it has no empty part, `.` or `..`, and not too many parts.

    The part before the first slash is the name of a key space.
    """
    slashes = path.count(b"/")
    if not slashes or slashes > PATH_PARTS_MAX:
        return False
    if path.endswith(b"/"):
        return slashes == 1
    closed = path + b"/"
    return b"//" not in closed and b"/./" not in closed and b"/../" not in closed


def is_root(path: bytes) -> bool:
    """Return whether `path` is the top directory of a key space; only this one ends with a slash."""
    return path[-1:] == b"/"


def parent_of(path: bytes) -> bytes:
    end = path.rindex(b"/")
    return path[:end] if b"/" in path[:end] else path[: end + 1]


def path_in_space(path: bytes) -> bytes:
    """Return the path that v2 clients see: it begins after the name of the key space."""
    return path[path.index(b"/") :]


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


class V2ErrorCode(IntEnum):
    """The `errorCode` of a response."""

    KEY_NOT_FOUND = 100
    COMPARE_FAILED = 101
    NOT_A_FILE = 102
    NOT_A_DIRECTORY = 104
    KEY_EXISTS = 105
    ROOT_IS_READ_ONLY = 107
    DIRECTORY_NOT_EMPTY = 108
    UNAUTHORIZED = 110
    PREVIOUS_VALUE_REQUIRED = 201
    TTL_NOT_A_NUMBER = 202
    INDEX_NOT_A_NUMBER = 203
    INVALID_FIELD = 209
    INVALID_FORM = 210
    VALUE_ON_REFRESH = 211
    TTL_REQUIRED_ON_REFRESH = 212
    RAFT_INTERNAL_ERROR = 300
    DURING_ELECTION = 301
    HISTORY_CLEARED = 401


ERROR_TEXTS: Final = {
    V2ErrorCode.KEY_NOT_FOUND: "Key not found",
    V2ErrorCode.COMPARE_FAILED: "Compare failed",
    V2ErrorCode.NOT_A_FILE: "Not a file",
    V2ErrorCode.NOT_A_DIRECTORY: "Not a directory",
    V2ErrorCode.KEY_EXISTS: "Key already exists",
    V2ErrorCode.ROOT_IS_READ_ONLY: "Root is read only",
    V2ErrorCode.DIRECTORY_NOT_EMPTY: "Directory not empty",
    V2ErrorCode.UNAUTHORIZED: "The request requires user authentication",
    V2ErrorCode.PREVIOUS_VALUE_REQUIRED: "PrevValue is Required in POST form",
    V2ErrorCode.TTL_NOT_A_NUMBER: "The given TTL in POST form is not a number",
    V2ErrorCode.INDEX_NOT_A_NUMBER: "The given index in POST form is not a number",
    V2ErrorCode.INVALID_FIELD: "Invalid field",
    V2ErrorCode.INVALID_FORM: "Invalid POST form",
    V2ErrorCode.VALUE_ON_REFRESH: "Value provided on refresh",
    V2ErrorCode.TTL_REQUIRED_ON_REFRESH: "A TTL must be provided on refresh",
    V2ErrorCode.RAFT_INTERNAL_ERROR: "Raft Internal Error",
    V2ErrorCode.DURING_ELECTION: "During Leader Election",
    V2ErrorCode.HISTORY_CLEARED: "The event in requested index is outdated and cleared",
}
_HTTP_STATUS: Final = {
    V2ErrorCode.KEY_NOT_FOUND: 404,
    V2ErrorCode.COMPARE_FAILED: 412,
    V2ErrorCode.NOT_A_FILE: 403,
    V2ErrorCode.KEY_EXISTS: 412,
    V2ErrorCode.DIRECTORY_NOT_EMPTY: 403,
    V2ErrorCode.UNAUTHORIZED: 401,
    V2ErrorCode.RAFT_INTERNAL_ERROR: 500,
    V2ErrorCode.DURING_ELECTION: 500,
}


class V2Error(Exception):
    """A v2 request that is refused. `cause` is the path or the condition that failed, or b""."""

    def __init__(self, code: V2ErrorCode, cause: bytes) -> None:
        super().__init__(code, cause)
        self.code = code
        self.cause = cause

    @property
    def http_status(self) -> int:
        return _HTTP_STATUS.get(self.code, 400)
