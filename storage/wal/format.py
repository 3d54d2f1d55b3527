"""Format of a WAL file: encoding and decoding, without IO.

A segment `wal/<segment number>-<first index>.wal` has a 64-byte head and then frames, aligned to 8 bytes, in a file
preallocated with zeros. All integers are big-endian.

    head   magic 8 | version u16 | pad 6 | cluster u64 | member u64 | store u64 | segment number u64 | last index u64 |
           chain u32 | crc u32
    frame  length u32 | chain u32 | crc u32 | check u32 | payload | zeros to a multiple of 8

`chain` is the CRC of the previous frame (in a head: of the last frame in the previous segment). `crc` is the CRC-32C of
the payload, continued from `chain`, so frames from an earlier use of the file do not match. `check` is the CRC-32C of
offset, length, chain and crc, continued from the CRC of the segment's head. So data written by a client cannot look
like a frame, because it would have to contain store, segment and offset; and a search for frames after damage reads
only 16 bytes per offset. `last index` is the last index of the log when the segment was created. A segment ends at the
first offset without a valid `check`.

The payload is the msgpack of `[restart, hard_state or nil, mark or nil, [entry, ...], sealed]`. A frame with `sealed`
says that the next segment exists. It is not part of the chain, because it can be written again.
"""

import re
import struct
from typing import Final, NamedTuple

import google_crc32c
import msgpack

from protocol.entries import Entry, HardState, LogMark, check_checksums
from protocol.errors import Corruption, UnsupportedVersion
from protocol.packer import pack
from protocol.types import Index

WAL_FORMAT_VERSION: Final = 2
FRAME_BYTES_MAX: Final = 256 * 1024 * 1024

_MAGIC: Final = b"actdwal\x01"
_HEAD: Final = struct.Struct(">8sH6xQQQQQII")
_HEAD_CRC: Final = struct.Struct(">I")
_FRAME: Final = struct.Struct(">IIII")
_CHECKED: Final = struct.Struct(">QIII")
_NOT_ZERO: Final = re.compile(rb"[^\0]")
_NAME: Final = re.compile(r"(\d{16})-(\d{16})\.wal")
HEAD_BYTES: Final = _HEAD.size
FRAME_HEAD_BYTES: Final = _FRAME.size


class SegmentHead(NamedTuple):
    """The owner of the log, and the position of the segment in it."""

    cluster: int
    member: int
    store: int
    segment_number: int
    last_index: int
    """Index of the last entry or mark before the segment."""
    chain: int


class Frame(NamedTuple):
    """The content of one synced write."""

    restart: bool
    hard_state: HardState | None
    mark: LogMark | None
    entries: tuple[Entry, ...]
    sealed: bool = False


SEAL: Final = Frame(False, None, None, (), sealed=True)


class RawFrame(NamedTuple):
    """A frame whose check and CRC are valid."""

    chain: int
    crc: int
    payload: bytes
    end: int
    """Offset after the frame and its padding."""


_crc: Final = google_crc32c.value
_crc_onwards: Final = google_crc32c.extend


def segment_name(segment_number: int, first_index: int) -> str:
    return f"{segment_number:016d}-{first_index:016d}.wal"


def segment_number_of(name: str) -> int | None:
    """Return the segment number in a file name, or None if it is not a segment's name."""
    match = _NAME.fullmatch(name)
    return int(match[1]) if match is not None else None


def begins_segment(data: bytes) -> bool:
    """Return whether a file that begins with `data` is a segment of any version. Files of etcd have similar names."""
    return data.startswith(_MAGIC[:-1])


def pack_head(head: SegmentHead) -> tuple[bytes, int]:
    """Return the bytes of a segment's head and its CRC, from which the checks of its frames continue."""
    body = _HEAD.pack(_MAGIC, WAL_FORMAT_VERSION, *head, 0)[: -_HEAD_CRC.size]
    crc = int(_crc(body))
    return body + _HEAD_CRC.pack(crc), crc


def unpack_head(data: bytes) -> tuple[SegmentHead, int] | None:
    """Return the head in `data` and its CRC, or None if it was not written completely.

    Raises:
        Corruption: the head has an unknown version.
    """
    if len(data) < HEAD_BYTES:
        return None
    magic, version, cluster, member, store, segment_number, last_index, chain, crc = _HEAD.unpack_from(data)
    if magic != _MAGIC or int(_crc(data[: HEAD_BYTES - _HEAD_CRC.size])) != crc:
        return None
    if version > WAL_FORMAT_VERSION:
        raise UnsupportedVersion(f"wal/ has format {version}, and this build of actd is too old. Start a later release")
    if version != WAL_FORMAT_VERSION:
        raise Corruption(f"offset 8: WAL format {version}, this build knows {WAL_FORMAT_VERSION}")
    return SegmentHead(cluster, member, store, segment_number, Index(last_index), chain), crc


def head_crcs(data: bytes) -> set[int]:
    """Return what the CRC of a segment's head can have been: damage changes either that or the bytes that it covers."""
    body, noted = data[: HEAD_BYTES - _HEAD_CRC.size], data[HEAD_BYTES - _HEAD_CRC.size : HEAD_BYTES]
    return {int(_crc(body)), int.from_bytes(noted, "big")}


def pack_frame(frame: Frame, chain: int, head_crc: int, offset: int) -> tuple[bytes, int]:
    """Return the bytes of a frame, and its CRC.

    Args:
        frame: at most `FRAME_BYTES_MAX` bytes when packed.
        chain: CRC of the previous frame.
        head_crc: CRC of the segment's head.
        offset: offset of the frame in the segment; a multiple of 8.
    """
    assert offset % 8 == 0, f"`find_frame` would miss a frame at offset {offset}"
    payload = pack(frame)
    length = len(payload)
    assert length <= FRAME_BYTES_MAX, f"a frame of {length} bytes could not be read back"
    crc = _crc_onwards(chain, payload)
    check = _crc_onwards(head_crc, _CHECKED.pack(offset, length, chain, crc))
    return b"".join((_FRAME.pack(length, chain, crc, check), payload, bytes(-length % 8))), crc


def frame_head(data: bytes, offset: int, head_crc: int, base: int = 0) -> tuple[int, int, int] | None:
    """Return length, chain and CRC of the frame that starts at `offset`, or None if none starts there."""
    if offset + FRAME_HEAD_BYTES > len(data):
        return None
    length, chain, crc, check = _FRAME.unpack_from(data, offset)
    if length == 0 or length > FRAME_BYTES_MAX:
        return None
    if _crc_onwards(head_crc, _CHECKED.pack(base + offset, length, chain, crc)) != check:
        return None
    return length, chain, crc


def read_frame(data: bytes, offset: int, head_crc: int, base: int = 0) -> RawFrame | None:
    """Return the valid frame at `offset`, or None. The caller checks whether it continues the chain.

    `base` is the offset of `data` in its segment.
    """
    found = frame_head(data, offset, head_crc, base)
    if found is None:
        return None
    length, chain, crc = found
    start = offset + FRAME_HEAD_BYTES
    payload = data[start : start + length]
    if len(payload) < length or _crc_onwards(chain, payload) != crc:
        return None
    return RawFrame(chain, crc, payload, start + length + (-length % 8))


def find_frame(data: bytes, offset: int, head_crc: int) -> int | None:
    """Return the offset of the first frame that starts at or after `offset`, or None; its payload can be damaged.

    Zeros are skipped quickly, because a frame starts with its length, which is not zero.
    """
    position = offset
    while (match := _NOT_ZERO.search(data, position)) is not None:
        position = max(position, match.start() & ~7)
        if frame_head(data, position, head_crc) is not None:
            return position
        position += 8
    return None


def unpack_frame(payload: bytes) -> Frame:
    """Return the frame in a payload whose CRC is valid.

    Raises:
        Corruption: the payload is not a frame of this version, or an entry was wrong when it was written.
    """
    try:
        restart, hard_state, mark, entries, sealed = msgpack.unpackb(payload, use_list=False)
        frame = Frame(
            restart,
            HardState(*hard_state) if hard_state is not None else None,
            LogMark(*mark) if mark is not None else None,
            tuple(Entry(*entry) for entry in entries),
            sealed,
        )
        check_checksums(frame.entries, Corruption)
        return frame
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise Corruption(f"a WAL frame with a valid CRC cannot be decoded: {error}") from error
