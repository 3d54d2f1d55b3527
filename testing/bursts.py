"""Bursts of small requests whose responses or events are large, for the simulator and for real processes.

Each request is allowed under the limits of `testing.small_limits`, and a burst multiplies it beyond the limit of a
message. Pure. A seed uses only some kinds of bursts, so that a failure of one kind does not hide those of the others.

Invariants: no two puts have the same value, no lease id is used twice, and no lease expires during a run.
"""

from collections.abc import Callable, Iterator
from itertools import pairwise
from random import Random
from typing import Final

from google.protobuf.message import Message

from protocol.protobuf import rpc_pb2 as rpc
from protocol.v2 import V2Read

PREFIX: Final = b"/k/"
"""The keys are also files of the v2 API."""
PREFIX_END: Final = b"/k0"
LEASE_TTL_S: Final = 100_000
REQUEST_BYTES_MAX: Final = (32 << 20) // 1000
"""The `max_request_bytes` that the bursts need: the highest that the small limits allow."""
SIZES: Final = (
    (130, 150, 25),
    (130, 20, 1250),
    (70, 6, 1250),
    (20, 6, 10_000),
    (20, 6, 10_000),
    (12, 6, REQUEST_BYTES_MAX - 30),
)
"""Number of keys, bytes of a key and bytes of a value. Keys and tombstones cannot be a thousand times smaller than in
production, so only the large values are as much larger than they."""

Burst = list[Message | V2Read]
"""Requests that are sent to one member at the same time."""


class Bursts:
    """The bursts of one seed."""

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._puts = 0
        self._lease = 0
        self.draw_kinds()

    def draw_kinds(self) -> None:
        """Begin anew, with other sizes and kinds of bursts."""
        rng = self._rng
        self.rounds = 0
        """Bursts of these kinds so far; those that only write the keys are not counted."""
        count, key_bytes, self._value_bytes = rng.choice(SIZES)
        self._keys = [(PREFIX + b"%03d" % number).ljust(key_bytes, b"x") for number in range(count)]
        self._is_full = False
        kinds: list[Callable[[], Burst]] = [
            self._puts_with_previous,
            self._deletion,
            self._deletions_with_previous,
            self._revocation,
            self._times_to_live,
            self._lease_lists,
            self._ranges,
            self._txns,
            self._listings,
        ]
        self._kinds = rng.sample(kinds, rng.choice((1, 1, 2, 4)))

    def __iter__(self) -> Iterator[Burst]:
        """Yield bursts without end. Before each one of the seed's kinds, all keys are written if some were deleted."""
        while True:
            if not self._is_full:
                self._is_full = True
                yield [self._grant()]
                step = self._rng.choice((6, len(self._keys)))
                for first in range(0, len(self._keys), step):
                    yield [self._put(key) for key in self._keys[first : first + step]]
            # Two kinds in one burst are neighbours in batches and messages.
            burst = [each for _ in range(self._rng.choice((1, 1, 2))) for each in self._rng.choice(self._kinds)()]
            self._rng.shuffle(burst)
            self.rounds += 1
            yield burst

    def repeat_writes(self) -> None:
        """Write all keys again before the next round, because the cluster has refused a burst."""
        self._is_full = False

    def _grant(self) -> rpc.LeaseGrantRequest:
        self._lease += 1
        return rpc.LeaseGrantRequest(ID=self._lease << 40, TTL=LEASE_TTL_S)

    def _put(self, key: bytes, *, is_small: bool = False, prev_kv: bool = False) -> rpc.PutRequest:
        self._puts += 1
        value = (b"%d" % self._puts).ljust(0 if is_small else self._value_bytes, b".")
        return rpc.PutRequest(key=key, value=value, prev_kv=prev_kv, lease=0 if is_small else self._lease << 40)

    def _range(self) -> rpc.RangeRequest:
        rng = self._rng
        request = rpc.RangeRequest(key=PREFIX, range_end=PREFIX_END, limit=rng.choice((0, 0, 1, 50)))
        request.keys_only = rng.random() < 0.1
        if rng.random() < 0.4:
            request.sort_order = rng.choice((rpc.RangeRequest.ASCEND, rpc.RangeRequest.DESCEND))
            request.sort_target = rng.choice((rpc.RangeRequest.KEY, rpc.RangeRequest.MOD, rpc.RangeRequest.VALUE))
        return request

    def _puts_with_previous(self) -> Burst:
        self._is_full = False
        return [self._put(key, is_small=True, prev_kv=True) for key in self._keys]

    def _deletion(self) -> Burst:
        self._is_full = False
        return [rpc.DeleteRangeRequest(key=PREFIX, range_end=PREFIX_END)]

    def _deletions_with_previous(self) -> Burst:
        self._is_full = False
        bounds = [*self._keys[:: self._rng.choice((1, 10, len(self._keys)))], PREFIX_END]
        return [rpc.DeleteRangeRequest(key=key, range_end=end, prev_kv=True) for key, end in pairwise(bounds)]

    def _revocation(self) -> Burst:
        self._is_full = False
        return [rpc.LeaseRevokeRequest(ID=self._lease << 40)]

    def _times_to_live(self) -> Burst:
        return [rpc.LeaseTimeToLiveRequest(ID=self._lease << 40, keys=True)] * self._rng.choice((1, 30, 300))

    def _lease_lists(self) -> Burst:
        self._is_full = False
        return [*(self._grant() for _ in range(50)), *[rpc.LeaseLeasesRequest()] * self._rng.choice((1, 100))]

    def _ranges(self) -> Burst:
        ranges = [self._range() for _ in range(self._rng.choice((1, 12)))]
        for request in ranges:
            request.serializable = self._rng.random() < 0.5
        return [*ranges]

    def _txns(self) -> Burst:
        return [self._txn() for _ in range(self._rng.choice((1, 6)))]

    def _txn(self) -> rpc.TxnRequest:
        """Return a txn with large ranges before, between and after its writes; some have no write."""
        rng = self._rng
        first, middle = rng.sample(self._keys[:10], 2)
        operations = [rpc.RequestOp(request_range=self._range()) for _ in range(rng.choice((1, 2, 2, 2, 20)))]
        writes = [rpc.RequestOp(request_put=self._put(first, is_small=True, prev_kv=True))]
        if rng.random() < 0.3:
            self._is_full = False
            deletion = rpc.DeleteRangeRequest(key=self._keys[10], range_end=PREFIX_END, prev_kv=True)
            writes.append(rpc.RequestOp(request_delete_range=deletion))
        else:
            writes.append(rpc.RequestOp(request_put=self._put(middle, is_small=True)))
        operations += writes[: rng.randrange(3)]
        rng.shuffle(operations)
        return rpc.TxnRequest(success=operations)

    def _listings(self) -> Burst:
        return [V2Read(PREFIX[:-1], self._rng.random() < 0.5, 0) for _ in range(self._rng.choice((1, 12)))]
