"""When an only voter with `restore_at_start` refuses requests."""

from unittest.mock import Mock

import pytest

from actors.raft.fence import HOLD_MS_MAX, TICK_MS, Fence
from protocol.types import Millis

DAY_MS = 86_400_000


def voter_of(*voters: int) -> Mock:
    return Mock(member=1, configuration=Mock(all_voters=lambda: voters))


@pytest.mark.parametrize(("paused_ms", "suspended_ms"), [(0, 0), (15_000, 0), (0, 15_000)])
def test_it_is_closed_after_the_start_and_each_pause_until_that_is_checked(paused_ms: int, suspended_ms: int) -> None:
    clock, core = Mock(return_value=DAY_MS), voter_of(1)
    fence = Fence(Mock(), clock)
    assert fence.is_closed(core, Millis(0))
    fence.checked = fence.hold(core, Millis(0))
    clock.return_value += suspended_ms
    assert fence.is_closed(core, Millis(TICK_MS + paused_ms)) == bool(paused_ms or suspended_ms)
    assert not fence.is_closed(voter_of(1, 2, 3), Millis(TICK_MS + paused_ms))


def test_only_a_successor_closes_it_for_good() -> None:
    fence, core = Fence(Mock(), lambda: DAY_MS), voter_of(1)
    assert all(fence.is_closed(core, Millis(now)) for now in range(0, HOLD_MS_MAX, TICK_MS))
    assert not fence.is_closed(core, Millis(HOLD_MS_MAX))
    core.propose_here.assert_called_once()  # with which the leases begin anew
    fence.successor = 7
    assert fence.is_closed(core, Millis(HOLD_MS_MAX))
