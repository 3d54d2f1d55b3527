"""The extent of a command: how many keys it can delete or compare, which its request does not show.

Admission control asks for it before the log (decision 0057). It is an estimate, and no client sees it.
"""

from typing import Final, NamedTuple

from storage.leases import attached_count
from storage.mvcc.key_count import BLOCK_KEYS_MAX
from storage.mvcc.records import request_bounds
from storage.mvcc.store import MvccStore

DELETIONS_PER_READ: Final = 4
COMPARES_PER_READ: Final = 64
"""So many keys take at least as long as a range in a txn."""
ROWS_MAX: Final = 4096
"""An estimate walks about so many rows at most, in a millisecond or two."""
_SEEK_ROWS: Final = 16


class Extent(NamedTuple):
    """Ranges are a first key and an end, as in a request."""

    deleted_ranges: tuple[tuple[bytes, bytes], ...] = ()
    compared_ranges: tuple[tuple[bytes, bytes], ...] = ()
    revoked_lease: int = 0


def estimate_reads(store: MvccStore, extent: Extent) -> int:
    """Return the work for these keys, in the unit of `Route.reads`. What takes long to count is taken for much."""
    rows = attached_count(store.engine, extent.revoked_lease, ROWS_MAX) if extent.revoked_lease else 0
    reads = rows / DELETIONS_PER_READ
    for ranges, per_read in (extent.deleted_ranges, DELETIONS_PER_READ), (extent.compared_ranges, COMPARES_PER_READ):
        for key, range_end in ranges:
            if rows > ROWS_MAX:
                return max(int(reads), ROWS_MAX // DELETIONS_PER_READ)
            keys = store.keys.count(store.engine, *request_bounds(key, range_end))
            rows += _SEEK_ROWS + min(keys, BLOCK_KEYS_MAX)
            reads += keys / per_read
    return int(reads)
