"""The parts of the replicated log: entries with their kinds and positions, the hard state, and the mark of a cut.

`protocol.commands` has the format of clients' entries. Those that members write themselves are here. Logs keep them, so
each is msgpack that begins with a version:

- LEASE_UPKEEP has expired leases and the remaining time of others:
  `[1, term, [id, granted, ...], [id, granted, remaining_ms, ...]]`. Only a leader writes it, in its own term, and never
  forwards it. Members ignore an entry whose raft term differs from `term`, so only the current leader's clock can end a
  lease (etcd#15247).
- A hash check, `[1, revisions]`, comes from the leader's gateway. Every member hashes this part of its history as of
  the check's entry, and proposes `[1, number, member, crc]`. Both are commands within `CommandKind.AS_NODE`.

A leader that knows the time puts it before the data of the entries that can change keys, COMMANDS and LEASE_UPKEEP:
`TIME_MARK`, and milliseconds since 1970 in 8 bytes. From cluster version 0.4 on, their highest bit says that the
leader doubts its time, and times can decrease (`storage.mvcc.stamps`). The next bit says that the data ends with its
CRC-32C. That is the author's, and travels with the entry: each log has checksums too, but of whatever it was given.
"""

from collections.abc import Iterable, Sequence
from enum import IntEnum
from functools import partial
from typing import Any, Final, NamedTuple, get_type_hints

import msgpack
from pydantic import GetCoreSchemaHandler
from pydantic_core import CoreSchema, core_schema

from protocol.checksum import CHECKSUM_BYTES, checksum_of, ends_with_checksum
from protocol.errors import Corruption, NodeError
from protocol.packer import unpack_fields
from protocol.types import NO_MEMBER, Index, LeaseId, MemberId, Term

UPKEEP_FORMAT_VERSION: Final = 1
UPKEEP_ITEMS_MAX: Final = 500
"""Limit for the leases in one entry. The next entry has the rest."""

HASH_CHECK_FORMAT_VERSION: Final = 2
"""Format 2 has complete checks, and the origins of stores. What needs neither is still written in format 1."""
INCONSISTENT_STORE: Final = -1
"""Value of `crc` if the member's own tables contradict each other."""

TIME_FORMAT_VERSION: Final = 2
TIME_MARK: Final = b"\xc1"
"""The one byte with which no msgpack begins."""
STEP_MS_MAX: Final = 2000
"""The members' time can change by so much without a jump of any clock, because two leaders can differ so."""
ZONES_MS: Final = 26 * 3_600_000
"""The most by which a clock is wrong that shows the time of another zone."""
_DOUBTFUL_MASK: Final = 0x80
_CHECKSUM_MASK: Final = 0x40
_JUMPED_MASK: Final = 0x01
_TIME_BYTES: Final = 9


def validated_by_position[Named: tuple[Any, ...]](cls: type[Named]) -> type[Named]:
    """Class decorator: pydantic accepts a tuple or list with exactly the items of this named tuple, in order."""

    def schema(_source: Any, handler: GetCoreSchemaHandler) -> CoreSchema:
        items = [handler.generate_schema(kind) for kind in get_type_hints(cls).values()]
        make = partial(tuple.__new__, cls)
        return core_schema.no_info_after_validator_function(make, core_schema.tuple_schema(items))

    cls.__get_pydantic_core_schema__ = staticmethod(schema)  # type: ignore[attr-defined]  # pydantic's own hook
    return cls


@validated_by_position
class LogPosition(NamedTuple):
    """A position in the log. Positions compare as in the Raft paper (section 5.4.1): term first, then index."""

    term: Term
    index: Index  # type: ignore[assignment]  # hides tuple.index, which is not used


LOG_START: Final = LogPosition(Term(0), Index(0))
"""The position before the first entry."""


class EntryKind(IntEnum):
    """What an entry's data is. An unknown kind halts the node, because members that skip it would differ from the
    others.
    """

    NOOP = 0
    COMMANDS = 1
    CONFIGURATION = 2
    LEASE_UPKEEP = 3
    """Expired leases and remaining times, written by the leader: `LeaseUpkeep`."""


_KIND_NAMES: Final[dict[int, str]] = {kind.value: kind.name.lower() for kind in EntryKind}


def entry_kind_name(kind: int) -> str:
    return _KIND_NAMES.get(kind, f"kind {kind}")


@validated_by_position
class Entry(NamedTuple):
    """One entry of the replicated log."""

    term: Term
    index: Index  # type: ignore[assignment]  # hides tuple.index, which is not used
    kind: int
    data: bytes

    @property
    def position(self) -> LogPosition:
        return LogPosition(self.term, self.index)


def is_configuration(entry: Entry) -> bool:
    return entry.kind == EntryKind.CONFIGURATION


def with_time(
    data: bytes, unix_ms: int, *, is_doubtful: bool = False, has_jumped: bool = False, has_checksum: bool = False
) -> bytes:
    flags = _DOUBTFUL_MASK * (is_doubtful or has_jumped) | _JUMPED_MASK * has_jumped | _CHECKSUM_MASK * has_checksum
    timed = TIME_MARK + (flags << 56 | unix_ms).to_bytes(8, "big") + data
    return timed + checksum_of([timed]) if has_checksum else timed


def with_time_of(original: bytes, data: bytes) -> bytes:
    """Return `data` with the time of `original`, if that has one."""
    if original[:1] != TIME_MARK:
        return data
    return TIME_MARK + bytes((_flags(original) & ~_CHECKSUM_MASK,)) + original[2:_TIME_BYTES] + data


def _flags(data: bytes) -> int:
    return data[1] if len(data) >= _TIME_BYTES and data[0] == TIME_MARK[0] else 0


def has_doubtful_time(entry: Entry) -> bool:
    return bool(_flags(entry.data) & _DOUBTFUL_MASK)


def has_jumped_time(entry: Entry) -> bool:
    """Return whether it is the first entry after a jump of the members' time."""
    return bool(_flags(entry.data) & _JUMPED_MASK)


def without_time(data: bytes) -> bytes:
    """Return the data without its time and its checksum."""
    if data[:1] != TIME_MARK:
        return data
    return data[_TIME_BYTES:-CHECKSUM_BYTES] if _flags(data) & _CHECKSUM_MASK else data[_TIME_BYTES:]


def check_checksums(entries: Iterable[Entry], fault: type[NodeError]) -> None:
    """Raise `fault` if an entry has other data than its author has written."""
    for _, index, _, data in entries:
        if _flags(data) & _CHECKSUM_MASK and not ends_with_checksum(data):
            raise fault(f"entry {index} does not match the checksum of its author; suspect the memory")


def time_of(entry: Entry) -> int | None:
    """Return the leader's time in milliseconds since 1970. An entry without one counts as made with the one before."""
    data = entry.data
    return int.from_bytes(data[2:_TIME_BYTES], "big") if data[:1] == TIME_MARK else None


def last_time(entries: Sequence[Entry]) -> int:
    """Return the time of the last entry that has one; 0 if none has."""
    return next(filter(None, map(time_of, reversed(entries))), 0)


def highest_time(of_store: int, entries: Iterable[Entry]) -> int:
    """Return the highest time of a store and of the log that continues it."""
    return max([of_store, *filter(None, map(time_of, entries))])


@validated_by_position
class HardState(NamedTuple):
    """What a member must have on disk before it replies (Raft thesis, section 3.8)."""

    term: Term
    voted_for: MemberId
    commit: Index


@validated_by_position
class LogMark(NamedTuple):
    """The last entry that was cut from the log, and the configuration at that entry.

    Only `raft/` decodes `configuration`. `stage` names the staged snapshot that is about to be installed; it is empty
    for an ordinary cut.
    """

    index: Index  # type: ignore[assignment]  # hides tuple.index, which is not used
    term: Term
    configuration: bytes
    stage: str


class GrantedLease(NamedTuple):
    """One grant of a lease: `granted` is the index of its entry, because an id can be granted again after the lease
    ended.
    """

    lease: LeaseId
    granted: Index


class RemainingTtl(NamedTuple):
    """The remaining time of a lease; -1 removes the recorded time, because the lease was kept alive."""

    lease: LeaseId
    granted: Index
    remaining_ms: int


class LeaseUpkeep(NamedTuple):
    """The decoded data of a LEASE_UPKEEP entry."""

    term: Term
    expired: tuple[GrantedLease, ...]
    recorded: tuple[RemainingTtl, ...]


def encode_upkeep(upkeep: LeaseUpkeep) -> bytes:
    items = len(upkeep.expired) + len(upkeep.recorded)
    assert items <= UPKEEP_ITEMS_MAX, f"{items} leases in one entry, the limit is {UPKEEP_ITEMS_MAX}"
    packed: bytes = msgpack.packb((UPKEEP_FORMAT_VERSION, upkeep.term, _flat(upkeep.expired), _flat(upkeep.recorded)))
    return packed


def decode_upkeep(data: bytes) -> LeaseUpkeep:
    """Return the lease upkeep in `data`.

    Raises:
        Corruption: `data` has no known version; the node must halt, because a member that skips it would differ.
    """
    try:
        version, term, expired, recorded = msgpack.unpackb(without_time(data))
        if version != UPKEEP_FORMAT_VERSION:
            raise Corruption(f"lease upkeep of format {version}, this build knows {UPKEEP_FORMAT_VERSION}")
        expired_leases = tuple(GrantedLease(*expired[at : at + 2]) for at in range(0, len(expired), 2))
        remaining_times = tuple(RemainingTtl(*recorded[at : at + 3]) for at in range(0, len(recorded), 3))
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise Corruption(f"undecodable lease upkeep of {len(data)} bytes") from error
    return LeaseUpkeep(term, expired_leases, remaining_times)


def _flat(items: Iterable[tuple[int, ...]]) -> list[int]:
    return [number for item in items for number in item]


class MemberHash(NamedTuple):
    """A member's hash for the check in entry `number`."""

    number: Index
    member: MemberId
    crc: int
    origin: MemberId = NO_MEMBER
    """The member of whose store this member's is an unverified copy, or itself. Unknown before cluster version 0.4."""
    is_complete: bool = False
    """The check covers the whole history."""
    kin: int = 0
    """Stores that have the same one, other than 0, are copies from before cluster version 0.4."""


def encode_hash_check(revisions: int | None) -> bytes:
    """Return the body of a `HASH_CHECK` command for the next `revisions`, or with None for the whole history."""
    packed: bytes = msgpack.packb((HASH_CHECK_FORMAT_VERSION,) if revisions is None else (1, revisions))
    return packed


def decode_hash_check(data: bytes) -> int | None:
    """Return the number of revisions to check; None for all.

    Raises:
        Corruption: `data` has no known version; the node must halt, because a member that skips it would differ.
    """
    fields = _fields(data, (int,), ())
    return fields[0] if fields else None


def encode_member_hash(member_hash: MemberHash) -> bytes:
    """Return the body of a `MEMBER_HASH` command."""
    has_origin = member_hash.origin != NO_MEMBER
    packed: bytes = msgpack.packb((HASH_CHECK_FORMAT_VERSION, *member_hash) if has_origin else (1, *member_hash[:3]))
    return packed


def decode_member_hash(data: bytes) -> MemberHash:
    """Return the member's hash in `data`.

    Raises:
        Corruption: as `decode_hash_check`.
    """
    return MemberHash(*_fields(data, (int, int, int), (int, int, int, int, bool, int)))


def _fields(data: bytes, of_first: tuple[type, ...], of_second: tuple[type, ...]) -> list[Any]:
    """Return the fields after the format's number, which have the types of the first or of the second format."""
    is_second = data[1:2] == bytes((HASH_CHECK_FORMAT_VERSION,))
    version, *fields = unpack_fields(data, (int, *(of_second if is_second else of_first)), "hash check")
    if version != 1 and not is_second:
        raise Corruption(f"hash check of format {version}, this build knows up to {HASH_CHECK_FORMAT_VERSION}")
    return fields
