"""A member remembers who has marked data, and reports it if that directory vanishes before the mark is dismissed."""

from dataclasses import replace

import pytest
from test_claims import report, starting
from test_divergence import FOUNDED, RECOVERED, child_at
from test_peer_admission import raft_of
from test_probes import pinging_driver
from test_raft import N2, N3

from actors.raft.vanished import after_ping, after_report, after_request, after_sight, places_of, vanished
from protocol.damage import Damage
from protocol.entries import LOG_START, LogPosition
from protocol.messages import peer
from protocol.node import Memory, Sighting
from protocol.timeline import TimelineId
from protocol.types import MemberId, StoreId
from protocol.versions import V0_4


@pytest.mark.parametrize(
    ("answers", "damage", "is_reported"),
    [
        ((True,), Damage.EMPTY, True),
        ((True, None), Damage.OUTDATED, True),
        ((True, False), Damage.EMPTY, False),
        ((True,), Damage.LOG, True),
        ((False,), Damage.EMPTY, False),
    ],
    ids=["lost", "hidden after a restart", "dismissed", "lost before its successor tells of it", "none"],
)
def test_marks_of_a_replaced_member(answers: tuple[bool | None, ...], damage: Damage, *, is_reported: bool) -> None:
    driver = pinging_driver()
    core, timelines = raft_of(driver), driver.actor.timelines
    for has_marks in answers:
        facts = {"sent_at": driver.now, "unix_ms": 0, "has_marks": has_marks}
        driver.turn(peer.DurablePingReply(durable=LOG_START, asker=LOG_START, **facts), sender=N3)
    assert not timelines.vanished(core)
    urls = core.configuration.members[N3].peer_urls
    request = peer.RepairRequest(peer_urls=urls, member=N3, damage=damage.value, store=StoreId(99), ticket=b"")
    timelines.on_repair_request(core, request)
    later = core.configuration.alone(N2, core.configuration.members[N2])
    assert [each.peer_url for each in vanished(timelines.memory, later, ())] == list(urls) * is_reported


def test_successor_without_marks_ends_those_that_were_dismissed_while_it_was_stopped() -> None:
    table = replace(raft_of(pinging_driver()).configuration, version=V0_4)
    urls = table.members[N3].peer_urls
    memory = Memory(FOUNDED.id, sightings=(Sighting(FOUNDED.id, urls[0], MemberId(99)),))
    request = peer.RepairRequest(peer_urls=urls, member=99, damage="log", store=StoreId(99), ticket=b"")
    assert not after_ping(after_request(memory, table, request), table, N3, has_marks=False).sightings


@pytest.mark.parametrize(
    ("name", "host", "is_vouched", "places"),
    [
        ("n2", "n3", True, "n3"),
        ("n3", "alias", True, "n3"),
        ("n3", "alias", False, "alias"),
        ("x", "x", True, "n1 n2 n3"),
    ],
)
def test_rival_that_has_got_a_call_is_at_a_members_address(
    name: str, host: str, places: str, *, is_vouched: bool
) -> None:
    theirs = peer.BLANK_REPORT.model_copy(update={"name": name, "peer_urls": (f"http://{host}:2380",)})
    found = places_of(theirs, raft_of(pinging_driver()).configuration, is_vouched=is_vouched)
    assert found == tuple(f"http://{each}:2380" for each in places.split())


def test_successor_with_marks_ends_what_was_seen_at_all_its_addresses() -> None:
    table = raft_of(pinging_driver()).configuration
    urls = ("http://n3:2380", "http://n3:2381")
    table.members[N3] = table.members[N3]._replace(peer_urls=urls)
    memory = Memory(TimelineId(7), sightings=(Sighting(TimelineId(7), urls[0], MemberId(99)),))
    memory = after_sight(memory, table, memory.timeline, urls)
    assert len(vanished(memory, table, ())) == 3
    assert not vanished(after_ping(memory, table, N3, has_marks=True), table, ())


@pytest.mark.parametrize("is_drill", [False, True])
def test_other_history_is_not_at_the_address_of_a_member_that_shares_the_leader(*, is_drill: bool) -> None:
    driver = pinging_driver()
    facts = {"sent_at": driver.now, "unix_ms": 0, "has_leader": is_drill, "shares_leader": True}
    driver.turn(peer.DurablePingReply(durable=LOG_START, asker=LOG_START, **facts), sender=N3)
    driver.actor.timelines.on_contradicted(raft_of(driver), N3)
    assert bool(driver.actor.timelines.memory.sightings) != is_drill


def test_reply_that_names_no_leader_renews_no_earlier_one() -> None:
    """So an older directory answers a member that it does not know."""
    driver = pinging_driver()
    facts = {"sent_at": driver.now, "unix_ms": 0, "has_leader": True, "shares_leader": True}
    driver.turn(peer.DurablePingReply(durable=LOG_START, asker=LOG_START, **facts), sender=N3)
    driver.now += 10_000
    driver.turn(peer.PingReply(sent_at=driver.now, unix_ms=0), sender=N3)
    driver.actor.timelines.on_contradicted(raft_of(driver), N3)
    assert driver.actor.timelines.memory.sightings


@pytest.mark.parametrize("is_split", [False, True])
@pytest.mark.parametrize("asks", ["the one that was seen", "another one", "first another one"])
def test_only_the_request_of_the_history_that_was_seen_settles_it(asks: str, *, is_split: bool) -> None:
    """After a recovery both the older directories and the right ones ask from these addresses."""
    driver = starting()
    core, timelines = raft_of(driver), driver.actor.timelines
    urls, other = core.configuration.members[N3].peer_urls, child_at(1)._replace(id=RECOVERED.id)
    timelines.memory = after_sight(timelines.memory, core.configuration, FOUNDED.id if is_split else other.id, urls)
    lineage = (FOUNDED, child_at(2))
    entries = core.configurations.entries
    entries[:] = [(index, replace(table, timelines=lineage)) for index, table in entries]
    timelines.on_committed(core)
    right = {"timeline": FOUNDED.id, "lineage": (FOUNDED,), "last": LOG_START, "committed": (0, 0)}
    if asks != "the one that was seen":
        report(driver, N3, **right)
    if asks != "another one":
        seen = {"rolled_back": (timelines.own,)} if is_split else {"timeline": other.id, "lineage": (FOUNDED, other)}
        report(driver, N3, **right | seen)
    request = peer.RepairRequest(peer_urls=urls, member=N3, damage="removed", store=StoreId(99), ticket=b"")
    timelines.on_repair_request(core, request)
    timelines.memory = after_ping(timelines.memory, core.configuration, N3, has_marks=False)
    left = [each for each in timelines.memory.sightings if each.is_split or each.timeline == other.id]
    assert bool(left) == (asks == "another one")


@pytest.mark.parametrize(("last", "is_hidden"), [(8, True), (9, False)])
@pytest.mark.parametrize("is_forced_since", [False, True])
def test_awaited_member_has_the_history_only_with_the_commit_that_was_seen(
    last: int, *, is_hidden: bool, is_forced_since: bool
) -> None:
    """The majority has written on beside a recovery, and then starts on older directories."""
    driver = starting()
    table, memory = raft_of(driver).configuration, Memory(RECOVERED.id)
    urls = table.members[N3].peer_urls
    table = table.alone(N2, table.members[N2]).with_awaited(N3, table.members[N3])
    memory = after_sight(after_sight(memory, table, FOUNDED.id, urls, 9), table, FOUNDED.id, urls, 20)
    lineage = (FOUNDED, child_at(last))[: 1 + is_forced_since]
    facts = {"timeline": lineage[-1].id, "lineage": lineage, "last": LogPosition(1, last + 5 * is_forced_since)}
    theirs = driver.actor.timelines._report(raft_of(driver)).model_copy(update=facts)
    assert [each.is_hidden for each in after_report(memory, theirs, urls, is_rolled_back=False).sightings] == [
        is_hidden
    ]


@pytest.mark.parametrize("is_lost", [False, True])
def test_request_to_leave_ends_nothing_before_a_successor_has_spoken(*, is_lost: bool) -> None:
    table = replace(raft_of(pinging_driver()).configuration, version=V0_4)
    urls = table.members[N3].peer_urls
    memory = after_sight(Memory(FOUNDED.id), table, RECOVERED.id, urls)
    for damage in ("removed", "empty")[: 1 + is_lost]:
        request = peer.RepairRequest(peer_urls=urls, member=N3, damage=damage, store=StoreId(99), ticket=b"")
        memory = after_request(memory, table, request)
        assert vanished(memory, table, ())
    assert bool(vanished(after_ping(memory, table, N3, has_marks=False), table, ())) == is_lost


@pytest.mark.parametrize("shares_leader", [False, True])
def test_finding_of_a_member_is_taken_over_until_a_person_ends_it(*, shares_leader: bool) -> None:
    driver = pinging_driver()
    core, timelines, seen = raft_of(driver), driver.actor.timelines, Sighting(RECOVERED.id, "http://n9:2380")
    facts = {"sent_at": driver.now, "unix_ms": 0, "has_leader": True, "shares_leader": shares_leader}
    reply = peer.DurablePingReply(durable=LOG_START, asker=LOG_START, sightings=(seen,), **facts)
    driver.turn(reply, sender=N3)
    assert timelines.vanished(core) == (seen,) * shares_leader
    timelines.on_chosen(core, timelines.own, driver.now)
    driver.turn(reply, sender=N3)
    assert not timelines.vanished(core)


@pytest.mark.parametrize(
    ("joined", "damage", "kept"),
    [
        (FOUNDED.id, Damage.LOG, "other split mark"),
        (FOUNDED.id, Damage.OUTDATED, "other mark"),
        (RECOVERED.id, Damage.REMOVED, "split mark"),
    ],
)
def test_repair_keeps_what_was_seen_of_histories_that_it_does_not_join(
    joined: TimelineId, damage: Damage, kept: str
) -> None:
    seen = (
        Sighting(RECOVERED.id, "other"),
        Sighting(FOUNDED.id, "split", is_split=True),
        Sighting(FOUNDED.id, "mark", N3),
    )
    assert [each.peer_url for each in Memory(FOUNDED.id, sightings=seen).anew(joined, damage).sightings] == kept.split()
