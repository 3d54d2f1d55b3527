"""Fixtures that pytest finds wherever `actd-server` is installed. They import nothing before a test asks for them.

Each test gets servers of its own. `ACTD_ENDPOINTS` names them during the test, so a `Client()` without arguments in the
code under test reaches them, and one that was made earlier fails the test. The report of a failed test shows the end
of their logs.
"""

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Final

import pytest

if TYPE_CHECKING:
    from actd import Client
    from actd_server.testing import Cluster, Node

REPORTED_LOG_LINES: Final = 30
ETCDCTL_VARIABLES: Final = ("ENDPOINTS", "CACERT", "CERT", "KEY", "USER", "PASSWORD")


@pytest.fixture
def _actd_isolation(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Keep the test away from the cluster that the user's shell names."""
    from actd._base_client import default_endpoints

    for driver, endpoints in list(default_endpoints.items()):
        if not driver.closed:
            remedy = "make it inside the test, not at an import, or give it its endpoints"
            pytest.fail(f"a Client() from before this test would speak to {endpoints[0]}; {remedy}", pytrace=False)
    for name in ETCDCTL_VARIABLES:
        monkeypatch.delenv(f"ETCDCTL_{name}", raising=False)
    yield
    default_endpoints.clear()  # their servers are gone


@pytest.fixture
def actd_node(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, _actd_isolation: None) -> Iterator[Node]:
    """A running node of actd with an empty store."""
    from actd_server.testing import temporary_node

    with temporary_node() as node:
        monkeypatch.setenv("ACTD_ENDPOINTS", node.endpoint)
        yield node
        _report_logs(request, [node])


@pytest.fixture
def actd_client(actd_node: Node) -> Iterator[Client]:
    """A client of `actd_node`."""
    with actd_node.client() as client:
        yield client


@pytest.fixture
def actd_cluster(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, _actd_isolation: None
) -> Iterator[Cluster]:
    """Three nodes of actd with a leader, which can be killed, restarted, paused and cut off."""
    from actd_server.testing import temporary_cluster

    with temporary_cluster() as cluster:
        monkeypatch.setenv("ACTD_ENDPOINTS", ",".join(cluster.endpoints))
        yield cluster
        _report_logs(request, cluster.nodes)


def _report_logs(request: pytest.FixtureRequest, nodes: Sequence[Node]) -> None:
    for node in nodes:
        end = node.log.splitlines()[-REPORTED_LOG_LINES:]
        request.node.add_report_section("teardown", f"log of actd {node.name}", "\n".join(end))
