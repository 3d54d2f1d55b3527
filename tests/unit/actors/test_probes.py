"""Pings between members give the gauges of silence, round trip and clock, and change nothing else."""

import itertools
import random

import pytest
from test_peer_admission import bound_driver, protected_state, raft_of
from test_raft import N1, N2, N3, RaftDriver

from actors.raft.probes import SAMPLES
from actors.runtime.effects import Send, SendPeer, SendToUrl
from protocol import codec
from protocol.commands import Origin, encode_batch
from protocol.documents.status import Link
from protocol.entries import (
    LOG_START,
    Entry,
    EntryKind,
    LogPosition,
    has_doubtful_time,
    has_jumped_time,
    time_of,
    with_time,
)
from protocol.messages import peer, raft_wal
from protocol.messages.gateway_raft import (
    ListSilentMembers,
    ProposeBatch,
    SilentMembersListed,
    VolumeFilled,
    VolumeNeeded,
)
from protocol.types import Incarnation, Index, MemberId, Millis, StoreId, Term
from storage.mvcc.stamps import revisions_at
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.power_cut_disk import SimDisk
from testing.simulator.storage.store_driver import StoreDriver

EPOCH_MS = 1_700_000_000_000


def pinging_driver() -> RaftDriver:
    driver = bound_driver()
    driver.actor.probes.start(lambda: EPOCH_MS + driver.now)
    driver.turn()
    return driver


def sent(driver: RaftDriver, to: MemberId, kind: type) -> list:
    messages = [codec.decode(each.body) for each in driver.effects if isinstance(each, SendPeer) and each.to == to]
    return [message for message in messages if isinstance(message, kind)]


def gauges(driver: RaftDriver, member: MemberId) -> list[float | None]:
    link = {each.member: each for each in driver.actor.metrics.status.links}.get(f"{member:x}", Link(member=""))
    return [link.silence_s, link.round_trip_s, link.clock_ahead_s]


def test_shortest_of_the_last_round_trips_gives_the_clock_until_the_member_is_silent() -> None:
    driver = pinging_driver()
    for there_ms, back_ms in ((10, 700), (20, 20), (500, 10), (30, 90), (90, 10)):
        assert gauges(driver, N2)[1:] == [None, None]
        at = sent(driver, N2, peer.Ping)[-1].sent_at
        driver.now = Millis(at + there_ms + back_ms)
        driver.turn(peer.PingReply(sent_at=at, unix_ms=EPOCH_MS + at + there_ms - 3000), sender=N2)
        driver.wait(driver.actor.probes.timer.due)
    assert gauges(driver, N2) == [0.9, 0.04, -3.0]
    assert gauges(driver, N3) == [5.0, None, None]
    for _ in range(SAMPLES):
        driver.wait(driver.actor.probes.timer.due)
    assert gauges(driver, N2) == [5.9, None, None]


@pytest.mark.parametrize("third", ["healthy", "full", "silent"])
def test_full_volume_stops_the_writes_only_if_the_others_are_no_quorum(third: str) -> None:
    driver = pinging_driver()
    driver.now = Millis(driver.now + 6000)
    for sender in (N2,) if third == "silent" else (N2, N3):
        driver.turn(peer.Ping(sent_at=7), sender=sender)
    if third == "full":
        driver.turn(peer.VolumeFull(), sender=N3)
    driver.turn(VolumeFilled())
    assert sent(driver, N2, peer.VolumeFull)
    assert (Send("gateway", VolumeNeeded()) in driver.effects) == (third != "healthy")
    driver.turn(ListSilentMembers())
    assert Send("gateway", SilentMembersListed(members=(N3,) * (third == "silent"))) in driver.effects


def test_only_a_member_with_its_own_directory_gets_a_reply() -> None:
    driver = pinging_driver()
    before = protected_state(driver)
    driver.effects.clear()
    driver.turn(peer.Ping(sent_at=7), sender=N3, store=StoreId(12345))
    driver.turn(peer.Ping(sent_at=7), sender=MemberId(99))
    assert not driver.effects
    driver.turn(peer.Ping(sent_at=7), sender=N3)
    assert [(each.sent_at, each.unix_ms) for each in sent(driver, N3, peer.PingReply)] == [(7, EPOCH_MS + driver.now)]
    assert protected_state(driver) == before


@pytest.mark.parametrize("step_ms", [-50_000, 50_000])
def test_idle_leader_logs_a_jump_of_its_clock_at_once_and_in_full(step_ms: int) -> None:
    driver, error_ms = RaftDriver(size=1), 0
    driver.actor.probes.start(lambda: EPOCH_MS + driver.now + error_ms)
    driver.open()
    driver.persist()
    driver.persist()

    def run(seconds: int) -> list[Entry]:
        for _ in range(seconds):
            driver.wait(Millis(driver.now + 1000))
            driver.persist()
            driver.apply()
        return [entry for each in driver.sent(raft_wal.PersistEntries) for entry in each.entries if time_of(entry)]

    (_first_of_term,) = run(3)
    driver.turn(ProposeBatch(batch_number=1, data=encode_batch(Origin(N1, Incarnation(4), 1), [])))
    driver.persist()
    _, last = run(100)
    error_ms = step_ms
    _, _, jump, sure = run(100)
    assert not has_doubtful_time(sure)
    step_logged_ms = (time_of(jump) or 0) - (time_of(last) or 0)
    assert (has_jumped_time(jump), step_logged_ms) == (True, step_ms + 101_000 * (step_ms > 0))


def test_a_jump_says_nothing_about_an_entry_from_before_the_start() -> None:
    driver, error_ms = RaftDriver(size=1), 50_000
    driver.actor.probes.start(lambda: EPOCH_MS + driver.now + error_ms)
    driver.open((Entry(Term(1), Index(1), EntryKind.COMMANDS, with_time(b"", EPOCH_MS)),), term=1)
    core = driver.actor.core
    assert core is not None
    driver.actor.probes.read_clock(core, driver.now)
    error_ms = 0
    assert driver.actor.probes.read_clock(core, driver.now) == (EPOCH_MS + driver.now, False)


@pytest.mark.parametrize(("back_ms", "answers"), [(50, [(2, 2), (4, 4)]), (1800, [(2, 4), (2, 4)])])
def test_only_voter_whose_clock_steps_back_a_little_answers_no_repeated_time(back_ms: int, answers: list) -> None:
    driver, error_ms, store = RaftDriver(size=1), 0, StoreDriver(lambda: SimEngine(SimDisk(random.Random(1)), "store"))
    driver.actor.probes.start(lambda: EPOCH_MS + driver.now + error_ms)
    driver.open()
    driver.persist()
    driver.persist()
    core = driver.actor.core
    assert core is not None
    store.store.version = core.version
    for number, (pause_ms, error_ms) in enumerate([(0, 0), (9000, 0), (10, -back_ms), (9000, -back_ms)], 1):  # noqa: B007
        driver.now = Millis(driver.now + pause_ms)
        driver.turn(ProposeBatch(batch_number=number, data=encode_batch(Origin(N1, Incarnation(4), number), [])))
        (entry,) = core.log.between(core.log.last.index, core.log.last.index)
        store.unix_ms, store.is_doubtful = time_of(entry), has_doubtful_time(entry)
        store.put(b"key")
    stepped_ms = EPOCH_MS + driver.now - 9010
    found = [revisions_at(store.store.engine, store.store.state(), stepped_ms + each) for each in (-500, 0)]
    assert found == answers


@pytest.mark.parametrize("paused_at", range(2))
def test_a_pause_within_a_turn_is_no_jump(paused_at: int) -> None:
    driver, readings, paused_ms = RaftDriver(size=1), itertools.count(-99), 0

    def monotonic_ms() -> Millis:
        nonlocal paused_ms
        paused_ms += 2500 * (next(readings) == paused_at)
        return Millis(driver.now + paused_ms)

    driver.actor.probes.start(lambda: EPOCH_MS + monotonic_ms(), monotonic_ms)
    driver.open()
    core = driver.actor.core
    assert core is not None
    driver.actor.probes.read_clock(core, driver.now)
    readings = itertools.count()
    assert driver.actor.probes.read_clock(core, driver.now) == (EPOCH_MS + driver.now + 2500, True)
    assert not core.has_time_jumped


def test_the_first_write_after_a_jump_tells_of_it() -> None:
    """The leader can be stopped before its next ping."""
    driver, error_ms = RaftDriver(size=1), 0
    driver.actor.probes.start(lambda: EPOCH_MS + driver.now + error_ms)
    driver.open()
    driver.persist()
    driver.persist()
    for number, error_ms in enumerate((0, 8000, 8000), 1):  # noqa: B007 - the clock reads it
        driver.turn(ProposeBatch(batch_number=number, data=encode_batch(Origin(N1, Incarnation(4), number), [])))
    core = driver.actor.core
    assert core is not None
    last = core.log.last.index
    assert list(map(has_jumped_time, core.log.between(Index(last - 2), last))) == [False, True, False]


@pytest.mark.parametrize(("delay_ms", "reading"), [(500, (0, True)), (6000, (0, False))])
def test_a_late_reply_is_no_witness_of_the_time(delay_ms: int, reading: tuple[int, bool]) -> None:
    driver = pinging_driver()
    at = sent(driver, N2, peer.Ping)[-1].sent_at
    driver.now = Millis(at + delay_ms)
    for sender in (N2, N3):
        driver.turn(peer.PingReply(sent_at=at, unix_ms=EPOCH_MS + at), sender=sender)
    assert driver.actor.core is not None
    unix_ms, is_sure = driver.actor.probes.read_clock(driver.actor.core, driver.now) or (0, False)
    assert (unix_ms - EPOCH_MS - driver.now, is_sure) == reading


def test_replies_from_before_a_suspension_are_no_witnesses() -> None:
    driver = pinging_driver()
    probes, core = driver.actor.probes, driver.actor.core
    assert core is not None
    for sender in (N2, N3):
        driver.turn(peer.PingReply(sent_at=driver.now, unix_ms=EPOCH_MS + driver.now), sender=sender)
    assert probes.read_clock(core, driver.now) == (EPOCH_MS + driver.now, True)
    probes.unix_ms = lambda: EPOCH_MS + driver.now + 3_600_000
    assert probes.read_clock(core, driver.now) == (probes.unix_ms(), False)


@pytest.mark.parametrize("case", ["witness", "reply to a drill", "silent since", "has had a leader", "own commit"])
def test_member_that_starts_elects_no_log_without_the_commit_of_a_voter_that_answers(case: str) -> None:
    driver = bound_driver()
    core = raft_of(driver)
    core.elections.lose_leader()
    core.elections.last_leader_message_at = driver.now if case == "has had a leader" else None
    driver.actor.probes.start(lambda: EPOCH_MS + driver.now)
    driver.turn()
    committed = LogPosition(Term(4), core.commit if case == "own commit" else Index(9))
    facts = {"sent_at": driver.now - (case == "reply to a drill"), "unix_ms": 0, "committed": committed}
    driver.turn(peer.DurablePingReply(durable=LOG_START, asker=LOG_START, **facts), sender=N3)
    for _ in range((SAMPLES + 2) * (case == "silent since")):
        driver.wait(driver.actor.probes.timer.due)
        driver.turn(peer.Ping(sent_at=0), sender=N2)
    driver.turn(peer.RequestVote(term=Term(5), last=core.log.last, pre_vote=False, transfer=True), sender=N2)
    assert (core.voted_for == N2) == (case != "witness")


@pytest.mark.parametrize("floor", ["lost", "committed"])
def test_member_that_lacks_entries_asks_for_pre_votes_and_does_not_campaign(floor: str) -> None:
    """A voter that has the entries and no store campaigns only when it has refused a candidate."""
    core = raft_of(driver := bound_driver())
    setattr(core.elections, floor, LogPosition(Term(1), Index(9)))
    driver.wait(core.elections.due)
    (request,) = sent(driver, N3, peer.RequestVote)
    driver.turn(
        peer.RequestVoteReply(term=core.term, requested_term=request.term, granted=True, pre_vote=True), sender=N2
    )
    assert core.term < request.term


@pytest.mark.parametrize("has_told", [False, True])
def test_member_that_has_lost_an_entry_elects_no_log_without_it(*, has_told: bool) -> None:
    driver = pinging_driver()
    core, had = raft_of(driver), LogPosition(Term(1), Index(9))
    if has_told:  # so the entry can be from after its start
        driver.turn(peer.PingReply(sent_at=driver.now, unix_ms=0), peer.Ping(sent_at=7), sender=N3)
    driver.turn(peer.DurablePingReply(sent_at=driver.now, unix_ms=0, durable=had, asker=had), sender=N3)
    assert driver.actor.metrics.status.is_rolled_back != has_told
    driver.turn(peer.RequestVote(term=Term(5), last=core.log.last, pre_vote=False, transfer=True), sender=N2)
    assert (core.voted_for == N2) == has_told
    for _ in range(SAMPLES + 2):
        driver.wait(driver.actor.probes.timer.due)
    driver.turn(peer.RequestVote(term=Term(6), last=core.log.last, pre_vote=False, transfer=True), sender=N2)
    assert (core.voted_for == N2) == has_told, "also if the one that knows is silent"


@pytest.mark.parametrize("case", ["new node", "old node", "drill", "no leader"])
def test_member_abstains_while_its_twin_can_be_with_a_leader(case: str) -> None:
    driver = pinging_driver()
    for sender in (N2, N3) if case in ("old node", "drill") else (N3,):
        driver.turn(
            peer.DurablePingReply(sent_at=driver.now, unix_ms=0, durable=LOG_START, asker=LOG_START), sender=sender
        )
    facts = {"has_leader": case != "no leader", "shares_leader": case == "old node"}
    for _ in range(10):
        driver.wait(driver.actor.probes.timer.due)
        driver.turn(peer.DurablePingReply(sent_at=1, unix_ms=0, durable=LOG_START, asker=LOG_START, **facts), sender=N3)
    status, elections = driver.actor.metrics.status, raft_of(driver).elections
    assert (status.has_twin, elections.has_twin) == (True, case.endswith("node"))
    for _ in range(10):
        driver.wait(driver.actor.probes.timer.due)
    assert status.has_twin == elections.has_twin == (case == "old node")
    for sender in (N3, N2):
        assert elections.has_twin == (case == "old node"), "a voter that does not answer can be with the twin"
        driver.turn(
            peer.DurablePingReply(sent_at=driver.now, unix_ms=0, durable=LOG_START, asker=LOG_START), sender=sender
        )
        driver.wait(driver.actor.probes.timer.due)
    assert not elections.has_twin


@pytest.mark.parametrize(("pings", "is_repeated"), [("LLL", False), ("PPL", False), ("LPL", False), ("LpL", True)])
def test_member_that_pings_with_and_without_a_leader_is_answered_at_its_url(pings: str, *, is_repeated: bool) -> None:
    driver = pinging_driver()
    for kind in pings:
        if kind.isupper():
            driver.wait(driver.actor.probes.timer.due)
        driver.turn(peer.LedPing(sent_at=7, term=1) if kind == "L" else peer.Ping(sent_at=7), sender=N2)
    assert any(isinstance(each, SendToUrl) and each.to == N2 for each in driver.effects) == is_repeated


@pytest.mark.parametrize(("rounds", "has_returned"), [(3, False), (10, True)])
def test_member_that_was_cut_off_listens_for_a_recovery_before_it_votes(rounds: int, *, has_returned: bool) -> None:
    driver = pinging_driver()
    core = raft_of(driver)
    for term, pause, votes in ((5, rounds, not has_returned), (6, 4 * has_returned, True)):
        for _ in range(pause):
            driver.wait(driver.actor.probes.timer.due)
        driver.turn(peer.RequestVote(term=Term(term), last=core.log.last, pre_vote=False, transfer=True), sender=N2)
        assert (core.term == term) == votes


@pytest.mark.parametrize(("pause_ms", "leads"), [(5000, True), (60_000, False)])
def test_leader_listens_for_a_recovery_after_a_long_pause(pause_ms: int, *, leads: bool) -> None:
    driver = RaftDriver()
    driver.open()
    driver.lead()
    driver.actor.probes.start(lambda: EPOCH_MS + driver.now)
    driver.turn()
    driver.wait(Millis(driver.now + pause_ms))
    assert (raft_of(driver).leading is not None) == leads
