"""Whose word keeps a starting member from electing a log that lacks entries, and what ends that."""

from dataclasses import replace

import pytest
from test_divergence import FOUNDED, append
from test_peer_admission import STRANGER, bound_driver, raft_of
from test_probes import EPOCH_MS
from test_raft import N1, N2, N3, STORES, RaftDriver

from actors.raft.claims import HELD_MS
from actors.runtime.effects import Log, SendToUrl
from protocol.entries import LOG_START, Entry, EntryKind, LogPosition
from protocol.messages import peer
from protocol.types import Index, MemberId, StoreId, Term
from raft.configuration import MemberRecord

LATER = LogPosition(Term(4), Index(9))


def starting(learner: MemberRecord | None = None) -> RaftDriver:
    driver = bound_driver(learner)
    entries = raft_of(driver).configurations.entries
    entries[:] = [(index, replace(table, timelines=(FOUNDED,))) for index, table in entries]
    driver.actor.timelines.on_committed(raft_of(driver))
    elections = raft_of(driver).elections
    elections.lose_leader()
    elections.last_leader_message_at = None
    driver.actor.probes.start(lambda: EPOCH_MS + driver.now)
    driver.turn()
    return driver


def reply(driver: RaftDriver, sender: MemberId, **facts: object) -> None:
    message = peer.DurablePingReply(sent_at=driver.now, unix_ms=0, durable=LOG_START, asker=LOG_START)
    driver.turn(message.model_copy(update=facts), sender=sender)


def report(driver: RaftDriver, member: MemberId, secret: int = STORES[N1], **facts: object) -> None:
    own = driver.actor.timelines._report(raft_of(driver))
    facts |= {"member": member, "name": f"n{member}", "peer_urls": (f"http://n{member}:2380",)}
    theirs = own.model_copy(update=facts)
    theirs = theirs.model_copy(update={"proofs": (theirs.proof(secret),)})
    driver.turn(theirs)


def elects(driver: RaftDriver) -> bool:
    """Whether it votes for a log like its own."""
    core = raft_of(driver)
    request = peer.RequestVote(term=Term(core.term + 5), last=core.log.last, pre_vote=False, transfer=True)
    driver.turn(request, sender=N2)
    return core.voted_for == N2


@pytest.mark.parametrize("proof", ["entries", "report"])
@pytest.mark.parametrize("other_knows", [False, True])
def test_claims_of_a_member_end_when_it_has_another_history(proof: str, *, other_knows: bool) -> None:
    driver = starting()
    reply(driver, N2, asker=LogPosition(Term(1), Index(3)) if other_knows else LOG_START)
    reply(driver, N3, asker=LATER, committed=LATER)
    assert driver.actor.metrics.status.is_rolled_back
    if proof == "entries":
        driver.turn(append(4, Entry(Term(4), Index(2), EntryKind.NOOP, b"")), sender=N3)
    else:
        report(driver, N3, rolled_back=(driver.actor.timelines.own,))
    reply(driver, N3, asker=LATER, committed=LATER)
    assert driver.actor.metrics.status.is_rolled_back == raft_of(driver).is_rolled_back == other_knows
    assert elects(driver) != other_knows


def wait(driver: RaftDriver, ms: int) -> None:
    until = driver.now + ms
    while driver.now < until:
        driver.wait()
        driver.turn(peer.Ping(sent_at=0), sender=N2)


@pytest.mark.parametrize("has_leader", [False, True])
def test_commit_of_a_learner_counts_unless_it_follows_a_leader(*, has_leader: bool) -> None:
    driver = starting(MemberRecord("n9", ("http://n9:2380",), (), StoreId(0)))
    reply(driver, STRANGER, committed=LATER, has_leader=has_leader)
    assert elects(driver) == has_leader


COMMIT = {"committed": (LATER.index, 0), "commit_term": LATER.term}


@pytest.mark.parametrize(
    ("member", "facts", "is_heeded"),
    [
        (4, {"voter_changes": 2}, True),
        (4, {}, True),
        (N3, {"voter_changes": 1}, True),
        (N3, {}, False),
        (4, {"voter_changes": 2, "has_leader": True}, False),
        (7, {"voter_changes": 2}, False),
        (4, {"voter_changes": 2, "secret": 12345}, False),
    ],
    ids=["added", "learner", "moved", "copy of a member", "drill", "removed", "stranger"],
)
def test_commit_in_a_report(member: MemberId, facts: dict, *, is_heeded: bool) -> None:
    driver = starting()
    report(driver, member, **COMMIT | facts)
    assert elects(driver) != is_heeded


@pytest.mark.parametrize("end", ["silence", "other history", "leader"])
def test_unknown_witness_is_asked_and_named_and_its_hold_ends(end: str) -> None:
    driver, member = starting(), MemberId(4)
    for _ in range(HELD_MS // 1000 + 3):
        report(driver, member, **COMMIT)
        wait(driver, 1000)
    assert "http://n4:2380" in [each.url for each in driver.effects if isinstance(each, SendToUrl)]
    (held,) = [each for each in driver.effects if isinstance(each, Log) and each.event == "election_held"]
    assert "n4" in str(held.fields["reason"])
    if end == "silence":
        wait(driver, HELD_MS)
    else:
        driver.follow() if end == "leader" else report(driver, member, rolled_back=(driver.actor.timelines.own,))
        report(driver, member, has_leader=False, **COMMIT)
    assert elects(driver)


def test_member_without_a_leader_calls_twice_while_one_that_starts_listens() -> None:
    driver = starting()
    wait(driver, HELD_MS)
    driver.effects.clear()
    wait(driver, raft_of(driver).config.election_timeout_ms)
    assert [each.url for each in driver.effects if isinstance(each, SendToUrl)].count("http://n3:2380") > 2
