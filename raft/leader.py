"""How a leader replicates its log and commits entries (thesis, sections 3.5, 3.6, 10.2.1).

Invariants: the leader never overwrites its own log; it commits only entries of its own term by counting; its own copy
counts after its own fsync; the appends in flight to a follower are limited in number and bytes. No timer repeats
entries: they are sent again only when the follower has rejected a later append.
"""

from collections.abc import Callable

from protocol.entries import LogPosition
from protocol.errors import InvariantViolation, LogsDiverged, PeerFault
from protocol.messages.peer import (
    AppendEntries,
    AppendEntriesReply,
    ChainedAppend,
    Heartbeat,
    HeartbeatReply,
    PeerMessage,
    SoleHeartbeat,
    UnverifiedHeartbeatReply,
    VotersChanged,
)
from protocol.types import NO_MEMBER, Index, MemberId, Millis
from protocol.versions import V0_4
from raft import check_quorum, lazy_followers
from raft.election import Elections
from raft.log import Log
from raft.membership import MembershipChangeQueue, has_quorum_without
from raft.progress import Progress, ProgressState
from raft.quorum import committed_index
from raft.read_index import ReadIndexQueue
from raft.roles import Cause
from raft.state import LeaderState, MemberState
from raft.transfer import LeadershipTransfer


class Replication:
    """Heartbeats, appends and commits of a leader; its state of one term is `MemberState.leading`."""

    def __init__(
        self,
        state: MemberState,
        elections: Elections,
        transfer: LeadershipTransfer,
        reads: ReadIndexQueue,
        changes: MembershipChangeQueue,
    ) -> None:
        self._state = state
        self._elections = elections
        self._transfer = transfer
        self._reads = reads
        self._changes = changes
        self.heartbeats_late = 0
        self.observe_round_trip: Callable[[MemberId, int], None] = lambda _member, _elapsed_ms: None

    # --- heartbeats -------------------------------------------------------------------------------

    def tick(self) -> None:
        """Send heartbeats and look for lost appends; step down if the disk is stuck or no majority replies."""
        state = self._state
        leading = state.leading
        assert leading is not None, "only a leader has this tick"
        config = state.config
        if state.disk_stuck:
            # The heartbeats of a leader that cannot write would prevent the election of one that can.
            self._elections.step_down("disk_stuck")
            return
        if state.now < leading.heartbeat_due:
            return
        if state.now - leading.heartbeat_due > config.heartbeat_interval_ms:
            self.heartbeats_late += 1
        leading.heartbeat_due = Millis(state.now + config.heartbeat_interval_ms)
        if check_quorum.has_lost_quorum(state, leading):
            state.log_event("quorum_inactive", {"term": state.term})
            self._elections.become_follower(state.term, NO_MEMBER, Cause.STEPPED_DOWN)
            return
        self._reads.begin_regular_round(leading)
        self._send_heartbeats(leading, to_lazy_followers=True)
        for progress in leading.progress.values():
            progress.unanswered_heartbeats += 1
            self._look_for_lost_appends(progress)
        lazy_followers.replace_silent_quorum_followers(state)
        self._transfer.send_timeout_now_when_caught_up()
        self._changes.tick(leading)

    def _send_heartbeats(self, leading: LeaderState, *, to_lazy_followers: bool) -> None:
        state = self._state
        leading.round_wanted = False
        if to_lazy_followers:
            leading.lazy_round_due = None
        for member, progress in leading.progress.items():
            if progress.lazy and not to_lazy_followers:
                if leading.lazy_round_due is None:
                    leading.lazy_round_due = Millis(state.now + state.config.lazy_replication_delay_ms)
                continue
            commit = Index(min(progress.matched, state.commit))
            commit_term = state.log.term_at(commit) or 0
            heartbeat = Heartbeat.make(term=state.term, commit=commit, round=leading.round, commit_term=commit_term)
            if self._is_sole():
                heartbeat = SoleHeartbeat(**heartbeat.model_dump(), voter_changes=state.configuration.voter_changes)
            state.send(member, heartbeat)
            progress.commit_sent = max(progress.commit_sent, commit)
            if progress.timed_round is None or progress.timed_round[0] != leading.round:
                progress.timed_round = (leading.round, state.now)

    def _is_sole(self) -> bool:
        state = self._state
        return state.configuration.voters == (state.member,) and not state.configuration.joint and state.version >= V0_4

    def _append_timeout_ms(self) -> int:
        """Return how long an append can stay unanswered before the leader asks for it."""
        state = self._state
        return max(2 * state.config.heartbeat_interval_ms, state.config.election_timeout_ms // 4)

    def _look_for_lost_appends(self, progress: Progress) -> None:
        """Send an empty append after unanswered ones; an inactive follower gets only heartbeats.

        Silence does not tell a lost append from one on a slow link. The empty one arrives after them, so the follower
        rejects it only if one is missing. In SNAPSHOT it recovers a lost report of the installation.
        """
        state = self._state
        if state.now - progress.sent_at < self._append_timeout_ms() or not self._is_active(progress):
            return
        log = state.log
        if progress.state is ProgressState.SNAPSHOT:
            previous = log.start.index
        elif not progress.inflight and not progress.probe_sent:
            return
        elif progress.next_index <= log.start.index:
            progress.probe_again()  # the log was cut in the meantime
            return
        else:
            previous = Index(progress.next_index - 1)
        progress.sent_at = state.now
        state.send(progress.member, self._append_after(log, previous, 0, commit_only=False), bulk=True)

    def _is_active(self, progress: Progress) -> bool:
        state = self._state
        return progress.replied_since(Millis(state.now - state.config.election_timeout_ms))

    # --- appends ----------------------------------------------------------------------------------

    def send_appends(self) -> None:
        """Send each follower at most one append; called once a turn."""
        state = self._state
        leading = state.leading
        assert leading is not None, "only a leader sends appends"
        is_lazy_round_due = leading.lazy_round_due is not None and state.now >= leading.lazy_round_due
        if leading.round_wanted or is_lazy_round_due:
            self._send_heartbeats(leading, to_lazy_followers=is_lazy_round_due)
        # Followers with the same next index share a message, which is encoded once.
        built: dict[Index, AppendEntries] = {}
        commit_only: dict[Index, AppendEntries] = {}
        leading.more_to_send = False
        last, commit = state.log.last.index, state.commit
        leading.clear_commit_update_due()
        delaying = False
        for progress in leading.progress.values():
            if progress.state is ProgressState.REPLICATE:
                if progress.next_index <= last:
                    if (
                        progress.lazy
                        and progress.member != self._transfer.target
                        and lazy_followers.can_delay_append(state, leading, progress)
                    ):
                        delaying = True
                        continue
                elif progress.commit_sent >= commit or self._can_delay_commit_update(leading, progress):
                    continue
            self._send_next_append(progress, built, commit_only)
            if (
                progress.next_index <= last
                and progress.state is ProgressState.REPLICATE
                and self._can_send_entries(progress)
            ):
                leading.more_to_send = True
        if leading.commit_update_due is None:
            leading.commit_update_since = None
        if not delaying:
            leading.lazy_append_due = None

    def _can_delay_commit_update(self, leading: LeaderState, progress: Progress) -> bool:
        """Whether the follower's next append can carry the commit index to it; sets `commit_update_due` if so.

        Under load the next append follows soon, which saves both sides a message and a turn. A follower with clients
        does not wait, because its watchers would get their events later.
        """
        state = self._state
        if (
            leading.commit_update_since is None
            or progress.commit_awaited > progress.commit_sent
            or state.now < progress.serving_clients_until
        ):
            return False
        due = Millis(leading.commit_update_since + state.config.lazy_replication_delay_ms)
        if state.now >= due:
            return False
        leading.commit_update_due = due
        return True

    def _can_send_entries(self, progress: Progress) -> bool:
        """Whether there are entries for this follower and the in-flight limits allow another append."""
        state = self._state
        config = state.config
        return (
            progress.source(state.log).mark.index < progress.next_index <= state.log.last.index
            and len(progress.inflight) < config.max_inflight_appends
            and (not progress.inflight or progress.inflight_bytes < config.max_inflight_bytes)
            and (len(progress.inflight) < 2 or progress.inflight_bytes < progress.window_bytes)
        )

    def _send_next_append(
        self, progress: Progress, built: dict[Index, AppendEntries], commit_only: dict[Index, AppendEntries]
    ) -> None:
        state = self._state
        if progress.state is ProgressState.SNAPSHOT:
            return
        log = progress.source(state.log)
        if progress.state is ProgressState.REPLICATE and progress.next_index <= state.log.start.index:
            # The log was cut before this follower had all entries.
            progress.probe_again()
        if progress.state is ProgressState.PROBE:
            # The answers to a copy in a drill go to its original, so its entries never reach the original's cluster.
            has_answered = progress.has_voted or progress.last_reply_at is not None
            if not progress.probe_sent and (has_answered or state.version < V0_4):
                self._probe(progress)
            return
        if self._can_send_entries(progress):
            message = built.get(progress.next_index) if log is state.log else None
            if message is None:
                message = self._append_after(
                    log, Index(progress.next_index - 1), state.config.max_append_entries, commit_only=False
                )
                built[progress.next_index] = message
            state.send(progress.member, message, bulk=True)
            size = log.bytes_between(message.previous.index, message.entries[-1].index)
            progress.sent(message.entries[-1].index, size, state.now)
            progress.commit_sent = state.commit
        elif state.commit > progress.commit_sent and progress.next_index > state.commit:
            # No append carries the new commit index, so an empty one does.
            commit_update = commit_only.get(progress.next_index)
            if commit_update is None:
                commit_update = commit_only[progress.next_index] = self._append_after(
                    log, Index(progress.next_index - 1), 0, commit_only=True
                )
            state.send(progress.member, commit_update, bulk=True)
            progress.commit_sent = state.commit

    def _probe(self, progress: Progress) -> None:
        """Send one append; the next one follows the reply."""
        state = self._state
        if progress.next_index <= state.log.start.index:
            # The follower may need entries that are cut. Probe at the start of our log before a snapshot is built.
            progress.next_index = Index(state.log.start.index + 1)
        log = progress.source(state.log)
        # The first probe carries entries because it often matches. An inactive follower gets empty probes.
        with_entries = progress.last_reply_at is None or self._is_active(progress)
        if with_entries and progress.next_index <= log.mark.index:
            return  # they are being read from the disk
        entries_max = state.config.max_append_entries if with_entries else 0
        probe = self._append_after(log, Index(progress.next_index - 1), entries_max, commit_only=False)
        state.send(progress.member, probe, bulk=True)
        progress.sent(Index(progress.next_index - 1), 0, state.now)
        progress.commit_sent = state.commit

    def _append_after(self, log: Log, index: Index, entries_max: int, *, commit_only: bool) -> AppendEntries:
        """Return an append with up to `entries_max` entries after `index`."""
        state = self._state
        term = log.term_at(index)
        if term is None:
            raise InvariantViolation(f"an append after {index}, but the log holds {log.mark.index}..{log.last.index}")
        wanted = entries_max and index < log.last.index
        entries = log.slice(Index(index + 1), entries_max, state.config.max_append_bytes) if wanted else ()
        # `make` skips validation: all values are our own, and this is the most frequent message.
        previous = LogPosition(term, index)
        if state.version >= V0_4 and (checksum := log.checksum_at(previous)):
            return ChainedAppend.make(
                term=state.term,
                previous=previous,
                entries=entries,
                commit=state.commit,
                commit_only=commit_only,
                checksum=checksum,
            )
        return AppendEntries.make(
            term=state.term,
            previous=previous,
            entries=entries,
            commit=state.commit,
            commit_only=commit_only,
        )

    # --- replies ----------------------------------------------------------------------------------

    def follower_of(self, sender: MemberId, message: PeerMessage) -> Progress | None:
        """Return the sender's progress if this member leads in the message's term; step down if that term is higher."""
        state = self._state
        if message.term > state.term:
            self._elections.become_follower(message.term, NO_MEMBER, Cause.HIGHER_TERM_SEEN)
            return None
        if state.leading is None or message.term < state.term:
            return None
        progress = state.leading.progress.get(sender)
        if progress is not None:
            progress.last_reply_at = state.now
            progress.unanswered_heartbeats = 0
        return progress

    def on_append_entries_reply(self, sender: MemberId, message: AppendEntriesReply) -> None:
        """Advance the follower's progress and commit the entries that a majority now has on disk."""
        state = self._state
        progress = self.follower_of(sender, message)
        if progress is None:
            return
        if message.rejected:
            self._on_rejected(progress, message)
            return
        if message.matched > state.log.last.index:
            raise LogsDiverged(f"{sender:x} acknowledges {message.matched}, our log ends at {state.log.last.index}")
        first = Index(state.log.start.index + 1)
        if progress.acknowledged(message.matched, first, state.now, state.config.election_timeout_ms):
            committed = state.commit
            self.advance_commit()
            if progress.lazy and state.commit > committed and state.leading is not None:
                # A quorum follower was slower than this one. (`leading` is None if the commit has removed this member.)
                lazy_followers.choose_lazy_followers(state)
            self._transfer.send_timeout_now_when_caught_up()

    def _on_rejected(self, progress: Progress, message: AppendEntriesReply) -> None:
        state = self._state
        durable = state.durable_of(progress.member)
        has_lost = max(message.conflict.index, progress.matched) < durable <= message.matched
        if has_lost and state.log.term_at(state.commit) == state.term and has_quorum_without(state, progress.member):
            # It must not just catch up: the next heartbeat shows it what it has lost.
            first = Index(state.log.start.index + 1)
            progress.acknowledged(durable, first, state.now, state.config.election_timeout_ms)
        else:
            progress.rejected(message.matched, message.conflict, state.log, state.now)

    def on_heartbeat_reply(self, sender: MemberId, message: HeartbeatReply) -> None:
        """Note that the follower is active and which read round it has confirmed."""
        state = self._state
        progress = self.follower_of(sender, message)
        if progress is None:
            return
        assert state.leading is not None, "only a leader has followers"
        if message.round > state.leading.round:
            raise PeerFault(f"{sender:x} confirms round {message.round}, the last one sent is {state.leading.round}")
        progress.newest_version = message.newest_version
        timed = progress.timed_round
        if timed is not None and timed[0] == message.round:
            self.observe_round_trip(sender, state.now - timed[1])
            progress.timed_round = None
        progress.lacks_store = message.lacks_store
        progress.is_unverified = progress.needs_snapshot or type(message) is UnverifiedHeartbeatReply
        if message.serving_clients:
            progress.serving_clients_until = Millis(state.now + state.config.election_timeout_ms)
        if message.round > progress.round_acked:
            progress.round_acked = message.round
            if self._reads.round_acknowledged() and progress.lazy:
                lazy_followers.choose_lazy_followers(state)  # a quorum follower was slower than this one
        self._look_for_lost_appends(progress)

    def on_voters_changed(self, sender: MemberId, message: VotersChanged) -> None:
        """Raise `LogsDiverged` if this is the old image. The answer to a clone comes to its original."""
        if self._is_sole() and message.voter_changes > self._state.configuration.voter_changes:
            raise LogsDiverged(f"{sender:x} knows of other voters, and the only voter does not")

    def advance_commit(self) -> None:
        """Commit the entries that a majority has on disk, if the last of them is of this term.

        Source: thesis, section 3.6.2.
        """
        state = self._state
        leading = state.leading
        assert leading is not None, "only a leader counts replies"
        durable = {member: progress.matched for member, progress in leading.progress.items()}
        durable[state.member] = state.log.durable
        configuration = state.configuration
        index = committed_index(configuration.voters, configuration.outgoing, durable)
        if index <= state.commit or state.log.term_at(index) != state.term:
            return
        is_first = state.commit < leading.first_own_index
        state.commit_to(index)
        if is_first:
            lazy_followers.choose_lazy_followers(state)
        if leading.commit_update_since is None:
            leading.commit_update_since = state.now
        self._reads.own_term_committed()
        if self._changes.continue_change():
            self._elections.step_down("removed")
