"""The Raft view: reports of several members in one stream, and what its page makes of them."""

import asyncio
import json
import subprocess
from collections.abc import Iterator

import pytest
from clusters import ROOT, wait_until
from zmq_node import TIMEOUT_S, SingleNode

from actd import AsyncClient
from actors.runtime.actor import Source
from dashboard.raft.reports import reports_of_members
from protocol.messages.gateway_raft import RaftTraced


@pytest.fixture
def nodes() -> Iterator[list[SingleNode]]:
    """Return two nodes without consensus."""
    made = [SingleNode("n1").start(), SingleNode("n2").start()]
    yield made
    for node in made:
        node.close()


def test_reports_of_all_members_come_in_one_stream(nodes: list[SingleNode]) -> None:
    def report(node: SingleNode) -> None:
        wait_until(lambda: len(node.core.streams) == 1, TIMEOUT_S, "the dashboard watches")
        traced = RaftTraced(report=b'{"member":"%s"}' % node.name.encode())
        node.on_loop(lambda: node.core.handle(traced, Source("raft"), node.loop.dispatcher.now_ms()))

    async def read() -> list[str]:
        clients = [AsyncClient(node.endpoint, discover=False) for node in nodes]
        reports = reports_of_members(clients)
        first = asyncio.create_task(anext(reports))
        await asyncio.gather(*(asyncio.to_thread(report, node) for node in nodes))
        found = [(await first)["member"], (await anext(reports))["member"]]
        await reports.aclose()
        for node in nodes:
            await asyncio.to_thread(wait_until, lambda node=node: not len(node.core.streams), TIMEOUT_S, "it has ended")
        for client in clients:
            await client.close()
        return found

    assert sorted(asyncio.run(read())) == ["n1", "n2"]


def state(at: int, member: str, role: str, term: int) -> dict[str, object]:
    members = [{"id": name, "name": f"n{name}", "votes": True} for name in "123"]
    return {"type": "state", "at": at, "member": member, "role": role, "term": term, "members": members}


def event(at: int, member: str, name: str, **fields: object) -> dict[str, object]:
    return {"type": "event", "at": at, "member": member, "event": name, "fields": fields}


@pytest.mark.slow
@pytest.mark.needs("node")
def test_page_says_why_each_leader_was_lost() -> None:
    """The reason of an election is in the events of several members."""
    records = [
        state(0, "1", "leader", 1),
        event(1, "1", "leader_elected", term=1, votes="1 2"),
        event(5000, "3", "leader_lost", term=1, leader="1", silent_ms=1500),
        event(5010, "2", "leader_lost", term=1, leader="1", silent_ms=1510),
        event(5020, "2", "election_started", term=2, pre_vote=False),
        event(5030, "2", "leader_elected", term=2, votes="2 3"),
        event(9000, "2", "transfer_started", term=2, target="3"),
        event(9005, "3", "leader_elected", term=3, votes="2 3"),
    ]
    script = f"""
        import {{ Cluster }} from "{ROOT}/dashboard/static/raft/cluster_state.js";
        import {{ historyOf }} from "{ROOT}/dashboard/static/raft/elections.js";
        const cluster = new Cluster();
        for (const record of {json.dumps(records)}) cluster.apply(record);
        const history = historyOf(cluster).map((one) => [one.winner, one.loss?.kind, one.loss?.by, one.gapMs]);
        console.log(JSON.stringify(history));
    """
    command = ["node", "--input-type=module", "--eval", script]
    printed = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    assert json.loads(printed) == [["3", "transfer", None, 5], ["2", "silent", "2", 1530], ["1", None, None, None]]


@pytest.mark.needs("node")
def test_election_after_long_outage_names_the_previous_leader() -> None:
    """Only the first term has no leader before it."""
    records = [
        state(0, "1", "leader", 1),
        event(1, "1", "leader_elected", term=1, votes="1 2"),
        event(5000, "1", "leader_stepped_down", term=1, reason="no quorum"),
        event(90_000, "2", "leader_elected", term=2, votes="1 2"),
        event(200_000, "3", "leader_elected", term=3, votes="2 3"),
    ]
    script = f"""
        import {{ Cluster }} from "{ROOT}/dashboard/static/raft/cluster_state.js";
        import {{ historyOf, reasonOf }} from "{ROOT}/dashboard/static/raft/elections.js";
        const cluster = new Cluster();
        for (const record of {json.dumps(records)}) cluster.apply(record);
        for (const one of historyOf(cluster)) console.log(reasonOf(cluster, one));
    """
    command = ["node", "--input-type=module", "--eval", script]
    assert subprocess.run(command, check=True, capture_output=True, text=True).stdout.splitlines() == [
        "n2 was the leader in term 2.",
        "n1 stepped down: no quorum.",
        "There was no leader before.",
    ]
