"""Fault switches of one node: a small file that the chaos run writes and the node's actors map into memory.

Reading a switch is one memory access, so a wrapped system call costs almost nothing extra. Only
`testing.chaos.cluster.actors_with_faults` maps the file; no configuration enables it in production.
"""

import mmap
import struct
from pathlib import Path
from typing import Final

FIELDS: Final = ("fsync_delay_ms", "fsync_fails", "disk_full", "clock_ahead_ms")
"""All switches in the order of the file; 0 means off."""
_SIZE: Final = 8 * len(FIELDS)


class FaultSwitches:
    """The switches of one node.

    Args:
        path: the file; created with all switches off if it does not exist.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        if not path.exists():
            path.write_bytes(bytes(_SIZE))
        with path.open("r+b") as file:
            self._map = mmap.mmap(file.fileno(), _SIZE)

    def set(self, name: str, value: int) -> None:
        """Set a switch; all processes of the node see it immediately."""
        struct.pack_into("q", self._map, 8 * FIELDS.index(name), value)

    def get(self, name: str) -> int:
        value: int = struct.unpack_from("q", self._map, 8 * FIELDS.index(name))[0]
        return value

    def clear(self) -> None:
        """Turn off all switches except the clock offset: a clock must not go back."""
        for name in FIELDS:
            if name != "clock_ahead_ms":
                self.set(name, 0)

    def close(self) -> None:
        self._map.close()
