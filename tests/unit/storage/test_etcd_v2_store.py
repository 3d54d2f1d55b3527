"""The store of API v2 in an etcd member. `tests/interop/test_v2_takeover.py` compares it with etcd."""

import pytest

from protocol.protobuf.etcd_log_pb2 import V2Request
from storage.etcd.v2_store import EtcdV2Store

SECOND_NS = 1_000_000_000


def saved(time: str = "0001-01-01T00:00:00Z") -> dict[str, object]:
    """Return the JSON of a store with the file `/a` of clients, whose index is 7, and its expiry."""
    node = {"Path": "", "CreatedIndex": 7, "ModifiedIndex": 8, "ExpireTime": "0001-01-01T00:00:00Z", "Value": ""}
    file = {**node, "Value": "ü", "ExpireTime": time, "Children": None}
    return {"CurrentIndex": 9, "Root": {**node, "Children": {"1": {**node, "Children": {"a": file}}}}}


@pytest.mark.parametrize(
    ("time", "expires_ns"),
    [
        ("0001-01-01T00:00:00Z", 0),
        ("2026-09-24T19:00:00.25Z", 1_790_276_400_250_000_000),
        ("2026-09-24T21:00:00.000000001+02:00", 1_790_276_400_000_000_001),
        ("2600-01-01T00:00:00Z", (1 << 63) - 1),
    ],
)
def test_expiry_is_read_with_all_digits_and_time_zones(time: str, expires_ns: int) -> None:
    """Go writes local times, with up to nine digits."""
    ((path, node),) = EtcdV2Store(saved(time)).client_nodes()
    assert (path, node.value, node.created, node.modified, node.expires_ns) == (b"/a", "ü".encode(), 7, 8, expires_ns)


def test_expired_nodes_are_removed_with_one_index_each() -> None:
    """The nodes of a directory end with it. A renewed node stays."""
    store = EtcdV2Store(saved("2026-09-24T19:00:00Z"))
    end = 1_790_276_400 * SECOND_NS
    for request in (
        V2Request(path=b"/1/d", directory=True, expires_ns=end + 1),
        V2Request(path=b"/1/d/x", value=b"1", expires_ns=end + 2),
        V2Request(path=b"/1/e", value=b"1", expires_ns=end + 1),
        V2Request(path=b"/1/e", previous_exists=True, refresh=True, expires_ns=end + 3),
    ):
        request.method = b"PUT"
        store.apply(request)
    assert store.index == 13
    store.apply(V2Request(method=b"SYNC", now_ns=end - 1))
    assert store.index == 13
    store.apply(V2Request(method=b"SYNC", now_ns=end + 2))
    assert [(path, node.value) for path, node in store.client_nodes()] == [(b"/e", b"1")]
    assert store.index == 15


def test_nodes_are_listed_in_the_order_of_their_creation() -> None:
    """So parents precede their children, and a queue keeps its order."""
    store = EtcdV2Store(None)
    for path in (b"/1/z/b", b"/1/a"):
        store.apply(V2Request(method=b"PUT", path=path))
    store.apply(V2Request(method=b"POST", path=b"/1/z"))
    assert [path for path, _ in store.client_nodes()] == [b"/z", b"/z/b", b"/a", b"/z/%020d" % 3]
