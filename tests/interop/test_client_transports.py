"""One client for both transports: the same calls give the same results from actd and from etcd."""

import asyncio
import itertools
import re
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from client_servers import ETCD, ETCD_37, GRPC, TIMEOUT_S, ZMQ, Servers, kinds, running
from clusters import ROOT, free_ports, put_until_acknowledged, wait_until
from etcd_versions import etcd_version

import actd
from actd import AsyncClient, CallTimedOut, Client, Get, Put, Unavailable, calls
from actd._failover import CALL_SILENCE_S, HELLO_TIMEOUT_S
from actd._methods import GRPC_PATHS
from actd.recipes import Lock
from actors.gateway.services.table import METHODS_BY_NUMBER, STREAM_METHODS_BY_NUMBER
from protocol.documents.clients import LIST
from testing.launcher.process import Process

pytestmark = pytest.mark.processes
MB = 1_000_000


@pytest.fixture(scope="module", params=kinds(ZMQ, GRPC, ETCD))
def servers(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Servers]:
    """One node. Each test uses its own keys."""
    with running(request.param, tmp_path_factory.mktemp("node")) as made:
        yield made


@pytest.fixture
def client(servers: Servers) -> Iterator[Client]:
    with Client(servers.endpoint, timeout_s=TIMEOUT_S) as made:
        yield made


def test_paths_of_grpc_are_those_of_the_server() -> None:
    methods = {**METHODS_BY_NUMBER, **STREAM_METHODS_BY_NUMBER}
    assert {number: f"/{methods[number].service}/{methods[number].name}" for number in GRPC_PATHS} == GRPC_PATHS
    assert {number for number, method in methods.items() if "etcdserverpb" in method.service} - {103} <= {*GRPC_PATHS}


def test_keys_transactions_and_leases(client: Client) -> None:
    revision = client.put("a/1", '{"x": 1}').revision
    assert client.get("a/1").json() == {"x": 1}
    assert client.txn().if_(actd.mod_revision("a/1") == revision).then(Put("a/2", "two"), Get("a/1")).commit()
    assert [pair.key for pair in client.get_prefix("a/", order="descend", serializable=True)] == [b"a/2", b"a/1"]
    with client.lease(60) as lease:
        client.put("a/3", lease=lease)
        assert client.lease_keep_alive(lease).ttl_s == 60
        assert client.lease_time_to_live(lease, keys=True).keys == (b"a/3",)
    assert client.delete_prefix("a/").deleted == 2
    assert client.status().member_id == client.members()[0].id
    assert client.alarms() == ()


@pytest.mark.long
def test_key_with_ttl_expires(client: Client) -> None:
    with client.watch("ttl") as watch:
        client.put("ttl", "v", ttl_s=1)
        assert [watch.next(TIMEOUT_S).kind for _ in range(2)] == ["put", "delete"]


def test_refusals_have_their_classes(client: Client) -> None:
    revision = [client.put("refusals").revision for _ in range(3)][-1]
    client.compact(revision)
    granted = client.lease_grant(60)
    for kind, call in (
        (actd.Compacted, calls.get("refusals", revision=revision - 1)),
        (actd.FutureRevision, calls.get("refusals", revision=revision + 1000)),
        (actd.LeaseNotFound, calls.put("refusals", lease=12345)),
        (actd.AlreadyExists, calls.lease_grant(60, granted.lease)),
        (actd.NotFound, calls.put("missing", ignore_value=True)),
        (actd.TooLarge, calls.put("refusals", bytes(1_600_000))),
        (actd.TooLarge, calls.put("refusals", bytes(5 * MB))),
    ):
        error = client.submit(call).exception()
        assert type(error) is kind, error
        assert not error.outcome_unknown
    with client.watch("refusals", start_revision=revision - 2) as watch, pytest.raises(actd.WatchCompacted):
        next(watch)


def test_watch_is_exact_and_watch_prefix_is_not(client: Client) -> None:
    with client.watch("user/1") as exact, client.watch_prefix("user/1") as prefix:
        client.put("user/10")
        client.put("user/1")
        assert next(exact).key == b"user/1"
        assert [next(prefix).key, next(prefix).key] == [b"user/10", b"user/1"]


def test_watch_of_long_history_has_every_event(client: Client) -> None:
    """Etcd sends it in parts of 1,000 revisions, each with the current revision in its header."""
    with client.pipeline() as pipeline:
        puts = [pipeline.put(f"history/{number}") for number in range(1100)]
    revisions = sorted(put.result().revision for put in puts)
    with client.watch_prefix("history/", start_revision=revisions[0]) as watch:
        assert [watch.next(TIMEOUT_S).revision for _ in revisions] == revisions


def test_large_responses_arrive_and_slow_readers_hold_little(client: Client) -> None:
    count = 12
    with client.watch_prefix("large/") as slow, client.watch_prefix("large/") as fast:
        for number in range(count):
            client.put(f"large/{number:02}", bytes([number]) * MB)
            assert next(fast).value[0] == number
        assert len(slow._queue.items) <= count // 2
        assert [next(slow).value[0] for _ in range(count)] == list(range(count))
    pairs = client.get_prefix("large/").pairs
    assert sum(len(pair.value) for pair in pairs) == count * MB
    assert tuple(client.range_stream("large/")) == pairs
    assert tuple(client.range_stream("large/", limit=5)) == pairs[:5]
    with client.watch_prefix("large/", prev_kv=True) as deletions:
        client.delete_prefix("large/")
        assert tuple(next(deletions).previous for _ in pairs) == pairs


@pytest.mark.long
def test_thousand_watches_need_few_threads_and_fail_one_by_one(servers: Servers, client: Client) -> None:
    compacted = client.put("many").revision
    client.compact(client.put("many").revision)
    threads = threading.active_count()
    watches = [client.watch(f"many/{number}") for number in range(1000)]
    assert threading.active_count() <= threads + 5
    for key, revision in (("many", compacted), (bytes(5 * MB), 0))[: 1 if servers.kind == ZMQ else 2]:
        with pytest.raises(actd.RequestRefused), client.watch(key, start_revision=revision) as failing:
            failing.next(TIMEOUT_S)
    for watch in watches[1::2]:
        watch.close()
    for first in range(0, 1000, 100):
        client.txn().then(*(Put(f"many/{number}") for number in range(first, first + 100))).commit()
    assert [watch.next(TIMEOUT_S).key for watch in watches[::2]] == [b"many/%d" % each for each in range(0, 1000, 2)]
    wait_until(lambda: client.metrics().value("etcd_debugging_mvcc_watcher_total") <= 500, TIMEOUT_S)


def test_snapshot_is_saved(client: Client, tmp_path: Path) -> None:
    assert client.snapshot(tmp_path / "saved").size_bytes == (tmp_path / "saved").stat().st_size


def test_rpc_of_actd_works_or_is_unsupported(servers: Servers, client: Client) -> None:
    with client.documents(LIST) as responses:
        if servers.kind in (ZMQ, GRPC):
            assert list(responses)
        else:
            with pytest.raises(actd.Unsupported, match="unknown service actd"):
                list(responses)


def test_asyncio_clients_on_several_loops(servers: Servers) -> None:
    async def use(name: str) -> None:
        async with AsyncClient(servers.endpoint, timeout_s=TIMEOUT_S) as client, client.cache(name) as cache:
            puts = await asyncio.gather(*(client.put(f"{name}{number}", ttl_s=60) for number in range(20)))
            assert await cache.wait_for(max(put.revision for put in puts), TIMEOUT_S)
            assert len({pair.lease for pair in cache.values()}) == 20
            assert len([pair async for pair in await client.range_stream(name)]) == 20
            assert (await client.metrics()).value("etcd_server_has_leader") == 1

    async def main() -> None:
        await asyncio.gather(use("own/"), *(asyncio.to_thread(asyncio.run, use(f"loop{n}/")) for n in range(2)))

    asyncio.run(main())


def test_metrics_have_labels_and_histograms(client: Client) -> None:
    client.put("metrics")
    metrics = client.metrics()
    assert metrics.value("etcd_server_id", server_id=f"{client.status().member_id:x}") == 1
    assert metrics.quantile("etcd_disk_wal_fsync_duration_seconds", 0.99) > 0


def test_examples_of_the_guide_run(servers: Servers, monkeypatch: pytest.MonkeyPatch) -> None:
    """The first one shows the forms of endpoints, and does not connect."""
    monkeypatch.setenv("ACTD_ENDPOINTS", servers.endpoint)
    guide = (ROOT / "docs/client.md").read_text()
    _, *examples = re.findall(r"^```python\n(.*?)^```", guide, re.MULTILINE | re.DOTALL)
    names: dict[str, Any] = {}
    exec("\n".join(examples), names)  # noqa: S102 - it is ours
    names["client"].close()


def test_client_of_another_cluster_is_refused(servers: Servers) -> None:
    with Client(servers.endpoint, cluster=7) as client, pytest.raises(actd.ProtocolFault, match="cluster"):
        client.put("other cluster")


def test_write_to_the_only_endpoint_outlasts_a_pause(servers: Servers, client: Client) -> None:
    client.put("pause")
    servers.cluster.launcher_of("n1").pause()
    try:
        put = client.submit(calls.put("pause", "v"))
        with pytest.raises(CallTimedOut, match="no answer"):
            client.get("pause", timeout_s=1.5 * (CALL_SILENCE_S + HELLO_TIMEOUT_S))
    finally:
        servers.cluster.launcher_of("n1").resume()
    assert put.result().revision == client.get("pause").mod_revision


def test_client_of_the_wrong_transport_is_told_so(servers: Servers) -> None:
    cluster = servers.cluster
    address = cluster.client_address("n1")
    for use in (Client.put, Client.watch, Client.cache):
        with (
            Client(address, timeout_s=86_400) as bare,
            pytest.raises(actd.Unavailable, match=f"write http://{address}"),
        ):
            use(bare, "never")
    assert f"write http://{address}" in reason(f"https://{address}", "does not use TLS")
    if servers.kind == ZMQ:
        assert f"write {cluster.zmq('n1')}" in reason(cluster.zmq("n1").replace("tcp", "http"), "a port for ZeroMQ")


def reason(endpoints: str, expected: str, **options: object) -> str:
    """Return the text of a timeout once it contains `expected`, which a thread finds out meanwhile."""
    errors: list[actd.Unavailable] = []

    def is_explained() -> bool:
        with pytest.raises(actd.Unavailable) as caught:
            client.put("never")
        errors.append(caught.value)
        return expected in str(caught.value)

    with Client(endpoints, timeout_s=0.2, **options) as client:
        wait_until(is_explained, TIMEOUT_S, lambda: f"{expected!r} is in {errors[-1]}")
    assert not any(error.outcome_unknown for error in errors)
    return str(errors[-1])


FORK = """
import os, sys, actd
client = actd.Client(sys.argv[1], timeout_s=30)
watch = client.watch("fork")
if not (child := os.fork()):
    client.put("fork", "child")
    os._exit(0)
assert os.waitpid(child, 0)[1] == 0
assert next(watch).value == b"child"
"""


def test_client_works_after_fork_and_need_not_be_closed(servers: Servers) -> None:
    command = [sys.executable, "-W", "ignore", "-c", FORK, servers.endpoint]
    done = subprocess.run(command, capture_output=True, text=True, timeout=2 * TIMEOUT_S, check=False)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.long
def test_watch_and_keep_alive_pass_the_proxy_of_etcd(tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    with running(ETCD_37, tmp_path) as servers:
        command = [etcd_version("3.7").server, "grpc-proxy", "start", f"--endpoints={servers.endpoint}"]
        proxy = Process([*command, f"--listen-addr={address}"], tmp_path / "proxy.log", cwd=tmp_path)
        try:
            with Client(f"http://{address}", timeout_s=TIMEOUT_S, discover=False) as client, client.watch("k") as watch:
                assert client.lease_keep_alive(client.lease_grant(60)).ttl_s == 60
                assert client.put("k").revision == watch.next(TIMEOUT_S).revision
                assert watch._queue.epoch == 1
                others = [client.watch(key) for key in ("k", "l", "m")]  # the proxy chooses their ids
                watch.close()
                client.txn().then(Put("m"), Put("l"), Put("k")).commit()
                assert [other.next(TIMEOUT_S).key for other in others] == [b"k", b"l", b"m"]
        finally:
            proxy.kill_tree()


@pytest.mark.parametrize("kind", kinds(only=(ZMQ, ETCD, ETCD_37)))
def test_client_leaves_a_member_that_is_cut_off(kind: str, tmp_path: Path) -> None:
    with running(kind, tmp_path, 3, proxied=True) as servers, Client(servers.endpoint, timeout_s=TIMEOUT_S) as client:
        watch = client.watch("k")
        links = [link for link in itertools.permutations(servers.cluster.names, 2) if "n1" in link]
        servers.cluster.network.shape(links, mode="cut")
        with Client(servers.endpoint_of("n2"), discover=False) as other:
            put_until_acknowledged(other, "k", "v")
        assert watch.next(TIMEOUT_S).value == client.get("k").value == b"v"


@pytest.mark.parametrize("kind", kinds())
def test_lock_watch_and_writes_continue_through_a_rolling_restart(kind: str, tmp_path: Path) -> None:
    """Each acknowledged write is reported once and in order. One with an unknown outcome is reported at most once."""
    with running(kind, tmp_path, 3) as servers, Client(servers.endpoint, timeout_s=TIMEOUT_S) as client:
        numbers = itertools.count()
        acknowledged: list[int] = []

        def write(count: int) -> None:
            for number in itertools.islice(numbers, count):
                try:
                    client.put("k", str(number))
                    acknowledged.append(number)
                except Unavailable as error:
                    assert error.outcome_unknown, error  # noqa: PT017 - it need not happen

        with client.watch("k") as watch, Lock(client, "jobs", ttl_s=20) as lock:
            for name in servers.cluster.names:
                process = servers.cluster.launcher_of(name)
                process.terminate()
                wait_until(lambda process=process: write(10) or process.poll() is not None, TIMEOUT_S, "it has stopped")
                servers.cluster.launch(name)
                servers.await_serving(name)
            put_until_acknowledged(client, "k", "end")
            seen = [int(event.value) for event in itertools.takewhile(lambda event: event.value != b"end", watch)]
            assert len(set(seen)) == len(seen)
            assert [number for number in seen if number in set(acknowledged)] == acknowledged
            assert client.txn().if_(lock.held()).commit()


@pytest.mark.parametrize("kind", kinds())
def test_client_leaves_a_member_that_is_paused(kind: str, tmp_path: Path) -> None:
    with running(kind, tmp_path, 3) as servers, Client(servers.endpoint, timeout_s=TIMEOUT_S) as client:
        watch = client.watch("k")
        servers.cluster.launcher_of("n1").pause()
        put_until_acknowledged(client, "k", "v")
        assert watch.next(TIMEOUT_S).value == b"v"


@pytest.mark.parametrize("kind", kinds(GRPC))
def test_client_finds_the_other_members_and_continues_there(kind: str, tmp_path: Path) -> None:
    with running(kind, tmp_path, 3) as servers, Client(servers.endpoint, timeout_s=TIMEOUT_S) as client:
        cluster = servers.cluster
        wait_until(lambda: all(member.client_urls for member in client.members()), TIMEOUT_S, "all have published")
        members = {member.name: own for member, own in client.by_member().items()}
        assert {name: own.endpoints for name, own in members.items()} == {
            name: (servers.endpoint_of(name),) for name in cluster.names
        }
        with client.watch("k") as watch, client.lease(60) as lease:
            revisions = [client.put("k").revision]
            cluster.kill_node("n1")
            revisions.append(put_until_acknowledged(client, "k", "after"))
            assert next(watch).revision == revisions[0]
            assert revisions[1] in (event.revision for event in watch)
            assert client.lease_keep_alive(lease).ttl_s == 60

        assert members["n3"].get("k").value == b"after"
        cluster.kill_node("n2")
        wait_until(lambda: client.metrics().value("etcd_server_has_leader") == 0, TIMEOUT_S, "the quorum is gone")
        assert members["n3"].get("k", serializable=True).value == b"after"
        without_quorum = client.by_member()
        assert {member.name for member in without_quorum} == ({"n3"} if kind == ZMQ else set(cluster.names))
        with pytest.raises(Unavailable, match="connection refused"):
            members["n1"].metrics(timeout_s=3)
        for own in (*members.values(), *without_quorum.values()):
            own.close()
