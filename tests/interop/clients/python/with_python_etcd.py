"""Uses python-etcd, a client of the v2 API: keys, conditions, directories, watches and locks.

With several addresses it writes numbers and follows them while the test kills members. It prints each number
that its watch has got.
"""

import itertools
import sys
import threading
import time

import etcd

WRITE_INTERVAL_S = 0.05
RETRY_S = 60

addresses = tuple((host, int(port)) for host, _, port in (text.rpartition(":") for text in sys.argv[1:]))


def use_every_function(client: etcd.Client) -> None:
    """Make calls of each kind."""
    assert client.write("/app/a", "1").newKey
    assert client.read("/app/a").value == "1"
    assert client.write("/app/ttl", "1", ttl=60).ttl == 60
    assert client.refresh("/app/ttl", ttl=50).ttl == 50
    assert "/app/none" not in client
    print("put")

    assert client.test_and_set("/app/a", "2", "1").value == "2"
    for call in (
        lambda: client.test_and_set("/app/a", "3", "1"),
        lambda: client.write("/app/a", "3", prevExist=False),
        lambda: client.read("/app/none"),
    ):
        try:
            call()
        except etcd.EtcdCompareFailed, etcd.EtcdAlreadyExist, etcd.EtcdKeyNotFound:
            continue
        raise AssertionError("not refused")
    node = client.read("/app/a")
    node.value = "4"
    assert client.update(node).value == "4"
    print("txn")

    client.write("/app/dir", None, dir=True)
    names = [client.write("/app/dir", text, append=True).key for text in "xy"]
    found = client.read("/app/dir", recursive=True, sorted=True)
    assert [leaf.key for leaf in found.leaves] == names
    assert client.delete("/app/dir", recursive=True).action == "delete"
    print("directory")

    first = client.read("/app/a").modifiedIndex
    client.write("/app/a", "5")
    assert client.watch("/app/a", index=first + 1).value == "5"
    threading.Timer(0.2, lambda: client.write("/app/b", "6")).start()
    assert client.watch("/app", recursive=True, timeout=RETRY_S).value == "6"
    print("watch")

    with etcd.Lock(client, "one") as lock:
        assert lock.is_acquired
        assert not etcd.Lock(client, "one").acquire(blocking=False)
    print("lock")


def write(client: etcd.Client, number: int) -> int:
    """Write a number; repeat the request while the cluster has no leader. Return its index."""
    give_up_at = time.monotonic() + RETRY_S
    while True:
        try:
            return int(client.write("/numbers/last", number).modifiedIndex)
        except etcd.EtcdException:
            if time.monotonic() > give_up_at:
                raise


def follow_numbers(first_index: int) -> None:
    """Print each number that is written."""
    client = etcd.Client(addresses, allow_reconnect=True, read_timeout=RETRY_S)
    for event in client.eternal_watch("/numbers", index=first_index, recursive=True):
        print(event.value, flush=True)


if len(addresses) == 1:
    use_every_function(etcd.Client(*addresses[0], read_timeout=RETRY_S))
else:
    writer = etcd.Client(addresses, allow_reconnect=True, read_timeout=10)
    threading.Thread(target=follow_numbers, args=(write(writer, 0),), daemon=True).start()
    for number in itertools.count(1):
        write(writer, number)
        time.sleep(WRITE_INTERVAL_S)
