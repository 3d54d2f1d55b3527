"""The format of a WAL file: encoded data can be decoded, and other bytes are refused."""

import struct

import pytest

from protocol.entries import Entry, HardState, LogMark
from protocol.errors import Corruption
from protocol.types import Index, MemberId, Term
from storage.wal.format import (
    FRAME_HEAD_BYTES,
    HEAD_BYTES,
    SEAL,
    Frame,
    SegmentHead,
    find_frame,
    pack_frame,
    pack_head,
    read_frame,
    segment_name,
    segment_number_of,
    unpack_frame,
    unpack_head,
)

HEAD = SegmentHead(2**64 - 1, 2, 3, 4, 5, 6)
FULL = Frame(
    True,
    HardState(Term(7), MemberId(2**64 - 1), Index(9)),
    LogMark(Index(3), Term(2), b"\0configuration", "stage"),
    (Entry(Term(7), Index(4), 1, b"\0data"), Entry(Term(7), Index(5), 2, b"")),
)


def test_head_is_decoded() -> None:
    data, crc = pack_head(HEAD)
    assert len(data) == HEAD_BYTES == 64
    assert unpack_head(data) == (HEAD, crc)


@pytest.mark.parametrize("offset", range(HEAD_BYTES))
def test_head_with_a_wrong_byte_is_invalid(offset: int) -> None:
    """The CRC covers the whole head, including padding."""
    data = bytearray(pack_head(HEAD)[0])
    data[offset] ^= 0x40
    assert unpack_head(bytes(data)) is None


@pytest.mark.parametrize("frame", [FULL, SEAL, Frame(False, None, None, ())])
def test_frame_is_decoded(frame: Frame) -> None:
    data, crc = pack_frame(frame, 11, 22, 64)
    raw = read_frame(bytes(64) + data, 64, 22)
    assert raw is not None
    assert unpack_frame(raw.payload) == frame
    assert (raw.chain, raw.crc, raw.end) == (11, crc, 64 + len(data))
    assert len(data) % 8 == 0


def test_frame_is_valid_only_at_its_offset_and_in_its_segment() -> None:
    """The same bytes at another offset or with another head are invalid. A frame's CRC depends on the previous one."""
    data, crc = pack_frame(FULL, 11, 22, 64)
    assert read_frame(bytes(72) + data, 72, 22) is None
    assert read_frame(bytes(64) + data, 64, 23) is None
    assert pack_frame(FULL, 12, 22, 64)[1] != crc


def test_frame_with_a_wrong_byte_is_invalid() -> None:
    """The checks cover head and payload, but not the padding."""
    data, _ = pack_frame(FULL, 11, 22, 0)
    (length,) = struct.unpack_from(">I", data)
    for offset in range(FRAME_HEAD_BYTES + length):
        broken = bytearray(data)
        broken[offset] ^= 0x08
        assert read_frame(bytes(broken), 0, 22) is None, f"byte {offset}"
    assert read_frame(data[: FRAME_HEAD_BYTES + length - 1], 0, 22) is None


def test_search_finds_frame_with_damaged_payload() -> None:
    """The start of a frame is enough to prove that the previous one was synced."""
    data, _ = pack_frame(FULL, 11, 22, 4096)
    file = bytearray(b"\0" * 100 + b"noise" * 20).ljust(4096, b"\0") + data
    file[-20] ^= 1
    assert find_frame(bytes(file), 0, 22) == 4096
    assert find_frame(bytes(file), 4104, 22) is None


def test_undecodable_payload_with_valid_crc_is_corruption() -> None:
    for payload in (b"\xc1", b"\x93\x01\x02\x03", b"", b"\x95\xc2\xc0\xc0\x05\xc2"):
        with pytest.raises(Corruption, match="cannot be decoded"):
            unpack_frame(payload)


def test_segment_name_contains_its_number() -> None:
    assert segment_number_of(segment_name(12, 345)) == 12
    assert segment_name(9, 10**9) < segment_name(10, 1)
    for name in ("0000000000000001.wal", "x.wal", segment_name(1, 1) + ".old", ""):
        assert segment_number_of(name) is None
