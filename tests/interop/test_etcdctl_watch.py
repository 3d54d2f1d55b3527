"""`etcdctl watch` with a real cluster, and watchers that survive the death of members."""

import contextlib
import shutil
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest
from clusters import Cluster, wait_until
from etcd_server import CTL_ENVIRONMENT
from programs import need
from watch_stream_client import Kv, WatcherMessage, WatchStream

from actd import Client, Put, version
from actd.errors import ActdError

ETCDCTL = shutil.which("etcdctl")
pytestmark = [pytest.mark.processes, pytest.mark.slow]


@pytest.fixture(scope="module", autouse=True)
def etcdctl_is_installed() -> None:
    need("etcdctl")


class Watching:
    """A running `etcdctl watch`."""

    def __init__(self, endpoints: str, *arguments: str) -> None:
        assert ETCDCTL is not None, "the fixture checks it"
        self.output = ""
        self.process = subprocess.Popen(
            [ETCDCTL, f"--endpoints={endpoints}", "watch", *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            env=CTL_ENVIRONMENT,
        )
        self._thread = threading.Thread(target=self._read, daemon=True)
        self._thread.start()

    def _read(self) -> None:
        assert self.process.stdout is not None, "stdout is a pipe"
        for line in self.process.stdout:
            self.output += line

    def send(self, line: str) -> None:
        assert self.process.stdin is not None, "stdin is a pipe"
        self.process.stdin.write(line + "\n")
        self.process.stdin.flush()

    def close(self) -> None:
        self.process.kill()
        self.process.wait(60)
        self._thread.join(60)
        for pipe in (self.process.stdin, self.process.stdout):
            assert pipe is not None, "both are pipes"
            pipe.close()

    def expect(self, text: str) -> None:
        """Wait until the whole output is equal to `text`."""
        wait_until(lambda: self.output == text, 30, lambda: f"{text!r}, printed was {self.output!r}")

    def until(self, condition: Callable[[str], object]) -> None:
        wait_until(lambda: condition(self.output), 30, lambda: f"printed was {self.output!r}")


@contextmanager
def watching(cluster: Cluster, *arguments: str) -> Iterator[Watching]:
    """Run `etcdctl watch` during the context."""
    watch = Watching(cluster.etcdctl_endpoints, *arguments)
    try:
        yield watch
    finally:
        watch.close()


def put_once(client: Client, key: str, value: str) -> None:
    """Put a new key; retry until the write has succeeded."""

    def tried() -> bool:
        with contextlib.suppress(ActdError):
            client.txn().if_(version(key) == 0).then(Put(key, value)).commit()
            return True
        return False

    wait_until(tried, 60, f"{key} is put")


@pytest.fixture(name="kv")
def make_kv(shared_cluster: Cluster) -> Iterator[Kv]:
    kv = Kv(shared_cluster.client_address("n1"))
    yield kv
    kv.close()


def test_watch_with_revision_prints_history(shared_cluster: Cluster, kv: Kv) -> None:
    first = kv.put(b"h/k", b"1")
    kv.put(b"h/k", b"2")
    with watching(shared_cluster, "h/k", f"--rev={first}") as watch:
        watch.expect("PUT\nh/k\n1\nPUT\nh/k\n2\n")
        kv.put(b"h/k", b"3")
        watch.expect("PUT\nh/k\n1\nPUT\nh/k\n2\nPUT\nh/k\n3\n")


def test_watch_prefix_prints_previous_pairs(shared_cluster: Cluster, kv: Kv) -> None:
    first = kv.put(b"p/a", b"1")
    with watching(shared_cluster, "p/", "--prefix", "--prev-kv", f"--rev={first + 1}") as watch:
        kv.put(b"p/b", b"x")
        kv.put(b"p/a", b"2")
        kv.put(b"q", b"elsewhere")
        watch.expect("PUT\np/b\nx\nPUT\np/a\n1\np/a\n2\n")


def test_watch_range_prints_keys_in_the_range(shared_cluster: Cluster, kv: Kv) -> None:
    first = kv.put(b"r/a")
    for key in (b"r/b", b"r/c", b"r/d"):
        kv.put(key)
    with watching(shared_cluster, "r/b", "r/d", f"--rev={first}") as watch:
        watch.expect("PUT\nr/b\nv\nPUT\nr/c\nv\n")


def test_interactive_watch_accepts_watches_and_progress(shared_cluster: Cluster, kv: Kv) -> None:
    first = kv.put(b"i/a", b"1")
    kv.put(b"i/b", b"2")
    with watching(shared_cluster, "-i") as watch:
        watch.send(f"watch i/a --rev={first}")
        watch.until(lambda output: "PUT\ni/a\n1\n" in output)
        watch.send(f"watch i/b --rev={first}")
        watch.until(lambda output: "PUT\ni/b\n2\n" in output)
        watch.send("progress")
        watch.until(lambda output: "progress notify: " in output)


def test_watch_from_compacted_revision_fails(shared_cluster: Cluster, kv: Kv) -> None:
    """The command ends with etcd's text."""
    from protocol.protobuf import rpc_pb2 as rpc

    first = kv.put(b"c/k")
    kv.put(b"c/k")
    kv(rpc.CompactionRequest(revision=first + 1, physical=True))
    for name in shared_cluster.names:  # a member without the compaction would still send the events
        with shared_cluster.client(name) as client:
            client.get("c/k")
    with watching(shared_cluster, "c/k", f"--rev={first}") as watch:
        watch.until(lambda output: "mvcc: required revision has been compacted" in output)


def test_etcdctl_watch_survives_death_of_every_member(cluster: Cluster) -> None:
    """The members die one after another; etcdctl resumes by revision and prints every event once and in order."""
    with cluster.client() as client:
        put_once(client, "s/0", "0")
        with watching(cluster, "s/", "--prefix", "--rev=2") as watch:
            expected = "PUT\ns/0\n0\n"
            watch.expect(expected)
            for number, name in enumerate(("n1", "n2", "n3"), 1):
                cluster.kill("supervisor", name)
                put_once(client, f"s/{number}", str(number))
                expected += f"PUT\ns/{number}\n{number}\n"
                watch.expect(expected)
                cluster.launch(name)
                cluster.await_serving(name)


def test_watch_on_follower_survives_death_of_leader_and_applier(cluster: Cluster) -> None:
    """An election does not affect the stream; a killed applier delays the events."""
    leader = cluster.await_leader()
    follower = next(name for name in cluster.names if name != leader)
    stream = WatchStream(cluster.client_address(follower), metadata=(("hasleader", "true"),))
    with cluster.client() as client:
        stream.watch(b"f/", b"f0")
        put_once(client, "f/1", "1")
        cluster.kill("supervisor", leader)
        put_once(client, "f/2", "2")
        cluster.launch(leader)
        cluster.await_serving(leader)
        cluster.kill("applier", follower)
        put_once(client, "f/3", "3")
        stream.wait(lambda: len(stream.received[0]) >= 4, "three events")

    received = [(one.what, one.pair[-1:]) for one in stream.received[0]]
    assert received == [("created", b""), ("put", b"1"), ("put", b"2"), ("put", b"3")]
    assert stream.failure is None
    stream.close()


def test_watcher_without_events_receives_progress(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster(1, watch={"progress_notify_interval_ms": 200})
    cluster.start()
    kv, stream = Kv(cluster.client_address("n1")), WatchStream(cluster.client_address("n1"))
    stream.watch(b"quiet", progress_notify=True)
    revision = kv.put(b"other")

    stream.wait(lambda: WatcherMessage("progress", revision) in stream.received[0], "progress")
    stream.close()
    kv.close()
