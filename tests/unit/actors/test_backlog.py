"""The applier's backlog, as raft reads it for followers."""

from random import Random

from actors.applier.backlog import BLOCK_BYTES, Backlog
from actors.runtime.effects import Send
from actors.runtime.scheduler import Scheduler
from protocol.entries import LOG_START, Entry, EntryKind
from protocol.messages.raft_applier import BacklogRead, ReadBacklog
from protocol.types import Index, MemberId, Term
from testing.simulator.storage.power_cut_disk import SimDisk


def test_followers_that_read_once_in_each_long_turn_catch_up() -> None:
    scheduler = Scheduler()
    backlog, data = Backlog(SimDisk(Random(1)), lambda _name: [], scheduler), bytes(BLOCK_BYTES)
    backlog.begin("snapshot", LOG_START)
    applied, reached = 0, dict.fromkeys((MemberId(2), MemberId(3)), Index(0))
    for blocks in (20, *[6] * 10):
        entries = [Entry(Term(1), Index(applied + 1 + number), EntryKind.COMMANDS, data) for number in range(blocks)]
        assert backlog.add(tuple(entries), 0) == []
        applied += blocks
        scheduler.virtual_s += blocks * 0.0075
        for follower, after in reached.items():
            (sent,) = backlog._on_read(ReadBacklog(follower=follower, after=after, needed_after=min(reached.values())))
            assert isinstance(sent, Send)
            assert isinstance(sent.message, BacklogRead)
            indexes = [entry.index for entry in sent.message.entries]
            assert indexes == list(range(after + 1, indexes[-1] + 1))
            assert len(indexes) <= 2 * blocks
            reached[follower] = indexes[-1]
    assert set(reached.values()) == {applied}
