"""A member reports writes that have vanished with their directory, until a person or that directory ends it."""

from typing import Any

import pytest
from test_claims import report, starting
from test_divergence import FOUNDED, RECOVERED, child_at
from test_peer_admission import raft_of
from test_probes import pinging_driver
from test_raft import N2, N3, RaftDriver

from actors.raft.probes import PING_INTERVAL_MS
from actors.raft.vanished import Vanished, places_of
from protocol.entries import LOG_START, LogPosition
from protocol.messages import peer
from protocol.messages.raft_applier import MarksChanged
from protocol.messages.recovery import ChooseTimeline
from protocol.sightings import Run, Sighting, Sightings
from protocol.types import MemberId, StoreId, Term

URL = "http://n3:2380"
SEEN = Sighting(RECOVERED.id, URL, Run(7, 20))


def tell(driver: RaftDriver, **facts: Any) -> None:
    """Let N3 answer a ping; as a follower of the same leader, unless `facts` say otherwise."""
    committed = LogPosition(raft_of(driver).term, 0)
    usual = {"sent_at": driver.now, "unix_ms": 0, "has_leader": True, "shares_leader": True, "committed": committed}
    driver.turn(peer.DurablePingReply(durable=LOG_START, asker=LOG_START, **usual | facts), sender=N3)


def shown(driver: RaftDriver) -> tuple[Sighting, ...]:
    return driver.actor.timelines.vanished(raft_of(driver))


def keep(driver: RaftDriver, *ended: Run) -> None:
    driver.turn(ChooseTimeline(timeline=driver.actor.timelines.own, here=True, ended=ended))


def told(driver: RaftDriver) -> tuple[tuple[Sighting, ...], tuple[Run, ...]]:
    return driver.actor.probes.sightings(raft_of(driver))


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


@pytest.mark.parametrize("is_drill", [False, True])
def test_other_history_is_not_at_the_address_of_a_member_that_shares_the_leader(*, is_drill: bool) -> None:
    driver = pinging_driver()
    facts = {"sent_at": driver.now, "unix_ms": 0, "has_leader": is_drill, "shares_leader": True}
    driver.turn(peer.DurablePingReply(durable=LOG_START, asker=LOG_START, **facts), sender=N3)
    driver.actor.timelines.on_contradicted(raft_of(driver), N3)
    assert bool(driver.actor.timelines.memory.sightings.seen) != is_drill


def test_reply_that_names_no_leader_renews_no_earlier_one() -> None:
    """So an older directory answers a member that it does not know."""
    driver = pinging_driver()
    facts = {"sent_at": driver.now, "unix_ms": 0, "has_leader": True, "shares_leader": True}
    driver.turn(peer.DurablePingReply(durable=LOG_START, asker=LOG_START, **facts), sender=N3)
    driver.now += 10_000
    driver.turn(peer.PingReply(sent_at=driver.now, unix_ms=0), sender=N3)
    driver.actor.timelines.on_contradicted(raft_of(driver), N3)
    assert driver.actor.timelines.memory.sightings.seen


@pytest.mark.parametrize(
    ("facts", "is_ended"),
    [
        ({"ended": (SEEN.run,)}, True),
        ({"ended": (Run(7, 19),)}, False),
        ({"ended": (Run(9, 99),)}, False),
        ({"ended": (SEEN.run,), "shares_leader": False}, False),
        ({"ended": (SEEN.run,), "committed": LogPosition(Term(99), 0)}, False),
        ({"sightings": (Sighting(RECOVERED.id, URL, Run(9, 1), N3),)}, False),
    ],
    ids=["its directory", "an image of it", "another start", "another leader", "not yet compared", "a later mark"],
)
def test_only_the_directory_that_was_seen_ends_a_sighting(facts: dict[str, Any], *, is_ended: bool) -> None:
    driver = pinging_driver()
    tell(driver, sightings=(SEEN,))
    for damage in ("removed", "empty"):
        request = peer.RepairRequest(peer_urls=(URL,), member=N3, damage=damage, store=StoreId(99), ticket=b"")
        driver.actor.timelines.on_repair_request(raft_of(driver), request)
    tell(driver, **facts)
    driver.now += 20_000
    driver.turn()
    assert (SEEN in shown(driver)) != is_ended


def test_person_ends_what_the_plan_has_shown_and_no_later_sighting() -> None:
    driver, hidden, again = pinging_driver(), SEEN._replace(run=Run(9, 1)), SEEN._replace(run=Run(7, 21))
    tell(driver, sightings=(SEEN, hidden))
    keep(driver, SEEN.run)
    tell(driver, sightings=(SEEN,))
    assert shown(driver) == (hidden,)
    tell(driver, sightings=(again,))
    assert shown(driver) == (hidden, again)


def test_member_of_another_leader_is_believed_only_about_its_own_marks() -> None:
    driver, mark = pinging_driver(), Sighting(FOUNDED.id, URL, Run(9, 1), N3)
    tell(driver, sightings=(SEEN, mark), shares_leader=False)
    assert (driver.actor.timelines.memory.sightings.seen, shown(driver)) == ((mark,), ())


def test_mark_is_a_finding_when_its_keeper_is_gone_or_silent() -> None:
    driver, mark = pinging_driver(), Sighting(FOUNDED.id, URL, Run(9, 1), MemberId(99))
    tell(driver, sightings=(mark,))
    assert shown(driver) == (mark,)
    tell(driver, sightings=(mark._replace(keeper=N3),))
    tell(driver, sightings=(mark._replace(peer_url="http://before:2380"), mark._replace(keeper=N3)))
    assert not shown(driver)
    tell(driver)
    assert shown(driver), "an older copy of its directory answers"
    tell(driver, sightings=(mark._replace(keeper=N3),))
    driver.now += 60_000
    driver.turn()
    assert shown(driver) == (mark._replace(keeper=N3),)


def test_directory_ends_the_run_of_its_marks_when_they_change() -> None:
    driver, runs = pinging_driver(), list[Run]()
    for newest in (1, 2, 1, 0):
        driver.turn(MarksChanged(newest_mark=newest))
        seen, ended = told(driver)
        assert (list(ended), [each.run.extent for each in seen]) == (runs, [newest] * bool(newest))
        runs += [each.run for each in seen]
    assert len(set(runs)) == 3


def hear_rival(driver: RaftDriver, run: Run, writes: int = 2, **facts: Any) -> None:
    other = child_at(1)._replace(id=RECOVERED.id)
    counts = ((driver.actor.timelines.own, peer.Writes(writes, is_exact=True, cut=0)),)
    report(driver, N3, timeline=other.id, lineage=(FOUNDED, other), writes=counts, runs=(run, Run(9)), **facts)


def test_choice_ends_no_writes_of_a_rival_that_are_later_than_its_plan() -> None:
    driver = starting()
    core, timelines = raft_of(driver), driver.actor.timelines
    hear_rival(driver, Run(7, 19))
    plan = timelines.shown_runs(core)
    hear_rival(driver, SEEN.run)
    keep(driver, *plan)
    assert timelines.memory.sightings.seen == (SEEN,)
    keep(driver, *timelines.shown_runs(core))
    hear_rival(driver, SEEN.run)
    assert not timelines.memory.sightings.seen
    hear_rival(driver, Run(7, 21))
    assert timelines.memory.sightings.seen


@pytest.mark.parametrize("original", ["answers", "is silent", "was forced out"])
def test_rival_at_another_address_counts_unless_it_runs_beside_its_original(original: str) -> None:
    driver, urls = pinging_driver(), ("http://n9:2380",)
    timelines = driver.actor.timelines
    timelines.memory = timelines.memory._replace(former_urls=urls * (original == "was forced out"))
    driver.wait(driver.now + 60_000 * (original == "is silent"))
    timelines._note_sight(raft_of(driver), peer.BLANK_REPORT.model_copy(update={"member": N3}), urls)
    assert len(timelines.memory.sightings.seen) == (original != "answers")
    for _ in range(3):  # what arrives right after a pause is dropped
        driver.wait(driver.now + PING_INTERVAL_MS)
        tell(driver)
    timelines._note_sight(raft_of(driver), peer.BLANK_REPORT.model_copy(update={"member": N3}), urls)
    assert len(timelines.memory.sightings.seen) == (original != "answers"), "it can be an older copy that answers"


@pytest.mark.parametrize(("run", "has_leader", "is_shown"), [(7, True, False), (7, False, True), (0, False, False)])
def test_what_another_witness_has_heard_has_not_vanished_while_it_goes_on(
    run: int, *, has_leader: bool, is_shown: bool
) -> None:
    driver = starting()
    hear_rival(driver, Run(run, 19), has_leader=has_leader)
    driver.actor.timelines.sightings._set(Sightings((SEEN._replace(run=Run(run or 8, 20)),)))
    assert bool(shown(driver)) == is_shown


@pytest.mark.parametrize("is_image", [False, True])
def test_rival_hides_only_the_runs_that_it_has(*, is_image: bool) -> None:
    driver = starting()
    hear_rival(driver, SEEN.run)
    assert not shown(driver)
    driver.now += 60_000
    driver.turn()
    hear_rival(driver, Run(11, 25), shown=(Run(7, 20 - is_image),))
    assert shown(driver) == (SEEN,) * is_image


def test_members_of_one_term_share_a_run_for_other_timelines_only() -> None:
    """So the loss of one disk of the chosen side leaves no finding."""
    core = raft_of(starting())
    first, second = (Vanished(Sightings(), lambda _bits, at=at: at, print).runs(core) for at in (3, 5))
    assert (first[0] == second[0], first[1] == second[1]) == (True, False)
    core.configuration.members[MemberId(99)] = core.configuration.members.pop(N3)
    assert Vanished(Sightings(), lambda _bits: 3, print).runs(core)[0] != first[0], "a copy has grown in that term"


@pytest.mark.parametrize("writes", [0, 2])
def test_rival_is_sighted_with_its_run_if_it_has_writes(writes: int) -> None:
    driver = starting()
    hear_rival(driver, SEEN.run, writes)
    assert driver.actor.timelines.memory.sightings.seen == (SEEN,) * bool(writes)


def test_contradicted_member_says_so_in_its_reports() -> None:
    """After a cut of its log, the majority cannot see it from the entry that they name."""
    driver = starting()
    core, timelines = raft_of(driver), driver.actor.timelines
    assert not timelines._report(core).rolled_back
    timelines.on_contradicted(core, N2)
    driver.wait(driver.now + 60_000)
    assert timelines._report(core).rolled_back == (timelines.own,)
    assert timelines.memory.sightings.shown == (timelines._report(core).runs[1],)
