"""The cache of responses to v2 GETs: its limit, and the events that empty it."""

import pytest
from core_parts import applied, lead, make_core, tell

from actors.gateway.http.v2.v2_get_cache import CACHE_BYTES_MAX, V2GetCache
from actors.runtime.actor_metrics import ActorMetrics
from actors.runtime.effects import Send
from protocol.message import Message
from protocol.messages.actor_lifecycle import ActorStarted
from protocol.messages.applier_gateway import V2ReadsOutdated
from protocol.messages.gateway_raft import ServingClientsChanged
from protocol.types import Incarnation, Millis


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
