"""When a leader raises the cluster version, and what a cluster of version 0.1 may use until then."""

from dataclasses import replace

import msgpack
import pytest

from protocol.errors import ErrorCode
from protocol.messages.membership import ChangeKind, MemberChange
from protocol.messages.peer import TimeoutNow
from protocol.types import MemberId
from protocol.versions import ADDED, NEWEST, V0_1
from raft.configuration import Configuration
from testing.simulator.raft_core.cluster import CoreCluster


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> CoreCluster:
    """Return three new voters and the old learner 4 at version 0.1. `TimeoutNow` counts as a new message."""
    monkeypatch.setitem(ADDED[NEWEST], "message", ADDED[NEWEST].get("message", "") + " TimeoutNow")
    cluster = CoreCluster(4, learners=(4,))
    cluster.core(4).newest_version = V0_1
    for member in cluster.members.values():
        member.core.configurations.restarted(member.core.commit, replace(cluster.founding, version=V0_1))
    cluster.configurations.clear()
    cluster.elect(1)
    cluster.advance(3000)
    return cluster


def test_version_rises_when_the_last_learner_is_new(cluster: CoreCluster) -> None:
    assert {member.core.version for member in cluster.members.values()} == {V0_1}
    cluster.core(4).newest_version = NEWEST
    cluster.advance(1000)
    assert {member.core.version for member in cluster.members.values()} == {NEWEST}


def test_report_of_a_member_that_has_just_stopped_does_not_count(cluster: CoreCluster) -> None:
    """It may be on its way back to the old release."""
    cluster.crash(3)
    cluster.core(4).newest_version = NEWEST
    cluster.advance(3000)
    assert cluster.core(1).configuration.version == V0_1


@pytest.mark.parametrize("at", [1, 2])
def test_new_changes_and_messages_wait_for_the_version(cluster: CoreCluster, at: int) -> None:
    core = cluster.core(at)
    core.request_membership_change(7, MemberChange(ChangeKind.MARK_SPARE, MemberId(4)), cluster.now)
    core.send(MemberId(4), TimeoutNow(term=core.term))
    assert core.changes.take_refused() == [(7, ErrorCode.CLUSTER_VERSION_TOO_OLD)]
    assert not core.outbox


def test_configuration_of_version_0_1_has_the_old_format_and_no_new_field(cluster: CoreCluster) -> None:
    old = cluster.core(1).configuration
    format_number, *parts = msgpack.unpackb(old.encode())
    assert (format_number, len(parts), {len(record) for record in parts[5]}) == (2, 7, {6})
    assert Configuration.decode(old.encode()) == old
    with pytest.raises(AssertionError, match="only its own fields"):
        old.with_member(MemberId(4), old.members[MemberId(4)]._replace(spare=True)).encode()
