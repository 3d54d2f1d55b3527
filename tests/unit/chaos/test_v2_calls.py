"""Calls of the v2 API in histories of chaos runs: the txns in their place, and the checks of mixed histories."""

import json
from collections.abc import Callable
from random import Random
from urllib.parse import urlencode

import pytest
from histories import MadeUpHistory

from actors.gateway.apis.v2.parameters import parse_v2_request
from protocol.v2 import V2Command, V2Read
from testing.chaos.clients.requests import delete, get, put
from testing.chaos.clients.v2_calls import (
    V2Answer,
    V2Call,
    as_txn,
    v2_create,
    v2_delete,
    v2_get,
    v2_set,
    v2_swap,
)
from testing.chaos.verdict.linearizability_checks import linearizability
from testing.chaos.verdict.revision_checks import RevisionChecker
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.power_cut_disk import SimDisk
from testing.simulator.storage.store_driver import StoreDriver

CALLS: list[Callable[[str, str], V2Call]] = [
    lambda key, _value: v2_get(key),
    v2_set,
    v2_create,
    lambda key, value: v2_swap(key, str(int(value) - 1), value),
    lambda key, _value: v2_delete(key),
]


def answer_of(driver: StoreDriver, call: V2Call) -> V2Answer:
    parameters = urlencode(call.parameters).encode()
    content = parse_v2_request(call.method, call.key.encode(), parameters, b"", 0).content
    assert isinstance(content, V2Command | V2Read), "no call waits"
    response = driver.v2(content) if isinstance(content, V2Command) else driver.v2_read(content)
    return V2Answer(response.http_status, response.etcd_index, json.loads(response.text))


def history_of(calls: int, falsify: Callable[[V2Answer], V2Answer] = lambda answer: answer) -> MadeUpHistory:
    """Return a history of random calls of both APIs; `falsify` changes the response to the last one, a v2 read."""
    rng = Random(1)
    disk = SimDisk(rng)
    driver = StoreDriver(lambda: SimEngine(disk, "store"))
    made = MadeUpHistory("v2")
    for number in range(calls):
        key, value = f"/shared/{rng.randrange(3)}", str(number)
        if rng.random() < 0.3:
            request = rng.choice((put(key, value), delete(key)))
            made.call(request, driver.one(request).response)
        elif rng.random() < 0.1:
            made.call(get(key), driver.range(key.encode()).response)
        else:
            call = rng.choice(CALLS)(key, value)
            made.call(*as_txn(call, answer_of(driver, call)))
    call = v2_get("/shared/0")
    made.call(put("/shared/0", "old"), driver.put(b"/shared/0", b"old").response)
    made.call(put("/shared/0", "new"), driver.put(b"/shared/0", b"new").response)
    made.call(*as_txn(call, falsify(answer_of(driver, call))))
    return made


def test_mixed_history_is_linearizable() -> None:
    """The txns have the responses that v3 would give."""
    made = history_of(300)
    assert linearizability(made.history).passed
    assert RevisionChecker(made.records).check() == []


def with_node(answer: V2Answer, **fields: object) -> V2Answer:
    return answer._replace(body={"node": answer.body["node"] | fields})


@pytest.mark.parametrize(
    "falsify",
    [
        lambda answer: with_node(answer, value="old"),
        lambda answer: with_node(answer, modifiedIndex=answer.etcd_index - 1000),
        lambda answer: with_node(answer, value="old", modifiedIndex=answer.etcd_index - 1000)._replace(
            etcd_index=answer.etcd_index - 1000
        ),
        lambda answer: answer._replace(status=404, body={}),
    ],
    ids=["old value", "old index", "old state", "no key"],
)
def test_wrong_response_is_not_linearizable(falsify: Callable[[V2Answer], V2Answer]) -> None:
    """A v2 read that misses the last write of a v3 client is found."""
    assert not linearizability(history_of(10, falsify).history).passed
