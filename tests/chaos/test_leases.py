"""Leases of the ZeroMQ client on real nodes: keep-alive, loss, and metrics."""

import asyncio
import time
import urllib.request
from collections.abc import Callable

import pytest
from clusters import SHORT_TTL_S, Cluster, wait_until

from actd import AsyncClient, LeaseLost, RequestRefused

MakeCluster = Callable[..., Cluster]
pytestmark = [pytest.mark.processes, pytest.mark.slow]


@pytest.mark.long
def test_lease_survives_death_of_the_leader(make_cluster: MakeCluster) -> None:
    """The key exists for longer than the TTL while the leader's node is killed; it disappears after the revocation."""
    cluster = make_cluster()
    cluster.start_separately()
    with cluster.client(timeout_s=30) as client:
        with client.lease(2 * SHORT_TTL_S) as lease:  # an election can take longer on a busy machine
            client.put("held", "1", lease=lease.id)
            began = time.monotonic()
            cluster.kill_node(cluster.await_leader())
            wait_until(
                lambda: time.monotonic() - began > 1.1 * lease.ttl_s or lease.lost.is_set(),
                60,
                "the lease outlives its TTL",
            )
            assert not lease.lost.is_set()
            lease.check()
            held = client.get("held")
            assert held is not None
            assert held.lease == lease.id
            assert client.leases() == (lease.id,)
        # A change of leaders can make the revocation fail; then the lease expires after its TTL.
        wait_until(lambda: client.get("held") is None, 30, "the key is gone")
        assert client.lease_time_to_live(lease.id).ttl_s == -1


def test_lease_is_lost_without_a_cluster(make_cluster: MakeCluster) -> None:
    """The client reports the loss after the TTL, without a response from a server; closing the lease does not block."""
    cluster = make_cluster(1)
    cluster.start()
    with cluster.client(timeout_s=5) as client, client.lease(SHORT_TTL_S) as lease:
        began = time.monotonic()
        cluster.kill_everything()
        assert lease.lost.wait(60)
        assert time.monotonic() - began > 1


def test_lease_revoked_by_another_client_is_lost(shared_cluster: Cluster) -> None:
    """`lost` is set at the next keep-alive, before the TTL is over; closing the lease raises no exception."""
    with shared_cluster.client() as client, client.lease(30) as lease:
        client.lease_revoke(lease.id)
        assert lease.lost.wait(60)
        with pytest.raises(LeaseLost):
            lease.check()
        with pytest.raises(RequestRefused, match="requested lease not found"):
            client.put("x", lease=lease.id)


def test_asyncio_lease_is_kept_alive_and_revoked(shared_cluster: Cluster) -> None:
    async def hold() -> None:
        async with AsyncClient([shared_cluster.zmq(name) for name in ("n1", "n2", "n3")]) as client:
            async with client.lease(SHORT_TTL_S) as lease:
                await client.put("held", "1", lease=lease.id)
                left = await client.lease_time_to_live(lease.id, keys=True)
                assert (left.granted_ttl_s, left.keys) == (SHORT_TTL_S, (b"held",))
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(lease.lost.wait(), 1.2 * SHORT_TTL_S)
                assert await client.get("held") is not None
            assert await client.get("held") is None
            async with client.lease(5) as lease:
                await client.lease_revoke(lease.id)
                await asyncio.wait_for(lease.lost.wait(), 30)

    asyncio.run(hold())


def test_lease_metrics_count_grants_renewals_revocations_and_expirations(shared_cluster: Cluster) -> None:
    """The counters have etcd's names."""

    def lease_metrics() -> dict[str, float]:
        found: dict[str, float] = {}
        for name in ("n1", "n2", "n3"):
            with urllib.request.urlopen(f"http://{shared_cluster.client_address(name)}/metrics", timeout=20) as page:
                for line in page.read().decode().splitlines():
                    if line.startswith(("etcd_debugging_lease", "etcd_debugging_server_lease")):
                        key, _, value = line.rpartition(" ")
                        found[key] = max(found.get(key, 0), float(value))
        return found

    with shared_cluster.client() as client:
        before = lease_metrics()
        short = client.lease_grant(SHORT_TTL_S).lease
        client.lease_revoke(client.lease_grant(1000).lease)
        assert client.lease_keep_alive(short).ttl_s == SHORT_TTL_S
        wait_until(lambda: client.lease_time_to_live(short).ttl_s == -1, 30, "the lease expires")
    wanted = {"lease_granted": 2, "lease_revoked": 2, "lease_renewed": 1, "server_lease_expired": 1}

    def counted() -> bool:
        now = lease_metrics()
        return all(
            now[f"etcd_debugging_{name}_total"] - before[f"etcd_debugging_{name}_total"] >= many
            for name, many in wanted.items()
        )

    wait_until(counted, 30, "the metrics page has the new values")
    assert lease_metrics()["etcd_debugging_lease_ttl_total_count"] >= 2
