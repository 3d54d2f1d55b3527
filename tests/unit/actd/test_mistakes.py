"""Mistakes of users are caught where they are made, and objects behave as Python programmers expect."""

import asyncio
import sys
from collections.abc import Callable, Iterator

import pytest
from clusters import wait_until
from zmq_node import TIMEOUT_S, SingleNode

from actd import AsyncClient, Client, CurveKeys, Delete, Get, LeaseLost, Put, value, version
from actd._methods import describe
from actd.recipes import AsyncElection, Barrier, Election, Lock, Queue, transact


@pytest.fixture(scope="module")
def client() -> Iterator[Client]:
    node = SingleNode().start()
    with Client(node.endpoint, timeout_s=TIMEOUT_S) as made:
        yield made
    node.close()


@pytest.mark.parametrize(
    ("mistake", "kind", "text"),
    [
        (lambda client: client.put("a", None), TypeError, "value must be str or bytes, not NoneType"),
        (lambda client: client.put("a", 1), TypeError, "value must be str or bytes, not int"),
        (lambda client: client.get(None), TypeError, "key must be str or bytes"),
        (lambda client: client.delete_prefix(None), TypeError, "prefix must be str or bytes"),
        (lambda client: client.lease(0.5), TypeError, "ttl_s must be an int, not float"),
        (lambda client: client.lease(0), ValueError, "ttl_s must be at least 1 second"),
        (lambda client: client.put("a", ttl_s=-1), ValueError, "ttl_s must be at least 1 second"),
        (lambda client: client.put("a", ttl_s=5, lease=7), ValueError, "cannot be combined with lease"),
        (lambda client: client.put("a", lease="7"), TypeError, "lease must be an int"),
        (lambda client: client.put("a", lease=None), TypeError, "lease must be an int"),
        (lambda client: client.put("a", lease=client.lease(5)), ValueError, "lease is not granted yet"),
        (lambda client: client.put("a", leese=3), TypeError, "leese"),
        (lambda client: client.get_prefix("a", limt=3), TypeError, "no option 'limt', only limit, "),
        (lambda client: client.get_prefix("a", order="up"), ValueError, "order must be one of 'none', "),
        (lambda client: client.get("a", revision=1 << 64), ValueError, "revision has more than 64 bits"),
        (lambda client: client.watch("a", start_revision="1"), TypeError, "start_revision must be an int"),
        (lambda client: client.watch("a", without="puts"), ValueError, "without must be one of"),
        (lambda client: client.txn().if_(True), TypeError, "if_ takes conditions"),
        (lambda client: client.txn().then([Get("a")]), TypeError, "then takes Put, .* not list"),
        (lambda client: Lock(client, "l", ttl_s=0.5), TypeError, "ttl_s must be an int"),
        (lambda client: client.get("a", timeout_s=float("nan")), ValueError, "timeout_s must be a number"),
        (lambda client: client.get("a", timeout_s="5"), TypeError, "timeout_s must be a number of seconds, not str"),
        (lambda _client: Client("a:1", timeout_s=None), TypeError, "timeout_s must be a number"),
        (lambda _client: Client("a:1", timeout_s=0), ValueError, "timeout_s must be positive"),
        (lambda _client: Put("a", None), TypeError, "value must be str or bytes"),
        (lambda _client: value("a") == 1, TypeError, "the value to compare with must be str or bytes"),
        (lambda _client: version("a") == "1", TypeError, "the version to compare with must be an int"),
        (lambda _client: Client("tcp://a:1,http://a:2"), ValueError, "either ZeroMQ .* or gRPC"),
        (lambda _client: Client("http://a:1", curve=CurveKeys(*[b"0" * 40] * 3)), ValueError, "curve is for ZeroMQ"),
    ],
)
def test_wrong_argument_is_named(mistake: Callable[[Client], object], kind: type[Exception], text: str) -> None:
    with Client("unused:1") as client, pytest.raises(kind, match=text):
        mistake(client)


def test_missing_extra_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "actd._grpc", raising=False)
    monkeypatch.setitem(sys.modules, "grpc", None)
    with pytest.raises(ImportError, match=r"pip install grpcio"):
        Client("http://127.0.0.1:2379")


def test_put_takes_a_lease_or_a_ttl(client: Client) -> None:
    with client.lease(60) as lease, client.pipeline() as pipeline:
        client.put("leased", lease=lease)
        assert client.get("leased").lease == lease.id
        put = pipeline.put("with ttl", "v", ttl_s=77, timeout_s=float("inf"))
    with pytest.raises(LeaseLost):
        lease.check()
    pair = client.get("with ttl")
    assert (pair.value, pair.mod_revision) == (b"v", put.result().revision)
    assert client.lease_keep_alive(pair.lease).ttl_s == 77


def test_put_with_a_ttl_keeps_its_place_in_a_pipeline(client: Client) -> None:
    with client.pipeline() as pipeline:
        pipeline.put("order", "reserved", ttl_s=77)
        pipeline.put("order", "paid")
    assert (client.get("order").text, client.get("order").lease) == ("paid", 0)


def test_json_is_the_parsed_value(client: Client) -> None:
    with client.watch("json") as watch:
        client.put("json", "[1]")
        assert client.get("json").json() == next(watch).json() == [1]
        client.delete("json")
        assert next(watch).json() is None
    client.put("json", "no")
    with pytest.raises(ValueError, match="the value of json is not JSON"):
        client.get("json").json()


def test_cache_is_a_mapping(client: Client) -> None:
    client.put("map/b", "2")
    client.put("map/a", "1")
    with client.cache("map/") as cache:
        assert dict(cache) == dict(cache.items()) == cache.snapshot() == cache
        assert list(cache) == [b"map/a", b"map/b"]
        assert [pair.text for pair in cache.values()] == ["1", "2"]
        assert (cache.get("map/c", 0), 0 in cache, "map/a" in cache) == (0, False, True)

        first, _ = cache.keys()
        client.delete("map/a")
        wait_until(lambda: "map/a" not in cache, TIMEOUT_S)
        with pytest.raises(KeyError):
            cache[first]


def test_repr_shows_subject_and_state(client: Client) -> None:
    with Lock(client, "jobs") as lock, client.watch("k") as watch, client.cache("none/") as cache:
        assert repr(lock) == f"Lock('jobs'; held, token {lock.token})"
        assert repr(watch) == "Watch('k'; open)"
        assert repr(cache) == f"Cache(prefix 'none/', 0 keys at revision {cache.revision}; open)"
    with client.watch_prefix("") as everything:
        pass
    shown = [repr(each) for each in (lock, everything, Election(client, "e"), Barrier(client, "b"), Queue(client, "q"))]
    assert shown == [
        *("Lock('jobs'; not held)", "Watch(prefix ''; closed)", "Election('e'; not held)"),
        *("Barrier('b')", "Queue('q')"),
    ]


def test_election_campaigns_and_resigns_in_a_with_block(client: Client) -> None:
    async def lead() -> bytes:
        async with AsyncClient(client.endpoints) as own, AsyncElection(own, "with", "second") as election:
            return (await election.leader()).value

    with Election(client, "with", "first") as election:
        assert election.leader().value == b"first"
    assert asyncio.run(lead()) == b"second"
    assert election.leader() is None


def test_stop_iteration_of_a_transaction_reaches_its_caller(client: Client) -> None:
    with pytest.raises(StopIteration):
        transact(client, lambda memory: (memory.put("stopped", "v"), next(iter(()))))
    assert client.get("stopped") is None


def test_bare_address_at_etcds_port_speaks_grpc() -> None:
    assert Client("a:2379,b:22379").endpoints == ("http://a:2379", "http://b:22379")
    assert Client("a:2381").endpoints == ("tcp://a:2381",)


def test_denied_txn_is_described_by_its_keys_without_values() -> None:
    call = Client("a:2381").txn().if_(version("a") == 0).then(Put("b", "secret"), Get("a")).else_(Delete("c")).call()
    assert describe(call.method, call.body) == "Txn 'a' 'b' 'c'"
