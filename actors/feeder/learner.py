"""A learner of etcd's Raft, without sockets: it keeps the log until the cluster has it (thesis, sections 3.5, 4.2.1).

Invariants, so that it cannot harm etcd: it never votes; it names only the term of the message that it answers, and no
index beyond that message; an entry is on disk before it is acknowledged, because somebody can promote it.
"""

from collections import deque
from hashlib import sha256
from typing import Final

from actors.feeder.position import SourceProblem
from protocol.entries import Entry, HardState, LogMark
from protocol.protobuf.etcd_log_pb2 import LogEntry, PeerMessage
from protocol.types import NO_MEMBER, Index, Term
from storage.engine.disk import Disk
from storage.wal.writer import Wal, WalOwner

APPEND, APPEND_REPLY, SNAPSHOT, HEARTBEAT, HEARTBEAT_REPLY, READ_INDEX, READ_INDEX_REPLY = 3, 4, 7, 8, 9, 15, 16
"""etcd's numbers for the kinds of messages."""
PROPOSAL: Final = 2
ASK_INTERVAL_S: Final = 0.2
"""Between two questions for etcd's commit index. Heartbeats do not tell a learner how far it is behind."""
QUESTIONS_MAX: Final = 1000
SEGMENT_BYTES: Final = 8 << 20
KEPT_BYTES_MAX: Final = 512 << 20
FREE_BYTES_MIN: Final = 256 << 20
"""Beyond these it falls silent, as if it were down: etcd can have the same memory and disk."""
ENTRY_BYTES: Final = 200
"""The memory of an entry besides its data."""
COPY_ANEW: Final = "run `actd migrate cancel`, and start again with empty directories"
ATTACH_AGAIN: Final = "run `actd migrate start` again on this member"


class Learner:
    """The log after `first`, and the answers that etcd's leader is owed."""

    def __init__(self, disk: Disk, cluster: int, member: int, start: int = 0) -> None:
        """Open the log, or make one for a cluster that has the entries up to `start`. Raises as `Wal.open`."""
        self.disk, self.member = disk, member
        self._wal = wal = Wal.open(disk, WalOwner(cluster, member, 1), SEGMENT_BYTES)
        if start > wal.mark.index:
            wal.set_mark(LogMark(Index(start), Term(0), b"", ""))
        self._entries = list(wal.read_all())
        self._bytes = _bytes_of(self._entries)
        self._unwritten: list[Entry] = []
        self._released_bytes = 0
        self.first: int = wal.mark.index
        self._first_term: int = wal.mark.term
        """0 if it is unknown."""
        self._first_digest = wal.mark.configuration
        """Empty if it is unknown."""
        self.commit: int = max(wal.hard_state.commit, self.first)
        self.term: int = wal.hard_state.term
        self.leader = 0
        self.confirmed = 0
        """The highest index that a leader has named as committed."""
        self.problem = ""
        """Why it has fallen silent for good."""
        self.readings: deque[tuple[float, int]] = deque(maxlen=QUESTIONS_MAX)
        """Times, each with an index that no entry exceeded which etcd had committed by then."""
        self._questions: dict[bytes, tuple[float, int]] = {}
        self._asked_at = float("-inf")
        self._replies: list[PeerMessage] = []
        self.is_full = False

    @property
    def last(self) -> int:
        return self.first + len(self._entries)

    def entries(self, after: int, last: int) -> list[LogEntry]:
        assert after >= self.first, "the caller has looked for a snapshot"
        wanted = self._entries[after - self.first : last - self.first]
        return [LogEntry(term=term, index=index, type=kind, data=data) for term, index, kind, data in wanted]

    def accepts(self, message: PeerMessage) -> bool:
        """Whether a message is from a leader that is not known to be deposed."""
        is_of_leader = message.type in (APPEND, SNAPSHOT, HEARTBEAT, READ_INDEX_REPLY) and message.term >= self.term
        return is_of_leader and message.to == self.member and not self.problem and not self.is_full

    def step(self, message: PeerMessage) -> None:
        """Take a message. The database of a snapshot is in its `snapshot_file` already."""
        if not self.accepts(message):
            return
        self.term, self.leader = message.term, message.sender
        try:
            if message.type == APPEND:
                self._append(message)
            elif message.type == SNAPSHOT:
                self._restart(message)
            elif message.type == READ_INDEX_REPLY:
                self._note_reading(message)
            elif message.commit > self.last:
                raise SourceProblem(f"the feeder has lost entries that it had acknowledged; {ATTACH_AGAIN}")
            else:
                self.commit = max(self.commit, message.commit)
                self._reply(HEARTBEAT_REPLY, context=message.context or None)
        except SourceProblem as problem:
            self.problem = str(problem)

    def _holds(self, index: int, term: int) -> bool:
        if index > self.last:
            return False
        if index <= self.first:
            if 0 < self._first_term < term or (index == self.first and term < self._first_term):
                raise _rolled_back()
            return True
        is_same = self._entries[index - self.first - 1].term == term
        if not is_same and index <= self.commit:
            raise _rolled_back()
        return is_same

    def _check_same(self, index: int, data: bytes) -> None:
        """An etcd that starts from a copy of its directories elects the same term again."""
        if index == self.first and self._first_digest not in (b"", sha256(data).digest()):
            raise _rolled_back()
        if index > self.first and self._entries[index - self.first - 1].data != data:
            raise _rolled_back()

    def _append(self, message: PeerMessage) -> None:
        if not self._holds(message.index, message.log_term):
            self._reply(APPEND_REPLY, index=message.index, reject=True, reject_hint=self.commit)
            return
        for index, each in enumerate(message.entries, message.index + 1):
            if self._holds(index, each.term):
                self._check_same(index, each.data)
            else:
                entry, at = Entry(Term(each.term), Index(index), each.type, each.data), index - self.first - 1
                self._bytes += _bytes_of([entry]) - _bytes_of(self._entries[at:])
                self._entries[at:] = [entry]
                self._unwritten.append(entry)
        matched = message.index + len(message.entries)
        self.commit = max(self.commit, min(message.commit, matched))
        last = self._replies[-1] if self._replies else PeerMessage()
        if (last.type, last.term, last.reject) == (APPEND_REPLY, self.term, False):
            last.index = max(last.index, matched)
        else:
            self._reply(APPEND_REPLY, index=matched)

    def _restart(self, message: PeerMessage) -> None:
        index, term = message.snapshot.metadata.index, message.snapshot.metadata.term
        if not self._holds(index, term):
            self._write()
            self._wal.set_mark(LogMark(Index(index), Term(term), b"", snapshot_file(index)))
            self._entries, self._bytes, self.first, self._first_term = [], 0, index, term
            self._first_digest = b""
        self.commit = max(self.commit, index)
        self._reply(APPEND_REPLY, index=index)

    def _note_reading(self, message: PeerMessage) -> None:
        if message.entries and (question := self._questions.pop(message.entries[0].data, None)):
            asked_at, commit = question
            self.confirmed = max(self.confirmed, message.index)
            if message.index >= commit:
                self.readings.append((asked_at, message.index))

    def propose(self, data: bytes) -> None:
        """Ask the leader to append a request. That can be lost."""
        if self.leader and not self.problem:
            self._replies.append(
                PeerMessage(type=PROPOSAL, to=self.leader, sender=self.member, entries=[LogEntry(data=data)])
            )

    def _reply(self, kind: int, **fields: object) -> None:
        self._replies.append(PeerMessage(type=kind, to=self.leader, sender=self.member, term=self.term, **fields))  # type: ignore[arg-type]

    def _write(self) -> None:
        if self._unwritten or self.term > self._wal.hard_state.term:
            self._wal.append(HardState(Term(self.term), NO_MEMBER, Index(self.commit)), tuple(self._unwritten))
            self._unwritten = []

    def flush(self, now: float) -> list[PeerMessage]:
        """Write the new entries, and return what is to be sent. `now` is in seconds, and never repeats."""
        self._write()
        self.is_full = self._bytes > KEPT_BYTES_MAX or self.disk.free_bytes() < FREE_BYTES_MIN
        if self.leader and now >= self._asked_at + ASK_INTERVAL_S and not self.problem:
            context, self._asked_at = f"actd {self.member:x} {now}".encode(), now
            if len(self._questions) >= QUESTIONS_MAX:
                del self._questions[next(iter(self._questions))]
            self._questions[context] = now, self.commit
            question = PeerMessage(type=READ_INDEX, to=self.leader, sender=self.member)
            question.entries.add(data=context)
            self._replies.append(question)
        replies, self._replies = self._replies, []
        return replies

    def release(self, index: int) -> None:
        """Forget the entries up to `index`, which the cluster has."""
        self._write()
        if done := self._entries[: max(0, index - self.first)]:
            del self._entries[: len(done)]
            self.first, self.commit = done[-1].index, max(self.commit, done[-1].index)
            self._first_term, self._first_digest = done[-1].term, sha256(done[-1].data).digest()
            self._bytes -= _bytes_of(done)
            self._released_bytes += _bytes_of(done)
            if self._released_bytes >= SEGMENT_BYTES:
                self._wal.set_mark(LogMark(done[-1].index, done[-1].term, self._first_digest, ""))
                self._released_bytes = 0

    def close(self) -> None:
        self._wal.close()


def snapshot_file(index: int) -> str:
    return f"{index}.db"


def _bytes_of(entries: list[Entry]) -> int:
    return sum(len(each.data) + ENTRY_BYTES for each in entries)


def _rolled_back() -> SourceProblem:
    return SourceProblem(f"etcd has another history than before; {COPY_ANEW}")
