"""The leader's view of one follower: `Progress`, as in etcd/raft.

Invariants: `matched < next_index`; in REPLICATE the entries `matched+1 .. next_index-1` are in flight; in the other
states none are.
"""

from collections import deque
from enum import Enum
from typing import Final

from protocol.entries import LogPosition
from protocol.types import Index, MemberId, Millis
from protocol.versions import OLDEST
from raft.log import Log

WINDOW_BYTES_MIN: Final = 512 * 1024
"""The first and the smallest window of a follower."""
WINDOW_GROWTH_MAX: Final = 4
"""The factor by which the window grows in one round trip, at most."""


class ProgressState(Enum):
    """How the leader replicates to a follower."""

    PROBE = "probe"
    """One append at a time, until the leader knows where the logs match."""
    REPLICATE = "replicate"
    """Appends follow each other without a wait for replies, within the in-flight limits."""
    SNAPSHOT = "snapshot"
    """The follower needs entries that the leader has cut: it gets no appends until it has installed a snapshot."""


class Progress:
    """What the leader knows about a follower's log, and the appends in flight to it."""

    def __init__(self, member: MemberId, next_index: Index, now: Millis) -> None:
        self.member = member
        self.state = ProgressState.PROBE
        self.matched = Index(0)
        self.next_index = next_index
        self.inflight: deque[tuple[Index, int, int, Millis]] = deque()
        """For each append in flight: its last index, its bytes, all bytes in flight with it, and when it was sent."""
        self.inflight_bytes = 0
        self.window_bytes = WINDOW_BYTES_MIN
        """What the follower takes in an election timeout, at its last rate. No more is sent ahead: what is queued for
        a slow link cannot be taken back, and it is useless after a loss or an election."""
        self.last_reply_at: Millis | None = None
        """When this leader got the last reply; None: never."""
        self.has_voted = False
        """It has answered in the election of this leader."""
        self.unanswered_heartbeats = 0
        """The regular heartbeats of this leader since the last reply."""
        self.newest_version = OLDEST
        """The newest cluster version that the follower can read, according to its last reply to a heartbeat."""
        self.sent_at = now
        """When the last append was sent, or the last one was acknowledged."""
        self.probe_sent = False
        self.commit_sent = Index(0)
        self.commit_awaited = Index(0)
        """A client at the follower waits for the commit of this index; 0: none does."""
        self.lazy = False
        """The quorum does not need this follower: its entries may be delayed to send more of them in one append."""
        self.serving_clients_until = now
        """Until this time the follower's clients would notice delayed entries."""
        self.lacks_store = False
        """The follower needs a snapshot although it takes entries."""
        self.is_unverified = False
        """The follower's store is, or will be, a copy that no hash check has covered yet."""
        self.backlog: Log | None = None
        """Spilled entries for the next appends, which the owner reads from the disk."""
        self.round_acked = 0
        self.timed_round: tuple[int, Millis] | None = None
        """The heartbeat round whose round-trip time is measured; one at a time."""

    @property
    def needs_snapshot(self) -> bool:
        return self.state is ProgressState.SNAPSHOT or self.lacks_store

    def source(self, log: Log) -> Log:
        """Return the log for the next append: `log`, unless its first entry is spilled and the backlog has got it."""
        backlog = self.backlog
        if backlog is None or self.next_index > log.mark.index:
            return log
        return backlog if backlog.mark.index < self.next_index <= backlog.last.index else log

    def replied_since(self, instant: Millis) -> bool:
        """Whether the follower has replied at or after `instant`."""
        return self.last_reply_at is not None and self.last_reply_at >= instant

    def sent(self, last: Index, size_bytes: int, now: Millis) -> None:
        """Note an append with entries up to `last`, or a probe."""
        self.sent_at = now
        if self.state is ProgressState.PROBE:
            self.probe_sent = True
            return
        assert self.state is ProgressState.REPLICATE, "a follower that waits for a snapshot gets no appends"
        if last >= self.next_index:
            self.inflight_bytes += size_bytes
            self.inflight.append((last, size_bytes, self.inflight_bytes, now))
            self.next_index = Index(last + 1)

    def acknowledged(self, matched: Index, log_first: Index, now: Millis, election_timeout_ms: int) -> bool:
        """Note that the follower has all entries up to `matched` on disk; return whether `matched` advanced."""
        while self.inflight and self.inflight[0][0] <= matched:
            _, size_bytes, queued_bytes, sent_at = self.inflight.popleft()
            self.inflight_bytes -= size_bytes
            elapsed_ms = max(now - sent_at, election_timeout_ms // WINDOW_GROWTH_MAX)
            self.window_bytes = max(WINDOW_BYTES_MIN, queued_bytes * election_timeout_ms // elapsed_ms)
        is_new = matched > self.matched
        if is_new:
            self.matched = matched
            self.sent_at = now
        if self.state is ProgressState.PROBE or (self.state is ProgressState.SNAPSHOT and matched >= log_first - 1):
            self._enter(ProgressState.REPLICATE, Index(self.matched + 1))
        else:
            self.next_index = max(self.next_index, Index(self.matched + 1))
        return is_new

    def rejected(self, at: Index, hint: LogPosition, log: Log, now: Millis) -> None:
        """Handle a mismatch at `at`: probe an earlier index, or wait for a snapshot if the log starts too late.

        Late rejections, of appends that are settled by now, change nothing.
        """
        if self.state is ProgressState.REPLICATE:
            if at > self.matched:
                self._enter(ProgressState.PROBE, Index(self.matched + 1))
            return
        if self.state is not ProgressState.PROBE or self.next_index != at + 1 or at <= self.matched:
            return
        # The hint is the last index that can match by the follower's terms. Our terms may exclude it.
        meeting = log.find_conflict_by_term(hint)
        if hint.index < log.start.index or (meeting.index == at and at == log.start.index):
            self._enter(ProgressState.SNAPSHOT, self.next_index)
            self.sent_at = now
            return
        # The entry in which the logs meet is sent too: after a rollback two leaders can have written in one term.
        self.next_index = Index(max(min(at, max(meeting.index, log.start.index + 1)), self.matched + 1))
        self.probe_sent = False

    def probe_again(self) -> None:
        """Treat everything in flight as lost: probe after the last matched entry."""
        self._enter(ProgressState.PROBE, Index(self.matched + 1))

    def _enter(self, state: ProgressState, next_index: Index) -> None:
        self.state = state
        # Its last reply to a heartbeat can be from before the snapshot.
        self.is_unverified = self.is_unverified or state is ProgressState.SNAPSHOT
        self.next_index = next_index
        self.inflight.clear()
        self.inflight_bytes = 0
        self.probe_sent = False

    def check(self) -> None:
        assert self.matched < self.next_index, f"matched {self.matched}, next {self.next_index}"
        assert self.inflight_bytes == sum(size for _, size, _, _ in self.inflight), (
            "inflight_bytes is the sum of the appends in flight"
        )
        if self.state is not ProgressState.REPLICATE:
            assert not self.inflight, f"appends in flight in {self.state}"
