"""The intervals and thresholds of the backup actor, which simulations shorten."""

from typing import NamedTuple

from backup.plans import DAY_MS, FILES_PER_MERGE


class Pace(NamedTuple):
    """How often the backup does what."""

    log_ms: int = 1000
    tidy_ms: int = 60_000
    """Between two listings."""
    upload_ms: int = 10_000
    """After the interval and this time, the other members expect to find a write."""
    retry_ms_max: int = 300_000
    """The pause after a failed copy or verification doubles up to this."""
    copy_ms: int = DAY_MS
    copy_entries: int = 1_000_000
    copy_bytes_min: int = 64 << 20
    """A copy is due after that time, or these entries, or log files of its own size and at least these bytes."""
    first_verification_ms: int = 600_000
    files_per_merge: int = FILES_PER_MERGE
    has_hash_checks: bool = False
    """The members compare their stores when they are asked to."""
