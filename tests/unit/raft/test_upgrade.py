"""When a leader raises the cluster version, and what a cluster may use until then."""

from dataclasses import replace

import msgpack
import pytest

from protocol.errors import ErrorCode
from protocol.messages.membership import ChangeKind, MemberChange
from protocol.messages.peer import TimeoutNow
from protocol.types import MemberId
from protocol.versions import ADDED, NEWEST, OLDEST, Version, too_new
from raft.configuration import Configuration, LoggedConfigurations
from storage.wal.reader import EMPTY_MARK
from testing.simulator.raft_core.cluster import CoreCluster

NEXT = Version(NEWEST + 1)


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> CoreCluster:
    """Return three voters of a next release, and the learner 4 of this one. A message and a change count as new."""
    monkeypatch.setitem(ADDED, NEXT, {"message": "TimeoutNow", "change": "MARK_SPARE"})
    cluster = CoreCluster(4, learners=(4,))
    for member in (1, 2, 3):
        cluster.core(member).newest_version = NEXT
    for member in cluster.members.values():
        member.core.configurations = LoggedConfigurations(replace(cluster.founding, version=NEXT), EMPTY_MARK, ())
        member.core.configurations.restarted(member.core.commit, cluster.founding)
    cluster.elect(1)
    cluster.advance(3000)
    return cluster


def test_version_rises_when_the_last_learner_is_new(cluster: CoreCluster) -> None:
    assert {member.core.version for member in cluster.members.values()} == {NEWEST}
    cluster.core(4).newest_version = NEXT
    cluster.advance(1000)
    assert {member.core.version for member in cluster.members.values()} == {NEXT}


def test_report_of_a_member_that_has_just_stopped_does_not_count(cluster: CoreCluster) -> None:
    """It may be on its way back to the old release."""
    cluster.crash(3)
    cluster.core(4).newest_version = NEXT
    cluster.advance(3000)
    assert cluster.core(1).configuration.version == NEWEST


@pytest.mark.parametrize("at", [1, 2])
def test_new_changes_and_messages_wait_for_the_version(cluster: CoreCluster, at: int) -> None:
    core = cluster.core(at)
    core.request_membership_change(7, MemberChange(ChangeKind.MARK_SPARE, MemberId(4)), cluster.now)
    core.send(MemberId(4), TimeoutNow(term=core.term))
    assert core.changes.take_refused() == [(7, ErrorCode.CLUSTER_VERSION_TOO_OLD)]
    assert not core.outbox


@pytest.mark.parametrize(("number", "rest"), [(1, ()), (2, ((9,),))])
def test_configuration_without_a_version_is_readable(number: int, rest: tuple[tuple[int, ...], ...]) -> None:
    """The log of a cluster that release 0.1 has founded has such entries until it is cut."""
    members = [(1, "a", ("u",), ("c",), 7), (2, "b", ("v",), (), 0)]
    old = Configuration.decode(msgpack.packb((number, (1, 2), (), (), (), False, members, *rest)))
    assert (old.voters, old.removed, old.version, old.members[MemberId(1)].store) == ((1, 2), sum(rest, ()), 1, 7)
    assert Configuration.decode(old.encode()) == old


def test_old_entries_in_the_log_forbid_nothing_that_the_oldest_version_has() -> None:
    assert too_new("message", OLDEST - 1) == too_new("message", OLDEST)
