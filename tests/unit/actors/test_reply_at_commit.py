"""Early replies in raft and in the applier: which commits are reported, what is not answered twice, and what waits."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from test_applier import GATEWAY, MEMBER, Node, range_of, sent, stage_snapshot
from test_raft import N2, N3, RaftDriver

from actors.runtime.actor import Source
from actors.runtime.effects import Send
from protocol.commands import CommandKind, Origin, ReadKind, encode_batch
from protocol.entries import Entry, LogPosition
from protocol.message import LocalMessage
from protocol.messages import gateway_applier, gateway_raft, lifecycle, peer, raft_applier
from protocol.messages.gateway_applier import ExportSnapshot, SubscribeEvents
from protocol.messages.gateway_raft import AwaitEntry, BatchCommitted
from protocol.protobuf.rpc_pb2 import RangeResponse
from protocol.types import Incarnation, Index, Millis, Term

GATEWAY_SOURCE = Source("gateway")


# --- raft ------------------------------------------------------------------------------------------


@pytest.fixture
def driver() -> RaftDriver:
    """A leader whose entries are all applied."""
    driver = RaftDriver()
    driver.open()
    driver.lead()
    driver.persist()
    driver.acknowledge_all()
    driver.persist()
    driver.acknowledge_all()
    for follower in (N2, N3):  # a reply binds it to its directory; before that its requests are dropped
        driver.turn(peer.HeartbeatReply(term=last(driver).term, round=0), sender=follower)
        commit(driver)
        commit(driver)
    core = driver.actor.core
    assert core is not None
    assert core.applying == core.log.last.index
    driver.forget()
    return driver


def last(driver: RaftDriver) -> LogPosition:
    core = driver.actor.core
    assert core is not None
    return core.log.last


def propose(driver: RaftDriver, batch_number: int, *, after: int | None = None) -> None:
    """Propose a batch whose answers the gateway knows if it follows entry `after`, by default the last entry."""
    known = last(driver).index if after is None else Index(after)
    driver.turn(gateway_raft.ProposeBatch(batch_number=batch_number, data=b"%d" % batch_number, after=known))


def commit(driver: RaftDriver) -> None:
    """Report writes as durable, on this node and on the followers."""
    driver.persist()
    driver.acknowledge_all()


def answered(driver: RaftDriver) -> list[tuple[int, int | None]]:
    """Return the last entry of each `ApplyEntries`, and the entry that the applier must not answer."""
    return [(each.entries[-1].index, each.answered) for each in driver.sent(raft_applier.ApplyEntries, "applier")]


def test_commit_of_a_batch_with_an_early_reply_is_reported_to_the_gateway(driver: RaftDriver) -> None:
    """The gateway is notified before the applier, which does not answer the entry again."""
    propose(driver, 7)
    driver.acknowledge_all()
    assert driver.sent(BatchCommitted) == [], "it is committed, but not durable here"
    before = len(driver.effects)
    driver.persist()
    to = [(each.to, each.message.kind) for each in driver.effects[before:] if isinstance(each, Send)]
    assert to == [("gateway", "BatchCommitted"), ("applier", "ApplyEntries")]
    term, index = last(driver)
    assert driver.sent(BatchCommitted) == [BatchCommitted(batch_number=7, term=term, index=index)]
    assert answered(driver) == [(index, index)]


def test_commit_is_not_reported_if_the_batch_follows_another_entry(driver: RaftDriver) -> None:
    """The gateway computed its answers without that entry."""
    end = last(driver).index
    theirs = encode_batch(Origin(N2, Incarnation(1), 1), [int(CommandKind.PUT), b"\x0a\x01k"])
    driver.turn(
        peer.ForwardProposal(term=last(driver).term, context=1, data=theirs), sender=N2, store=driver.store_of(N2)
    )
    propose(driver, 7, after=end)
    propose(driver, 8, after=0)
    commit(driver)
    assert driver.sent(BatchCommitted) == []
    assert answered(driver) == [(end + 3, None)]


def test_applier_answers_the_batches_after_one_with_an_early_reply(driver: RaftDriver) -> None:
    propose(driver, 7)
    first = last(driver).index
    propose(driver, 8, after=first - 1)
    commit(driver)
    assert [(each.batch_number, each.index) for each in driver.sent(BatchCommitted)] == [(7, first)]
    assert answered(driver) == [(first + 1, first)]


def test_commit_of_a_refused_batch_is_not_reported(driver: RaftDriver) -> None:
    """Another entry can get the index that the batch would have had."""
    driver.turn(gateway_raft.TransferLeadership(batch_number=1, target=N2))
    end = last(driver).index
    propose(driver, 7)
    assert [each.batch_number for each in driver.sent(gateway_raft.ProposalRefused)] == [7]
    assert last(driver).index == end
    driver.now = Millis(driver.now + driver.config.election_timeout_ms)
    driver.turn(peer.HeartbeatReply(term=last(driver).term, round=0), sender=N2)
    propose(driver, 8, after=0)
    commit(driver)
    assert driver.sent(BatchCommitted) == []


def test_commit_of_a_replaced_entry_is_not_reported(driver: RaftDriver) -> None:
    """Another leader has written its own entry at the same index."""
    propose(driver, 7)
    lost = last(driver)
    before = LogPosition(lost.term, Index(lost.index - 1))
    other = Entry(Term(lost.term + 1), lost.index, 0, b"")
    append = peer.AppendEntries(
        term=other.term, previous=before, entries=(other,), commit=lost.index, commit_only=False
    )
    driver.turn(append, sender=N3, store=driver.store_of(N3))
    driver.persist()
    assert answered(driver) == [(lost.index, None)]
    assert driver.sent(BatchCommitted) == []


def test_former_leader_reports_the_commit_of_its_batch(driver: RaftDriver) -> None:
    """The entry is committed under the next leader."""
    propose(driver, 7)
    kept = last(driver)
    driver.persist()
    driver.turn(
        peer.Heartbeat(term=Term(kept.term + 1), commit=Index(0), round=0), sender=N3, store=driver.store_of(N3)
    )
    noop = Entry(Term(kept.term + 1), Index(kept.index + 1), 0, b"")
    checksum = driver.actor.core.log.checksum_at(kept)
    append = peer.ChainedAppend(
        term=noop.term, previous=kept, entries=(noop,), commit=kept.index, commit_only=False, checksum=checksum
    )
    driver.turn(append, sender=N3, store=driver.store_of(N3))
    assert driver.sent(BatchCommitted) == [BatchCommitted(batch_number=7, term=kept.term, index=kept.index)]


def test_new_gateway_receives_no_commit_of_the_previous_gateways_batch(driver: RaftDriver) -> None:
    """Both use the same batch numbers. The applier answers the entry."""
    propose(driver, 7)
    driver.turn(lifecycle.ActorStarted(actor="gateway", incarnation=Incarnation(9)))
    commit(driver)
    assert driver.sent(BatchCommitted) == []
    assert answered(driver) == [(last(driver).index, None)]


# --- the applier -----------------------------------------------------------------------------------


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    """An applier with an open store that has applied one put."""
    node = Node(tmp_path)
    node.open()
    node.apply(node.puts(b"a"))
    yield node
    node.stop()


def apply_answered(node: Node, *entries: Entry) -> list[LocalMessage]:
    """Apply entries, of which the first has an early reply; return the messages to the gateway."""
    message = raft_applier.ApplyEntries(entries=entries, commit=entries[-1].index, answered=entries[0].index)
    return [each.message for each in node.turn(message) if isinstance(each, Send) and each.to == "gateway"]


def test_entry_with_an_early_reply_is_applied_without_answer(node: Node) -> None:
    (answer,) = apply_answered(node, node.puts(b"a", b"b"), node.puts(b"c"))
    assert isinstance(answer, gateway_applier.CommandsApplied)
    assert (answer.batch_number, answer.applied, answer.revision) == (3, 3, 5)


def read(key: bytes, batch_number: int) -> raft_applier.ServeReads:
    flat: list[int | bytes] = [ReadKind.RANGE, range_of(key)]
    return raft_applier.ServeReads(
        batch_number=batch_number, data=encode_batch(Origin(MEMBER, GATEWAY, batch_number), flat)
    )


def test_read_after_an_early_reply_waits_for_its_entry(node: Node) -> None:
    """The read arrives before the entry. It is served in the turn that applies the entry, and so are later reads."""
    entry = node.puts(b"new")
    effects_before = node.turn(AwaitEntry(index=entry.index), read(b"new", 7), source=GATEWAY_SOURCE)
    effects_before += node.turn(read(b"new", 8), source=GATEWAY_SOURCE)
    assert sent(effects_before, gateway_applier.ReadsServed) == []
    served = [each for each in apply_answered(node, entry) if isinstance(each, gateway_applier.ReadsServed)]
    assert [each.batch_number for each in served] == [7, 8]
    for each in served:
        assert RangeResponse.FromString(each.results[0][1]).count == 1
    assert len(sent(node.turn(read(b"new", 9), source=GATEWAY_SOURCE), gateway_applier.ReadsServed)) == 1


def test_read_waits_only_until_its_entry_is_applied(node: Node) -> None:
    effects = node.turn(AwaitEntry(index=Index(1)), read(b"a", 7), source=GATEWAY_SOURCE)
    assert len(sent(effects, gateway_applier.ReadsServed)) == 1
    first, second = node.puts(b"a"), node.puts(b"a")
    node.turn(AwaitEntry(index=second.index), read(b"a", 8), source=GATEWAY_SOURCE)
    assert sent(node.apply(first), gateway_applier.ReadsServed) == []
    assert len(sent(node.apply(second), gateway_applier.ReadsServed)) == 1


def test_messages_of_raft_do_not_wait_for_an_awaited_entry(node: Node) -> None:
    entry = node.puts(b"new")
    node.turn(AwaitEntry(index=entry.index), source=GATEWAY_SOURCE)
    assert len(sent(node.turn(read(b"a", 7)), gateway_applier.ReadsServed)) == 1
    apply_answered(node, entry)


def test_waiting_requests_of_a_dead_gateway_are_dropped_after_an_install(node: Node, tmp_path: Path) -> None:
    """Requests wait until the background job before the install has ended."""
    node.turn(raft_applier.FlushStore())
    index = stage_snapshot(node, tmp_path, "t9")
    node.turn(raft_applier.InstallSnapshot(stage="t9", index=index, term=Term(2)))
    node.turn(read(b"a", 7), SubscribeEvents(incarnation=GATEWAY, session=1, previous=True), source=GATEWAY_SOURCE)
    node.turn(lifecycle.ActorStarted(actor="gateway", incarnation=Incarnation(GATEWAY + 1)))
    node.turn(read(b"a", 8), source=GATEWAY_SOURCE)
    effects = node.run_background()
    assert [each.batch_number for each in sent(effects, gateway_applier.ReadsServed)] == [8]
    assert sent(effects, gateway_applier.EventsSubscribed) == []


def test_requests_of_a_dead_gateway_that_await_an_entry_are_dropped(node: Node) -> None:
    """The next gateway uses the same numbers for its own requests."""
    entry = node.puts(b"new")
    old = [
        SubscribeEvents(incarnation=GATEWAY, session=1, previous=True),
        ExportSnapshot(name="export-1", pieces=1),
    ]
    node.turn(AwaitEntry(index=entry.index), *old, source=GATEWAY_SOURCE)
    node.turn(lifecycle.ActorStarted(actor="gateway", incarnation=Incarnation(GATEWAY + 1)))
    assert apply_answered(node, entry) == []
    assert node.background == [], "no snapshot is made"
    assert len(sent(node.turn(read(b"new", 7), source=GATEWAY_SOURCE), gateway_applier.ReadsServed)) == 1
