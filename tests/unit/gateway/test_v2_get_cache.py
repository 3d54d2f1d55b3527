"""The cache of responses to v2 GETs: its limit, and the events that empty it."""

from contextlib import closing
from typing import Any

import pytest
from core_parts import applied, lead, make_core, tell

from actors.gateway.grpc.grpc_connection import GrpcServerState
from actors.gateway.grpc.health_service import HealthService
from actors.gateway.http.cors_and_allowed_hosts import AccessRules
from actors.gateway.http.v2.v2_credentials_and_calls import V2Calls
from actors.gateway.http.v2.v2_get_cache import CACHE_BYTES_MAX, V2GetCache
from actors.gateway.http.v2.v2_keys_fast_path import V2DirectApi
from actors.gateway.http1.http1_messages import Http1Request
from actors.gateway.sharing.holder import Holder
from actors.runtime.actor_metrics import ActorMetrics
from actors.runtime.effects import Send
from config.cluster_settings import LimitsConfig
from protocol.message import Message
from protocol.messages.actor_lifecycle import ActorStarted
from protocol.messages.applier_gateway import V2ReadsOutdated
from protocol.messages.gateway_raft import ServingClientsChanged
from protocol.types import Incarnation, Millis
from testing.fuzz.lone_gateway import CLUSTER, LoneGateway


@pytest.mark.parametrize(
    "message", [V2ReadsOutdated(), applied(99, index=8), ActorStarted(actor="applier", incarnation=Incarnation(9))]
)
def test_change_of_the_store_drops_cached_and_open_reads(message: Message) -> None:
    """The answer to an open read can be older than the change, although it is delivered after it."""
    core = make_core()
    lead(core, 3)
    cache = core.v2_get_cache
    generation = cache.generation
    cache.add(b"cached", b"response", "reads", generation)
    assert cache.get(b"cached") == b"response"
    tell(core, "applier", message)
    cache.add(b"open", b"response", "reads", generation)
    assert (cache.get(b"cached"), cache.get(b"open")) == (None, None)


def test_cached_read_tells_raft_that_this_member_serves_clients() -> None:
    """Otherwise the leader would send the next change late, to a follower whose clients poll for it."""
    core = make_core()
    lead(core, 3)
    core.v2_get_cache.add(b"request", b"response", "reads", core.v2_get_cache.generation)
    notice = Send("raft", ServingClientsChanged())
    assert notice not in core.end_turn(Millis(10_000))
    core.v2_get_cache.get(b"request")
    assert notice in core.end_turn(Millis(20_000))


def test_memory_is_limited() -> None:
    """A client can send any number of different requests."""
    cache = V2GetCache(ActorMetrics(), is_enabled=True)
    requests = [b"%d" % number for number in range(1000)]
    for request in requests:
        cache.add(request, bytes(60_000), "reads", cache.generation)
    assert 0 < sum(len(cache.get(request) or b"") for request in requests) <= CACHE_BYTES_MAX


@pytest.mark.sources
@pytest.mark.parametrize(
    ("change", "is_cached"),
    [
        ({}, True),
        ({"must_authorize": True}, False),
        ({"host": b"other"}, False),
        ({"method": b"HEAD"}, False),
        ({"keep_alive": False}, False),
        ({"target": b"/v2/keys/a?quorum=true"}, False),
        ({"target": b"/v2/keys/expiring"}, False),
    ],
)
def test_only_responses_for_all_clients_are_cached(change: dict[str, Any], is_cached: bool) -> None:
    """The request arrives with TLS and a certificate. A client without either could send the same bytes."""
    usual = {"must_authorize": False, "host": b"a", "method": b"GET", "keep_alive": True, "target": b"/v2/keys/a"}
    case: dict[str, Any] = usual | change
    lone = LoneGateway()
    shared = GrpcServerState(lone.gateway, {}, LimitsConfig(), HealthService())
    calls = V2Calls(shared, lambda: case["must_authorize"])
    api = V2DirectApi(calls, CLUSTER, AccessRules((), ("a",)), lone.core.v2_get_cache)
    statuses: list[int] = []

    def send(method: bytes, target: bytes, received: bytes) -> None:
        request = Http1Request(method, target, "1.1", [(b"host", case["host"])], case["keep_alive"])
        request.received = received
        assert api.begin(
            request, True, Holder(common_name="alice"), lambda status, _fields, _body: statuses.append(status)
        )
        lone.turn()

    with closing(lone.loop):
        send(b"PUT", b"/v2/keys/a?value=1", b"")
        send(b"PUT", b"/v2/keys/expiring?ttl=100", b"")
        send(case["method"], case["target"], b"request")
    assert statuses == [201, 201, 200]
    assert (api.cached_response(b"request") is not None) == is_cached
