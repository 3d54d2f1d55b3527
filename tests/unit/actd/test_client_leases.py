"""The times of keep-alives, and the detection of lost leases."""

import asyncio
from typing import Any

import pytest

from actd import AsyncClient, LeaseResult, calls, leases
from actd.errors import Unavailable
from actd.leases import KeepAlivePlan
from protocol.protobuf import rpc_pb2 as rpc


def test_keep_alive_is_due_after_a_third_of_the_ttl() -> None:
    """The time counts from the sending of the previous keep-alive."""
    plan = KeepAlivePlan(9, sent_at=100.0)
    assert (plan.next_keep_alive_at, plan.expires_at) == (103.0, 109.0)
    plan.extended(9, sent_at=103.0)
    assert (plan.next_keep_alive_at, plan.expires_at, plan.lost) == (106.0, 112.0, False)


def test_ttl_of_zero_marks_lease_as_lost() -> None:
    """The server reports a lease that does not exist with a TTL of 0."""
    plan = KeepAlivePlan(9, sent_at=0.0)
    plan.extended(0, sent_at=3.0)
    assert plan.lost


def test_failed_keep_alives_are_retried_until_expiry() -> None:
    """There are 5 to 12 attempts."""
    plan = KeepAlivePlan(9, sent_at=0.0)
    asked = []
    now = plan.next_keep_alive_at
    while not plan.lost:
        assert 0 < plan.remaining_s(now) <= 9
        plan.failed(now)
        asked.append(now)
        now = plan.next_keep_alive_at
    assert 5 <= len(asked) <= 12
    assert 9 <= asked[-1] < 10


def test_lease_survives_failed_keep_alive_and_is_not_revoked_once_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    """After the grant the responses are a TTL, an error, a TTL and 0."""
    monkeypatch.setattr(leases, "KEEP_ALIVES_PER_TTL", 10**6)
    responses: list[int | Exception] = [600, 600, Unavailable("not now"), 600, 0]
    sent = []

    async def answer(call: calls.Call[Any]) -> LeaseResult:
        sent.append(call.method)
        response = responses.pop(0)
        if isinstance(response, Exception):
            raise response
        return LeaseResult(revision=1, lease=7, ttl_s=response)

    async def hold() -> None:
        client = AsyncClient("unused:1")
        monkeypatch.setattr(client._driver, "call", answer)
        async with client.lease(600) as lease:
            await lease.lost.wait()

    asyncio.run(asyncio.wait_for(hold(), 20))
    assert sent == [calls.lease_grant(600).method] + [calls.lease_keep_alive(7).method] * 4


@pytest.mark.parametrize("lease", [7, -3, 1 << 62])
def test_lease_calls_use_etcds_messages(lease: int) -> None:
    grant = rpc.LeaseGrantRequest.FromString(calls.lease_grant(10, lease).body)
    assert (10, lease) == (grant.TTL, grant.ID)
    assert lease == rpc.LeaseRevokeRequest.FromString(calls.lease_revoke(lease).body).ID
    assert lease == rpc.LeaseKeepAliveRequest.FromString(calls.lease_keep_alive(lease).body).ID
    asked = rpc.LeaseTimeToLiveRequest.FromString(calls.lease_time_to_live(lease, keys=True).body)
    assert (asked.ID, asked.keys) == (lease, True)
    header = rpc.ResponseHeader(cluster_id=1, revision=5)
    granted = calls.lease_grant(1).read(rpc.LeaseGrantResponse(header=header, ID=lease, TTL=9).SerializeToString())
    assert (granted.lease, granted.ttl_s, granted.revision) == (lease, 9, 5)
    answer = rpc.LeaseTimeToLiveResponse(header=header, ID=lease, TTL=-1, grantedTTL=4, keys=[b"a", b"b"])
    left = calls.lease_time_to_live(lease).read(answer.SerializeToString())
    assert (left.ttl_s, left.granted_ttl_s, left.keys) == (-1, 4, (b"a", b"b"))
    listed = rpc.LeaseLeasesResponse(leases=[rpc.LeaseStatus(ID=lease), rpc.LeaseStatus(ID=2)])
    assert calls.leases().read(listed.SerializeToString()) == (lease, 2)


def test_only_grant_without_id_is_repeatable() -> None:
    """A lock begins with such a grant, and must survive an election. With an id, the repetition would be refused."""
    assert calls.lease_grant(10).repeatable
    assert not calls.lease_grant(10, 7).repeatable
