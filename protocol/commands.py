"""Format of a COMMANDS entry: a batch of client commands with its origin.

Logs and snapshots keep this format, so it has a version, and the numbers of kinds are never reused.
Example: msgpack of `[1, member, incarnation, batch number, [kind, body, kind, body, ...]]`. A body is etcd's protobuf
request as the client sent it.
"""

from collections.abc import Sequence
from enum import IntEnum
from typing import Any, Final, NamedTuple

from protocol.entries import without_time
from protocol.errors import Corruption
from protocol.packer import pack, unpack_fields
from protocol.types import NO_MEMBER, Incarnation, MemberId

COMMAND_FORMAT_VERSION: Final = 1
COMMANDS_PER_BATCH_MAX: Final = 1000
BATCH_BYTES_MAX: Final = 1024 * 1024
"""Target size of a batch. Only a batch of one command can be larger."""
COMMAND_BYTES_MAX: Final = 33 << 20
"""Limit for every batch: the largest request that a cluster file can allow, with its identity."""
_FIELD_TYPES: Final = (int, int, int, int, list)


class CommandKind(IntEnum):
    """The request in a body. The numbers are on disk and never reused."""

    PUT = 1
    DELETE_RANGE = 2
    TXN = 3
    COMPACT = 4
    LEASE_GRANT = 5
    """The gateway has set the id and time to live that the client left open."""
    LEASE_REVOKE = 6
    AS_USER = 20
    """A command with the identity of its user (`protocol.caller`)."""
    AUTH_ENABLE = 21
    AUTH_DISABLE = 22
    ASSIGN_TOKEN = 23
    """As `ASSIGN_HASHED_TOKEN`, but with the token itself. It is refused from cluster version 0.4 on."""
    USER_ADD = 24
    """This and `USER_CHANGE_PASSWORD` have the hash; the log never has a password."""
    USER_DELETE = 25
    USER_CHANGE_PASSWORD = 26
    USER_GRANT_ROLE = 27
    USER_REVOKE_ROLE = 28
    ROLE_ADD = 29
    ROLE_DELETE = 30
    ROLE_GRANT_PERMISSION = 31
    ROLE_REVOKE_PERMISSION = 32
    ASSIGN_HASHED_TOKEN = 33
    """Replaces an Authenticate request after its password was checked (`protocol.caller`)."""
    ALARM = 40
    AS_NODE = 41
    """A command that a member's gateway makes without a client: the kind in one byte, then the body.

    Clients cannot send it, so permissions are not checked.
    """
    HASH_CHECK = 42
    """This and `MEMBER_HASH` occur only within `AS_NODE` (`protocol.entries`)."""
    MEMBER_HASH = 43
    DOWNGRADE = 44
    FEED = 45
    """Entries of the source that the cluster follows (`protocol.feed`); only within `AS_NODE`."""
    CLOCK_CHECK = 46
    """What the backup's bucket shows of the members' time (`protocol.clocks`); only within `AS_NODE`."""
    V2 = 50
    """A write of etcd's v2 keys API (`protocol.v2`)."""


CHECK_COMMANDS: Final = (CommandKind.HASH_CHECK, CommandKind.MEMBER_HASH, CommandKind.CLOCK_CHECK)
"""With these, members check their stores and clocks. They change no data, and an idle cluster makes them too."""


class ReadKind(IntEnum):
    """The read in a body. Reads are not logged, so the numbers can change between versions."""

    RANGE = 101
    TXN = 102
    STATUS = 103
    HASH_KV = 104
    BARRIER = 105
    """Returns an empty body in its turn; used by linearizable health checks and member lists."""
    LEASES = 106
    LEASE_KEEP_ALIVE = 107
    """Only the leader's applier serves this and `LEASE_TIME_TO_LIVE`, because lease timers run only there."""
    LEASE_TIME_TO_LIVE = 108
    LEASE_KEYS = 109
    """Adds the keys to the LeaseTimeToLiveResponse in the body. They can be many, so the leader does not send them."""
    AS_USER = 120
    """A read with the identity of its user (`protocol.caller`)."""
    AUTH_STATUS = 121
    USER_GET = 122
    USER_LIST = 123
    ROLE_GET = 124
    ROLE_LIST = 125
    CREDENTIALS = 126
    """The password hash of the user named in the body, for the gateway only."""
    PERMIT_ROOT = 127
    """Returns an empty body if the user has the role root."""
    PERMIT_RANGE = 128
    """Returns an empty body if the user can read the range of the RangeRequest; checked before a watch starts."""
    USERS_AND_ROLES = 129
    """All users with their roles, and all roles with their permissions; for the v2 API."""
    READABLE_RANGES = 130
    """The msgpack of the user's name and of the ranges that the user can read; empty if there are no limits."""
    ALARMS = 140
    HASH = 141
    DEFRAGMENT = 142
    """Answered when the store is rewritten, long after the reads around it."""
    DOWNGRADE_VALIDATE = 143
    SOURCE = 144
    """The `SourceState`, for the feeder only."""
    RANGE_PAGE = 150
    """One page of a RangeRequest's pairs, without count; `RangeStream` sends such pages."""
    SIZES = 151
    """One page of the sizes of a prefix's children (`storage.mvcc.sizes`)."""
    REVISION_AT = 152
    """This, `CHANGES` and `EXPIRING` have the documents of `protocol.documents.history`."""
    CHANGES = 153
    COPIED_BYTES = 154
    """The size of the pairs that a command would copy, in decimal; the body is a gateway's `Lookup` and its room."""
    EXTENT = 155
    """The work that the keys of an `Extent` would make, in decimal."""
    EXPIRING = 156
    V2 = 160
    """A read of a v2 node (`protocol.v2`)."""
    PERMIT_V2_WAIT = 161
    """Returns an empty body if the user can wait for changes of the node of a V2 read."""
    PERMIT_V2_COMMAND = 162
    """Returns an empty body if the user can make this V2 command; checked before a request without credentials enters
    the log.
    """


class Origin(NamedTuple):
    """The gateway that proposed a batch, and its number there. No other batch has the same origin, so duplicates are
    recognised.
    """

    member: MemberId
    incarnation: Incarnation
    batch_number: int


class Command(NamedTuple):
    """One client request: `kind` is a `CommandKind` or `ReadKind`, `body` the protobuf request."""

    kind: int
    body: bytes


class CommandBatch(NamedTuple):
    """The decoded data of a COMMANDS entry."""

    origin: Origin
    commands: list[Command]


def encode_batch(origin: Origin, kinds_and_bodies: Sequence[int | bytes]) -> bytes:
    """Return the data of a COMMANDS entry.

    Args:
        origin: identity of the batch.
        kinds_and_bodies: `kind, body, kind, body, ...`; one flat list, because this is a hot path.
    """
    assert len(kinds_and_bodies) % 2 == 0, "kinds and bodies alternate"
    return pack((COMMAND_FORMAT_VERSION, origin.member, origin.incarnation, origin.batch_number, kinds_and_bodies))


EMPTY_BATCH: Final = encode_batch(Origin(NO_MEMBER, Incarnation(0), 0), [])
"""For an entry that a leader writes only for its time."""


def decode_kinds_and_bodies(data: bytes) -> tuple[Origin, list[Any]]:
    """Return the origin and `[kind, body, kind, body, ...]` of the batch in `data`, for hot paths.

    Raises:
        Corruption: `data` is not a batch of a known version; the node must halt, because a member that skips it would
            differ.
    """
    fields = unpack_fields(without_time(data), _FIELD_TYPES, "command batch")
    version, member, incarnation, batch_number, kinds_and_bodies = fields
    if version != COMMAND_FORMAT_VERSION:
        raise Corruption(f"command batch of format {version}, this build knows {COMMAND_FORMAT_VERSION}")
    if len(kinds_and_bodies) % 2:
        raise Corruption(f"command batch of {len(kinds_and_bodies)} parts: kinds and bodies alternate")
    return Origin(member, incarnation, batch_number), kinds_and_bodies


def decode_batch(data: bytes) -> CommandBatch:
    """Return the batch in `data`.

    Raises:
        Corruption: as `decode_kinds_and_bodies`.
    """
    origin, kinds_and_bodies = decode_kinds_and_bodies(data)
    pairs = iter(kinds_and_bodies)
    commands = [Command(kind, body) for kind, body in zip(pairs, pairs, strict=True)]
    return CommandBatch(origin, commands)


def plain_put(body: bytes) -> tuple[bytes, bytes, bytes] | None:
    """Split a PutRequest with only a key of at most 127 bytes and a value under 16 KiB, without parsing it.

    KeyValue encodes key and value the same way, so their bytes are copied with their lengths.

    Returns:
        The key, the key as field 1, and the value with its length; None if the request has other fields or sizes.
    """
    size = len(body)
    if size < 5 or body[0] != 0x0A:
        return None
    mark = body[1] + 2
    if mark > 129 or mark == 2 or size < mark + 3 or body[mark] != 0x12:
        return None
    length = body[mark + 1]
    if length > 127:
        high = body[mark + 2]
        if not 0 < high < 128:
            return None
        length = (length & 127 | high << 7) + 1
    if mark + 2 + length != size or not length:
        return None
    return body[2:mark], body[:mark], body[mark + 1 :]
