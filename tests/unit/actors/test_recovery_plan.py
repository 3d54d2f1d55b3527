"""Plans of `actd recover` for members at new addresses, and what a member does under such a plan."""

from dataclasses import replace

import pytest
from test_peer_admission import bound_driver, raft_of
from test_raft import N1, N2, N3, STORES, RaftDriver

from protocol.damage import Damage, Departure, StoreDamage, outlasts_restart
from protocol.entries import Entry, EntryKind, LogPosition
from protocol.messages import peer
from protocol.messages.raft_applier import ScrubStore, StoreDamageFound, StoreScrubbed
from protocol.messages.recovery import ChooseTimeline
from protocol.timeline import TimelineId
from protocol.types import NO_MEMBER, Index, MemberId, Term
from protocol.versions import V0_3, V0_4, Version
from raft.recovery import Move, RecoveryRefused, Restart, make_plan


def lose_leader(driver: RaftDriver) -> None:
    while raft_of(driver).leader != NO_MEMBER:
        driver.wait()


@pytest.mark.parametrize("has_leader", [False, True])
def test_removed_member_asks_at_the_addresses_of_a_plan_unless_it_had_a_leader(*, has_leader: bool) -> None:
    """With a leader, the plan is that of a drill."""
    driver = bound_driver()
    if not has_leader:
        lose_leader(driver)
    plan = peer.RequestLogState(number=0, peer_urls=((N1, ("http://n1:2380",)), (N3, ("http://new3:2380",))))
    driver.turn(plan, peer.PeerRefused(reason="", removed=True, may_return=True, store=STORES[N1]), sender=N3)
    while not driver.halts():
        driver.wait()
    departure = driver.halts()[0].departure
    assert (departure is not None and "http://new3:2380" in departure.peer_urls) != has_leader
    assert outlasts_restart(Damage.REMOVED, departure, driver.actor.timelines.own), "no later start has the plan"


@pytest.mark.parametrize(
    ("version", "own", "host"), [(V0_3, "n1", "new2"), (V0_3, "n2", "new2"), (V0_4, "n1", "n2"), (V0_4, "n2", "new2")]
)
def test_survivor_awaits_a_member_where_it_has_answered_unless_an_original_can_get_reports(
    version: Version, own: str, host: str
) -> None:
    driver, table = RaftDriver(), replace(raft_of(bound_driver()).configuration, version=version)
    entry = Entry(Term(1), Index(1), EntryKind.CONFIGURATION, table.encode())
    driver.open((entry,), term=Term(1), commit=Index(1), applied=Index(1))
    driver.actor.identity = driver.actor.identity._replace(peer_urls=(f"http://{own}:2380",))
    plan = peer.RequestLogState(number=0, peer_urls=((N1, (f"http://{own}:2380",)), (N2, ("http://new2:2380",))))
    request = peer.ContinueAlone(number=1, last=entry.position)
    driver.turn(plan, request, request, sender=N2)
    if version >= V0_4:
        assert (len(driver.sent(ScrubStore, "applier")), raft_of(driver).configuration.awaited()) == (1, {})
        driver.turn(StoreScrubbed(has_failed=False))
        driver.turn(request, sender=N2)
    awaited = {member: record.peer_urls for member, record in raft_of(driver).configuration.awaited().items()}
    assert awaited == {N2: (f"http://{host}:2380",), N3: ("http://n3:2380",)}


@pytest.mark.parametrize(("has_failed", "doubt"), [(False, ""), (True, "a person")])
def test_members_wait_for_a_scrub_of_the_survivor_that_finds_it_whole(doubt: str, *, has_failed: bool) -> None:
    driver = bound_driver()
    assert driver.actor.recovery.doubt_about_store(raft_of(driver)).startswith("a scrub")
    driver.turn(StoreScrubbed(has_failed=has_failed))
    assert driver.actor.recovery.doubt_about_store(raft_of(driver)).partition(":")[0] == doubt
    assert len(driver.sent(ScrubStore, "applier")) == 1


@pytest.mark.parametrize("departure", [Departure(TimelineId(2), (), None), Departure(TimelineId(1), (), 0)])
def test_each_start_decides_anew_whether_to_leave_a_timeline_or_own_writes(departure: Departure) -> None:
    assert not outlasts_restart(Damage.REMOVED, departure, TimelineId(1))


def answers(hosts: str, leader: MemberId = NO_MEMBER, version: Version = V0_4) -> dict[MemberId, peer.LogState]:
    """Return the answers of the first of three voters, which the table has at n1, n2 and n3, from these hosts."""
    core = raft_of(bound_driver())
    table = replace(core.configuration, version=version).encode()
    shared = {"number": 1, "leader": leader, "configuration": table, "last": core.log.last, "commit": core.commit}
    return {
        member: peer.LogState(member=member, name=f"n{member}", peer_urls=(f"http://{host}:2380",), **shared)
        for member, host in zip((N1, N2, N3), hosts.split(), strict=False)
    }


@pytest.mark.parametrize("has_plan", [False, True])
def test_moved_quorum_with_a_leader_is_told_to_update_its_members(*, has_plan: bool) -> None:
    with pytest.raises(RecoveryRefused, match="member update"):
        make_plan(N1, answers("new1 new2", leader=N2), has_plan=has_plan)


@pytest.mark.parametrize(
    ("hosts", "version", "kind"),
    [
        ("new1 new2 n3", V0_4, Restart),
        ("new1 new2 n3", V0_3, Move),
        ("new1 new2 new3", V0_4, Move),
        ("new1 n2 n3", V0_4, Move),
        ("n2 n1 n3", V0_4, Move),
        ("n2 new2 n3", V0_4, Move),
    ],
)
def test_timeline_begins_if_originals_can_be_a_quorum_and_a_member_stays(
    hosts: str, version: Version, kind: type
) -> None:
    assert isinstance(make_plan(N3, answers(hosts, version=version)), kind)


def test_move_of_all_that_is_interrupted_after_one_update_is_finished_by_its_leader() -> None:
    assert isinstance(make_plan(N3, answers("new1 new2 n3", leader=N1), has_plan=True), Move)


def test_leader_among_the_originals_moves_no_member_to_its_copy() -> None:
    states = answers("new1 new2 n3") | {N3: answers("n1 n2 n3", leader=N1)[N3]}
    with pytest.raises(RecoveryRefused, match="has a quorum"):
        make_plan(N3, states, has_plan=True)


@pytest.mark.parametrize(("hosts", "elects"), [("new1 new2 n3", False), ("new1 new2 new3", True)])
def test_moved_member_elects_only_in_a_plain_move_also_when_that_is_half_done(hosts: str, *, elects: bool) -> None:
    driver = bound_driver()
    lose_leader(driver)
    core, urls = raft_of(driver), {member: state.peer_urls for member, state in answers(hosts).items()}
    driver.actor.identity = driver.actor.identity._replace(peer_urls=urls[N1])
    for _ in range(2):
        driver.turn(peer.RequestLogState(number=0, peer_urls=tuple(urls.items())), sender=N3)
        assert driver.actor.recovery.may_elect(core) == elects
        core.configuration.members[N3] = core.configuration.members[N3]._replace(peer_urls=urls[N3])


@pytest.mark.parametrize("has_failed", [False, True])
def test_survivor_continues_after_one_scrub_for_two_commands_unless_that_fails(*, has_failed: bool) -> None:
    driver, table = RaftDriver(), replace(raft_of(bound_driver()).configuration, version=V0_4)
    entry = Entry(Term(1), Index(1), EntryKind.CONFIGURATION, table.encode())
    driver.open((entry,), term=Term(1), commit=Index(1), applied=Index(1))
    plan = peer.RequestLogState(number=0, peer_urls=((N1, ("http://n1:2380",)), (N2, ("http://new2:2380",))))
    request = peer.ContinueAlone(number=1, last=entry.position)
    driver.turn(plan, request, peer.ContinueAlone(number=2, last=entry.position), sender=N2)
    driver.turn(StoreScrubbed(has_failed=has_failed))
    driver.turn(request, sender=N2)
    assert (raft_of(driver).log.last == entry.position) == bool(driver.to_peers(peer.DamagedLogState)) == has_failed


def test_survivor_that_loses_its_store_in_the_scrub_says_so_and_is_in_no_plan() -> None:
    driver, table = RaftDriver(), replace(raft_of(bound_driver()).configuration, version=V0_4)
    entry = Entry(Term(1), Index(1), EntryKind.CONFIGURATION, table.encode())
    driver.open((entry,), term=Term(1), commit=Index(1), applied=Index(1))
    driver.turn(StoreDamageFound(damage=StoreDamage(Damage.DIFFERS, "", is_usable=False, may_repair=True)))
    driver.turn(peer.ContinueAlone(number=1, last=entry.position), sender=N2)
    [(_, state)] = driver.to_peers(peer.DamagedLogState)
    assert (state.last, state.has_store) == (entry.position, False)
    with pytest.raises(RecoveryRefused, match="can use its store"):
        make_plan(N1, {N1: state})


def moved_with_logs(*logs: tuple[int, int, int]) -> dict[MemberId, peer.LogState]:
    """Each log is the term and the index of its last entry, and its commit index."""
    return {
        member: state.model_copy(update={"last": LogPosition(Term(term), Index(index)), "commit": commit})
        for (member, state), (term, index, commit) in zip(answers("new1 new2 new3").items(), logs, strict=True)
    }


@pytest.mark.parametrize(("first", "plan"), [((2, 9, 8), Restart), ((3, 10, 8), Restart), ((3, 9, 8), Move)])
def test_no_move_if_a_quorum_lacks_what_can_be_an_acknowledged_write(first: tuple[int, int, int], plan: type) -> None:
    assert isinstance(make_plan(N1, moved_with_logs(first, (2, 8, 8), (2, 8, 8))), plan)


def test_no_move_if_the_end_of_a_quorum_can_differ_from_the_newest_log() -> None:
    """Entry 8 of the newest log can be the first of term 3, and then entry 9 is a write."""
    assert isinstance(make_plan(N1, moved_with_logs((3, 9, 7), (2, 8, 7), (2, 8, 7))), Restart)


def test_no_survivor_is_chosen_between_two_committed_histories() -> None:
    with pytest.raises(RecoveryRefused, match="two histories"):
        make_plan(N1, moved_with_logs((2, 45, 45), (7, 12, 12), (7, 12, 12)))


def test_survivor_lets_a_member_of_release_0_3_return_only_if_that_has_answered() -> None:
    driver = member_of_version_0_3()
    table = raft_of(driver).configuration
    plan = peer.RequestLogState(number=0, peer_urls=((N1, ("http://n1:2380",)), (N2, ("http://n2:2380",))))
    driver.turn(plan, sender=N2)
    recovered = table.alone(N1, table.members[N1]).with_returning(table, [N2, N3])
    assert [driver.actor.addresses.removal_notice(recovered, each).may_return for each in (N2, N3)] == [True, False]


def member_of_version_0_3() -> RaftDriver:
    driver, table = RaftDriver(), replace(raft_of(bound_driver()).configuration, version=V0_3)
    entry = Entry(Term(1), Index(1), EntryKind.CONFIGURATION, table.encode())
    driver.open((entry,), term=Term(1), commit=Index(1), applied=Index(1))
    return driver


def notify(driver: RaftDriver, senders: tuple[MemberId, ...], election_timeouts: int) -> None:
    """Let time pass in which `senders` say that the member is replaced."""
    until = driver.now + election_timeouts * raft_of(driver).config.election_timeout_ms
    while driver.now < until and not driver.halts():
        driver.wait()
        for sender in senders:
            driver.turn(peer.PeerRefused(reason="", removed=True, may_return=True, store=STORES[N1]), sender=sender)


@pytest.mark.parametrize(("senders", "leaves"), [((N3,), False), ((N2, N3), True)])
def test_member_of_version_0_3_leaves_only_if_the_notices_leave_it_no_quorum(
    senders: tuple[MemberId, ...], *, leaves: bool
) -> None:
    driver = member_of_version_0_3()
    notify(driver, senders, 20)
    assert bool(driver.halts()) == leaves


def test_one_notice_at_version_0_3_takes_no_vote_and_is_a_finding_until_a_choice() -> None:
    driver = member_of_version_0_3()
    notify(driver, (N3,), 20)
    assert driver.to_peers(peer.RequestVote)
    notify(driver, (), 20)
    assert driver.actor.timelines.memory.is_contested, "silence is no choice"
    driver.turn(ChooseTimeline(timeline=driver.actor.timelines.own, here=True))
    assert not driver.actor.timelines.memory.is_contested
