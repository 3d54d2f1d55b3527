"""`SendWindow` on a modelled link: it keeps the link busy and its queue short."""

from collections import deque

import pytest

from actors.links.push import WINDOW_BYTES_MIN, SendWindow

STEP_S = 0.002


def transfer(window: SendWindow, start_s: float, bytes_per_s: int, round_trip_s: float) -> tuple[float, float]:
    """Send as much as the window allows for 30 s; return the share of the link and the longest wait in its queue."""
    acknowledgements: deque[tuple[float, int]] = deque()
    unacknowledged = written = 0
    busy_until_s, longest_wait_s = start_s, 0.0
    for step in range(int(30 / STEP_S)):
        now = start_s + step * STEP_S
        while acknowledgements and acknowledgements[0][0] <= now:
            unacknowledged -= acknowledgements.popleft()[1]
        window.update(now, unacknowledged)
        while window.room > 0:
            size = min(window.room, max(1500, bytes_per_s // 500))
            window.wrote(size)
            unacknowledged += size
            written += size
            busy_until_s = max(busy_until_s, now) + size / bytes_per_s
            acknowledgements.append((busy_until_s + round_trip_s, size))
        longest_wait_s = max(longest_wait_s, busy_until_s - now)
    window.pause()
    return (written - unacknowledged) / (30 * bytes_per_s), longest_wait_s


@pytest.mark.parametrize("mbit", [1, 32, 1000])
@pytest.mark.parametrize("round_trip_s", [0.001, 0.05, 0.3])
def test_link_is_busy_and_heartbeats_wait_less_than_half_a_second(mbit: int, round_trip_s: float) -> None:
    """The queue in front of the link has no limit."""
    share, longest_wait_s = transfer(SendWindow(), 0, mbit * 125_000, round_trip_s)
    assert share >= 0.8
    assert longest_wait_s < 0.5


def test_next_transfer_adapts_to_a_longer_route() -> None:
    """With the shortest round trip that was ever seen, the window would stay far too small."""
    window = SendWindow()
    transfer(window, 0, 4_000_000, 0.001)
    assert transfer(window, 40, 4_000_000, 0.3)[0] >= 0.8


def test_window_does_not_shrink_while_its_process_has_no_cpu_time() -> None:
    """After a time without anything to send, it starts small again."""
    window = SendWindow()
    for now in (0, 0.001, 0.002, 0.003):
        window.update(now, 0)
        before = window.room
        window.wrote(before)
    window.pause()
    window.update(0.004, before)
    window.update(1, 0)
    assert window.room >= before > WINDOW_BYTES_MIN
    window.pause()
    window.update(10, 0)
    assert window.room == WINDOW_BYTES_MIN
