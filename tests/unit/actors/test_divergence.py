"""Two histories of one timeline never mix: what a member does about a leader that its own log contradicts."""

from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from typing import Any, cast
from unittest import mock

import pytest
from test_peer_admission import STRANGER, as_leader, bound_driver, protected_state, raft_of
from test_raft import N1, N2, N3, STORES, RaftDriver

from actors.raft.peers import ANNOUNCED_ELECTION_TIMEOUTS
from actors.raft.rival import Rival, _has_branch, _shows_rollback, counted
from actors.raft.timelines import NEWBORN_MS
from actors.raft.writes import WriteCount
from actors.runtime.actor import Source
from actors.runtime.effects import Answer, Log, SendOperator, SendToUrl
from actors.supervisor.repair import NO_ANSWER, OWN_CONTACTS_FIRST, SUCCESSOR_REPORTS, UNANSWERED_MAX, Repair
from protocol import codec
from protocol.damage import Damage, Damaged
from protocol.entries import LOG_START, Entry, EntryKind, LogMark, LogPosition, with_time
from protocol.errors import ErrorCode, LogsDiverged, StartRefused
from protocol.message import Message
from protocol.messages import gateway_raft, peer, recovery
from protocol.messages.membership import ChangeKind, MemberChange, MemberView
from protocol.node import Memory
from protocol.peer_header import ANONYMOUS_HEADER, PeerHeader
from protocol.sightings import Run
from protocol.timeline import (
    BEFORE_UPGRADE,
    EMPTY_LINEAGE,
    NO_TIMELINE,
    NO_TIMES,
    Comparison,
    Origin,
    Relation,
    Timeline,
    TimelineId,
    Times,
    branched,
)
from protocol.types import NO_MEMBER, ClusterId, Index, MemberId, Millis, StoreId, Term
from protocol.versions import V0_3, V0_4
from raft import membership, snapshot
from raft.configuration import Configuration, MemberRecord
from raft.follower import CLAIM_ELECTION_TIMEOUTS
from raft.recovery import Move, Restart, make_plan


def append(term: int, entry: Entry, commit: int = 0) -> peer.AppendEntries:
    previous = LogPosition(Term(min(1, entry.index - 1)), Index(entry.index - 1))
    return peer.AppendEntries(
        term=Term(term), previous=previous, entries=(entry,), commit=Index(commit), commit_only=False
    )


@pytest.mark.parametrize("kind", ["other term", "other data", "before the mark"])
def test_contradicting_leader_is_reported_and_ignored_from_then_on(kind: str) -> None:
    driver = bound_driver()
    if kind == "before the mark":
        raft_of(driver).log.cut(LogPosition(Term(1), Index(2)))
        raft_of(driver).configurations.cut(Index(2))
    term, before = raft_of(driver).term, protected_state(driver)
    contradiction = {
        "other term": append(term + 1, Entry(Term(term + 1), Index(2), EntryKind.NOOP, b"")),
        "other data": append(term + 1, Entry(Term(1), Index(2), EntryKind.COMMANDS, b"of a rolled-back leader")),
        "before the mark": append(term + 1, Entry(Term(term + 1), Index(1), EntryKind.NOOP, b"")),
    }[kind]
    driver.turn(contradiction, peer.Heartbeat(term=Term(term + 2), commit=Index(0), round=0), sender=N3)
    driver.actor.measure()
    assert (protected_state(driver), driver.halts()) == (before, [])
    assert [each.member for each in driver.actor.metrics.status.diverged] == [f"{N3:x}"]
    assert driver.actor.snapshots.is_contradicted, "so the snapshot of its successor marks the store"


def test_idle_member_writes_its_commit_once() -> None:
    """Otherwise a power cut would hide that a majority has lost the last writes."""
    core = raft_of(driver := bound_driver())
    index = Index(core.log.last.index + 1)
    driver.turn(append(core.term, Entry(core.term, index, EntryKind.NOOP, b"")), sender=core.leader)
    ticket, heartbeat = core.pending_writes.ticket, peer.Heartbeat(term=core.term, commit=index, round=0)
    driver.actor.probes.start(lambda: driver.now)
    for _ in range(10):
        driver.now += core.config.election_timeout_ms // 2
        driver.turn(heartbeat, sender=core.leader)
        driver.persist()
    assert (core.pending_writes.saved.commit, core.pending_writes.ticket) == (index, ticket + 1)


@pytest.mark.parametrize(("timeouts", "is_reported"), [(3, False), (8, True)])
def test_leader_without_a_timeline_is_reported_while_it_lasts_beside_ours(timeouts: int, *, is_reported: bool) -> None:
    driver = bound_driver()
    core, reported = raft_of(driver), []
    leader, heartbeat = core.leader, peer.Heartbeat(term=core.term, commit=Index(0), round=0)
    for senders in (leader, STRANGER), (leader,):
        for _ in range(2 * timeouts):
            driver.now = Millis(driver.now + core.config.election_timeout_ms // 2)
            for sender in senders:
                driver.actor.handle(heartbeat, Source("raft", member=sender, store=STORES[leader]), driver.now)
        driver.actor.measure()
        reported.append(bool(driver.actor.metrics.status.diverged))
    assert (reported, core.leader) == ([is_reported, False], leader)


def test_probe_before_the_mark_confirms_no_entry_that_can_still_be_compared() -> None:
    driver = bound_driver()
    snapshot.cut_at(raft_of(driver), Index(1))
    driver.forget()
    probe = peer.AppendEntries(term=Term(1), previous=LOG_START, entries=(), commit=Index(0), commit_only=False)
    driver.turn(probe, sender=N2)
    assert (raft_of(driver).commit, [each.matched for _, each in driver.to_peers(peer.AppendEntriesReply)]) == (2, [1])


def test_member_is_heard_again_once_when_its_contradicting_leadership_has_ended() -> None:
    """That leader can have been its copy in a drill."""
    driver = bound_driver()
    term, ignored = raft_of(driver).term, []
    contradiction = append(term + 1, Entry(Term(term + 1), Index(2), EntryKind.NOOP, b""))
    answer = peer.RequestVoteReply(term=term, requested_term=term, granted=False, pre_vote=True)
    for message in ([contradiction] * 5 + [answer] * CLAIM_ELECTION_TIMEOUTS) * 2:
        driver.turn(message, sender=N3)
        driver.now = Millis(driver.now + driver.config.election_timeout_ms)
        ignored.append(N3 in driver.actor.divergence.reasons)
    assert ignored == [True] * 7 + [False] + [True] * 8


@pytest.mark.parametrize(("known", "after"), [((2, 3), None), ((2,), 0), ((2, 3, 4), 0), ((), 0)])
@pytest.mark.parametrize("damage", [Damage.OUTDATED, Damage.REMOVED])
@pytest.mark.parametrize("timeline", [NO_TIMELINE, EMPTY_LINEAGE[0].named(1, 1).id])
def test_older_data_is_marked_if_it_knows_other_voters_or_no_timeline(
    timeline: TimelineId, damage: Damage, known: tuple[int, ...], after: int | None
) -> None:
    """With those it can have had a quorum, at any of its starts."""
    views = raft_of(bound_driver()).configuration.views()
    damaged = Damaged(damage, "")
    repair = Repair(damaged, (N1, StoreId(1)), StoreId(3), (), (), (ClusterId(1), timeline), voters=known)
    reply = peer.RepairReply(store=StoreId(3), verdict="replaced", reason="", ticket=b"", members=views)
    repair._on_reply(PeerHeader.unpack(ANONYMOUS_HEADER)._replace(receiver=N1), reply)
    assert damaged.unshared_after == (0 if timeline == NO_TIMELINE else after)


@pytest.mark.parametrize(("damage", "after"), [(Damage.LOG, 0), (Damage.EMPTY, None)])
def test_data_without_identity_and_timeline_is_marked(damage: Damage, after: int | None) -> None:
    views, damaged = raft_of(bound_driver()).configuration.views(), Damaged(damage, "")
    repair = Repair(damaged, (N1, StoreId(0)), StoreId(3), (), (), (ClusterId(1), NO_TIMELINE))
    reply = peer.RepairReply(store=StoreId(3), verdict="replaced", reason="", ticket=b"", members=views)
    repair._on_reply(PeerHeader.unpack(ANONYMOUS_HEADER)._replace(receiver=N1), reply)
    assert damaged.unshared_after == after


def test_snapshot_that_knows_nothing_of_a_committed_member_is_refused() -> None:
    driver = bound_driver()
    core = raft_of(driver)
    older = replace(
        core.configuration, voters=(N1, N2), members={each: core.configuration.members[each] for each in (N1, N2)}
    )
    snapshot.check_later(core, core.configuration.alone(N1, older.members[N1]))
    with pytest.raises(LogsDiverged, match=f"member {N3:x}"):
        snapshot.check_later(core, older)


@pytest.mark.parametrize(
    ("own", "offered", "is_refused"),
    [
        ({}, {"version": V0_3}, True),
        ({"voter_changes": 1}, {}, True),
        ({"version": V0_3}, {"version": V0_3, "voters": (N1, N2), "learners": (N3,)}, True),
        ({}, {"voter_changes": 2, "voters": (N1, N2), "learners": (N3,)}, False),
        ({"version": V0_3}, {}, False),
    ],
)
def test_snapshot_from_before_an_upgrade_or_a_promotion_is_refused(
    own: dict[str, Any], offered: dict[str, Any], *, is_refused: bool
) -> None:
    driver, table = RaftDriver(), raft_of(bound_driver()).configuration
    entry = Entry(Term(1), Index(1), EntryKind.CONFIGURATION, replace(table, **own).encode())
    driver.open((entry,), term=Term(1), commit=Index(1))
    with pytest.raises(LogsDiverged) if is_refused else nullcontext():
        snapshot.check_later(raft_of(driver), replace(table, **offered))


@pytest.mark.parametrize("is_learner", [False, True])
def test_only_voter_that_starts_halts_for_other_voters_and_not_for_learners(is_learner: bool) -> None:
    driver = RaftDriver()
    records = {each: MemberRecord(f"n{each}", (f"http://n{each}:2380",), (), STORES[each]) for each in (N1, N2)}
    own = Configuration((N1,), learners=(N2,), members=records)
    entry = Entry(Term(1), Index(1), EntryKind.CONFIGURATION, own.encode())
    driver.open((entry,), term=Term(1), commit=Index(1), applied=Index(1))
    added = peer.MemberView(STRANGER, "n3", ("http://n3:2380",), (), is_learner=is_learner)
    driver.turn(peer.ClusterDescription(members=(*own.views(), added), refusal="", store=STORES[N1]), sender=STRANGER)
    assert [halt.damage for halt in driver.halts()] == ([] if is_learner else [Damage.OUTDATED])
    assert (STRANGER in driver.actor.divergence.reasons) == is_learner


def introduce_stranger(driver: RaftDriver) -> None:
    added = peer.MemberView(STRANGER, "n3", ("http://n3:2380",), (), is_learner=False)
    views = (*raft_of(driver).configuration.views()[:2], added)
    driver.turn(peer.ClusterDescription(members=views, refusal="", store=STORES[N1]), sender=STRANGER)


def report_commit(
    driver: RaftDriver, committed: tuple[int, int] = (99, 1), store: MemberId = N1, voter_changes: int = 0
) -> None:
    report = peer.brief_report(ClusterId(9), "n3", ("http://moved:2380",), EMPTY_LINEAGE[0])
    report = report.model_copy(update={"committed": committed, "voter_changes": voter_changes})
    proven = report.model_copy(update={"proofs": (report.proof(STORES.get(store, 99)),)})
    driver.actor.divergence.on_report(raft_of(driver), proven)


def test_answer_of_a_node_without_a_log_makes_no_new_member_a_witness() -> None:
    """Both have committed nothing."""
    driver = bound_driver()
    report = peer.brief_report(ClusterId(9), "n3", ("http://n3:2380",), EMPTY_LINEAGE[0])
    report = report.model_copy(update={"proofs": (report.proof(STORES[N1]),)})
    parted = report.model_copy(update={"rolled_back": (report.timeline,)})
    assert [driver.actor.divergence.on_report(raft_of(driver), each) for each in (parted, report)] == [True, False]
    driver.actor.divergence.measure(raft_of(driver))
    assert "waits for its repair" in driver.actor.metrics.status.diverged[0].reason


def report_change_of_voters(driver: RaftDriver) -> None:
    report_commit(driver, (0, 0), voter_changes=raft_of(driver).configuration.voter_changes + 1)


@pytest.mark.parametrize("speak", [introduce_stranger, report_commit, report_change_of_voters])
@pytest.mark.parametrize("has_quorum", [False, True])
def test_leader_that_lasts_without_a_committed_entry_has_another_history(
    speak: Callable[[RaftDriver], None], *, has_quorum: bool
) -> None:
    driver = as_leader()
    for _ in range(4 * driver.config.election_timeout_ms // driver.config.heartbeat_interval_ms):
        speak(driver)
        driver.wait(Millis(driver.now + driver.config.heartbeat_interval_ms))
        driver.persist()
        if has_quorum:
            driver.turn(peer.HeartbeatReply(term=raft_of(driver).term, round=0), sender=N2)
    driver.actor.measure()
    assert (len(driver.actor.metrics.status.diverged), driver.halts()) == (has_quorum, [])


@pytest.mark.parametrize(
    ("committed", "store", "is_reported"),
    [
        ((3, 7000), N1, False),
        ((3, 7001), N1, True),
        ((3, 7001), N2, True),
        ((3, 7001), STRANGER, False),
        ((3, 0), N1, False),
        ((4, 8), N1, False),
    ],
)
def test_report_with_another_committed_entry_shows_two_histories(
    committed: tuple[int, int], store: MemberId, *, is_reported: bool
) -> None:
    core = raft_of(driver := bound_driver())
    entry = Entry(core.term, Index(3), EntryKind.COMMANDS, with_time(b"", 7000))
    driver.turn(append(core.term, entry, commit=3), sender=core.leader)
    report_commit(driver, committed, store)
    driver.persist()
    core.log.cut(core.log.last)
    core.now = Millis(core.now + 3_600_000)
    report_commit(driver, committed, store)
    driver.actor.measure()
    assert [each.member for each in driver.actor.metrics.status.diverged] == ["n3"] * is_reported


@pytest.mark.parametrize(("index", "silent_s", "is_named"), [(3, 0, True), (2, 0, False), (3, 60, False)])
def test_survey_names_a_running_member_that_it_cannot_ask(index: int, silent_s: int, *, is_named: bool) -> None:
    introduce_stranger(driver := bound_driver())
    last, urls = LogPosition(Term(1), Index(index)), ("http://n3:2380",)
    announcement = peer.Announcement(term=Term(1), peer_urls=urls, store=STORES[N1], last=last, is_moving=False)
    driver.turn(announcement, sender=STRANGER)
    driver.wait(Millis(driver.now + 1000 * silent_s))
    driver.turn(recovery.SurveyMembers(number=1, peer_urls={}))
    told = [each.message for each in driver.effects if isinstance(each, SendOperator)]
    assert [each.later_urls for each in told if isinstance(each, recovery.Circumstances)] == [urls * is_named]


def only_voter(*learners: MemberId, moved_to: str = "", **fields: Any) -> RaftDriver:
    driver = RaftDriver()
    if moved_to:
        driver.actor.identity = driver.actor.identity._replace(peer_urls=(moved_to,))
        driver.actor.timelines.memory = driver.actor.timelines.memory._replace(has_moved=True)
    records = {each: MemberRecord(f"n{each}", (f"http://n{each}:2380",), (), STORES[each]) for each in (N1, *learners)}
    own = Configuration((N1,), learners=learners, members=records, **fields)
    own = own.branched(Origin.FOUNDING, LOG_START, Index(0), 1 << 40, 1000)
    entry = Entry(Term(1), Index(1), EntryKind.CONFIGURATION, own.encode())
    with mock.patch.object(driver.actor.timelines, "_random_bits", return_value=100):
        driver.open((entry,), term=Term(1), commit=Index(1), applied=Index(1))
    assert raft_of(driver).elections.abstains == bool(learners), "one of them can have been recovered"
    while raft_of(driver).term == 1:
        driver.wait()
    driver.persist()
    return driver


@pytest.mark.parametrize(("learners", "generation", "term"), [((), 5, 102), ((), 0, 2), ((N2,), 0, 102)])
def test_only_voter_skips_terms_if_its_copies_can_meet(
    learners: tuple[MemberId, ...], generation: int, term: int
) -> None:
    assert raft_of(only_voter(*learners, generation=generation)).term == term


def test_only_voter_sends_entries_only_to_a_member_that_has_accepted_it() -> None:
    driver = only_voter(N2, voter_changes=2)
    driver.wait()
    assert {each.voter_changes for _, each in driver.to_peers(peer.SoleHeartbeat)} == {2}
    assert not driver.to_peers(peer.AppendEntries)
    driver.turn(peer.HeartbeatReply(term=raft_of(driver).term, round=0), sender=N2)
    assert driver.to_peers(peer.AppendEntries)


def test_only_voter_at_another_address_serves_in_silence_and_its_update_begins_a_timeline() -> None:
    driver = only_voter(N2, moved_to="http://n9:2380")
    core = raft_of(driver)
    driver.persist()
    driver.wait()
    assert (core.leader, driver.to_peers(Message), driver.actor.timelines.memory.has_moved) == (N1, [], True)
    change = MemberChange(ChangeKind.UPDATE, N1, ("http://n9:2380",))
    driver.turn(gateway_raft.ChangeMembers(batch_number=1, change=change))
    assert (core.configuration.lineage[-1].origin, list(core.configuration.awaited())) == (Origin.RECOVERY, [N2])
    assert (core.configuration.members[N1].peer_urls, driver.actor.is_mute) == (change.peer_urls, False)
    for _ in range(3):
        driver.wait()
        driver.persist()
        driver.apply()
    assert [(each.batch_number, each.code) for each in driver.sent(gateway_raft.MembersAnswered)] == [(1, 0)]


@pytest.mark.parametrize(("theirs", "halts"), [(2, []), (3, [Damage.OUTDATED])])
def test_only_voter_that_starts_halts_for_a_later_change_of_voters(theirs: int, halts: list[Damage]) -> None:
    driver = only_voter(N2, voter_changes=2)
    driver.turn(peer.VotersChanged(term=Term(1), voter_changes=theirs), sender=N2)
    assert [halt.damage for halt in driver.halts()] == halts


def test_only_voter_at_a_new_address_lets_awaited_members_wait_for_a_person() -> None:
    driver = only_voter()
    core, lost = raft_of(driver), MemberRecord("n2", ("http://n2:2380",), (), STORES[N2])
    driver.persist()
    membership._propose(core, core.configuration.with_awaited(N2, lost))
    driver.turn()
    driver.persist()
    driver.apply()
    assert not core.configuration.held()
    membership.propose_change(core, MemberChange(ChangeKind.UPDATE, N1, peer_urls=("http://n9:2380",)))
    assert list(core.configuration.held()) == [N2]


def test_new_address_of_a_voter_counts_as_a_change() -> None:
    driver = only_voter(N2)
    driver.persist()
    driver.apply()
    core = raft_of(driver)
    membership.propose_change(core, MemberChange(ChangeKind.UPDATE, N1, peer_urls=("http://n9:2380",)))
    assert core.configuration.voter_changes == 1
    assert core.configuration.alone(N2, core.configuration.members[N2]).voter_changes == 2, "and so does a recovery"


@pytest.mark.parametrize("own_changes", [0, 1])
def test_old_image_of_an_only_voter_is_refused_and_reported_while_its_member_is_still_heard(own_changes: int) -> None:
    """It can reach any term, and its log can be the longer one."""
    driver, records = RaftDriver(), raft_of(bound_driver()).configuration.members
    before = Configuration((N2,), learners=(N1, N3), members=records)
    promoted = before.enter_joint((N1, N2, N3), (), records, auto_leave=True).leave_joint()
    driver.open((Entry(Term(1), Index(1), EntryKind.CONFIGURATION, promoted.encode()),), term=Term(1), commit=Index(1))
    image = peer.SoleHeartbeat(term=Term(9), commit=Index(0), round=0, voter_changes=own_changes)
    reported = []
    removal = peer.PeerRefused(reason="removed in the clone", store=STORES[N1], removed=True)
    for messages in ([image], [image, removal], *[[]] * CLAIM_ELECTION_TIMEOUTS):
        driver.turn(peer.Heartbeat(term=Term(1), commit=Index(1), round=0), *messages, sender=N2)
        assert (raft_of(driver).term, raft_of(driver).leader) == (1, N2)
        driver.actor.measure()
        reported.append(bool(driver.actor.metrics.status.diverged))
        driver.now = Millis(driver.now + driver.config.election_timeout_ms)
    assert (reported, driver.halts()) == ([False, True, True, True, False], [])
    assert driver.to_peers(peer.VotersChanged)[0] == (N2, peer.VotersChanged(term=Term(1), voter_changes=1))


@pytest.mark.parametrize(("voter_changes", "is_taken"), [(0, False), (None, True)])
def test_address_of_an_outdated_only_voter_is_not_taken_before_its_first_heartbeat(
    voter_changes: int | None, *, is_taken: bool
) -> None:
    driver, table = RaftDriver(), replace(raft_of(bound_driver()).configuration, voter_changes=1)
    driver.open((Entry(Term(1), Index(1), EntryKind.CONFIGURATION, table.encode()),), term=Term(1), commit=Index(1))
    last, urls = LogPosition(Term(9), Index(9)), ("http://old:2380",)
    announcement = peer.Announcement(
        term=last.term, peer_urls=urls, store=STORES[N1], last=last, is_moving=False, voter_changes=voter_changes
    )
    driver.turn(announcement, sender=N2)
    assert any("old" in url for url in driver.actor.addresses.addresses(raft_of(driver))[N2]) == is_taken


def with_two_entries(*voters: MemberId) -> RaftDriver:
    """Return a member whose second entry is committed, and has the time 100,000."""
    driver, records = (
        RaftDriver(),
        {each: MemberRecord("", (f"http://n{each}:1",), (), STORES[each]) for each in voters},
    )
    first = Entry(Term(1), Index(1), EntryKind.CONFIGURATION, Configuration(voters, members=records).encode())
    second = Entry(Term(1), Index(2), EntryKind.COMMANDS, with_time(b"", 100_000))
    driver.open((first, second), term=Term(1), commit=Index(2), applied=Index(2))
    return driver


def child_at(commit: int, times: Times = NO_TIMES) -> Timeline:
    return branched((), Origin.FORCE, LogPosition(Term(1), Index(commit)), Index(commit), 1, 1, times)[0]


@pytest.mark.parametrize("commit", [2, 3])
def test_an_only_voter_shares_nothing_for_sure_with_a_timeline_that_has_entries_which_it_lacks(commit: int) -> None:
    core, child, report = raft_of(with_two_entries(N1)), child_at(commit), peer.BLANK_REPORT
    assert _shows_rollback(core, Comparison(Relation.IS_CONTINUED, (), (child,)), report) is (commit > 2)
    report = report.model_copy(update={"has_leader": True, "last": LogPosition(Term(1), Index(2))})
    assert _shows_rollback(core, Comparison(Relation.CONTINUES, (child,)), report) is (commit > 2)


@pytest.mark.parametrize(
    ("times", "is_rolled_back"),
    [
        (NO_TIMES, False),
        (Times(highest_ms=100_000), False),
        (Times(highest_ms=99_999), True),
        (Times(highest_ms=200_000, commit_ms=100_000), False),
        (Times(highest_ms=200_000, commit_ms=99_999), True),
        (Times(highest_ms=200_000, commit_ms=100_001), True),
    ],
)
def test_an_entry_of_another_time_shows_a_rollback_although_index_and_term_agree(
    times: Times, *, is_rolled_back: bool
) -> None:
    comparison = Comparison(Relation.DIVERGED, (), (child_at(2, times),))
    assert _shows_rollback(raft_of(with_two_entries(N1, N2, N3)), comparison, peer.BLANK_REPORT) is is_rolled_back


@pytest.mark.parametrize(
    ("committed", "is_rolled_back"), [((2, 100_000), False), ((2, 99_999), True), ((1, 99_999), True), ((1, 0), False)]
)
def test_a_parent_that_ends_before_the_branch_is_only_behind_if_the_child_has_its_entry(
    committed: tuple[int, int], *, is_rolled_back: bool
) -> None:
    report = peer.BLANK_REPORT.model_copy(update={"committed": committed})
    core, branch = raft_of(with_two_entries(N1)), child_at(committed[0], Times(commit_ms=committed[1]))
    for theirs in ((), (branch,)):
        assert _shows_rollback(core, Comparison(Relation.DIVERGED, (child_at(3),), theirs), report) is is_rolled_back


@pytest.mark.parametrize(
    ("origin", "votes"), [(Origin.RECOVERY, True), (Origin.RECOVERY, False), (Origin.RESTORE, True)]
)
def test_only_a_recovery_takes_an_awaited_voter_for_behind_without_a_look(origin: Origin, *, votes: bool) -> None:
    core, lost = raft_of(with_two_entries(N1)), MemberRecord("n2", ("http://n2:1",), (), STORES[N2])
    core.configuration.returning[N2] = lost._replace(auto_promote=votes)
    report = peer.BLANK_REPORT.model_copy(update={"committed": (1, 99_999), "peer_urls": lost.peer_urls})
    comparison = Comparison(Relation.CONTINUES, (child_at(3)._replace(origin=int(origin)),))
    assert _shows_rollback(core, comparison, report) is (origin is Origin.RESTORE or not votes)


def test_nothing_counts_as_shared_while_the_parent_serves_without_the_branch() -> None:
    """Its majority is an old image; or this is a slow follower, and the next report knows better."""
    core, rival = raft_of(with_two_entries(N1)), Rival(peer.BLANK_REPORT, Millis(0))
    rival.comparison, doubts = Comparison(Relation.CONTINUES, (child_at(2),)), []
    for last, has_leader in ((1, True), (2, False), (2, True)):
        update = {"last": LogPosition(Term(1), Index(last)), "has_leader": has_leader, "addresses": ("a", "b")}
        rival.report = rival.report.model_copy(update=update)
        rival.compare_logs(core, is_told=False)
        doubts.append(rival.shares_nothing)
    assert doubts == [True, True, False]


@pytest.mark.parametrize(
    ("since_ms", "age_ms"), [(None, None), (-60_000, None), (-1, 0), (60_000, 60_000), (3_600_000, None)]
)
def test_a_founding_in_the_future_makes_no_newborn(since_ms: int | None, age_ms: int | None) -> None:
    """It would be younger than any other cluster, and stop for an empty one."""
    driver, founding = RaftDriver(), EMPTY_LINEAGE[0].named(1, 1_000_000)
    own = Configuration((N1,), members={N1: MemberRecord("n1", ("http://n1:1",), (), STORES[N1])})
    first = Entry(
        Term(1), Index(1), EntryKind.CONFIGURATION, replace(own, version=V0_4, timelines=(founding,)).encode()
    )
    driver.open((first,), term=Term(1), commit=Index(1), applied=Index(1))
    timelines = driver.actor.timelines
    with mock.patch.object(timelines._probes, "agreed_time", return_value=since_ms and founding.unix_ms + since_ms):
        assert timelines._age_ms(raft_of(driver), driver.now) == age_ms
        if since_ms is not None and age_ms is None:
            assert timelines._report(raft_of(driver)).age_ms > NEWBORN_MS, "an empty one gives way to it"
        driver.actor.backup.highest = 1, founding.unix_ms + NEWBORN_MS
        assert timelines._age_ms(raft_of(driver), driver.now) is None, "nor does a clock that was set back"


@pytest.mark.parametrize(("earlier_ms", "age_ms"), [(1, 60_000), (-60_000, None), (NEWBORN_MS, None)])
def test_clock_that_passes_the_founding_later_makes_no_newborn(earlier_ms: int, age_ms: int | None) -> None:
    driver = only_voter(version=V0_4)
    timelines, founded_ms = driver.actor.timelines, raft_of(driver).configuration.lineage[-1].unix_ms
    timelines._founded_at = None
    timelines._highest_ms = lambda _log: 0
    timelines.memory = timelines.memory._replace(is_established=False)
    for since_ms in (earlier_ms, 60_000):
        with mock.patch.object(timelines._probes, "agreed_time", return_value=founded_ms + since_ms):
            timelines._note_age(raft_of(driver), driver.now)
            found = timelines._age_ms(raft_of(driver), driver.now)
    assert found == age_ms


@pytest.mark.parametrize("awaits_add", [False, True])
def test_silence_of_the_chosen_timeline_ends_a_departure_unless_it_has_no_place(*, awaits_add: bool) -> None:
    history, damaged = (ClusterId(1), TimelineId(5 << 32)), Damaged(Damage.REMOVED, "")
    repair = Repair(damaged, (N1, StoreId(1)), StoreId(3), (), (), history, leaves=NO_TIMELINE, awaits_add=awaits_add)
    assert [repair.has_given_up(now_s) for now_s in (0, 3600)] == [False, not awaits_add]
    assert ("member add" in repair.waits_for) is awaits_add


@pytest.mark.parametrize("leaves", ["nothing", "the child", "another one"])
def test_a_node_follows_a_successor_of_the_chosen_timeline_unless_it_gives_that_up(leaves: str) -> None:
    own = {"the child": child_at(2).id, "another one": TimelineId(9 << 32 | 1)}.get(leaves)
    parent, damaged, urls = EMPTY_LINEAGE[0].named(1, 1), Damaged(Damage.REMOVED, ""), ("http://n1:1",)
    repair = Repair(damaged, (N1, StoreId(1)), StoreId(3), urls, (), (ClusterId(0), parent.id), leaves=own)
    update = {"timeline": child_at(2).id, "lineage": (parent, child_at(2)), "has_leader": True, "addresses": urls}
    for _ in range(SUCCESSOR_REPORTS):
        repair._on_report(peer.BLANK_REPORT.model_copy(update=update))
    assert bool(repair._successors) is (leaves != "the child")


@pytest.mark.parametrize("old_store", [0, 1])
def test_node_without_its_identity_knows_a_successor_by_the_timeline_alone(old_store: int) -> None:
    parent, damaged, urls = EMPTY_LINEAGE[0].named(1, 1), Damaged(Damage.LOG, ""), ("http://n1:1",)
    repair = Repair(damaged, (N1, StoreId(old_store)), StoreId(3), urls, (), (ClusterId(5), parent.id))
    update = {"timeline": child_at(2).id, "lineage": (parent, child_at(2)), "has_leader": True, "addresses": urls}
    for _ in range(SUCCESSOR_REPORTS):
        repair._on_report(peer.BLANK_REPORT.model_copy(update=update))
    assert bool(repair._successors) == (not old_store)


@pytest.mark.parametrize(("term", "is_rolled_back"), [(4, False), (5, False), (6, True)])
def test_a_majority_with_a_later_term_before_the_branch_point_was_rolled_back(
    term: int, *, is_rolled_back: bool
) -> None:
    """A member that is only behind has no such entry."""
    child = Timeline(TimelineId(1), int(Origin.RECOVERY), 1, LogPosition(Term(5), Index(90)), Index(90))
    last, driver = LogPosition(Term(term), Index(1)), RaftDriver()
    driver.open((Entry(*last, EntryKind.NOOP, b""),), term=last.term)
    report = peer.BLANK_REPORT.model_copy(update={"last": last})
    for comparison in (Comparison(Relation.IS_CONTINUED, (), (child,)), Comparison(Relation.CONTINUES, (child,))):
        assert _shows_rollback(raft_of(driver), comparison, report) is is_rolled_back


@pytest.mark.parametrize(("name", "is_refused"), [("n1", False), ("ci-42", True)])
def test_node_without_data_takes_only_the_place_of_its_name(name: str, is_refused: bool) -> None:
    views = raft_of(bound_driver()).configuration.views()
    repair = Repair(Damaged(Damage.EMPTY, ""), (0, 0), StoreId(3), (), (), (ClusterId(1), NO_TIMELINE), name=name)
    reply = peer.RepairReply(store=StoreId(3), verdict="wait", reason="", ticket=b"ticket", members=views)
    with pytest.raises(StartRefused, match="that member is n1") if is_refused else nullcontext():
        repair._on_reply(PeerHeader.unpack(ANONYMOUS_HEADER)._replace(receiver=N1), reply)
    assert (b"ticket" in repair._tickets) != is_refused


@pytest.mark.parametrize(
    ("timeline", "is_disposable", "goes_on"), [(0, False, False), (0, True, True), (5 << 32 | 1, False, True)]
)
def test_empty_directory_waits_for_a_person_at_version_0_3(
    timeline: int, *, is_disposable: bool, goes_on: bool
) -> None:
    repair = Repair(Damaged(Damage.EMPTY, ""), (0, 0), StoreId(3), (), (), (ClusterId(1), NO_TIMELINE))
    repair.is_disposable = is_disposable
    members = (MemberView(N1, "n1", (), (), is_learner=False),)
    reply = peer.RepairReply(store=StoreId(3), verdict="wait", reason="", ticket=b"ticket", members=members)
    repair._on_reply(PeerHeader.unpack(ANONYMOUS_HEADER)._replace(timeline=timeline, receiver=N1), reply)
    assert bool(repair._tickets) == goes_on


def test_reason_for_waiting_ends_with_the_answers() -> None:
    """It would hide the remedy for a node whose timeline is gone."""
    repair = Repair(Damaged(Damage.LOG, ""), (N1, StoreId(1)), StoreId(3), (), (), (ClusterId(1), NO_TIMELINE))
    reply = peer.RepairReply(store=StoreId(3), verdict="wait", reason="a quorum", ticket=b"", members=())
    for unanswered, expected in ((UNANSWERED_MAX - 1, "a quorum"), (UNANSWERED_MAX, NO_ANSWER)):
        repair._on_reply(PeerHeader.unpack(ANONYMOUS_HEADER), reply)
        for _ in range(unanswered):
            repair.next_request()
        assert repair.waits_for == expected


def test_node_without_data_turns_to_a_caller_only_if_its_own_members_show_no_leader() -> None:
    repair = Repair(Damaged(Damage.EMPTY, ""), (0, 0), StoreId(3), (), ["http://n2:2380"], (ClusterId(1), NO_TIMELINE))
    header = PeerHeader.unpack(ANONYMOUS_HEADER)._replace(cluster=ClusterId(1))
    for ticket in (b"", b"of a leader"):
        for _ in range(OWN_CONTACTS_FIRST):
            repair.next_request()
            repair._on_reply(header, peer.RepairReply(store=3, verdict="wait", reason="any", ticket=ticket, members=()))
        assert repair._is_meant(header, StoreId(1)) == (not ticket)


def test_only_voter_that_has_served_beside_other_voters_remembers_that() -> None:
    """Otherwise its next start would make the choice that was left to a person."""
    records = {N1: MemberRecord("n1", ("http://n1:2380",), (), STORES[N1])}
    own = Configuration((N1,), members=records)
    entry = Entry(Term(1), Index(1), EntryKind.CONFIGURATION, own.encode())
    added = peer.MemberView(STRANGER, "n3", ("http://n3:2380",), (), is_learner=False)
    described = peer.ClusterDescription(members=(*own.views(), added), refusal="", store=STORES[N1])
    late, restarted = RaftDriver(), RaftDriver()
    for driver in (late, restarted):
        driver.open((entry,), term=Term(1), commit=Index(1), applied=Index(1))
    late.actor.divergence.starting_until = Millis(0)
    late.turn(described, sender=STRANGER)
    restarted.actor.timelines.memory = late.actor.timelines.memory
    restarted.turn(described, sender=STRANGER)
    assert (restarted.halts(), [*restarted.actor.divergence.reasons]) == ([], [STRANGER])


@pytest.mark.parametrize("has_answered", [False, True])
def test_only_voter_changes_its_address_only_while_a_learner_answers(*, has_answered: bool) -> None:
    driver = only_voter(N2)
    core = raft_of(driver)
    if has_answered:
        driver.turn(peer.HeartbeatReply(term=core.term, round=0), sender=N2)
    code = membership.refusal(core, MemberChange(ChangeKind.UPDATE, N1, ("http://n9:2380",)))
    assert code is (ErrorCode.OK if has_answered else ErrorCode.UNHEALTHY)


def test_only_voter_tells_a_learner_of_its_removal_only_when_that_asks() -> None:
    driver = only_voter(N2)
    core = raft_of(driver)
    driver.persist()
    core.changes.ask_without_answer(MemberChange(ChangeKind.REMOVE, N2))
    driver.turn()
    driver.persist()
    assert N2 in membership.committed_configuration(core).removed
    assert not driver.to_peers(peer.PeerRefused)
    driver.turn(peer.ConfirmMembership(term=core.term, peer_urls=("http://n2:2380",), store=STORES[N1]), sender=N2)
    assert driver.to_peers(peer.PeerRefused)


@pytest.mark.parametrize(("learner_is_ahead", "survivor"), [(0, N1), (1, N2)])
def test_recover_on_the_copy_of_an_only_voter_begins_a_timeline_with_the_newest_log(
    learner_is_ahead: int, survivor: MemberId
) -> None:
    core = raft_of(only_voter(N2))
    shared = {"number": 1, "leader": NO_MEMBER, "configuration": core.configuration.encode(), "name": ""}
    last = core.log.last._replace(index=Index(core.log.last.index + learner_is_ahead))
    states = {
        N1: peer.LogState(member=N1, peer_urls=("http://n9:2380",), last=core.log.last, commit=Index(0), **shared),
        N2: peer.LogState(member=N2, peer_urls=(), last=last, commit=last.index, **shared),
    }
    for asker in states:
        plan = make_plan(asker, states)
        assert isinstance(plan, Restart)
        assert plan.survivor == survivor


@pytest.mark.parametrize("moved_to", ["", "http://n9:2380"])
def test_only_member_at_another_address_repairs_none_that_it_awaits(moved_to: str) -> None:
    lost = MemberRecord("n2", ("http://n2:2380",), (), STORES[N2])
    driver = only_voter(moved_to=moved_to or "http://n1:2380", returning={N2: lost})
    request = peer.RepairRequest(
        peer_urls=lost.peer_urls, member=NO_MEMBER, damage=Damage.EMPTY.value, store=StoreId(3), ticket=b""
    )
    driver.actor.repairs.on_request(request, raft_of(driver), driver.now)
    assert ("may be a drill" in driver.actor.repairs._waiting[N2].waits_for) == bool(moved_to)


@pytest.mark.parametrize("is_own_backup", [False, True])
def test_new_cluster_is_not_younger_than_a_restore_of_its_own_backup(*, is_own_backup: bool) -> None:
    driver = only_voter()
    core, timelines = raft_of(driver), driver.actor.timelines
    lineage = (*core.configuration.lineage * is_own_backup, child_at(2))
    report = peer.BLANK_REPORT.model_copy(update={"lineage": lineage, "timeline": lineage[-1].id, "age_ms": NEWBORN_MS})
    with mock.patch.object(timelines, "_age_ms", return_value=0):
        assert timelines._is_younger(core, report, driver.now) != is_own_backup


def test_moved_only_voter_without_its_learners_is_updated_on_its_timeline_and_speaks() -> None:
    driver = only_voter(N2, moved_to="http://n9:2380")
    changes = (MemberChange(ChangeKind.REMOVE, N2), MemberChange(ChangeKind.UPDATE, N1, ("http://n9:2380",)))
    for number, change in enumerate(changes):
        driver.persist()
        driver.turn(gateway_raft.ChangeMembers(batch_number=number, change=change))
    driver.persist()
    assert (len(raft_of(driver).configuration.lineage), driver.actor.is_mute) == (2, False)


@pytest.mark.parametrize(("behind", "kind"), [((N2,), Move), ((N2, N3), Restart)])
def test_recover_moves_no_majority_that_lacks_a_committed_entry(behind: tuple[MemberId, ...], kind: type) -> None:
    configuration, states = raft_of(bound_driver()).configuration.encode(), {}
    for member in (N1, N2, N3):
        last = LogPosition(Term(1), Index(8 if member in behind else 108))
        shared = {"number": 1, "leader": NO_MEMBER, "configuration": configuration, "name": "", "last": last}
        states[member] = peer.LogState(member=member, peer_urls=(f"http://new{member}:1",), commit=last.index, **shared)
    assert isinstance(make_plan(N1, states), kind)


@pytest.mark.parametrize("moved", [(N1,), (N2,), (N1, N2, N3)])
@pytest.mark.parametrize(("reached", "kind"), [((N1, N2), Restart), ((N1, N2, N3), Move)])
def test_member_at_a_new_address_counts_only_if_all_voters_answer(
    moved: tuple[MemberId, ...], reached: tuple[MemberId, ...], kind: type
) -> None:
    core, states = raft_of(bound_driver()), {}
    shared = {"number": 1, "leader": NO_MEMBER, "configuration": core.configuration.encode(), "name": ""}
    for member in reached:
        urls = (f"http://{'new' if member in moved else 'n'}{member}:2380",)
        states[member] = peer.LogState(member=member, peer_urls=urls, last=core.log.last, commit=core.commit, **shared)
    assert isinstance(make_plan(N1, states), kind)


@pytest.mark.parametrize("has_echo", [False, True])
def test_copy_of_an_only_voter_that_speaks_leads_only_at_its_members_address(*, has_echo: bool) -> None:
    driver = only_voter(N2, moved_to="http://n9:2380")
    core, timelines = raft_of(driver), driver.actor.timelines
    timelines.memory = timelines.memory._replace(is_copy=True)
    with mock.patch.object(timelines.echo, "is_at_member", return_value=has_echo):
        timelines.on_report(peer.BLANK_REPORT.model_copy(update={"ticket": 1}), core, driver.now)
    timelines.speak(core)
    assert core.elections.is_barred != has_echo


@pytest.mark.parametrize(("index", "time_ms"), [(2, 100_000), (2, 100_001), (2, 0), (3, 100_000)])
def test_entries_after_the_commit_of_a_branch_are_shared_only_if_their_time_confirms_it(
    index: int, time_ms: int
) -> None:
    """A leader that has resumed with its memory has filled the same positions again."""
    core, last = raft_of(with_two_entries(N1, N2, N3)), LogPosition(Term(1), Index(index))
    child = branched((), Origin.RECOVERY, last, Index(1), 1, 1, Times(branch_ms=time_ms))[0]
    assert _has_branch(core, child) is ((index, time_ms) == (2, 100_000))


@pytest.mark.parametrize("version", [V0_3, V0_4])
def test_a_restored_member_takes_nothing_from_release_0_3(version: int) -> None:
    driver = RaftDriver()
    table = replace(raft_of(bound_driver()).configuration, version=version, timelines=())
    driver.open(
        (), term=Term(1), commit=Index(1), applied=Index(1), mark=LogMark(Index(1), Term(1), table.encode(), "")
    )
    core, timelines = raft_of(driver), driver.actor.timelines
    admits = [
        timelines.admits(core, peer.BLANK_REPORT, Source("raft", N2, timeline=each), driver.now) for each in (0, 7)
    ]
    assert admits == [True, version == V0_3]


def test_original_of_a_contradicting_leader_is_heard_in_its_lower_term() -> None:
    driver = bound_driver()
    term = raft_of(driver).term
    driver.turn(append(term + 9, Entry(Term(term + 9), Index(2), EntryKind.NOOP, b"")), sender=N3)
    for ahead in (1, 9):
        driver.turn(peer.Heartbeat(term=Term(term + ahead), commit=Index(0), round=0), sender=N3)
        assert (raft_of(driver).term, raft_of(driver).leader) == (term + 1, N3)


def test_second_leader_of_a_term_is_refused_and_reported_while_its_original_is_heard() -> None:
    driver = bound_driver()
    core, before = raft_of(driver), protected_state(driver)
    copy = peer.Heartbeat(term=core.term, commit=Index(0), round=0)
    for _ in range(2):
        driver.now = Millis(driver.now + driver.config.election_timeout_ms)
        driver.follow()
        driver.turn(copy, sender=N3)
    driver.actor.measure()
    assert (protected_state(driver), driver.halts()) == (before, [])
    assert [each.member for each in driver.actor.metrics.status.diverged] == [f"{N3:x}"]
    driver.turn(peer.Heartbeat(term=Term(copy.term + 1), commit=Index(0), round=0), copy, sender=N3)
    assert (core.term, core.leader) == (copy.term + 1, N3)


@pytest.mark.parametrize("hears", [False, True])
def test_only_a_leader_that_hears_a_voter_keeps_it_from_elections(*, hears: bool) -> None:
    driver = bound_driver()
    core = raft_of(driver)
    heartbeat = peer.Heartbeat(term=Term(core.term + 9), commit=Index(0), round=0)
    driver.turn(peer.RequestVote(term=heartbeat.term, last=core.log.last, pre_vote=False, transfer=True), sender=N3)
    assert core.voted_for == N3, "a vote can have gone to the original"
    if hears:
        driver.turn(append(heartbeat.term, Entry(heartbeat.term, Index(3), EntryKind.NOOP, b"")), sender=N3)
    for _ in range(5 * CLAIM_ELECTION_TIMEOUTS):
        driver.turn(heartbeat, sender=N3)
        driver.wait(Millis(driver.now + driver.config.election_timeout_ms // 2))
        driver.persist()
    assert (bool(driver.to_peers(peer.RequestVote)), core.leader) == (not hears, N3)


@pytest.mark.parametrize(
    ("knows", "their_index"), [(False, 0), (True, 1), (False, 2)], ids=["missed", "knows", "undone"]
)
def test_node_at_an_address_that_its_member_has_left_waits_for_one_that_knows_that(
    their_index: int, *, knows: bool
) -> None:
    driver, before = RaftDriver(), raft_of(bound_driver()).configuration
    driver.actor.identity = driver.actor.identity._replace(peer_urls=before.members[N1].peer_urls)
    moved = replace(before, members=before.members | {N1: before.members[N1]._replace(peer_urls=("http://new:2380",))})
    driver.open((Entry(Term(1), Index(1), EntryKind.CONFIGURATION, moved.encode()),), term=Term(1), commit=Index(1))
    views = (moved if knows else before).views()
    driver.turn(peer.Heartbeat(term=Term(2), commit=Index(1), round=0), sender=N3)
    assert not raft_of(driver).leader, "at first the others still try the old address"
    driver.wait(Millis(driver.now + (ANNOUNCED_ELECTION_TIMEOUTS + 2) * driver.config.election_timeout_ms))
    last, urls = LogPosition(Term(1), Index(their_index)), before.members[N3].peer_urls
    driver.turn(peer.Announcement(term=Term(1), peer_urls=urls, store=STORES[N1], last=last, is_moving=True), sender=N3)
    driver.turn(peer.ClusterDescription(members=views, refusal="", store=STORES[N1]), sender=N3)
    assert raft_of(driver).elections.is_barred == (their_index == 0)


def test_new_settings_allow_no_election_until_the_node_has_reached_itself_there() -> None:
    driver, table = RaftDriver(), raft_of(bound_driver()).configuration
    identity = driver.actor.identity._replace(peer_urls=table.members[N1].peer_urls, memory=Memory(has_moved=True))
    driver.actor.identity, driver.actor.timelines.memory = identity, identity.memory
    driver.open((Entry(Term(1), Index(1), EntryKind.CONFIGURATION, table.encode()),), term=Term(1), commit=Index(1))
    for _ in range(5):
        driver.wait(Millis(driver.now + driver.config.election_timeout_ms))
    assert not driver.to_peers(peer.RequestVote)
    echo = next(each for each in driver.effects if isinstance(each, SendToUrl) and each.url in identity.peer_urls)
    driver.actor.timelines.on_report(cast("peer.TimelineReport", codec.decode(echo.body)), raft_of(driver), driver.now)
    assert not raft_of(driver).elections.is_barred


def leader_after_its_update() -> RaftDriver:
    driver = bound_driver()
    driver.actor.identity = driver.actor.identity._replace(peer_urls=("http://n1:2380",))
    driver.lead()
    driver.persist()
    driver.acknowledge_all(N2, N3)
    change = MemberChange(ChangeKind.UPDATE, N1, ("http://new:2380",))
    driver.turn(gateway_raft.ChangeMembers(batch_number=0, change=change))
    driver.persist()
    driver.acknowledge_all(N2, N3)
    driver.persist()
    return driver


def test_node_that_is_killed_after_its_update_knows_of_the_commit() -> None:
    core = raft_of(leader_after_its_update())
    assert core.pending_writes.saved.commit == core.configurations.entries[-1][0] > 2


@pytest.mark.parametrize("answering", [(N2,), (N2, N3)])
def test_leader_at_its_old_address_hands_over_if_a_member_is_silent(answering: tuple[MemberId, ...]) -> None:
    driver = leader_after_its_update()
    for _ in range(9 * driver.config.election_timeout_ms // driver.config.heartbeat_interval_ms):
        driver.wait(Millis(driver.now + driver.config.heartbeat_interval_ms))
        driver.persist()
        for member in answering:
            driver.turn(peer.HeartbeatReply(term=raft_of(driver).term, round=0), sender=member)
    events = [each.event for each in driver.effects if isinstance(each, Log)]
    assert events.count("transfer_started") == (N3 not in answering)


@pytest.mark.parametrize(("has_moved", "ahead", "halts"), [(True, 1, True), (True, 0, True), (False, 1, False)])
def test_moved_node_halts_if_the_old_one_still_runs(*, has_moved: bool, ahead: int, halts: bool) -> None:
    driver = bound_driver()
    core, identity = raft_of(driver), driver.actor.identity
    driver.actor.identity = identity._replace(memory=identity.memory._replace(has_moved=has_moved))
    last = LogPosition(core.log.last.term, Index(core.log.last.index + ahead))
    old = peer.Announcement(term=core.term, peer_urls=("http://old:2380",), store=STORES[N1], last=last, is_moving=True)
    driver.turn(old, sender=N1)
    assert [each.damage for each in driver.halts()] == [Damage.OUTDATED if ahead else None] * halts


def test_no_url_is_announced_that_the_member_has_never_had() -> None:
    driver, table = RaftDriver(), raft_of(bound_driver()).configuration
    listed = table.members[N1].peer_urls
    driver.actor.identity = driver.actor.identity._replace(peer_urls=(*listed, "http://drill:2380"))
    driver.open((Entry(Term(1), Index(1), EntryKind.CONFIGURATION, table.encode()),), term=Term(1), commit=Index(1))
    driver.wait(Millis(driver.now + driver.config.election_timeout_ms))
    assert {each.peer_urls for _, each in driver.to_peers(peer.Announcement)} == {listed}


def test_entries_that_were_cut_before_they_were_counted_are_named_once() -> None:
    log, writes = raft_of(bound_driver()).log, WriteCount(Index(0))
    log.cut(LogPosition(Term(1), Index(2)))
    for _ in range(2):
        writes.advance(log)
    assert counted(writes) == peer.Writes(0, is_exact=False, cut=2)


FOUNDED = EMPTY_LINEAGE[0].named(6, 1000)
RECOVERED = Timeline(TimelineId(77 << 32 | 1), Origin.RECOVERY)


def damaged_node(timeline: int) -> Repair:
    history = (ClusterId(1), TimelineId(timeline))
    repair = Repair(Damaged(Damage.LOG, ""), (N1, STORES[N1]), StoreId(5), ("http://n1:1",), (), history, name="n1")
    repair.predates_timelines = timeline == NO_TIMELINE
    return repair


@pytest.mark.parametrize(
    ("own", "has_run_there", "claim"),
    [
        pytest.param(FOUNDED.id, True, None, id="its own cluster"),
        pytest.param(EMPTY_LINEAGE[0].named(8, 0).id, True, "older", id="all volumes were unmounted"),
        pytest.param(RECOVERED.id, False, "older", id="its emptied machines"),
        pytest.param(RECOVERED.id, True, "other", id="it can be recovered from the caller"),
        pytest.param(NO_TIMELINE, True, "older", id="data of 0.3"),
    ],
)
def test_damaged_node_tells_a_caller_of_its_history(own: int, claim: str | None, *, has_run_there: bool) -> None:
    repair, place = damaged_node(own), "addresses" if has_run_there else "expected"
    call = {"lineage": (FOUNDED,), "ticket": 9, "called": ("n1", "http://n1:1"), place: ("http://n1:1",)}
    sent = []
    for _ in range(2):
        repair._on_report(peer.BLANK_REPORT.model_copy(update=call))
        sent.append(codec.decode(repair.next_request()))
    reports = [each for each in sent if isinstance(each, peer.TimelineReport)]
    assert [("older" if each.age_ms else "other") for each in reports] == [claim] * bool(claim)
    assert all(each.proof(9) in each.proofs for each in reports)


@pytest.mark.parametrize("origin", [None, Origin.FOUNDING, Origin.UPGRADE])
def test_data_of_release_0_3_is_given_up_only_for_a_cluster_that_shows_its_upgrade(origin: Origin | None) -> None:
    repair, header = damaged_node(NO_TIMELINE), PeerHeader.unpack(ANONYMOUS_HEADER)._replace(timeline=FOUNDED.id)
    if origin is not None:
        call = {"timeline": FOUNDED.id, "lineage": (FOUNDED._replace(origin=origin),), "has_leader": True}
        repair._on_report(peer.BLANK_REPORT.model_copy(update=call))
    repair._on_reply(header, peer.RepairReply(store=repair.store, verdict="wait", reason="", ticket=b"t", members=()))
    assert bool(repair._tickets) == (origin == Origin.UPGRADE)


@pytest.mark.parametrize(
    ("learners", "member", "damage", "is_shown"),
    [
        ((), STRANGER, "log", True),
        ((), STRANGER, "empty", False),
        ((N2,), STRANGER, "log", False),
        ((N2,), N2, "log", False),
    ],
)
def test_only_member_shows_the_repair_request_of_a_stranger(
    learners: tuple[MemberId, ...], member: MemberId, damage: Any, *, is_shown: bool
) -> None:
    driver = only_voter(*learners)
    entries = raft_of(driver).configurations.entries
    entries[:] = [(index, replace(table, timelines=(FOUNDED,))) for index, table in entries]
    request = peer.RepairRequest(
        peer_urls=("http://n7:2380",), member=member, damage=damage, store=StoreId(3), ticket=b""
    )
    driver.actor.timelines.on_repair_request(raft_of(driver), request)
    assert [each.peer_urls for each in driver.actor.timelines.views()] == ["http://n7:2380"] * is_shown
    assert not any(each.is_judged for each in driver.actor.timelines.rivals.values()), "it can be of any cluster"


@pytest.mark.parametrize("leads", [True, False])
def test_unknown_node_of_release_0_3_counts_against_an_only_member_only_with_a_quorum(*, leads: bool) -> None:
    driver = only_voter()
    entries, term = raft_of(driver).configurations.entries, raft_of(driver).term
    entries[:] = [(index, replace(table, timelines=(FOUNDED,))) for index, table in entries]
    heartbeat = peer.Heartbeat(term=term, commit=Index(0), round=0)
    message = heartbeat if leads else peer.HeartbeatReply(term=term, round=0)
    driver.actor.handle(message, Source("raft", STRANGER, StoreId(3), TimelineId(7)), driver.now)
    assert [each.is_judged for each in driver.actor.timelines.rivals.values()] == [leads]


@pytest.mark.parametrize(("writes", "knows_it"), [(0, True), (3, True), (3, False)])
def test_damaged_node_remembers_a_stranger_with_writes_at_a_members_address(writes: int, *, knows_it: bool) -> None:
    own, urls = EMPTY_LINEAGE[0].named(8, 0).id, ("http://n2:1", "http://anybody:1")
    repair = damaged_node(own)
    repair.contacts, repair.joined = [urls[0]], mock.Mock(timeline=own)
    counts = ((own if knows_it else BEFORE_UPGRADE.id, peer.Writes(writes, is_exact=True, cut=0)),)
    facts = {
        "timeline": FOUNDED.id,
        "lineage": (FOUNDED,),
        "peer_urls": urls,
        "writes": counts,
        "runs": (Run(7), Run(9)),
    }
    repair._on_report(peer.BLANK_REPORT.model_copy(update=facts))
    seen = [each[:2] for each in repair.memory_after(0).sightings.seen]
    assert seen == [(FOUNDED.id, urls[0])] * (writes > 0)


@pytest.mark.parametrize("name", ["n1", "another"])
def test_unrelated_cluster_of_any_age_gets_an_answer_if_it_calls_this_member(name: str) -> None:
    driver = only_voter()
    timelines, other = driver.actor.timelines, EMPTY_LINEAGE[0].named(8, 0)
    driver.actor.identity = driver.actor.identity._replace(name="n1")
    facts = {"timeline": other.id, "lineage": (other,), "age_ms": 2 * NEWBORN_MS, "ticket": 9, "proofs": ()}
    call = timelines._report(raft_of(driver)).model_copy(update=facts | {"called": (name, "http://n1:2380")})
    with mock.patch.object(timelines, "_age_ms", return_value=None):
        effects = driver.actor.handle(call, Source("raft"), driver.now)
    assert any(isinstance(each, Answer) for each in effects) == (name == "n1")
