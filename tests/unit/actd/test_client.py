"""`Client` and `AsyncClient` with a real gateway: calls, errors, timeouts and failover."""

import asyncio
import math
import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from clusters import wait_until
from zmq_node import TIMEOUT_S, SingleNode

import actd
from actd import (
    AsyncClient,
    CallTimedOut,
    Client,
    ClientClosed,
    Delete,
    Get,
    KeyValue,
    Nested,
    Put,
    RequestRefused,
    TxnResult,
    _session,
    calls,
    create_revision,
    mod_revision,
    value,
    version,
)
from actd._failover import endpoint_filter
from actd.leases import LeaseLost
from actd.recipes import Lock
from actd.txn import TxnParts
from config.loader import load_config
from protocol.errors import ErrorCode
from protocol.types import ClusterId

ROOT = Path(actd.__file__).parent.parent


@pytest.fixture
def node() -> Iterator[SingleNode]:
    made = SingleNode().start()
    yield made
    made.close()


@pytest.fixture
def client(node: SingleNode) -> Iterator[Client]:
    with Client(node.endpoint, timeout_s=TIMEOUT_S) as made:
        yield made


@pytest.fixture
def pair() -> Iterator[tuple[SingleNode, SingleNode]]:
    first, second = SingleNode("n1").start(), SingleNode("n2").start()
    yield first, second
    first.close()
    second.close()


# --- calls -------------------------------------------------------------------------------------


def test_get_returns_what_put_stored(client: Client) -> None:
    """Keys can be text or bytes. Results are typed and contain revisions."""
    assert client.put("greeting", "Hello").revision == 2
    assert client.put(b"greeting", b"\xff\x00", prev_kv=True).previous == KeyValue(
        key=b"greeting", value=b"Hello", create_revision=2, mod_revision=2, version=1
    )
    found = client.get("greeting")
    assert found is not None
    assert (found.value, found.version, found.create_revision, found.mod_revision) == (b"\xff\x00", 2, 2, 3)
    old = client.get("greeting", revision=2, serializable=True)
    assert old is not None
    assert old.text == "Hello"
    assert client.get("nobody") is None


def test_range_supports_all_options_of_etcd(client: Client) -> None:
    for key in ("a/1", "a/2", "a/3", "b"):
        client.put(key, key.upper())
    found = client.get_prefix("a/", limit=2, order="descend")
    assert [pair.key for pair in found.pairs] == [b"a/3", b"a/2"]
    assert (found.more, found.count) == (True, 3)
    assert client.range("a/2", "b").count == 2
    assert [pair.value for pair in client.get_prefix("", keys_only=True).pairs] == [b""] * 4
    assert client.get_prefix("a/", count_only=True).pairs == ()
    assert [pair.key for pair in client.get_prefix("", sort_by="mod", order="descend", limit=1).pairs] == [b"b"]
    assert client.get_prefix("", min_mod_revision=4, max_mod_revision=4).pairs[0].key == b"a/3"


def test_range_result_can_be_iterated_and_counted(client: Client) -> None:
    """An empty result is false. `count` includes the pairs that `limit` omits."""
    for key in ("a/1", "a/2", "a/3"):
        client.put(key, key.upper())
    found = client.get_prefix("a/", limit=2)
    assert {pair.key_text: pair.text for pair in found} == {"a/1": "A/1", "a/2": "A/2"}
    assert (len(found), found.count) == (2, 3)
    assert not client.get_prefix("b/")


def test_results_are_printed_as_text(client: Client) -> None:
    """Bytes that are not UTF-8 become escapes."""
    client.put("a/1", "ä")
    client.put("a/2", b"\xff")
    assert str(client.get("a/1")) == "a/1: ä"
    assert str(client.get_prefix("a/")) == "a/1: ä\na/2: \\xff"
    with client.watch_prefix("a/", start_revision=2) as watch:
        client.delete("a/1")
        assert [str(next(watch)) for _ in range(3)] == ["put a/1: ä", "put a/2: \\xff", "delete a/1"]


def test_delete_returns_count_and_old_pairs(client: Client) -> None:
    for key in ("a/1", "a/2", "b"):
        client.put(key, "x")
    gone = client.delete("b", prev_kv=True)
    assert (gone.deleted, [pair.key for pair in gone.previous]) == (1, [b"b"])
    assert client.delete("b").deleted == 0
    assert client.delete_prefix("a/").deleted == 2
    client.put("c", "x")
    assert client.delete_prefix("").deleted == 1


def test_transaction_runs_branch_chosen_by_conditions(client: Client) -> None:
    client.put("k", "1")
    taken = (
        client.txn()
        .if_(value("k") == "1", version("k") > 0, create_revision("absent") == 0, mod_revision("k") != 99)
        .then(Put("k", "2", prev_kv=True), Get("k"), Delete("absent"))
        .else_(Get("k"))
        .commit()
    )
    assert isinstance(taken, TxnResult)
    assert taken.succeeded
    put, got, deleted = taken.results
    assert put.previous.value == b"1"  # type: ignore[union-attr]
    assert got.pairs[0].value == b"2"  # type: ignore[union-attr]
    assert deleted.deleted == 0  # type: ignore[union-attr]
    inner = TxnParts()
    other = client.txn().if_(value("k") == "1").else_(Get("k", limit=1), Nested(inner)).commit()
    assert not other.succeeded
    assert isinstance(other.results[1], TxnResult)


def test_maintenance_calls_return_typed_results(client: Client, node: SingleNode) -> None:
    for number in range(5):
        client.put("k", str(number))
    client.compact(4)
    with pytest.raises(RequestRefused, match="required revision has been compacted") as raised:
        client.get("k", revision=2)
    assert raised.value.code == ErrorCode.COMPACTED
    status = client.status()
    assert (status.member_id, status.leader, status.errors) == (node.member, node.member, ())
    assert status.version.count(".") == 2
    assert client.hash_kv().hash_revision == 6
    assert client.hash_kv(5).compact_revision == 4
    assert [(member.id, member.name) for member in client.members()] == [(node.member, "n1")]
    assert client.members(linearizable=False) == client.members()


def test_error_has_etcds_text_and_says_whether_to_retry(client: Client) -> None:
    """The code is actd's. A refused write has no effect."""
    with pytest.raises(RequestRefused, match="etcdserver: key is not provided") as raised:
        client.put("", "x")
    error = raised.value
    assert (error.code, error.retryable, error.outcome_unknown) == (ErrorCode.EMPTY_KEY, False, False)
    with pytest.raises(RequestRefused, match="requested lease not found"):
        client.put("k", "x", lease=77)
    with pytest.raises(RequestRefused, match="request is too large"):
        client.put("k", b"x" * (3 << 20))
    assert client.put("k", "still here").revision == 2


def test_repr_shows_endpoints_and_values(client: Client, node: SingleNode) -> None:
    assert repr(client) == f"Client({node.endpoint}; open)"
    client.put("k", "v")
    assert repr(client.get("k")).startswith("KeyValue(key=b'k', value=b'v', create_revision=2")
    client.close()
    assert repr(client).endswith("closed)")


def test_results_equal_validated_ones(client: Client) -> None:
    """Results skip pydantic's validation for speed. They must still be equal to validated ones, and immutable."""
    client.put("k", "v")
    put, found = client.put("k", "w", prev_kv=True), client.get_prefix("k")
    txn = client.txn().then(Put("k"), Get("k"), Delete("other")).commit()
    for result in (put, found, txn, found.pairs[0], client.delete("k"), client.compact(3)):
        again = type(result).model_validate(result.model_dump())
        assert (again, repr(again), hash(again)) == (result, repr(result), hash(result))
        with pytest.raises(ValueError, match="frozen"):
            setattr(result, next(iter(type(result).model_fields)), 1)


# --- many calls --------------------------------------------------------------------------------


def test_pipeline_returns_results_in_order_of_calls(client: Client, node: SingleNode) -> None:
    with client.pipeline(max_open_calls=50) as pipeline:
        puts = [pipeline.put(f"k{number}", str(number)) for number in range(500)]
        last = pipeline.get("k499")
        pipeline.delete("k0")
    assert [future.result().revision for future in puts] == list(range(2, 502))
    found = last.result()
    assert found is not None
    assert found.text == "499"
    assert client.range("k", "l", count_only=True).count == 499
    assert len(node.core.asked) == 503


def test_pipeline_raises_first_error_after_all_calls_have_ended(client: Client) -> None:
    with client.pipeline(max_open_calls=3) as pipeline:
        pipeline.put("", "wrong")
        later = [pipeline.put(f"k{number}", "x") for number in range(20)]
        with pytest.raises(RequestRefused, match="key is not provided"):
            pipeline.wait()
    assert all(future.done() for future in later)
    assert client.get_prefix("k").count == 20


def test_threads_can_share_client(client: Client) -> None:
    """Their calls share one socket."""
    with ThreadPoolExecutor(16) as pool:
        revisions = list(pool.map(lambda number: client.put(f"k{number}", "x").revision, range(400)))
    assert sorted(revisions) == list(range(2, 402))


def test_submitted_call_can_be_awaited_or_cancelled(client: Client, node: SingleNode) -> None:
    node.hold()
    future = client.submit(calls.put("k", "v"))
    with pytest.raises(TimeoutError):
        future.result(0.05)
    given_up = client.submit(calls.put("l", "v"))
    assert given_up.cancel()
    node.await_calls(2)
    node.release()
    assert future.result(TIMEOUT_S).revision == 2


# --- timeouts and close ------------------------------------------------------------------------


def test_call_times_out_at_its_own_deadline(client: Client, node: SingleNode) -> None:
    """The outcome of a sent write is unknown, that of a read is not."""
    node.hold()

    def unknown() -> bool:
        with pytest.raises(CallTimedOut) as raised:
            client.put("k", "v", timeout_s=0.3)
        return raised.value.outcome_unknown

    wait_until(unknown, TIMEOUT_S, "the write was sent before its deadline")
    with pytest.raises(CallTimedOut) as raised:
        client.get("k", timeout_s=0.3)
    assert not raised.value.outcome_unknown
    with pytest.raises(CallTimedOut) as raised:
        client.put("k", "v", timeout_s=0.0)
    assert not raised.value.outcome_unknown
    node.release()
    assert client.status().member_id == node.member


def test_unreachable_endpoint_times_out_with_known_outcome() -> None:
    node = SingleNode()
    with Client(node.endpoint, timeout_s=0.2) as client, pytest.raises(CallTimedOut, match=node.address) as raised:
        client.put("k", "v")
    assert not raised.value.outcome_unknown
    node.close()


def test_close_ends_open_calls(node: SingleNode) -> None:
    """`close` works in another thread and in a callback. Later calls raise `ClientClosed`."""
    client = Client(node.endpoint, timeout_s=TIMEOUT_S)
    node.hold()
    future = client.submit(calls.put("k", "v"))
    node.await_calls(1)
    client.close()
    with pytest.raises(ClientClosed) as raised:
        future.result(TIMEOUT_S)
    assert raised.value.outcome_unknown
    with pytest.raises(ClientClosed):
        client.get("k")
    client.close()
    node.release()
    other = Client(node.endpoint, timeout_s=TIMEOUT_S)
    closed = threading.Event()

    def close_it(_future: Any) -> None:
        other.close()
        closed.set()

    other.submit(calls.get("k")).add_done_callback(close_it)
    assert closed.wait(TIMEOUT_S)
    with pytest.raises(ClientClosed):
        other.get("k")


@pytest.mark.parametrize("kind", [Client, AsyncClient])
def test_client_without_address_uses_environment_or_local_cluster(
    kind: type[Client | AsyncClient], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The local cluster is that of the shipped cluster.toml."""
    monkeypatch.delenv("ACTD_ENDPOINTS", raising=False)
    local = [f"tcp://{node.zmq}" for node in load_config(ROOT / "cluster.toml").nodes]
    assert ", ".join(local) in repr(kind())
    monkeypatch.setenv("ACTD_ENDPOINTS", "tcp://10.0.0.1:2381, tcp://10.0.0.2:2381,")
    assert "(tcp://10.0.0.1:2381, tcp://10.0.0.2:2381;" in repr(kind())
    assert "(tcp://10.0.0.3:2381;" in repr(kind("tcp://10.0.0.3:2381"))


def test_client_without_endpoint_is_refused() -> None:
    with pytest.raises(ValueError, match="at least one endpoint"):
        Client([])
    with pytest.raises(ValueError, match="at least one endpoint"):
        AsyncClient([])


def test_program_exits_without_closing_its_client(node: SingleNode) -> None:
    """The thread is a daemon, and the socket does not linger."""
    program = f"from actd import Client; c = Client({node.endpoint!r}); print(c.put('k', 'v').revision)"
    done = subprocess.run(
        [sys.executable, "-W", "error", "-c", program], cwd=ROOT, capture_output=True, text=True, timeout=TIMEOUT_S
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, "2\n", "")


def test_what_needs_the_parents_thread_does_not_look_current_after_a_fork(node: SingleNode) -> None:
    with (
        Client(node.endpoint) as client,
        client.cache("") as cache,
        client.watch("k") as watch,
        client.lease(60) as lease,
    ):
        with mock.patch("actd._driver.os", getpid=lambda: 0):
            for read in (cache.snapshot, lambda: cache.get("k"), lambda: cache.wait_for(9), lambda: watch.next(0)):
                with pytest.raises(ClientClosed, match="after a fork"):
                    read()
        lease.check()
        with mock.patch("actd.leases.time", monotonic=lambda: math.inf), pytest.raises(LeaseLost):
            lease.check()


def test_client_works_in_parent_and_child_after_fork(node: SingleNode) -> None:
    """The child gets its own socket and thread. Calls of the parent are not affected."""
    program = f"""
import os, warnings
from actd import Client, calls
# Python warns of every fork beside a thread, whether or not the child uses the thread's locks.
warnings.filterwarnings("ignore", "This process .* is multi-threaded", DeprecationWarning)
client = Client({node.endpoint!r}, timeout_s=10)
client.put("before", "x")
open_call = client.submit(calls.get_prefix(""))
child = os.fork()
if child == 0:
    for number in range(100):
        client.put(f"child{{number}}", "x")
    client.close()
    os._exit(7)
for number in range(100):
    client.put(f"parent{{number}}", "x")
status = os.waitpid(child, 0)[1]
print(os.waitstatus_to_exitcode(status), open_call.result().count, client.get_prefix("").count)
client.close()
"""
    done = subprocess.run([sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert (done.returncode, done.stderr) == (0, "")
    code, before, after = done.stdout.split()
    assert (code, after) == ("7", "201")
    assert int(before) >= 1


# --- failover --------------------------------------------------------------------------------------


def test_client_reconnects_to_restarted_node(client: Client, node: SingleNode) -> None:
    client.put("k", "1")
    node.kill()
    node.start()
    client.get("k")  # unlike a write, it is repeated if it still takes the lost connection
    assert client.put("k", "2").revision == 3
    assert client.status().raft_applied_index == 2


def test_failover_repeats_reads_and_reports_writes_as_unknown(
    pair: tuple[SingleNode, SingleNode],
) -> None:
    """A read can be repeated; a write that was sent may have been executed."""
    first, second = pair
    with Client([first.endpoint, second.endpoint], timeout_s=TIMEOUT_S) as client:
        assert client.status().member_id == first.member
        first.hold()
        write, read = client.submit(calls.put("k", "v")), client.submit(calls.get("k"))
        first.await_calls(3)
        first.kill()
        with pytest.raises(actd.Unavailable) as raised:
            write.result(TIMEOUT_S)
        assert raised.value.outcome_unknown
        assert read.result(TIMEOUT_S) is None
        assert client.status().member_id == second.member


def test_clients_of_stopping_node_fail_over_without_error(
    pair: tuple[SingleNode, SingleNode], monkeypatch: pytest.MonkeyPatch
) -> None:
    """No call fails when a node stops cleanly, and the order of calls is kept."""
    # Long timeouts, so that the open call is answered on a slow machine too.
    monkeypatch.setattr(_session, "DRAIN_TIMEOUT_S", TIMEOUT_S)
    first, second = pair
    first.loop.drain_ms_max = int(TIMEOUT_S * 1000)
    with Client([first.endpoint, second.endpoint], timeout_s=TIMEOUT_S) as client:
        client.put("k", "v")
        first.hold()
        open_write = client.submit(calls.put("open", "v"))
        first.await_calls(2)
        first.drain()
        wait_until(lambda: first.loop.stopping, TIMEOUT_S, "the node is stopping")
        late = [client.submit(calls.put(f"late{number}", "v")) for number in range(20)]
        first.release()
        assert open_write.result(TIMEOUT_S).revision == 3
        assert [future.result(TIMEOUT_S).revision for future in late] == list(range(2, 22))
        assert client.status().member_id == second.member


def test_node_of_other_cluster_is_skipped(pair: tuple[SingleNode, SingleNode]) -> None:
    """The client uses a node of its cluster, or raises an error if there is none."""
    first, second = pair
    first.kill()
    first.cluster = ClusterId(second.cluster + 1)
    first.start()
    with Client([first.endpoint, second.endpoint], cluster=second.cluster, timeout_s=TIMEOUT_S) as client:
        assert client.status().member_id == second.member
    with (
        Client(first.endpoint, cluster=second.cluster, timeout_s=TIMEOUT_S) as client,
        pytest.raises(actd.ProtocolFault, match="you look for cluster c1"),
    ):
        client.get("k")


def test_client_learns_endpoints_from_first_node() -> None:
    """One endpoint is sufficient to survive the loss of that node."""
    second = SingleNode("n2").start()
    first = SingleNode("n1", second.address).start()
    try:
        with Client(first.endpoint, timeout_s=TIMEOUT_S) as client:
            assert client.status().member_id == first.member
            first.kill()
            wait_until(lambda: client.status().member_id == second.member, TIMEOUT_S, "the second node answers")
    finally:
        first.close()
        second.close()


def test_write_that_was_not_started_is_retried(client: Client, node: SingleNode) -> None:
    refusals = [ErrorCode.TOO_MANY_REQUESTS, ErrorCode.NO_LEADER]
    node.on_loop(lambda: node.core.refusals.extend(refusals))
    assert client.put("k", "v").revision == 2
    assert node.core.asked == ["Put"] * 3


def test_write_with_unknown_outcome_raises_error(client: Client, node: SingleNode) -> None:
    """Reads are repeated instead."""
    node.on_loop(lambda: node.core.refusals.append(ErrorCode.LEADER_CHANGED))
    with pytest.raises(actd.Unavailable, match="etcdserver: leader changed") as raised:
        client.put("k", "v")
    assert raised.value.outcome_unknown
    node.on_loop(lambda: node.core.refusals.append(ErrorCode.LEADER_CHANGED))
    assert client.get("k") is None


def test_client_can_read_more_than_the_flow_control_window(client: Client) -> None:
    """The client reports the received bytes, so that the server sends more."""
    for number in range(8):
        client.put(f"k{number}", b"x" * 1_000_000)
    total = 0
    with client.pipeline() as pipeline:
        reads = [pipeline.get(f"k{number % 8}") for number in range(60)]
    for read in reads:
        pair = read.result()
        assert pair is not None
        total += len(pair.value)
    assert total == 60_000_000


# --- asyncio ---------------------------------------------------------------------------------------


def run(coroutine: Any) -> Any:
    return asyncio.run(asyncio.wait_for(coroutine, TIMEOUT_S))


def test_asyncio_client_has_the_same_calls(node: SingleNode) -> None:
    async def scenario() -> None:
        async with AsyncClient(node.endpoint) as client:
            assert repr(client).startswith(f"AsyncClient({node.endpoint}")
            results = await asyncio.gather(*(client.put(f"k{number:03}", str(number)) for number in range(300)))
            assert [result.revision for result in results] == list(range(2, 302))
            found = await client.get("k007")
            assert found is not None
            assert found.text == "7"
            assert (await client.get_prefix("k", limit=10)).count == 300
            assert (await client.range("k000", "k010", count_only=True)).count == 10
            done = await client.txn().if_(version("k000") == 1).then(Put("k000", "again"), Get("k001")).commit()
            assert done.succeeded
            assert (await client.delete("k000", prev_kv=True)).previous[0].value == b"again"
            assert (await client.delete_prefix("k")).deleted == 299
            await client.compact(302)
            assert (await client.status()).member_id == node.member
            assert (await client.hash_kv()).revision == (await client.status()).revision
            assert len(await client.members()) == 1
            with pytest.raises(RequestRefused, match="key is not provided"):
                await client.put("", "x")
        with pytest.raises(ClientClosed):
            await client.get("k")

    run(scenario())


def test_asyncio_calls_time_out_and_can_be_cancelled(node: SingleNode) -> None:
    """A short timeout is not delayed by a longer one."""
    node.hold()

    async def scenario() -> None:
        async with AsyncClient(node.endpoint) as client:
            slow = asyncio.ensure_future(client.put("slow", "x"))
            await asyncio.sleep(0)
            with pytest.raises(CallTimedOut):
                await client.put("k", "v", timeout_s=0.2)
            assert not slow.done()
            with pytest.raises(asyncio.TimeoutError):
                await asyncio.wait_for(client.get("k"), 0.05)
            await asyncio.to_thread(node.release)
            assert (await slow).revision == 2
            with pytest.raises(CallTimedOut):
                await client.put("k", "v", timeout_s=0.0)

    run(scenario())


def test_asyncio_client_fails_over_to_next_endpoint(pair: tuple[SingleNode, SingleNode]) -> None:
    """The status call succeeds after the first node has died."""
    first, second = pair

    async def scenario() -> None:
        async with AsyncClient([first.endpoint, second.endpoint], timeout_s=TIMEOUT_S) as client:
            assert (await client.status()).member_id == first.member
            await asyncio.to_thread(first.kill)
            assert (await client.status()).member_id == second.member

    run(scenario())


def test_asyncio_client_refuses_calls_after_fork(node: SingleNode) -> None:
    """Its event loop belongs to the parent process."""
    client = AsyncClient(node.endpoint)
    read, write = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            client.submit(calls.get("k"))
        except ClientClosed as error:
            os.write(write, str(error).encode())
        os._exit(0)
    os.waitpid(child, 0)
    assert b"one per process" in os.read(read, 200)
    os.close(read)
    os.close(write)


# --- mistakes of the caller ----------------------------------------------------------------------


def test_conditions_have_no_truth_value(client: Client) -> None:
    """Python would drop one of two conditions that `and` or `or` joins, and nobody would notice."""
    for mistake in (
        lambda: version("fence") == 1 and version("z") == 0,
        lambda: version("fence") == 1 or version("z") == 0,
        lambda: 0 < version("k") < 5,
        lambda: version("k") in (1, 2),
        lambda: not version("k"),
        lambda: bool(client.txn().then(Put("never", "committed"))),
    ):
        with pytest.raises(TypeError, match=r"no truth value: pass conditions as in if_\(a, b\)"):
            mistake()


def test_both_clients_take_host_and_port_and_return_txn_results_that_are_true_if_succeeded(node: SingleNode) -> None:
    address = node.endpoint.removeprefix("tcp://")
    with Client(address, timeout_s=TIMEOUT_S) as client:
        created = [bool(client.txn().if_(version("a") == 0).then(Put("a")).commit()) for _ in range(2)]
        assert (created, client.endpoints[0]) == ([True, False], node.endpoint)

    async def create_twice() -> list[bool]:
        async with AsyncClient(f"{address}, localhost:1", timeout_s=TIMEOUT_S) as client:
            return [bool(await client.txn().if_(version("b") == 0).then(Put("b")).commit()) for _ in range(2)]

    assert asyncio.run(create_twice()) == [True, False]


@pytest.mark.parametrize("kind", [Client, AsyncClient])
def test_invalid_endpoint_raises_at_once_and_names_the_forms(kind: Any) -> None:
    without_port = ("localhost", "tcp://localhost", "localhost:", "localhost:http", "localhost:0", "localhost:65536")
    for wrong in (
        *without_port,
        "ftp://localhost:2379",
        "http://a",
        ":2381",
        "::1:2381",
        "tcp://*:2381",
        "a b:1",
        "a:1/",
        2381,
    ):
        with pytest.raises(ValueError, match=r"is not an endpoint: write http://host:2379 .* or tcp://host:2381"):
            kind(["localhost:2381", wrong])


def test_endpoints_that_a_server_names_are_used_only_if_valid_and_of_the_same_scheme() -> None:
    is_usable = endpoint_filter(None, ["https://a:1"])
    named = ["https://b:2", "http://b:2", "tcp://b:2", "https://no port", "unixs://b:2"]
    assert list(filter(is_usable, named)) == ["https://b:2"]


def test_subclass_keeps_its_coroutines_and_with_calls_its_overrides(node: SingleNode) -> None:
    called: list[str] = []

    class Own(Client):
        async def get_in_thread(self, key: str) -> object:
            return await asyncio.to_thread(self.get, key)

        def close(self) -> None:
            called.append("close")
            super().close()

    class OwnLock(Lock):
        def release(self) -> bool:
            called.append("release")
            return super().release()

    with Own(node.endpoint, timeout_s=TIMEOUT_S) as client, OwnLock(client, "jobs"):
        assert asyncio.run(client.get_in_thread("missing")) is None
    assert called == ["release", "close"]
