"""The gateway answers a repeated v2 GET from memory, and never shows less than the member has shown."""

import http.client
import json
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest
from clusters import START_S, Cluster, put_until_acknowledged, wait_until

pytestmark = [pytest.mark.processes, pytest.mark.slow]
REPEATS = 5
"""After a change, the second GET is cached at the latest."""


class V2Client:
    """One HTTP/1.1 connection."""

    def __init__(self, address: str) -> None:
        self._connection = http.client.HTTPConnection(address, timeout=START_S)

    def close(self) -> None:
        """Close the connection."""
        self._connection.close()

    def text(self, path: str, method: str = "GET") -> bytes:
        """Return the body of a response."""
        self._connection.request(method, path)
        return self._connection.getresponse().read()

    def send(self, path: str, method: str = "GET") -> Any:
        """Return the JSON of a response."""
        return json.loads(self.text(path, method))

    def repeated(self, key: str) -> Any:
        """Read a key until its response is cached; return the last node, or the error code."""
        response = [self.send(f"/v2/keys{key}") for _ in range(REPEATS)][-1]
        return response.get("node") or response["errorCode"]

    def reads_of_applier(self) -> float:
        """Return the number of reads that have reached the applier."""
        lines = self.text("/metrics").splitlines()
        return next(float(line.split()[1]) for line in lines if line.startswith(b"etcd_mvcc_range_total "))


@pytest.fixture
def v2(cluster: Cluster) -> Iterator[V2Client]:
    """A client of n1, whose store has the key `/a`."""
    with cluster.client("n1") as client:
        put_until_acknowledged(client, "/a", "first")
    with closing(V2Client(cluster.client_address("n1"))) as made:
        yield made


def test_repeated_get_is_counted_but_does_not_reach_the_applier(v2: V2Client) -> None:
    """The same holds for a key that does not exist."""
    before = v2.reads_of_applier()
    for _ in range(40):
        assert (v2.repeated("/a")["value"], v2.repeated("/none")) == ("first", 100)
    assert v2.reads_of_applier() - before < 40
    stats = v2.send("/v2/stats/store")
    assert (stats["getsSuccess"], stats["getsFail"]) == (40 * REPEATS, 40 * REPEATS)


def test_get_shows_each_write_that_the_member_has_acknowledged_or_reported(cluster: Cluster, v2: V2Client) -> None:
    """A plain put is acknowledged before it is applied; a put at another member sends this gateway no response."""
    with cluster.client("n1") as here, cluster.client("n2") as there:
        for number in range(30):
            v2.repeated("/a")
            put_until_acknowledged(here, "/a", f"here {number}")
            assert v2.send("/v2/keys/a")["node"]["value"] == f"here {number}"
            index = v2.repeated("/a")["modifiedIndex"]
            put_until_acknowledged(there, "/a", f"there {number}")
            event = v2.send(f"/v2/keys/a?wait=true&waitIndex={index + 1}")
            assert v2.send("/v2/keys/a")["node"]["modifiedIndex"] >= event["node"]["modifiedIndex"]


def test_get_shows_later_writes_after_a_restart_of_the_applier(cluster: Cluster, v2: V2Client) -> None:
    """The new applier does not know that the gateway has cached responses."""
    v2.repeated("/a")
    cluster.kill("applier", "n1")
    with cluster.client("n2") as there:
        put_until_acknowledged(there, "/a", "second")
    wait_until(lambda: v2.send("/v2/keys/a").get("node", {}).get("value") == "second", START_S, "the new value")


def test_get_is_refused_when_authentication_is_enabled(cluster: Cluster, v2: V2Client) -> None:
    """The role `guest` has no rights."""
    v2.repeated("/a")
    with cluster.client("n1") as client:
        client.auth.user_add("root", "secret")
        client.auth.role_add("root")
        client.auth.user_grant_role("root", "root")
        client.auth.enable()
    assert v2.repeated("/a") == 110
