"""Freed memory is returned to the operating system."""

import subprocess
import sys

import pytest

from actors.runtime.tuning import BEATS_BEFORE_FIRST_TRIM, BEATS_BETWEEN_TRIMS, MemoryTrimmer

FREE_BLOCKS = """
import re
from actors.runtime.tuning import MemoryTrimmer

def resident_kib():
    return int(re.search(r"VmRSS:\\s+(\\d+)", open("/proc/self/status").read())[1])

blocks = [bytes(20_000) for _ in range(5_000)]
kept = blocks[-1]  # the last block, so that the heap cannot shrink without a trim
del blocks
before = resident_kib()
freed = MemoryTrimmer()
while resident_kib() >= before - 80_000:
    freed.beat()
"""


def test_memory_is_trimmed_after_the_start_and_then_periodically() -> None:
    """The first trim returns memory used by the start. More frequent trims would delay the actor."""
    beat = 0
    trimmed_at: list[int] = []

    def trim(pad: int) -> int:
        assert pad == 0, "no memory is kept"
        trimmed_at.append(beat)
        return 1

    freed = MemoryTrimmer(trim)
    for beat in range(1, BEATS_BEFORE_FIRST_TRIM + 2 * BEATS_BETWEEN_TRIMS + 1):  # noqa: B007 - `trim` reads it
        freed.beat()
    assert trimmed_at == [
        BEATS_BEFORE_FIRST_TRIM,
        BEATS_BEFORE_FIRST_TRIM + BEATS_BETWEEN_TRIMS,
        BEATS_BEFORE_FIRST_TRIM + 2 * BEATS_BETWEEN_TRIMS,
    ]


@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="reads /proc and needs glibc")
def test_trim_reduces_resident_memory() -> None:
    """The C library keeps 100 MB of freed blocks, because a block above them is in use."""
    subprocess.run([sys.executable, "-c", FREE_BLOCKS], check=True, timeout=60)
