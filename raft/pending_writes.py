"""The writes in flight to the disk, and the messages that must wait for them.

Invariants: tickets increase by one and are acknowledged in order; a message that promises durability leaves only after
the write that it depends on. An acknowledgement counts only for entries that are still in the log: `Log.persisted`
compares index and term.
"""

from collections import deque
from typing import Final

from protocol.entries import Entry, HardState, LogPosition
from protocol.messages.peer import AppendEntriesReply, PeerMessage
from protocol.types import Index, MemberId, Millis, Term
from raft.log import Log

WRITE_BYTES_MAX: Final = 16 << 20
"""Bytes of entries in one write; a turn with more entries makes several writes."""


# Not named tuples: compiled code needs the interpreter to create those, and each write needs all three.


class OutboundMessage:
    """A message to a member; with `after_sync` it leaves only when all writes so far are on disk."""

    def __init__(self, to: MemberId, message: PeerMessage, bulk: bool, after_sync: bool) -> None:
        self.to = to
        self.message = message
        self.bulk = bulk
        self.after_sync = after_sync


class PersistBatch:
    """One write for the WAL: `last` is the log's last position after it, `held` are the messages to send after it."""

    def __init__(
        self,
        ticket: int,
        hard_state: HardState | None,
        entries: tuple[Entry, ...],
        last: LogPosition,
        answer_within_ms: int,
    ) -> None:
        self.ticket = ticket
        self.hard_state = hard_state
        self.entries = entries
        self.last = last
        self.held: list[OutboundMessage] = []
        self.answer_within_ms = answer_within_ms
        """How long the WAL can delay the acknowledgement; `held` is not delayed."""


class Ready:
    """The output of a turn, as in etcd/raft: writes in order, and messages that can leave immediately."""

    def __init__(self, writes: list[PersistBatch], messages: list[OutboundMessage]) -> None:
        self.writes = writes
        self.messages = messages


NOTHING_READY: Final = Ready([], [])


class PendingWrites:
    """Numbers the writes and holds messages until their writes are on disk."""

    def __init__(self, saved: HardState, written_to: Index) -> None:
        self.saved = saved
        """The hard state in the last write. Its commit index may lag; then a restart only takes longer."""
        self.written_to = written_to
        """Index of the last entry that the WAL has received; lower after a truncation."""
        self.ticket = 0
        self.acknowledged = 0
        self.mark_in_flight = False
        """The mark of a snapshot is not on disk yet, so messages that depend on it must wait."""
        self.needs_commit = False
        """The next start must know the current commit index, so it is written also without entries."""
        self._in_flight: deque[tuple[int, Millis]] = deque()

    @property
    def idle(self) -> bool:
        return not self._in_flight and not self.mark_in_flight

    def oldest_write_at(self) -> Millis | None:
        """Return when the oldest write that is not on disk was issued; None if there is none."""
        return self._in_flight[0][1] if self._in_flight else None

    def restart_wait_times(self, now: Millis) -> None:
        """Count the age of all writes in flight from `now`: this process could not receive their acknowledgements."""
        self._in_flight = deque([(ticket, now) for ticket, _ in self._in_flight])

    def behind(self, term: Term, voted_for: MemberId, log: Log) -> bool:
        """Whether term, vote or log have changes that the WAL has not received."""
        saved = self.saved
        has_voted = term != saved.term or voted_for != saved.voted_for
        return self.written_to < log.last.index or has_voted or self.needs_commit

    def truncated(self, first_dropped: Index) -> None:
        """Note that the log was truncated: the entries that replace `first_dropped` and later ones must be written."""
        self.written_to = min(self.written_to, Index(first_dropped - 1))

    def restarted(self, index: Index) -> None:
        """Note that the log starts after `index` now; the mark of its snapshot is not on disk yet."""
        self.written_to = index
        self.mark_in_flight = True

    def mark_durable(self) -> None:
        """Note that the mark of the snapshot is on disk, so that held messages can leave."""
        self.mark_in_flight = False

    def acknowledge(self, ticket: int) -> None:
        assert ticket <= self.ticket, f"ticket {ticket} was never issued, the last one is {self.ticket}"
        self.acknowledged = max(self.acknowledged, ticket)
        while self._in_flight and self._in_flight[0][0] <= ticket:
            self._in_flight.popleft()

    def take_ready(
        self, state: HardState, log: Log, outbox: list[OutboundMessage], now: Millis, answer_within_ms: int = 0
    ) -> Ready:
        """Return the writes that are due and the messages of `outbox`; held messages are attached to their write.

        The acknowledgement of a vote is never delayed, because an election waits for it.
        """
        assert state.term >= self.saved.term, f"the term decreases from {self.saved.term} to {state.term}"
        writes: list[PersistBatch] = []
        vote_changed = state.term != self.saved.term or state.voted_for != self.saved.voted_for
        while vote_changed or self.needs_commit or self.written_to < log.last.index:
            # A new commit index alone causes no write: the next entries carry it.
            entries: tuple[Entry, ...] = ()
            if self.written_to < log.last.index:
                missing = log.last.index - self.written_to
                entries = log.slice(Index(self.written_to + 1), missing, WRITE_BYTES_MAX)
                self.written_to = entries[-1].index
            last = log.last if self.written_to == log.last.index or not entries else entries[-1].position
            durable = state if state.commit <= last.index else HardState(state.term, state.voted_for, last.index)
            writes.append(self._write(durable, entries, last, now, 0 if vote_changed else answer_within_ms))
            vote_changed = self.needs_commit = False
            self.saved = state
        held = [outbound for outbound in outbox if outbound.after_sync] if outbox else outbox
        if not held:
            return Ready(writes, outbox)
        if not writes and self.idle:
            return Ready([], _furthest_acknowledgements(outbox))
        if not writes:
            # An empty write keeps the held messages in order after the writes in flight.
            writes.append(self._write(None, (), log.last, now, answer_within_ms))
        writes[-1].held = _furthest_acknowledgements(held)
        return Ready(writes, [outbound for outbound in outbox if not outbound.after_sync])

    def _write(
        self,
        state: HardState | None,
        entries: tuple[Entry, ...],
        last: LogPosition,
        now: Millis,
        answer_within_ms: int,
    ) -> PersistBatch:
        self.ticket += 1
        self._in_flight.append((self.ticket, now))
        return PersistBatch(self.ticket, state, entries, last, answer_within_ms)


def _furthest_acknowledgements(outbox: list[OutboundMessage]) -> list[OutboundMessage]:
    """Keep only the furthest append acknowledgement to each member. The last may be that of an empty, earlier probe."""
    if len(outbox) == 1:
        return outbox
    furthest: dict[MemberId, tuple[Term, Index, int]] = {}
    for position, outbound in enumerate(outbox):
        message = outbound.message
        if isinstance(message, AppendEntriesReply) and not message.rejected:
            reach = (message.term, message.matched, position)
            furthest[outbound.to] = max(reach, furthest.get(outbound.to, reach))
    return [
        outbound
        for position, outbound in enumerate(outbox)
        if not isinstance(outbound.message, AppendEntriesReply)
        or outbound.message.rejected
        or furthest[outbound.to][2] == position
    ]
