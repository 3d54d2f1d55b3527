"""Log entries by which members compare their stores.

The leader's gateway proposes a check of a number of revisions. Every member hashes this part of its history as of the
check's entry, and proposes the hash. Both are commands within `CommandKind.AS_NODE`.
Examples: a check is msgpack of `[1, revisions]`, a member's hash `[1, number, member, crc]`.
"""

from typing import Final, NamedTuple

import msgpack

from protocol.errors import Corruption
from protocol.msgpack_packer import unpack_fields
from protocol.types import Index, MemberId

HASH_CHECK_FORMAT_VERSION: Final = 1
INCONSISTENT_STORE: Final = -1
"""Value of `crc` if the member's own tables contradict each other."""


class MemberHash(NamedTuple):
    """A member's hash for the check in entry `number`."""

    number: Index
    member: MemberId
    crc: int


def encode_hash_check(revisions: int) -> bytes:
    """Return the body of a `HASH_CHECK` command."""
    packed: bytes = msgpack.packb((HASH_CHECK_FORMAT_VERSION, revisions))
    return packed


def decode_hash_check(data: bytes) -> int:
    """Return the number of revisions to check.

    Raises:
        Corruption: `data` has no known version; the node must halt, because a member that skips it would differ.
    """
    (revisions,) = _fields(data, 1)
    return revisions


def encode_member_hash(member_hash: MemberHash) -> bytes:
    """Return the body of a `MEMBER_HASH` command."""
    packed: bytes = msgpack.packb((HASH_CHECK_FORMAT_VERSION, *member_hash))
    return packed


def decode_member_hash(data: bytes) -> MemberHash:
    """Return the member's hash in `data`.

    Raises:
        Corruption: as `decode_hash_check`.
    """
    number, member, crc = _fields(data, 3)
    return MemberHash(Index(number), MemberId(member), crc)


def _fields(data: bytes, count: int) -> list[int]:
    version, *fields = unpack_fields(data, (int,) * (1 + count), "hash check")
    if version != HASH_CHECK_FORMAT_VERSION:
        raise Corruption(f"hash check of format {version}, this build knows {HASH_CHECK_FORMAT_VERSION}")
    return fields
