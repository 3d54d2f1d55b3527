"""The leader's line of slow batches: its log has one at a time that is not applied.

A member cannot have less than one request in flight. If each takes a second, then three members make every request
wait for three. So these wait here, before the log, where they can still be refused.
Invariant: batches get their turns in the order of their arrival.
"""

from collections.abc import Callable
from typing import Final

from protocol.types import Index
from raft.state import MemberState

WAITING_MAX: Final = 32
"""A member sends a second one only after seconds without an answer."""


class SlowBatches:
    """The batches that wait, each as a function that is told once whether its turn has come in time."""

    def __init__(self, state: MemberState) -> None:
        self._state = state
        self._waiting: list[tuple[int, Callable[[bool], None]]] = []
        self._last = Index(0)

    def add(self, wait_ms: int, decide: Callable[[bool], None]) -> None:
        if len(self._waiting) >= WAITING_MAX:
            decide(False)
        else:
            self._waiting.append((self._state.now + wait_ms, decide))
            self.advance()

    def advance(self) -> None:
        """Refuse those whose time is over, and let the first of the others go if the last one is applied."""
        if not self._waiting:
            return
        state, waiting, self._waiting = self._state, self._waiting, []
        for until, decide in waiting:
            if state.now > until:
                decide(False)
            elif state.applied >= self._last:
                decide(True)
                self._last = state.log.last.index
            else:
                self._waiting.append((until, decide))

    def forget(self) -> None:
        """Drop all, as a link does that loses them."""
        self._waiting, self._last = [], Index(0)
