"""The file `wal.end`, which says how far the log was durable. It tells a lost end of the log from a torn write.

The log alone cannot: both leave a valid beginning. So the end is noted elsewhere, as in "Protocol-Aware Recovery for
Consensus-Based Storage" (Alagappan and others, FAST 2018). The note is written after each sync of the log and before
the acknowledgement, and is never synced itself, so it costs no time on the disk.

Invariant: the note is never ahead of the durable log. After a power failure it can be behind, or unreadable.
Even then its size shows a file that was cut, because a segment has its full size before its first frame.

    store u64 | segment number u64 | offset u64 | size of the segment u64 | crc u32
"""

import struct
from typing import Final

import google_crc32c

from storage.wal.format import FRAME_HEAD_BYTES, frame_head

END_FILE: Final = "wal.end"
SECTOR_BYTES: Final = 512
"""The smallest unit that a disk writes completely or not at all."""
_END: Final = struct.Struct(">QQQQ")
END_BYTES: Final = _END.size + 4


def pack_end(store: int, segment_number: int, offset: int, size_bytes: int) -> bytes:
    body = _END.pack(store, segment_number, offset, size_bytes)
    return body + int(google_crc32c.value(body)).to_bytes(4, "big")


def unpack_end(data: bytes, store: int) -> tuple[int, int, int]:
    """Return segment number, offset and size; zeros if the note is unreadable, or of another data directory."""
    _, segment_number, offset, size_bytes = _END.unpack_from(data.ljust(_END.size, b"\0"))
    is_valid = data == pack_end(store, segment_number, offset, size_bytes)
    return (segment_number, offset, size_bytes) if is_valid else (0, 0, 0)


def is_torn(data: bytes, offset: int, stray_bytes: int, head_crc: int) -> bool:
    """Return whether an interrupted write explains the `stray_bytes` at `offset`, after a segment's last valid frame.

    A frame is written over zeros. So a torn one ends early, or has zeros in all that it has of some sector. A frame
    that is complete and yet invalid may have been acknowledged.
    """
    head = frame_head(data, offset, head_crc)
    end = offset + FRAME_HEAD_BYTES + (head[0] if head is not None else 0)
    if offset + stray_bytes < end:
        return True
    for sector in range(offset - offset % SECTOR_BYTES, end, SECTOR_BYTES):
        if not any(data[max(sector, offset) : min(sector + SECTOR_BYTES, end)]):
            return True
    return False
