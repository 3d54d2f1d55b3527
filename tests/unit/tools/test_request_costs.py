"""The search for expensive requests: it climbs, its requests can be replayed, and it sees what they do to a node."""

import json
import os
import signal
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from testing.fuzz.cost_search import WAYS, Builder, CostSearch
from testing.launcher.cluster import ActdCluster
from tools import request_costs
from tools.request_costs import Node, cost_of


@pytest.mark.parametrize("way", WAYS)
def test_printed_recipe_builds_the_same_request(way: str) -> None:
    for seed in range(5):
        builder = Builder({"way": way, "bytes": 3000, "name": "ranges"}, "token", Random(seed))
        request = builder.build()
        assert Builder(json.loads(json.dumps(builder.recipe)), "token").build() == request


def test_each_method_has_a_request() -> None:
    first = Builder({})
    first.build()
    for method in dict.fromkeys(first.options["method"]):
        assert Builder({"way": "grpc", "method": method, "bytes": 3000}, "", Random(1)).build().pieces


def test_search_climbs_to_a_request_that_chance_would_not_find(monkeypatch: pytest.MonkeyPatch) -> None:
    """One random request in 16,384 has all seven flags of the v2 API."""
    for way in set(WAYS) - {"v2"}:
        monkeypatch.delitem(WAYS, way)
    search = CostSearch(Random(1))
    for _ in range(300):
        builder, _ = search.propose("")
        search.note(builder, 0, {"flags": sum("=" in name for name in builder.recipe)})
    assert search.records["v2", "flags"][0] == 7


@pytest.mark.long
@pytest.mark.processes
def test_requests_reach_the_prepared_store_and_failures_are_seen(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    keys = "etcd_debugging_mvcc_keys_total"
    with closing(ActdCluster(tmp_path, 1)) as cluster:
        node = Node(cluster)
        prepared = node.metric(keys)
        for way in ("grpc", "zmq", "json"):
            cost = cost_of(node, Builder({"way": way, "method": "KV/DeleteRange"}, node.token).build(), 60)
            assert node.metric(keys) < prepared
            node.tidy(cost)
            assert node.metric(keys) == prepared

        large = Builder({"method": "KV/Range", "key": "large"}, node.token).build()
        monkeypatch.setattr(request_costs, "MEMORY_MB_MAX", 1)
        assert "too much memory" in cost_of(node, large, 60).outcome

        observe = request_costs.observe
        monkeypatch.setattr(
            request_costs, "observe", lambda *each: os.kill(node.pids[1], signal.SIGKILL) or observe(*each)
        )
        monkeypatch.setattr(request_costs, "MEMORY_MB_MAX", 512)
        assert cost_of(node, large, 60).outcome == "a process has ended"
