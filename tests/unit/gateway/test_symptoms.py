"""A node reports slow syncs and changes of the leader for ten minutes, and not longer."""

from actors.gateway.apis.pages.symptoms import RECENT_MS, RecentPast
from protocol.documents.gauges import to_gauges
from protocol.documents.status import MemberStatus
from protocol.messages.lifecycle import MetricsReported

FSYNC, CHANGES = "actd_recent_fsync_seconds", "actd_recent_leader_changes"


def report(leaders: int = 0, syncs: int = 0, total_s: float = 0, incarnation: int = 1) -> MetricsReported:
    counters = {"etcd_server_leader_changes_seen_total": leaders}
    histograms = {"etcd_disk_wal_fsync_duration_seconds": (total_s, (syncs,))}
    return MetricsReported(actor="a", incarnation=incarnation, counters=counters, gauges={}, histograms=histograms)


def shown(past: RecentPast, now_ms: int) -> dict[str, object]:
    past.measure(status := MemberStatus(), now_ms)
    return {name: value for name, _, value in to_gauges(status)}


def test_leader_changes_are_forgotten_and_the_first_leader_of_a_process_is_none() -> None:
    past = RecentPast()
    for now_ms, each in enumerate(
        (report(0), report(1), report(3), report(0, incarnation=2), report(2, incarnation=2))
    ):
        past.note(each, now_ms)
    assert [shown(past, now_ms)[CHANGES] for now_ms in (5, RECENT_MS + 2, RECENT_MS + 4)] == [3, 1, 0]


def test_one_slow_second_is_no_slow_disk_and_a_slow_disk_is_forgotten() -> None:
    past = RecentPast()
    past.note(report(), 0)
    past.note(report(syncs=4, total_s=1), 1)
    assert FSYNC not in shown(past, 1)
    for second in range(1, 6):
        past.note(report(syncs=4 + 1000 * second, total_s=1 + second), 2)
    assert shown(past, 2)[FSYNC] == 0.001
    for second in range(1, 4):
        past.note(report(syncs=5004 + 4 * second, total_s=6 + second), 3)
    assert shown(past, 3)[FSYNC] == 0.25
    assert FSYNC not in shown(past, RECENT_MS + 3)
