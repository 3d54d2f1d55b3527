"""The extent of a command: how many keys it deletes, which its request does not show.

Admission control asks for it before the log (decision 0057). It is an estimate, and no client sees it.
It precedes the check of permissions, so it scans no range: an empty one can have millions of tombstones.
"""

from typing import Final, NamedTuple

from storage.leases import attached_count, lease_record
from storage.mvcc.records import request_bounds
from storage.mvcc.store import MvccStore

DELETIONS_PER_READ: Final = 4
"""So many keys take at least as long as a range in a txn."""
ATTACHED_MAX: Final = 4096
"""A lease with so many keys fills a window already."""
RANGES_MAX: Final = 128


class Extent(NamedTuple):
    """Ranges are a first key and an end, as in a request."""

    deleted_ranges: tuple[tuple[bytes, bytes], ...] = ()
    revoked_lease: int = 0
    is_certain: bool = True
    """False if a condition decides."""


def estimate_reads(store: MvccStore, extent: Extent) -> int:
    """Return the least work for these keys, in the unit of `Route.reads`."""
    lease = extent.revoked_lease
    keys = attached_count(store.engine, lease, ATTACHED_MAX) if lease and lease_record(store.engine, lease) else 0
    for key, range_end in extent.deleted_ranges[:RANGES_MAX]:
        keys += store.keys.at_least(*request_bounds(key, range_end))
    return keys // DELETIONS_PER_READ
