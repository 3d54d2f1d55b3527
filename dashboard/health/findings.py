"""What is wrong with a cluster, or soon will be, and what to do about it."""

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

SLOW_FSYNC_S: Final = 0.05
FORECAST_POINTS_MIN: Final = 60
"""Ten minutes. A shorter time says little about the growth."""
FORECAST_S_MAX: Final = 30 * 86400.0
SOON_S: Final = 7 * 86400.0
FULL_SHARE: Final = 0.8
HISTORY_SHARE: Final = 0.5
HISTORY_BYTES_MIN: Final = 64 * 1024 * 1024
FILES_SHARE: Final = 0.8
NOSPACE_STEPS: Final = (
    "REVISION=$(etcdctl endpoint status -w json | grep -o '\"revision\":[0-9]*' | head -1 | cut -d: -f2)",
    "etcdctl compaction $REVISION --physical",
    "etcdctl defrag --cluster",
    "etcdctl alarm disarm",
)
Members = dict[str, dict[str, Any] | None]


class Finding(NamedTuple):
    """One problem. `severity` is "bad" or "warn", `commands` are steps in order."""

    severity: str
    title: str
    text: str
    commands: tuple[str, ...] = ()


def findings(points: Sequence[dict[str, Any]]) -> list[Finding]:
    """Return the problems at the newest point, the worst first."""
    if not points:
        return []
    members: Members = points[-1]["members"]
    found = _alarms(members) + _availability(members) + _slow_disks(members)
    for name, member in members.items():
        if member is not None:
            found += _resources(name, member, full_in(points, name))
    return sorted(found, key=lambda finding: finding.severity != "bad")


def _alarms(members: Members) -> list[Finding]:
    kinds = {alarm.get("alarm_type", "") for member in members.values() if member for alarm in member["alarms"]}
    found = []
    if "NOSPACE" in kinds:
        text = "The store has reached its quota, and all members refuse puts. Free space, then clear the alarm:"
        found.append(Finding("bad", "No space: writes are refused", text, NOSPACE_STEPS))
    if "CORRUPT" in kinds:
        text = (
            "The data of a member differs from the others, usually because of a faulty disk. Save a snapshot from a "
            "member without the alarm, replace the member that has it, then clear the alarm:"
        )
        steps = ("etcdctl alarm list", "etcdctl member remove ID", "etcdctl alarm disarm")
        found.append(Finding("bad", "Corrupt data: writes are refused", text, steps))
    return found


def no_majority(down: list[str], members: int) -> Finding | None:
    """Return the finding if those of `members` that are not `down` are no majority."""
    if not down or members - len(down) > members // 2:
        return None
    text = f"{_names(down)} did not answer. Without a majority no request is served. Start one of them."
    return Finding("bad", "No majority", text)


def _availability(members: Members) -> list[Finding]:
    down = [name for name, member in members.items() if member is None]
    found = []
    if finding := no_majority(down, len(members)):
        found.append(finding)
    elif down:
        more = (len(members) - 1) // 2 - len(down)
        effect = f"{more} more may fail." if more else "If one more fails, no request is served."
        found.append(
            Finding("bad", f"{_names(down)} does not answer", f"{effect} Look at its log, and start it again.")
        )
    running = [member for member in members.values() if member]
    if running and not any(member["has_leader"] for member in running):
        found.append(Finding("bad", "No leader", "The members are electing one. If this lasts, check their network."))
    return found


def _slow_disks(members: Members) -> list[Finding]:
    times = {name: member["fsync_p99"] or 0 for name, member in members.items() if member}
    slow = sorted(name for name, seconds in times.items() if seconds > SLOW_FSYNC_S)
    text = (
        f"One write in a hundred waits longer than {1000 * max(times.values(), default=0):.0f} ms for the disk. Use a "
        "faster disk for the log (`wal_dir`), or move other programs away from it."
    )
    return [Finding("warn", f"Slow disk at {_names(slow)}", text)] if slow else []


def _resources(name: str, member: dict[str, Any], full_s: float | None) -> list[Finding]:
    found = []
    if full_s is not None and full_s < SOON_S:
        text = "Limit the history with automatic compaction, delete keys, or raise `quota_bytes`."
        severity = "bad" if full_s < SOON_S / 7 else "warn"
        found.append(Finding(severity, f"{name} will be full in {_duration(full_s)}", text))
    elif member["quota"] and member["size"] > FULL_SHARE * member["quota"]:
        text = (
            "Above the quota, puts are refused. Compact the history and run `etcdctl defrag`, or raise `quota_bytes`."
        )
        found.append(Finding("warn", f"{name} has used {member['size'] / member['quota']:.0%} of its quota", text))
    old = member["size"] - member["in_use"]
    if old > max(HISTORY_BYTES_MIN, HISTORY_SHARE * member["size"]):
        text = "Compaction has freed it for new writes. `etcdctl defrag` returns it to the quota."
        found.append(Finding("warn", f"{old / member['size']:.0%} of the size of {name} is free space", text))
    if member["max_files"] and member["open_files"] > FILES_SHARE * member["max_files"]:
        text = "Above the limit, new connections are refused. Raise it with `ulimit -n`, or `LimitNOFILE` in systemd."
        found.append(Finding("warn", f"{name} has almost as many open files as allowed", text))
    return found


def full_in(points: Sequence[dict[str, Any]], name: str) -> float | None:
    """Return the seconds until the store of a member reaches its quota, if it grows as before; None if it does not."""
    known = [(point["time"], member) for point in points if (member := point["members"].get(name))]
    if len(known) < FORECAST_POINTS_MIN or not known[-1][1]["quota"]:
        return None
    times = [at - known[0][0] for at, _ in known]
    sizes = [member["size"] for _, member in known]
    mean_time, mean_size = sum(times) / len(times), sum(sizes) / len(sizes)
    spread = sum((at - mean_time) ** 2 for at in times)
    growth = sum((at - mean_time) * (size - mean_size) for at, size in zip(times, sizes, strict=True)) / (spread or 1)
    if growth <= 0:
        return None
    left: float = max(0.0, (known[-1][1]["quota"] - sizes[-1]) / growth)
    return left if left < FORECAST_S_MAX else None


def _names(names: list[str]) -> str:
    return " and ".join(filter(None, (", ".join(names[:-1]), names[-1])))


def _duration(seconds: float) -> str:
    for unit, size in (("days", 86400), ("hours", 3600), ("minutes", 60)):
        if seconds >= 2 * size:
            return f"{seconds / size:.0f} {unit}"
    return "a minute"
