"""Sizes and durations for people."""


def size_text(size_bytes: float) -> str:
    """Return a size with three digits at most, in the decimal units that etcdctl uses.

    >>> size_text(512), size_text(12_345_678), size_text(999_999)
    ('512 B', '12.3 MB', '1 MB')
    """
    for unit in ("B", "kB", "MB", "GB"):
        if size_bytes < 999.5:
            return f"{size_bytes:.3g} {unit}"
        size_bytes /= 1000
    return f"{size_bytes:,.1f} TB"


def duration_text(seconds: float) -> str:
    """Return a duration in the largest unit of which it has two.

    >>> duration_text(0.25), duration_text(90), duration_text(200_000)
    ('250 ms', '90 s', '2 days')
    """
    for unit, length_s in (("days", 86400), ("hours", 3600), ("minutes", 60), ("s", 1)):
        if seconds >= 2 * length_s:
            return f"{seconds / length_s:.0f} {unit}"
    return f"{seconds * 1000:.0f} ms"
