"""Clients that stay at one member, and the trace of Raft that they can read there."""

import asyncio
from collections.abc import Iterator

import pytest
from clusters import wait_until
from zmq_node import TIMEOUT_S, SingleNode

from actd import AsyncClient, CallTimedOut, Client
from actors.runtime.actor import Source
from protocol.documents.raft import TRACE, RaftReport
from protocol.messages.gateway_raft import RaftTraced


@pytest.fixture
def nodes() -> Iterator[tuple[SingleNode, SingleNode]]:
    """Return two nodes, the first of which names the other one."""
    second = SingleNode("n2").start()
    first = SingleNode("n1", second.address).start()
    yield first, second
    first.close()
    second.close()


def test_client_at_one_member_uses_no_other(nodes: tuple[SingleNode, SingleNode]) -> None:
    first, second = nodes
    with Client(first.endpoint, timeout_s=TIMEOUT_S, cluster=first.cluster) as client, client.at(first.endpoint) as own:
        assert client.get("k") is None
        assert own.get("k") is None
        assert set(client.endpoints) > {first.endpoint, second.endpoint}
        assert own.endpoints == (first.endpoint,)
        first.kill()
        assert client.get("k") is None
        with pytest.raises(CallTimedOut):
            own.get("k", timeout_s=0.2)


def test_trace_continues_when_the_member_is_back(nodes: tuple[SingleNode, SingleNode]) -> None:
    """Each item is one report of this member. No leader is necessary."""
    node = nodes[0]

    def report() -> None:
        """Let raft make a report as soon as somebody watches."""

        def watched() -> bool:
            return len(node.core.streams) == 1

        wait_until(watched, TIMEOUT_S, "the stream is open")
        traced = RaftTraced(report=b'{"member":"%d"}' % node.life)
        node.on_loop(lambda: node.core.handle(traced, Source("raft"), node.loop.dispatcher.now_ms()))

    async def read() -> list[RaftReport]:
        async with AsyncClient(node.endpoint, discover=False) as client, client.documents(TRACE) as trace:
            await asyncio.to_thread(report)
            found = [await anext(trace)]
            await asyncio.to_thread(node.kill)
            await asyncio.to_thread(node.start)
            await asyncio.to_thread(report)
            return [*found, await asyncio.wait_for(anext(trace), TIMEOUT_S)]

    assert asyncio.run(read()) == [RaftReport(member="1"), RaftReport(member="2")]
