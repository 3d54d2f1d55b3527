"""The leader proposes the end of times to live when its time of day has reached them."""

from typing import Any

from actors.gateway.maintenance.v2_expiry import CHECK_INTERVAL_MS, RETRY_MS, V2Expiry
from protocol.errors import ErrorCode
from protocol.types import Millis
from protocol.v2.v2_command import V2Action, V2Command, decode_v2_command

SECOND_NS = 1_000_000_000


class ExpiryWorld:
    """A gateway whose clock and time of day begin at 0 and 100 s."""

    def __init__(self) -> None:
        self.unix_ns = 100 * SECOND_NS
        self.proposed: list[V2Command] = []
        self.on_answer: Any = None
        self.expiry = V2Expiry(self._propose, lambda: self.unix_ns)

    def _propose(self, _kind: Any, body: bytes, _now: Millis, on_answer: Any) -> None:
        self.proposed.append(decode_v2_command(body))
        self.on_answer = on_answer

    def wake(self, now: int, *, is_leader: bool = True) -> int | None:
        """Wake the task; return its next deadline."""
        self.expiry.wake(Millis(now), is_leader=is_leader)
        return self.expiry.deadline


def test_expiry_is_proposed_at_its_time() -> None:
    """The answer has the next one."""
    world = ExpiryWorld()
    assert world.wake(0) is None
    world.expiry.progressed(102 * SECOND_NS)
    assert world.wake(10) == 2011
    assert world.proposed == []
    world.unix_ns += 2 * SECOND_NS
    assert world.wake(2011) == 2011 + RETRY_MS
    assert world.proposed == [V2Command(V2Action.EXPIRE, now_ns=102 * SECOND_NS)]
    world.on_answer(ErrorCode.OK, (1000 * SECOND_NS).to_bytes(8, "big"))
    assert world.wake(2012) == 2012 + CHECK_INTERVAL_MS
    world.expiry.progressed(0)
    assert world.expiry.deadline is None
    assert len(world.proposed) == 1


def test_only_the_leader_proposes_until_it_succeeds() -> None:
    """A follower checks again whether it has become leader."""
    world = ExpiryWorld()
    world.expiry.progressed(1)
    assert world.wake(0, is_leader=False) == RETRY_MS
    assert world.proposed == []
    world.wake(RETRY_MS)
    world.on_answer(ErrorCode.LEADER_CHANGED, b"")
    assert world.wake(2 * RETRY_MS) == 3 * RETRY_MS
    assert len(world.proposed) == 2
