"""A node joins a running cluster whose members use TLS with self-signed certificates."""

import urllib.request
from pathlib import Path

import pytest
from clusters import put_until_acknowledged, running
from test_membership import GrowingCluster

pytestmark = [pytest.mark.processes, pytest.mark.slow]


class TlsCluster(GrowingCluster):
    """One member with `auto_tls`, and the nodes that join it."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, node_lines=["[nodes.peer_transport_security]", "auto_tls = true"])

    @property
    def peer_urls(self) -> dict[str, str]:
        return {name: url.replace("http:", "https:") for name, url in super().peer_urls.items()}


def test_node_joins_over_tls(tmp_path: Path) -> None:
    """Each node creates its certificate before its first connection."""
    growing = TlsCluster(tmp_path)
    with running(growing.first) as cluster:
        cluster.start()
        with cluster.client() as client:
            client.put("before", "n2 joined")
        growing.add("n2")
        growing.join("n2")
        growing.await_voter("n2")
        with cluster.client("n2") as client:
            put_until_acknowledged(client, "through", "n2")
            found = client.get("before")
            assert found is not None
            assert {url for member in client.members() for url in member.peer_urls} == set(growing.peer_urls.values())
        with urllib.request.urlopen(f"http://{cluster.client_address('n1')}/metrics", timeout=30) as page:
            failures = [line for line in page if line.startswith(b"actd_peer_tls_failures_total{")]
        # n1 can call n2 while that is still starting, and find it gone.
        assert [line for line in failures if b'reason="gone"' not in line] == []
