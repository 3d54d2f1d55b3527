"""How far an applier slows down for other members."""

import pytest

from actors.applier.throttle import Throttle
from actors.runtime.scheduler import Scheduler, Task
from protocol.messages.raft_applier import EntriesDelayed
from protocol.types import MemberId, Millis


@pytest.mark.parametrize(("behind", "entries"), [(0, 300), (1, 200), (2, 100)])
def test_one_slow_member_takes_a_third_of_the_rate_and_two_take_more(behind: int, entries: int) -> None:
    scheduler = Scheduler()
    applying = Task(scheduler, lambda: True)
    applying.plan()
    throttle, applied = Throttle(scheduler, applying), 0
    while scheduler.now < 3000:
        for member in range(behind):
            throttle.on_delayed(EntriesDelayed(behind_ms=500, member=MemberId(member + 1)))
        throttle.on_applied(0.01)
        applied += 1
        scheduler.now = Millis(max(scheduler.now + 10, scheduler.deadline or 0))
    assert applied == entries
