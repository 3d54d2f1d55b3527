"""When raft takes its backup for late."""

from unittest.mock import Mock

import pytest

from actors.raft.backup import FAILING_MS, BackupFeed
from protocol.messages.raft_backup import BackupReported
from protocol.types import Millis

HOUR_MS = 3_600_000


@pytest.mark.parametrize(
    ("story", "interval_ms", "is_late", "is_stuck"),
    [
        ("hangs", 1000, True, True),
        ("crashes", 1000, True, True),
        ("is slow", 1000, True, False),
        ("makes its first copy", 1000, False, False),
        ("hangs", HOUR_MS, False, False),
    ],
)
def test_leader_fails_by_its_lag_and_not_by_a_report(
    story: str, interval_ms: int, *, is_late: bool, is_stuck: bool
) -> None:
    feed, core = BackupFeed(Mock()), Mock(term=1, version=4)
    feed.uploads.interval_ms, feed._name = interval_ms, "backup-1"
    for second in range(1, 3 * FAILING_MS // 1000):
        core.commit, now = second, Millis(second * 1000)
        feed._end_turn(core, now)
        uploaded = {"crashes": second % 2, "is slow": second // 2, "makes its first copy": second}.get(story)
        if uploaded is not None:
            feed._on_report(BackupReported(restorable=0, progress={}, uploaded=uploaded), core, now)
    assert (feed.fitness(now).fails_backup, feed.is_stuck(now)) == (is_late, is_stuck)
    core.leading = None
    feed._end_turn(core, now)
    assert not feed.fitness(now).fails_backup
