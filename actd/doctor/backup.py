"""What the leader says of the continuous backup."""

from datetime import UTC, datetime
from typing import Final

from actd.doctor.reading import Reading
from actd.units import duration_text
from protocol.documents.status import BackupProgress

LATE_S: Final = 10
FIRST_COPY_S: Final = 1800
"""A first copy can take this long. A bucket that hangs from the start looks the same, and fails nothing."""


class BackupState(BackupProgress):
    """The place of the backup, and its progress if a leader answers."""

    url: str
    is_in_clear: bool

    @property
    def is_late(self) -> bool:
        return (self.lag_s or 0) > LATE_S + (self.interval_s or 1) - 1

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
        remarks += ["Not encrypted"] * self.is_in_clear
        return ". ".join(remarks) + "."


def time_text(unix_s: float) -> str:
    return f"{datetime.fromtimestamp(unix_s, UTC):%Y-%m-%d %H:%M:%S} UTC"


def backup_state(reading: Reading) -> BackupState | None:
    """Return None if no member that answers has a backup in its settings."""
    members = sorted(reading.answering, key=lambda each: each is not reading.leader)
    for settings in filter(None, (each.state.backup_settings for each in members)):
        return BackupState(url=settings.url, is_in_clear=settings.recipients == "", **dict(members[0].state.backup))
    return None
