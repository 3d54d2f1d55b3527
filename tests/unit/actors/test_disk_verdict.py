"""When a lost disk waits for a person: the table of cases, and what an older release can still read."""

from dataclasses import replace

import msgpack
import pytest

from actors.raft.lost_disks import disk_verdict
from protocol.damage import Damage
from protocol.messages.peer import RepairRequest
from protocol.types import MemberId, StoreId
from protocol.versions import V0_3
from raft.configuration import Configuration, MemberRecord

ME, OTHER, THIRD, LEARNER, AWAITED = map(MemberId, range(1, 6))


def record(member: int, marks: str = "") -> MemberRecord:
    flags = dict.fromkeys(marks.split(), True)
    return MemberRecord(f"n{member}", (f"http://n{member}:2380",), (), StoreId(member), **flags)


def cluster(own: str = "", other: str = "") -> Configuration:
    members = {ME: record(ME, own), OTHER: record(OTHER, other), THIRD: record(THIRD), LEARNER: record(LEARNER)}
    returning = {AWAITED: record(AWAITED, "auto_promote")}
    return Configuration((ME, OTHER, THIRD), learners=(LEARNER,), members=members, returning=returning)


def request(damage: Damage, old: MemberId = ME) -> RepairRequest:
    return RepairRequest(peer_urls=(), member=old, damage=damage.value, store=StoreId(9), ticket=b"")


SECOND = cluster(other="has_lost_disk")
LOST = {Damage.EMPTY, Damage.OUTDATED, Damage.LOG}
CASES = {
    "the first lost disk": (cluster(), ME, "count"),
    "the same machine again": (cluster(own="has_lost_disk"), ME, "count"),
    "the second lost disk": (SECOND, ME, "hold"),
    "another repair is held": (cluster(other="is_held"), ME, "hold"),
    "held, and the hour is over": (cluster(own="is_held"), ME, "hold"),
    "a person has agreed": (cluster("is_held is_allowed", "has_lost_disk"), ME, "count"),
    "a person has agreed for another member": (cluster(other="is_held is_allowed"), ME, "hold"),
    "a learner": (SECOND, LEARNER, "exempt"),
    "a spare": (SECOND.with_member(LEARNER, record(LEARNER, "spare")), LEARNER, "hold"),
    "held, and no voter any more": (cluster().with_member(LEARNER, record(LEARNER, "is_held")), LEARNER, "hold"),
    "a member that `actd recover` awaits": (SECOND, AWAITED, "exempt"),
    "cluster version 0.3": (replace(cluster(), version=V0_3), ME, "exempt"),
}


@pytest.mark.parametrize(("configuration", "member", "expected"), CASES.values(), ids=CASES)
def test_verdict_on_an_empty_or_older_directory(configuration: Configuration, member: MemberId, expected: str) -> None:
    for each in (*map(request, LOST), request(Damage.REMOVED, AWAITED)):
        assert disk_verdict(configuration, member, each, is_disposable=False) == expected
        assert disk_verdict(configuration, member, each, is_disposable=True) == "exempt"


@pytest.mark.parametrize("damage", sorted(set(Damage) - LOST))
def test_other_damage_is_never_held(damage: Damage) -> None:
    assert disk_verdict(cluster("is_held", "has_lost_disk"), ME, request(damage), is_disposable=False) == "exempt"


def test_records_without_marks_have_only_the_fields_of_release_0_3() -> None:
    parts = msgpack.unpackb(cluster().encode())
    members, returning = parts[8], parts[10]
    assert ({len(each) for each in members}, {len(each) for each in returning}) == ({6}, {7})
    marked = cluster("is_held is_allowed", "has_lost_disk")
    assert Configuration.decode(marked.encode()) == marked
