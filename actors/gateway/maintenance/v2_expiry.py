"""Removes v2 nodes whose time to live has ended: the leader's gateway proposes it with its own time of day."""

from collections.abc import Callable
from typing import Final

from actors.gateway.maintenance.quota_alarm import Propose
from protocol.errors import ErrorCode
from protocol.log_entries.command_batch import CommandKind
from protocol.types import Millis
from protocol.v2.v2_command import V2Action, V2Command, encode_v2_command

CHECK_INTERVAL_MS: Final = 10_000
"""The time of day is read at least this often while nodes have a time to live, because it can jump."""
RETRY_MS: Final = 500
"""Time until the next proposal if the last one has no result yet, and until a follower checks whether it leads."""
_MS_NS: Final = 1_000_000


class V2Expiry:
    """The next end of a time to live."""

    def __init__(self, propose: Propose, unix_ns: Callable[[], int]) -> None:
        """`unix_ns` returns nanoseconds since 1970."""
        self.deadline: Millis | None = None
        """When `wake` has something to do."""
        self._propose = propose
        self._unix_ns = unix_ns
        self._next_ns = 0

    def progressed(self, next_ns: int) -> None:
        """Note when the next time to live ends; 0: no node has one."""
        self._next_ns = next_ns
        self.deadline = Millis(0) if next_ns else None

    def wake(self, now: Millis, *, is_leader: bool) -> None:
        """Propose to remove the nodes whose time has ended, or calculate the next deadline."""
        if self.deadline is None or now < self.deadline:
            return
        unix_ns = self._unix_ns()
        if unix_ns < self._next_ns:
            self.deadline = Millis(now + min(CHECK_INTERVAL_MS, (self._next_ns - unix_ns) // _MS_NS + 1))
            return
        self.deadline = Millis(now + RETRY_MS)
        if is_leader:
            body = encode_v2_command(V2Command(V2Action.EXPIRE, now_ns=unix_ns))
            self._propose(CommandKind.V2, body, now, self._on_expired)

    def _on_expired(self, code: int, body: bytes) -> None:
        if code == ErrorCode.OK:
            self.progressed(int.from_bytes(body, "big"))
