"""Elections and roles: timeouts, pre-votes, votes, and what follows for a new or lost leader.

Source: thesis, sections 3.4, 3.6.1, 4.2.3, 9.6. Invariants: a vote request leaves only when the log that it describes
is on disk; a member's own vote counts only when it is on disk; a member with a live leader neither votes nor changes
its term for a candidate; when the leader changes, the requests that wait for the previous one are refused.

A leader is no longer live after an election timeout of silence, or when the links report that it is gone. In the second
case the voters notice it together, so they campaign in an order instead of after random waits (decision 0049).
"""

import random

from protocol.entries import LOG_START, EntryKind, LogPosition
from protocol.messages.peer import ConfirmMembership, RequestVote, RequestVoteReply, TimeoutNow
from protocol.types import NO_MEMBER, NO_STORE, MemberId, Millis, Term
from raft.lease_requests import LeaseRequestQueue
from raft.membership import MembershipChangeQueue, sync_followers
from raft.proposals import ProposalQueue
from raft.quorum import VoteResult, vote_result
from raft.read_index import ReadIndexQueue
from raft.roles import Cause, Role
from raft.state import FAR_FUTURE, MemberState
from raft.transfer import LeadershipTransfer

EARLY_ELECTIONS_MAX = 6
"""Attempts after a start that use a shorter timeout, because no leader is known."""
TURNS_PER_HEARTBEAT = 10
"""After the leader is gone, the voters begin their pre-votes this fraction of a heartbeat interval apart."""


class Elections:
    """The election timeout and the votes of this member; the only place where term, role and leader change."""

    def __init__(
        self,
        state: MemberState,
        rng: random.Random,
        transfer: LeadershipTransfer,
        proposals: ProposalQueue,
        reads: ReadIndexQueue,
        lease_requests: LeaseRequestQueue,
        changes: MembershipChangeQueue,
    ) -> None:
        """Set the first timeout; `rng` is the source of its jitter."""
        self._state = state
        self.rng = rng
        self._transfer = transfer
        self._proposals = proposals
        self._reads = reads
        self._lease_requests = lease_requests
        self._changes = changes
        self.due = FAR_FUTURE
        """When the election timeout ends."""
        self._randomized_timeout = Millis(state.config.election_timeout_ms)
        self.last_leader_message_at: Millis | None = None
        self.attempts = 0
        self.votes: dict[MemberId, bool] = {}
        self.own_vote_ticket: int | None = None
        """The write that contains the own vote, until it is on disk."""
        self.avoids_leadership = False
        """Another actor of this node is stalled: skip one election timeout, so that another member can campaign first.
        """
        self.abstains = False
        """This member neither votes nor campaigns, because it does not know yet whether it still is one."""
        self.is_barred = False
        """As `abstains`, because its history may not be the cluster's."""
        self.is_stopping = False
        """It votes, but does not campaign: its backup would get no entries of that term."""
        self.has_twin = False
        """As `abstains`, because another process with its id can be in a quorum."""
        self.lost = LOG_START
        """An entry that this member has had before its start, as another one knows. It votes as if it had that."""
        self.committed = LOG_START
        """As `lost`, for an entry that another voter has committed. No log without it can win (thesis, section 3.6.1),
        unless a disk was rolled back."""
        self.terms_to_skip = 0
        """At the next campaign, unless a leader is known before. Copies of a cluster that start from the same state
        would otherwise elect the same terms, and nothing would tell their entries and requests apart."""
        self._has_longer_log = False
        """Since it last heard a leader, this member has met a candidate with a shorter log. If that one needs its vote,
        this member must lead for a moment even without a store, or nobody would."""
        self._skipped_one = False
        self._contends_until = Millis(0)
        """After the leader is gone: until then this member grants pre-votes only to better candidates than itself."""
        self._ignored: dict[MemberId, tuple[Millis, RequestVote]] = {}
        """The last pre-vote of each candidate that was ignored because of a live leader, with its time."""
        self._set_first_timeout()

    # --- timeouts ---------------------------------------------------------------------------------

    def _reset_timeout(self) -> None:
        """Set the next election timeout: random between one and two times the configured one (thesis, section 3.4)."""
        state = self._state
        timeout = state.config.election_timeout_ms
        first = timeout
        if self.last_leader_message_at is None and state.leading is None and self.attempts < EARLY_ELECTIONS_MAX:
            # A starting cluster elects sooner. Pre-votes protect a leader that has not sent us a message yet.
            first = timeout // 4
        self._randomized_timeout = Millis(first + self.rng.randrange(timeout))
        self.due = Millis(state.now + self._randomized_timeout)

    def _set_first_timeout(self) -> None:
        """Set the first election timeout: none for a single voter, a short one for a new cluster."""
        state = self._state
        if state.configuration.voters == (state.member,) and not state.configuration.joint:
            self.due = state.now
        elif state.log.last.index == 0 and state.term == 0:
            heartbeat = state.config.heartbeat_interval_ms
            self.due = Millis(state.now + heartbeat + self.rng.randrange(3 * heartbeat))
        else:
            self._reset_timeout()

    def extend_timeout(self, now: Millis) -> None:
        """Wait at least half an election timeout from `now` on."""
        self.due = max(self.due, Millis(now + self._state.config.election_timeout_ms // 2))

    def on_timeout(self) -> None:
        """Forget the silent leader. Start a pre-vote, unless this member must not campaign now."""
        state = self._state
        self.attempts += 1
        can_campaign = self._can_campaign()
        if not can_campaign or self._is_unfit():
            self._reset_timeout()
            if state.member not in state.configuration.removed:
                self.lose_leader()  # a removed member still believes its leader's notice
            if not can_campaign:
                self.ask_whether_removed()
            return
        if self.avoids_leadership and not self._skipped_one:
            self._skipped_one = True
            self._reset_timeout()
            return
        self._skipped_one = False
        if self.attempts > EARLY_ELECTIONS_MAX:
            # This member may have been removed without its knowledge: the others then ignore its vote requests.
            self.ask_whether_removed()
        self._change_role(Cause.ELECTION_TIMED_OUT)
        self.lose_leader()
        self._request_votes(Term(state.term + 1), pre_vote=True, transfer=False)
        self._record_vote(state.member, granted=True)

    def on_leader_gone(self) -> None:
        """Forget the leader, and start a pre-vote at this voter's turn, unless a better candidate comes first."""
        state = self._state
        order = [voter for voter in state.configuration.all_voters() if voter != state.leader]
        if state.member not in order:
            return
        self.lose_leader(is_gone=True)
        config = state.config
        lasts_ms = config.election_timeout_ms // 2
        if not self._is_unfit() and not self.avoids_leadership:
            wait_ms = order.index(state.member) * config.heartbeat_interval_ms // TURNS_PER_HEARTBEAT
            self.due = min(self.due, Millis(state.now + wait_ms))
            # It ends before the timeouts, because the best candidate may be unable to reach a majority.
            self._contends_until = Millis(state.now + lasts_ms)
        ignored, self._ignored = self._ignored, {}
        for candidate, (arrived_at, request) in ignored.items():
            if state.now - arrived_at < lasts_ms:  # the candidate has noticed it first
                self.on_request_vote(candidate, request)

    def _is_unfit(self) -> bool:
        lacks_store = self._state.waits_for_store and not self._has_longer_log
        return self._state.disk_stuck or lacks_store or self.is_stopping or self._takes_no_part()

    @property
    def _needed(self) -> LogPosition:
        return max(self.lost, self.committed)

    def _takes_no_part(self) -> bool:
        return self.abstains or self.is_barred or self.has_twin

    def lose_leader(self, *, is_gone: bool = False) -> None:
        state = self._state
        if state.leader != NO_MEMBER and self.last_leader_message_at is not None:
            silent_ms = state.now - self.last_leader_message_at
            fields: dict[str, object] = {"term": state.term, "leader": f"{state.leader:x}", "silent_ms": silent_ms}
            state.log_event("leader_lost", {**fields, "gone": True} if is_gone else fields)
        self._set_leader(NO_MEMBER)

    def ask_whether_removed(self) -> None:
        """Ask all voters whether this member was removed: a leader sends nothing to a removed member.

        The request carries this member's peer URLs. The latest configuration may lack them: it may be the removal, not
        known to be committed.
        """
        state = self._state
        tables = [configuration.members for _, configuration in state.configurations.entries]
        own = next((table[state.member] for table in reversed(tables) if state.member in table), None)
        peer_urls = own.peer_urls if own is not None else ()
        for voter in state.configuration.all_voters():
            if voter != state.member:
                record = state.configuration.members.get(voter)
                store = record.store if record is not None else NO_STORE
                state.send(voter, ConfirmMembership(term=state.term, peer_urls=peer_urls, store=store))

    def _can_campaign(self) -> bool:
        """Whether this member is a voter, or was one before a change that is not committed yet.

        In the second case it may be the only member with the entry that removes it. Then no other member can win
        without its vote, and it refuses its vote to shorter logs (thesis, section 4.2.2).
        """
        state = self._state
        if state.configuration.is_voter(state.member):
            return True
        return state.configurations.at(state.commit).is_voter(state.member)

    # --- roles ------------------------------------------------------------------------------------

    def follow(self, leader: MemberId, term: Term) -> None:
        """Follow the leader that has sent a message of `term`, and restart the election timeout."""
        state = self._state
        # Set before the role changes: `_reset_timeout` then uses the usual timeout, not the shorter one after a start.
        self.last_leader_message_at = state.now
        self._has_longer_log = False
        if term > state.term:
            self.become_follower(term, leader, Cause.HIGHER_TERM_SEEN)
        elif state.role is not Role.FOLLOWER or state.leader != leader:
            self.become_follower(term, leader, Cause.LEADER_DISCOVERED)
        # The random timeout changes with the leader, not with each message: it only has to differ between members.
        self.due = Millis(state.now + self._randomized_timeout)

    def become_follower(self, term: Term, leader: MemberId, cause: Cause) -> None:
        """Follow `leader` in `term`; NO_MEMBER if the leader is not known yet."""
        state = self._state
        assert term >= state.term, f"the term would decrease from {state.term} to {term}"
        self._change_role(cause)
        if term > state.term:
            state.enter_term(term)
        if state.leading is not None:
            self._reads.leadership_lost()
            state.log_event("leadership_lost", {"term": state.term, "cause": cause.value})
            state.stop_leading()
        self.votes = {}
        self._set_leader(leader)
        self._reset_timeout()

    def step_down(self, reason: str) -> None:
        """Step down immediately; the most up-to-date follower starts an election without a timeout."""
        state = self._state
        state.log_event("leader_stepped_down", {"term": state.term, "reason": reason})
        self._transfer.transfer_immediately()
        self.become_follower(state.term, NO_MEMBER, Cause.STEPPED_DOWN)

    def _change_role(self, cause: Cause) -> None:
        self._state.change_role(cause)
        if self._state.role is not Role.CANDIDATE:
            self.own_vote_ticket = None

    def _set_leader(self, leader: MemberId) -> None:
        """Set the known leader; requests to the previous one are refused."""
        if leader != self._state.leader:
            self._reads.leader_changed()
            self._lease_requests.leader_changed()
            self._changes.leader_changed()
            self._state.set_leader(leader)
            self.terms_to_skip = 0
        self._transfer.leader_known()

    def _become_leader(self) -> None:
        """Lead, and append the no-op that lets older entries be committed (thesis, section 3.6.2)."""
        state = self._state
        self._change_role(Cause.VOTE_WON)
        assert state.voted_for == state.member, "a leader has voted for itself"
        voters = " ".join(f"{voter:x}" for voter, granted in sorted(self.votes.items()) if granted)
        votes, self.votes = self.votes, {}
        self.attempts = EARLY_ELECTIONS_MAX
        self._has_longer_log = False
        state.log_event("leader_elected", {"term": state.term, "votes": voters})
        state.start_leading()
        sync_followers(state)
        assert state.leading is not None, "it has just started to lead"
        for member, progress in state.leading.progress.items():
            progress.has_voted = member in votes
        self._proposals.became_leader(state.term)
        state.append(EntryKind.NOOP, b"")
        self._set_leader(state.member)

    # --- campaigns --------------------------------------------------------------------------------

    def _campaign(self, cause: Cause) -> None:
        """Become a candidate in the next term and request votes."""
        assert cause in (Cause.PRE_VOTE_WON, Cause.TIMEOUT_NOW_RECEIVED), f"{cause} starts no campaign"
        state = self._state
        self._change_role(cause)
        state.enter_term(Term(state.term + 1 + self.terms_to_skip))
        self.terms_to_skip = 0
        state.vote_for(state.member)
        # The next write contains the vote.
        self.own_vote_ticket = state.pending_writes.ticket + 1
        self._set_leader(NO_MEMBER)
        self._request_votes(state.term, pre_vote=False, transfer=cause is Cause.TIMEOUT_NOW_RECEIVED)

    def _request_votes(self, term: Term, *, pre_vote: bool, transfer: bool) -> None:
        state = self._state
        self.votes = {}
        self._reset_timeout()
        state.log_event("election_started", {"term": term, "pre_vote": pre_vote})
        request = RequestVote(term=term, last=state.log.last, pre_vote=pre_vote, transfer=transfer)
        for voter in state.configuration.all_voters():
            if voter != state.member:
                # The log position in the request must survive a crash, or a leader could be elected without committed
                # entries.
                state.send(voter, request, after_sync=True)

    def count_durable_vote(self) -> None:
        """Count the own vote if it is on disk: like every other vote, it counts only then."""
        if self.own_vote_ticket is not None and self._state.pending_writes.acknowledged >= self.own_vote_ticket:
            self.own_vote_ticket = None
            self._record_vote(self._state.member, granted=True)

    def _record_vote(self, voter: MemberId, *, granted: bool) -> None:
        """Count a voter's reply, and change the role if the election is decided."""
        state = self._state
        if state.role not in (Role.PRE_CANDIDATE, Role.CANDIDATE):
            return
        # Repeated pre-votes are for the same term, so a refusal can be the late reply to an earlier one.
        self.votes[voter] = granted or self.votes.get(voter, False)
        configuration = state.configuration
        result = vote_result(configuration.voters, configuration.outgoing, self.votes)
        if result is VoteResult.WON and state.role is Role.PRE_CANDIDATE:
            # A log that lacks entries still asks, because only that makes a voter without a store campaign.
            if state.log.last >= self._needed or len(configuration.voters) <= 1:
                self._campaign(Cause.PRE_VOTE_WON)
        elif result is VoteResult.WON:
            self._become_leader()
        elif result is VoteResult.LOST:
            self.become_follower(state.term, NO_MEMBER, Cause.VOTE_LOST)

    # --- messages ---------------------------------------------------------------------------------

    def on_request_vote(self, sender: MemberId, message: RequestVote) -> None:
        """Vote, once a term, for a candidate whose log is at least as up to date as ours."""
        state = self._state
        # The candidate need not be in our configuration: it may know a newer one (thesis, section 4.2.2).
        if self._takes_no_part() or (not message.transfer and self._has_live_leader()):
            if message.pre_vote:
                self._ignored[sender] = (state.now, message)
            return
        if message.term > state.term and not message.pre_vote:
            self.become_follower(message.term, NO_MEMBER, Cause.HIGHER_TERM_SEEN)
        log_is_up_to_date = message.last >= max(state.log.last, self._needed)
        self._has_longer_log = self._has_longer_log or not log_is_up_to_date
        if message.pre_vote:
            granted = log_is_up_to_date and message.term > state.term and not self._comes_before(sender, message.last)
            if granted and state.now < self._contends_until:
                self._give_up_turn()
            self._send_vote(sender, message, granted=granted)
            return
        granted = message.term == state.term and log_is_up_to_date and state.voted_for in (NO_MEMBER, sender)
        if granted:
            state.vote_for(sender)
            self._reset_timeout()
        elif state.role is Role.CANDIDATE and message.term == state.term and self._comes_before(sender, message.last):
            # The votes may be split. If the rival wins, its first message comes before this.
            self.due = min(self.due, Millis(state.now + state.config.heartbeat_interval_ms))
        self._send_vote(sender, message, granted=granted)

    def _comes_before(self, candidate: MemberId, last: LogPosition) -> bool:
        """Whether this member contends, and has a longer log than a candidate, or the same log and an earlier turn.

        On a slow network all turns begin before the first request arrives. Two members that granted each other's
        pre-vote would split the votes.
        """
        state = self._state
        is_better = state.log.last > last or (state.log.last == last and state.member < candidate)
        return is_better and state.now < self._contends_until

    def _give_up_turn(self) -> None:
        if self._state.role is Role.PRE_CANDIDATE:
            self.become_follower(self._state.term, NO_MEMBER, Cause.VOTE_LOST)
        else:
            self._reset_timeout()

    def _send_vote(self, to: MemberId, message: RequestVote, *, granted: bool) -> None:
        reply = RequestVoteReply(
            term=self._state.term, requested_term=message.term, granted=granted, pre_vote=message.pre_vote
        )
        # A granted vote must be durable before it is sent (thesis, section 3.8); a pre-vote binds to nothing.
        self._state.send(to, reply, after_sync=granted and not message.pre_vote)

    def _has_live_leader(self) -> bool:
        """Whether a leader was active within the last election timeout: a vote would disturb it.

        Source: thesis, section 4.2.3.
        """
        state = self._state
        return state.leading is not None or (state.leader != NO_MEMBER and self.has_heard_leader())

    def has_heard_leader(self) -> bool:
        """Whether a message of a leader has arrived within the last election timeout."""
        heard_at = self.last_leader_message_at
        return heard_at is not None and self._state.now - heard_at < self._state.config.election_timeout_ms

    def on_request_vote_reply(self, sender: MemberId, message: RequestVoteReply) -> None:
        """Count a reply to the current campaign; step down if the reply has a higher term."""
        state = self._state
        if message.term > state.term:
            self.become_follower(message.term, NO_MEMBER, Cause.HIGHER_TERM_SEEN)
            return
        if message.pre_vote:
            current = state.role is Role.PRE_CANDIDATE and message.requested_term == state.term + 1
        else:
            current = state.role is Role.CANDIDATE and message.requested_term == state.term
        if current:
            self._record_vote(sender, granted=message.granted)

    def on_confirm_membership(self, sender: MemberId, message: ConfirmMembership) -> None:
        """Do nothing: `actors.raft.peers` has already answered removed members."""

    def on_timeout_now(self, sender: MemberId, message: TimeoutNow) -> None:
        """Start an election immediately, without a pre-vote, if our leader asks for it (thesis, section 3.10)."""
        state = self._state
        from_leader = message.term == state.term and sender == state.leader and state.role is Role.FOLLOWER
        is_fit = not (state.disk_stuck or state.waits_for_store or self.is_stopping)
        if from_leader and state.configuration.is_voter(state.member) and is_fit:
            self._campaign(Cause.TIMEOUT_NOW_RECEIVED)
