"""Durations as people write them. The syntax is that of Go's `time.ParseDuration`, which etcd's users know."""

import re
from collections.abc import Mapping
from typing import Final

SECOND_NS: Final = 10**9
GO_UNITS_NS: Final = {
    "ns": 1, "us": 10**3, "µs": 10**3, "μs": 10**3, "ms": 10**6,
    "s": SECOND_NS, "m": 60 * SECOND_NS, "h": 3600 * SECOND_NS,
}  # fmt: skip
UNITS_NS: Final = GO_UNITS_NS | {"d": 86_400 * SECOND_NS, "w": 7 * 86_400 * SECOND_NS}
_PART: Final = re.compile(r"([0-9]{1,30}(?:\.[0-9]*)?|\.[0-9]+)([^0-9.]+)")


def duration_ns(text: str, units_ns: Mapping[str, int] = UNITS_NS) -> int:
    """Return a duration without a sign, such as `1h30m` or `1.5d`, in nanoseconds; or raise `ValueError`."""
    parts = [(amount, unit) for amount, unit in _PART.findall(text) if unit in units_ns]
    if text != "0" and (not parts or "".join(amount + unit for amount, unit in parts) != text):
        raise ValueError(f"{text!r} is not a duration such as 5m or 1h30m")
    return sum(round(float(amount) * units_ns[unit]) for amount, unit in parts)


def duration_s(text: str) -> float:
    """Return `duration_ns` in seconds."""
    return duration_ns(text) / SECOND_NS
