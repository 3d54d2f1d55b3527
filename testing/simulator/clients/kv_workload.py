"""The requests of simulated clients: all KV methods on few keys, with sizes and shapes from the seed.

Invariant: no two writes of a run have the same bytes, so that a command in the log identifies its call.
"""

import random
from dataclasses import dataclass
from typing import Any, Final

from google.protobuf.message import Message as ProtoMessage

from protocol.protobuf.rpc_pb2 import (
    CompactionRequest,
    Compare,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    StatusRequest,
    TxnRequest,
)
from testing.simulator.cluster.settings import REQUEST_BYTES_MAX

READ_BACK_SHARE: Final = 0.3
"""Share of the clients that read back what they have written."""
PREFIX: Final = b"k/"
PREFIX_END: Final = b"k0"
PROBED: Final = PREFIX + b"probe"
PROBE_BYTES: Final = REQUEST_BYTES_MAX - len(PROBED) - 5
"""The encoding has two bytes before the key and three before the value."""
_SUFFIX_FIELD_TAG: Final = b"\xc2\x3e"
"""Tag of field 1000, length-delimited. etcd's messages do not define it, and parsers skip unknown fields."""


@dataclass(frozen=True)
class Request:
    """One request: method name, parsed message, and the bytes that the client sends."""

    method: str
    message: Any
    """A protobuf message, or a `V2Command` or `V2Read`."""
    body: bytes
    writes: bool
    serializable: bool = False


@dataclass
class ObservedState:
    """The revisions that a client has received, for later requests with old revisions and compares."""

    revision: int = 1
    mod_revisions: dict[bytes, int] | None = None


def write_request(method: str, message: ProtoMessage, unique_suffix: bytes = b"") -> Request:
    """Return a request that writes. `unique_suffix` makes its bytes different from all others."""
    body = message.SerializeToString()
    if unique_suffix:
        body += _SUFFIX_FIELD_TAG + bytes([len(unique_suffix)]) + unique_suffix
    return Request(method, message, body, writes=True)


def read_back_request(put: Request) -> Request:
    """Return a serializable read of the key that `put` has written."""
    assert isinstance(put.message, PutRequest), f"{put.method} is no put"
    request = RangeRequest(key=put.message.key, serializable=True)
    return Request("range", request, request.SerializeToString(), writes=False, serializable=True)


class Workload:
    """Creates the requests of one client."""

    prefix = PREFIX
    prefix_end = PREFIX_END

    def __init__(self, rng: random.Random, client: int, *, guarded_puts: bool = False) -> None:
        """With `guarded_puts`, half of the txns are those of Kubernetes, which have a fast path."""
        self._guarded_puts = guarded_puts
        self._rng = rng
        self._client = client
        self._request_count = 0
        self._keys = [self.prefix + b"%d" % number for number in range(rng.choice((1, 3, 10)))]
        self._value_size = rng.choice((0, 10, 200, 2000))
        weights = {"put": 10, "range": 10, "delete": 2, "txn": 6, "compact": 1, "status": 2}
        self._weights = {name: weight * rng.choice((0, 1, 1, 3)) for name, weight in weights.items()}
        self._weights["put"] += 1

    def next(self, seen: ObservedState) -> Request:
        self._request_count += 1
        method = self._rng.choices(list(self._weights), list(self._weights.values()))[0]
        if method == "put":
            return self._request("put", self._put())
        if method == "range":
            request = self._range(seen)
            return Request(
                "range", request, request.SerializeToString(), writes=False, serializable=request.serializable
            )
        if method == "delete":
            return self._request("delete", self._delete(), with_suffix=True)
        if method == "status":
            return Request("status", StatusRequest(), b"", writes=False, serializable=True)
        if method == "compact":
            revision = max(0, seen.revision - self._rng.randrange(12))
            return self._request(
                "compact", CompactionRequest(revision=revision, physical=self._rng.random() < 0.5), with_suffix=True
            )
        return self._txn(seen)

    def probe(self, answered: int) -> Request:
        """Return a request that every node must serve after the faults: first the largest allowed put, then reads."""
        self._request_count += 1
        if answered:
            request = RangeRequest(key=PROBED, serializable=answered > 1)
            return Request("range", request, request.SerializeToString(), writes=False, serializable=answered > 1)
        return self._request("put", PutRequest(key=PROBED, value=self._unique().ljust(PROBE_BYTES, b".")))

    # --- requests --------------------------------------------------------------------------------

    def _request(self, method: str, message: ProtoMessage, *, with_suffix: bool = False) -> Request:
        return write_request(method, message, self._unique()[:20] if with_suffix else b"")

    def _unique(self) -> bytes:
        return b"c%d.%d" % (self._client, self._request_count)

    def _key(self) -> bytes:
        return self._rng.choice(self._keys)

    def _span(self) -> tuple[bytes, bytes]:
        """Return key and range end: one key, some keys, the prefix, or everything."""
        shape = self._rng.randrange(6)
        if shape < 3:
            return self._key(), b""
        if shape == 3:
            return self._key(), self._key() + b"\xff"
        return (self.prefix, self.prefix_end) if shape == 4 else (b"\x00", b"\x00")

    def _put(self) -> PutRequest:
        rng = self._rng
        request = PutRequest(key=self._key(), value=self._unique() + b"." * rng.randint(0, self._value_size))
        request.prev_kv = rng.random() < 0.3
        request.ignore_lease = rng.random() < 0.05
        if rng.random() < 0.03:
            request.lease = 77
        return request

    def _delete(self) -> DeleteRangeRequest:
        key, range_end = self._span()
        return DeleteRangeRequest(key=key, range_end=range_end, prev_kv=self._rng.random() < 0.5)

    def _range(self, seen: ObservedState) -> RangeRequest:
        rng = self._rng
        if rng.random() < 0.4:
            return RangeRequest(key=self._key(), serializable=rng.random() < 0.4)
        key, range_end = self._span()
        request = RangeRequest(key=key, range_end=range_end, serializable=rng.random() < 0.4)
        if rng.random() < 0.3:
            request.limit = rng.randint(1, 3)
        if rng.random() < 0.3:
            request.revision = max(1, seen.revision - rng.randrange(-2, 12))
        request.keys_only = rng.random() < 0.1
        request.count_only = rng.random() < 0.1
        if rng.random() < 0.1:
            request.sort_order = RangeRequest.DESCEND
        if rng.random() < 0.1:
            request.min_mod_revision = rng.randint(1, seen.revision)
        return request

    def _txn(self, seen: ObservedState) -> Request:
        rng = self._rng
        key = self._key()
        known = (seen.mod_revisions or {}).get(key, 0)
        if self._guarded_puts and rng.random() < 0.5:
            return self._guarded_put(key, known)
        txn = TxnRequest()
        if rng.random() < 0.7:
            revision = max(0, known - rng.choice((0, 0, 0, 1)))
            txn.compare.append(Compare(key=key, target=Compare.MOD, result=Compare.EQUAL, mod_revision=revision))
        if rng.random() < 0.2:
            txn.compare.append(Compare(key=self.prefix, range_end=self.prefix_end, target=Compare.VERSION, version=0))
        serializable = rng.random() < 0.2
        if rng.random() < 0.2:
            for branch in (txn.success, txn.failure):
                branch.append(RequestOp(request_range=RangeRequest(key=key, serializable=serializable)))
            return Request("txn", txn, txn.SerializeToString(), writes=False, serializable=serializable)
        value = self._unique()
        txn.success.append(RequestOp(request_put=PutRequest(key=key, value=value, prev_kv=rng.random() < 0.3)))
        listing = RangeRequest(key=self.prefix, range_end=self.prefix_end)
        if rng.random() < 0.2:
            # The revision may be compacted or in the future: every member must then refuse the whole txn.
            listing.revision = max(1, seen.revision - rng.randrange(-2, 12))
        txn.success.append(RequestOp(request_range=listing))
        other = self._key()
        if other != key:
            txn.success.append(RequestOp(request_delete_range=DeleteRangeRequest(key=other, prev_kv=True)))
        if rng.random() < 0.3:
            inner = TxnRequest(success=[RequestOp(request_put=PutRequest(key=self.prefix + b"inner", value=value))])
            txn.failure.append(RequestOp(request_txn=inner))
        txn.failure.append(RequestOp(request_range=RangeRequest(key=key)))
        return self._request("txn", txn, with_suffix=True)

    def _guarded_put(self, key: bytes, mod_revision: int) -> Request:
        lease = 77 if self._rng.random() < 0.05 else 0
        txn = TxnRequest(
            compare=[Compare(key=key, target=Compare.MOD, result=Compare.EQUAL, mod_revision=mod_revision)],
            success=[RequestOp(request_put=PutRequest(key=key, value=self._unique(), lease=lease))],
            failure=[RequestOp(request_range=RangeRequest(key=key))] if mod_revision else [],
        )
        return self._request("txn", txn)
