"""`PendingWrites`: the order of messages and writes."""

from protocol.entries import LOG_START, Entry, EntryKind, HardState, LogPosition
from protocol.messages.peer import AppendEntriesReply, HeartbeatReply
from protocol.types import NO_MEMBER, Index, MemberId, Millis, Term
from raft.log import Log
from raft.pending_writes import WRITE_BYTES_MAX, OutboundMessage, PendingWrites

N1, N2 = MemberId(1), MemberId(2)
EMPTY = HardState(Term(0), NO_MEMBER, Index(0))
NOW = Millis(100)


def entry(index: int, term: int = 1, size: int = 1) -> Entry:
    return Entry(Term(term), Index(index), EntryKind.COMMANDS, b"x" * size)


def acknowledgement(matched: int, to: MemberId = N1, *, rejected: bool = False) -> OutboundMessage:
    """Return an append reply, which must wait for the sync unless it is a rejection."""
    message = AppendEntriesReply(term=Term(1), matched=Index(matched), rejected=rejected, conflict=LOG_START)
    return OutboundMessage(to, message, False, not rejected)


def state(term: int = 1, vote: int = 0, commit: int = 0) -> HardState:
    return HardState(Term(term), MemberId(vote), Index(commit))


def test_message_leaves_immediately_without_pending_writes() -> None:
    pending_writes = PendingWrites(EMPTY, Index(0))
    ready = pending_writes.take_ready(EMPTY, Log(), [acknowledgement(0)], NOW)
    assert (ready.writes, len(ready.messages)) == ([], 1)


def test_turn_makes_one_write() -> None:
    """Entries, hard state and held messages of a turn share one write; other messages leave immediately."""
    pending_writes, log = PendingWrites(EMPTY, Index(0)), Log()
    log.append([entry(1), entry(2)])
    heartbeat = OutboundMessage(N2, HeartbeatReply(term=Term(1), round=3), False, False)
    held = acknowledgement(2)
    ready = pending_writes.take_ready(state(1, 1), log, [held, heartbeat], NOW)

    (write,) = ready.writes
    assert write.hard_state == state(1, 1)
    assert [each.index for each in write.entries] == [1, 2]
    assert write.last == LogPosition(Term(1), Index(2))
    assert write.held == [held]
    assert ready.messages == [heartbeat]


def test_new_commit_index_alone_causes_no_write() -> None:
    """A new commit index is written with the next entries."""
    pending_writes, log = PendingWrites(EMPTY, Index(0)), Log()
    log.append([entry(1)])
    pending_writes.take_ready(state(1), log, [], NOW)
    assert pending_writes.take_ready(state(1, 0, 1), log, [], NOW).writes == []
    log.append([entry(2)])
    assert pending_writes.take_ready(state(1, 0, 1), log, [], NOW).writes[0].hard_state == state(1, 0, 1)


def test_held_message_waits_for_writes_in_flight() -> None:
    """A held message without a write of its own waits in an empty write."""
    pending_writes, log = PendingWrites(EMPTY, Index(0)), Log()
    log.append([entry(1)])
    pending_writes.take_ready(state(1), log, [], NOW)
    (write,) = pending_writes.take_ready(state(1), log, [acknowledgement(1)], NOW).writes
    assert (write.ticket, write.hard_state, write.entries, len(write.held)) == (2, None, (), 1)
    pending_writes.acknowledge(1)
    assert not pending_writes.idle
    pending_writes.acknowledge(2)
    assert pending_writes.idle


def test_mark_in_flight_holds_messages() -> None:
    """While the mark of a snapshot is not on disk, messages with `after_sync` wait."""
    pending_writes, log = PendingWrites(EMPTY, Index(0)), Log()
    pending_writes.mark_in_flight = True
    assert len(pending_writes.take_ready(EMPTY, log, [acknowledgement(0)], NOW).writes) == 1


def test_last_acknowledgement_replaces_earlier_ones() -> None:
    """Only the last acknowledgement to each leader leaves; all rejections do."""
    pending_writes, log = PendingWrites(EMPTY, Index(0)), Log()
    log.append([entry(1), entry(2)])
    outbox = [acknowledgement(1), acknowledgement(9, rejected=True), acknowledgement(2), acknowledgement(1, N2)]
    ready = pending_writes.take_ready(state(1), log, outbox, NOW)
    assert ready.writes[0].held == outbox[2:]
    assert ready.messages == [outbox[1]]


def test_acknowledgement_of_an_empty_probe_does_not_replace_a_further_one() -> None:
    """The leader would send the entries again."""
    pending_writes, log = PendingWrites(EMPTY, Index(0)), Log()
    log.append([entry(1), entry(2)])
    outbox = [acknowledgement(2), acknowledgement(0)]
    assert pending_writes.take_ready(state(1), log, outbox, NOW).writes[0].held == outbox[:1]


def test_replaced_entries_are_written() -> None:
    pending_writes, log = PendingWrites(EMPTY, Index(0)), Log()
    log.append([entry(1), entry(2), entry(3)])
    pending_writes.take_ready(state(1), log, [], NOW)
    log.truncate(Index(2))
    pending_writes.truncated(Index(2))
    log.append([entry(2, 2)])
    (write,) = pending_writes.take_ready(state(2), log, [], NOW).writes
    assert [(each.index, each.term) for each in write.entries] == [(2, 2)]
    assert write.last == LogPosition(Term(2), Index(2))


def test_write_of_replaced_entry_makes_nothing_durable() -> None:
    """If an index is rewritten while its first write is in flight, only the second write makes it durable."""
    pending_writes, log = PendingWrites(EMPTY, Index(0)), Log()
    log.append([entry(1), entry(2)])
    (first,) = pending_writes.take_ready(state(1), log, [], NOW).writes
    log.truncate(Index(2))
    pending_writes.truncated(Index(2))
    log.append([entry(2, 2)])
    (second,) = pending_writes.take_ready(state(2), log, [], NOW).writes

    assert not log.persisted(first.last), "the disk confirms entry 2 of term 1, the log holds one of term 2"
    assert log.durable == 0
    assert log.persisted(second.last)
    assert log.durable == 2


def test_large_turn_makes_several_writes() -> None:
    """No write exceeds `WRITE_BYTES_MAX`; held messages wait for the last one."""
    pending_writes, log = PendingWrites(EMPTY, Index(0)), Log()
    half = WRITE_BYTES_MAX // 2
    log.append([entry(index, 1, half) for index in (1, 2, 3)])
    ready = pending_writes.take_ready(state(1, 2, 3), log, [acknowledgement(3)], NOW)

    assert [len(write.entries) for write in ready.writes] == [2, 1]
    assert [len(write.held) for write in ready.writes] == [0, 1]
    assert ready.writes[0].hard_state == state(1, 2, 2), "the commit index does not exceed the entries written"
    assert ready.writes[0].last.index == 2


def test_oldest_write_at_follows_acknowledgements() -> None:
    pending_writes, log = PendingWrites(EMPTY, Index(0)), Log()
    assert pending_writes.oldest_write_at() is None
    for at in (1, 2):
        log.append([entry(at)])
        pending_writes.take_ready(state(1), log, [], Millis(at * 10))
    assert pending_writes.oldest_write_at() == 10
    pending_writes.acknowledge(1)
    assert pending_writes.oldest_write_at() == 20
    pending_writes.take_ready(state(1), log, [acknowledgement(2)], Millis(30))
    pending_writes.acknowledge(2)
    assert pending_writes.oldest_write_at() == 30, "an empty write holds the message"
    pending_writes.acknowledge(3)
    assert pending_writes.oldest_write_at() is None


def test_acknowledgement_of_vote_is_not_delayed() -> None:
    """The acknowledgement of entries can be delayed; that of a new term or vote cannot."""
    pending_writes, log = PendingWrites(EMPTY, Index(0)), Log()
    log.append([entry(1)])
    writes = pending_writes.take_ready(state(1, 1), log, [], NOW, 20).writes
    log.append([entry(2)])
    writes += pending_writes.take_ready(state(1, 1), log, [], NOW, 20).writes
    writes += pending_writes.take_ready(state(1, 1), log, [acknowledgement(2)], NOW, 20).writes
    assert [write.answer_within_ms for write in writes] == [0, 20, 20]
