"""Calls whose client requires a leader (metadata `hasleader`): they fail instead of waiting for an election.

A new call is refused while this member knows no leader. An open stream ends after `NO_LEADER_TIMEOUTS` without one.
"""

from typing import Final

from protocol.types import NO_MEMBER, MemberId, Millis

NO_LEADER_TIMEOUTS: Final = 3
"""A stream that requires a leader ends after this number of election timeouts without one, as in etcd."""


class RequireLeader:
    """Whether this member knows a leader, and the open streams that require one."""

    def __init__(self, election_timeout_ms: int) -> None:
        self.refuses_calls = True
        """Whether new calls that require a leader are refused."""
        self.streams: dict[int, None] = {}
        """The call ids of the open streams that require a leader."""
        self._timeout_ms = NO_LEADER_TIMEOUTS * election_timeout_ms
        self.streams_end_at: Millis | None = Millis(self._timeout_ms)
        """When these streams end; None while there is a leader."""

    def on_leader_changed(self, leader: MemberId, now: Millis) -> None:
        """Note the new leader, or `NO_MEMBER`."""
        self.refuses_calls = leader == NO_MEMBER
        if leader != NO_MEMBER:
            self.streams_end_at = None
        elif self.streams_end_at is None:
            self.streams_end_at = Millis(now + self._timeout_ms)

    def expired_streams(self, now: Millis) -> list[int]:
        """Return the streams that have been without a leader for too long."""
        ends_at = self.streams_end_at
        return list(self.streams) if ends_at is not None and now >= ends_at else []
