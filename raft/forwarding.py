"""The table of this member's requests that wait for the leader: proposals, reads, lease requests or changes.

Links lose messages, so a follower repeats a request until it is answered or too old. The request's context, a number
that the member never uses again, also after a restart, ties the reply to it and lets the leader recognise copies. What
the leader does with a copy differs for each kind, and so it is not here.
"""

from abc import ABC, abstractmethod
from typing import ClassVar, Final

from protocol.errors import ErrorCode
from protocol.types import NO_MEMBER, Millis, Term
from raft.state import FAR_FUTURE, MemberState

RETRY_HEARTBEATS: Final = 2
"""Heartbeat intervals until a request is sent again, unless its kind has another delay."""


class Request[Body]:
    """An unanswered request. `batch_numbers` are the owner's names for what waits for it."""

    def __init__(self, context: int, term: Term, batch_numbers: list[int], body: Body, give_up_at: Millis) -> None:
        self.context = context
        self.term = term
        """The term in which it was made."""
        self.batch_numbers = batch_numbers
        self.body = body
        self.give_up_at = give_up_at
        self.retry_at = give_up_at
        self.retries = 0
        self.copies = 0
        """How often the body was sent, if the kind repeats a request without it."""


class RequestTable[Body](ABC):
    """The unanswered requests of one kind, and the refusals that the owner has not taken yet."""

    give_up_election_timeouts: ClassVar[int] = 5
    is_bound_to_term: ClassVar[bool] = False
    """Whether a request must be decided at most once. A leader remembers its decisions only for its term, so such a
    request ends with the term, even if the same member leads the next one."""

    def __init__(self, state: MemberState, first_context: int) -> None:
        self._state = state
        self._context = first_context
        self.pending: dict[int, Request[Body]] = {}
        """By context."""
        self.refused: list[tuple[int, ErrorCode]] = []
        """Batch numbers, with the reason."""

    @property
    def due(self) -> Millis:
        """Return when `retry` has something to do."""
        due = FAR_FUTURE
        for request in self.pending.values():
            due = min(due, request.retry_at, request.give_up_at)
        return due

    def retry(self) -> None:
        """Repeat the requests that are due, and give up those that cannot be answered any more."""
        state = self._state
        for request in list(self.pending.values()):
            if state.now >= request.give_up_at:
                self._give_up(request.context, ErrorCode.TIMEOUT)
            elif state.leader == NO_MEMBER or (self.is_bound_to_term and request.term != state.term):
                self._give_up(request.context, ErrorCode.LEADER_CHANGED)
            elif state.now >= request.retry_at:
                request.retries += 1
                self._forward(request)

    def leader_changed(self) -> None:
        """Give up the requests that wait for the previous leader."""
        for context in list(self.pending):
            self._give_up(context, ErrorCode.LEADER_CHANGED)

    def forget_batches(self) -> None:
        """Drop all batches without an answer, and the answers: their numbers will be used again."""
        self.pending = {context: request for context, request in self.pending.items() if not request.batch_numbers}
        self.refused = []

    def take_refused(self) -> list[tuple[int, ErrorCode]]:
        refused, self.refused = self.refused, []
        return refused

    def _admits(self, batch_number: int, *, is_full: bool) -> bool:
        """Return True, or refuse the batch if there is no leader or no room."""
        if self._state.leader == NO_MEMBER:
            self.refused.append((batch_number, ErrorCode.NO_LEADER))
            return False
        if is_full:
            self.refused.append((batch_number, ErrorCode.TOO_MANY_REQUESTS))
        return not is_full

    def _add(self, batch_numbers: list[int], body: Body) -> int:
        """Make a request and return its context. A follower forwards it; at the leader, the caller goes on with it."""
        state = self._state
        assert state.leader != NO_MEMBER, "a request waits for a known leader"
        self._context += 1
        give_up_at = Millis(state.now + self.give_up_election_timeouts * state.config.election_timeout_ms)
        request = Request(self._context, state.term, batch_numbers, body, give_up_at)
        self.pending[request.context] = request
        self._forward(request)
        return request.context

    def _forward(self, request: Request[Body]) -> None:
        request.retry_at = Millis(self._state.now + self._retry_delay_ms(request))
        if self._state.leading is None:
            self._send(request)

    def _end(self, context: int) -> list[int]:
        """Remove a request and return the batches that wait for it; none after a repeated or late reply."""
        request = self.pending.pop(context, None)
        return [] if request is None else request.batch_numbers

    def _refuse(self, context: int, code: ErrorCode) -> None:
        self.refused += [(batch_number, code) for batch_number in self._end(context)]

    def _give_up(self, context: int, code: ErrorCode) -> None:
        self._refuse(context, code)

    def _retry_delay_ms(self, request: Request[Body]) -> int:
        return RETRY_HEARTBEATS * self._state.config.heartbeat_interval_ms

    @abstractmethod
    def _send(self, request: Request[Body]) -> None:
        """Send the request to the leader, for the first time or again."""
