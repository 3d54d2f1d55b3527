"""Transfer of leadership to another member (thesis, section 3.10).

Invariants: during a transfer the leader accepts no proposals; the target gets `TimeoutNow` only when it has the
leader's whole log; a transfer ends within an election timeout. `transfer_immediately` is the exception: a leader that
steps down does not wait for the target's log.
"""

from collections.abc import Collection

from protocol.messages.peer import TimeoutNow
from protocol.types import NO_MEMBER, MemberId, Millis
from raft.state import FAR_FUTURE, MemberState


class LeadershipTransfer:
    """This leader's current transfer, and the result of the last one."""

    def __init__(self, state: MemberState) -> None:
        self._state = state
        self.target = NO_MEMBER
        self.due = FAR_FUTURE
        self.ended: bool | None = None
        """Whether the last transfer succeeded; the owner takes it."""

    def take_ended(self) -> bool | None:
        """Return whether the last transfer succeeded, once; None if there is no result."""
        ended, self.ended = self.ended, None
        return ended

    def start(self, target: MemberId) -> bool:
        """Start a transfer to `target`; False if it is impossible."""
        state = self._state
        leading = state.leading
        if leading is None:
            return False
        if target not in leading.progress or not state.configuration.is_voter(target):
            return False
        self.target = target
        self.due = Millis(state.now + state.config.election_timeout_ms)
        self.ended = None
        state.log_event("transfer_started", {"term": state.term, "target": f"{target:x}"})
        self.send_timeout_now_when_caught_up()
        return True

    def start_to_best(self) -> bool:
        """Start a transfer to the most up-to-date follower; False if there is none."""
        return self._state.leading is not None and self.start(self._most_up_to_date_follower())

    def start_to_whole(self, without: Collection[MemberId] = ()) -> bool:
        """As `start_to_best`, but only to a follower with a whole store that is not among `without`."""
        if self._state.leading is None:
            return False
        target = self._most_up_to_date_follower(without)
        return target != NO_MEMBER and not self._state.is_damaged(target) and self.start(target)

    def _most_up_to_date_follower(self, without: Collection[MemberId] = ()) -> MemberId:
        """Return the active voter with the longest matching log, if possible one with a whole store; or NO_MEMBER."""
        state = self._state
        leading = state.leading
        assert leading is not None, "only a leader knows the followers' logs"
        since = Millis(state.now - state.config.election_timeout_ms)
        best, best_rank = NO_MEMBER, (-1, -1)
        for member, progress in sorted(leading.progress.items()):
            rank = (int(not state.is_damaged(member)), int(progress.matched))
            is_eligible = state.configuration.is_voter(member) and member not in without
            if is_eligible and progress.replied_since(since) and rank > best_rank:
                best, best_rank = member, rank
        return best

    def send_timeout_now_when_caught_up(self) -> None:
        """Send `TimeoutNow` to the target if it has the leader's whole log; repeated because messages may be lost."""
        if self.target == NO_MEMBER:
            return
        state = self._state
        progress = state.leading.progress.get(self.target) if state.leading is not None else None
        if progress is not None and progress.matched == state.log.last.index:
            state.send(self.target, TimeoutNow(term=state.term))

    def transfer_immediately(self) -> None:
        """Send `TimeoutNow` to the most up-to-date follower without a wait for the rest of its log."""
        target = self._most_up_to_date_follower()
        if target != NO_MEMBER:
            self._state.send(target, TimeoutNow(term=self._state.term))

    def leader_known(self) -> None:
        """End this member's transfer if another leader is known now."""
        leader = self._state.leader
        if self.target != NO_MEMBER and leader not in (NO_MEMBER, self._state.member):
            self._end(succeeded=leader == self.target)

    def expire(self) -> None:
        """End a transfer that took longer than an election timeout; this leader continues to lead."""
        if self._state.now >= self.due:
            self._end(succeeded=False)

    def _end(self, *, succeeded: bool) -> None:
        self.target = NO_MEMBER
        self.due = FAR_FUTURE
        self.ended = succeeded
