"""Format of a LEASE_UPKEEP entry: expired leases, and the remaining time of others.

Logs keep this format, so it has a version.
Example: msgpack of `[1, term, [id, granted, id, granted, ...], [id, granted, remaining_ms, ...]]`.

Only a leader writes this entry, in its own term, and never forwards it. Members ignore an entry whose raft term differs
from `term`, so only the current leader's clock can end a lease (etcd#15247).
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

import msgpack

from protocol.errors import Corruption
from protocol.types import Index, LeaseId, Term

UPKEEP_FORMAT_VERSION: Final = 1
UPKEEP_ITEMS_MAX: Final = 500
"""Limit for the leases in one entry. The next entry has the rest."""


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
        version, term, expired, recorded = msgpack.unpackb(data)
        if version != UPKEEP_FORMAT_VERSION:
            raise Corruption(f"lease upkeep of format {version}, this build knows {UPKEEP_FORMAT_VERSION}")
        expired_leases = tuple(GrantedLease(*expired[at : at + 2]) for at in range(0, len(expired), 2))
        remaining_times = tuple(RemainingTtl(*recorded[at : at + 3]) for at in range(0, len(recorded), 3))
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise Corruption(f"undecodable lease upkeep of {len(data)} bytes") from error
    return LeaseUpkeep(term, expired_leases, remaining_times)


def _flat(items: Iterable[tuple[int, ...]]) -> list[int]:
    return [number for item in items for number in item]
