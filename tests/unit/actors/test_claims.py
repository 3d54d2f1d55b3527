"""Whose word keeps a starting member from electing a log that lacks entries, and what ends that."""

from dataclasses import replace

import pytest
from test_divergence import FOUNDED, append
from test_peer_admission import bound_driver, raft_of
from test_probes import EPOCH_MS
from test_raft import N1, N2, N3, STORES, RaftDriver

from protocol.entries import LOG_START, Entry, EntryKind, LogPosition
from protocol.messages import peer
from protocol.types import Index, MemberId, Term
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
