"""Changes what RocksDB holds in the memory of a process."""

import os
import re
from contextlib import suppress
from pathlib import Path


def set_bit_after(prefix: bytes, pid: int | str = "self") -> None:
    """Set a bit in each byte that follows a match of the regular expression `prefix`."""
    pattern = re.compile(prefix + b"(.)", re.DOTALL)
    with Path(f"/proc/{pid}/mem").open("r+b", 0) as memory:
        for span in re.finditer(r"(?m)^(\w+)-(\w+) rw-p", Path(f"/proc/{pid}/maps").read_text()):
            begin, end = int(span[1], 16), int(span[2], 16)
            with suppress(OSError):  # it was unmapped meanwhile
                for found in pattern.finditer(os.pread(memory.fileno(), end - begin, begin)):
                    os.pwrite(memory.fileno(), bytes([found[1][0] | 8]), begin + found.start(1))
