"""What the leader's metrics say of the continuous backup."""

from datetime import UTC, datetime
from typing import Final, NamedTuple

from actd.doctor.reading import Reading
from actd.units import duration_text

LATE_S: Final = 10
FIRST_COPY_S: Final = 1800
"""A first copy can take this long. A bucket that hangs from the start looks the same, and fails nothing."""


class BackupState(NamedTuple):
    """Times are Unix times. A field is None if there is no such thing yet, or no leader that knows it."""

    url: str
    from_revision: int | None
    from_time: float | None
    to_revision: int | None
    to_time: float | None
    lag_s: float | None
    gap_time: float | None
    """The last moment that is restorable before the latest gap, which ends at `from_time`."""
    failing: list[str]
    verified_time: float | None
    has_failed_verification: bool
    interval_s: float

    @property
    def is_late(self) -> bool:
        return (self.lag_s or 0) > LATE_S + self.interval_s - 1

    @property
    def restorable_text(self) -> str:
        if self.lag_s is None:
            return "no leader reports on it"
        if self.from_time is None or self.to_time is None:
            return "nothing of this generation is restorable yet"
        return (
            f"restorable from {time_text(self.from_time)} (revision {self.from_revision}) "
            f"to {time_text(self.to_time)} (revision {self.to_revision})"
        )

    @property
    def text(self) -> str:
        """All of it in one line."""
        remarks = [f"Backup to {self.url}: {self.restorable_text}"]
        remarks += [f"It is {duration_text(self.lag_s or 0)} late"] * self.is_late
        remarks += [f"Before that is a gap from {time_text(self.gap_time)}"] if self.gap_time is not None else []
        remarks += [f"Failing: {', '.join(self.failing)}"] if self.failing else []
        if self.has_failed_verification:
            remarks.append("Its verification has failed")
        elif self.verified_time:
            remarks.append(f"Verified at {time_text(self.verified_time)}")
        return ". ".join(remarks) + "."


def time_text(unix_s: float) -> str:
    return f"{datetime.fromtimestamp(unix_s, UTC):%Y-%m-%d %H:%M:%S} UTC"


def backup_state(reading: Reading) -> BackupState | None:
    """Return None if no member that answers has a backup in its settings."""
    members = sorted(reading.answering, key=lambda each: each is not reading.leader)
    urls = [labels["url"] for each in members for labels in each.labels("actd_backup_info")]
    if not urls:
        return None
    first = members[0]  # only a leader has the other metrics
    revisions = [first.value("actd_backup_restorable_revision", end=end) for end in ("from", "to")]
    from_revision, to_revision = (None if each is None else int(each) for each in revisions)
    return BackupState(
        urls[0],
        from_revision,
        first.value("actd_backup_restorable_timestamp_seconds", end="from"),
        to_revision,
        first.value("actd_backup_restorable_timestamp_seconds", end="to"),
        first.value("actd_backup_lag_seconds"),
        first.value("actd_backup_gap_timestamp_seconds"),
        sorted(labels["task"] for labels in first.labels("actd_backup_failing")),
        first.value("actd_backup_verified_timestamp_seconds"),
        bool(first.value("actd_backup_verification_failed")),
        first.value("actd_backup_interval_seconds") or 1,
    )
