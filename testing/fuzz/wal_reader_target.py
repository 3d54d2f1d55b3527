"""Fuzz target for the log reader: damaged log files, and frames with valid CRCs and any contents.

Checks: opening a log raises `Corruption` or `StartRefused` with a file name, or returns a log without gaps that is
equal after it is opened again. Reading a frame returns it or raises `Corruption`. `commands.inspect` never raises.
"""

from functools import cache
from random import Random
from typing import Final

from protocol.entries import Entry, HardState
from protocol.errors import Corruption, StartRefused
from protocol.types import Index, MemberId, Term
from storage.wal.format import Frame as WalFrame
from storage.wal.format import pack_frame, pack_head, unpack_frame, unpack_head
from storage.wal.reader import WAL_DIR, LogReader
from storage.wal.writer import Wal, WalOwner
from testing.fuzz.target_interface import FuzzedData, FuzzTarget, expect
from testing.simulator.storage.power_cut_disk import SimDisk

OWNER: Final = WalOwner(1, 2, 3)
SEGMENT_BYTES: Final = 2048
ENTRIES: Final = 40


@cache
def _log() -> tuple[tuple[str, bytes], ...]:
    """Return the files of a valid log with several segments."""
    disk = SimDisk(Random(1))
    wal = Wal.open(disk, OWNER, SEGMENT_BYTES)
    for index in range(1, ENTRIES + 1):
        entry = Entry(Term(1), Index(index), 1, Random(index).randbytes(20 + index))
        wal.append(HardState(Term(1), MemberId(2), Index(index - 1)), (entry,))
    wal.close()
    names = sorted(disk.list(WAL_DIR))
    return tuple((name, disk.open(f"{WAL_DIR}/{name}").read_at(0, 1 << 20)) for name in names)


def _disk(files: dict[str, bytes]) -> SimDisk:
    disk = SimDisk(Random(0))
    disk.make_dir(WAL_DIR)
    for name, data in files.items():
        file = disk.open(f"{WAL_DIR}/{name}", create=True)
        file.write_at(0, data)
        file.sync()
    disk.sync_dir(WAL_DIR)
    disk.sync_dir("")
    return disk


def _check_log(files: dict[str, bytes]) -> None:
    """Open the files as a log twice, and read them as `commands.inspect` does."""
    reader = LogReader()
    names = sorted(files)
    for name in names:
        reader.take(name, files[name], last=name == names[-1])
    reader.finish()
    disk = _disk(files)
    try:
        wal = Wal.open(disk, OWNER, SEGMENT_BYTES)
    except (Corruption, StartRefused) as refused:
        expect(WAL_DIR in str(refused), f"the error does not name the file: {refused}")
        return
    expect(not reader.problems, f"the log opens, but the inspector reports {reader.problems[:1]}")
    indexes = [entry.index for entry in wal.read_all()]
    expect(indexes == list(range(indexes[0], indexes[0] + len(indexes)) if indexes else ()), "a gap in the log")
    expect(not indexes or indexes[0] == wal.mark.index + 1, "the log does not begin directly after its mark")
    first = (wal.hard_state, wal.mark, wal.read_all())
    wal.append(None, (Entry(Term(9), Index(wal.last_index + 1), 1, b"next"),))
    disk.crash()
    again = Wal.open(disk, OWNER, SEGMENT_BYTES)
    expect((again.hard_state, again.mark) == first[:2], "a different state after the next write")
    expect(again.read_all()[:-1] == first[2], "a different log after the next write")


def _damage(fuzzed_data: FuzzedData) -> None:
    """Damage a valid log: change bytes, truncate, zero, delete or exchange files."""
    files = dict(_log())
    while fuzzed_data and files:
        action = fuzzed_data.number(8)
        names = sorted(files)
        name = names[fuzzed_data.number(256) % len(names)]
        data = files[name]
        at = fuzzed_data.number(1 << 16) % (len(data) + 1)
        if action < 4:
            noise = fuzzed_data.take(1 + fuzzed_data.number(32))
            files[name] = data[:at] + noise + data[at + len(noise) :]
        elif action == 4:
            files[name] = data[:at]
        elif action == 5:
            del files[name]
        elif action == 6:
            other = names[fuzzed_data.number(256) % len(names)]
            files[name], files[other] = files[other], data
        else:
            files[name] = data[:at] + bytes(len(data) - at)
    _check_log(files)


def _frames(fuzzed_data: FuzzedData) -> None:
    """Check valid frames in an invalid order."""
    name, data = _log()[0]
    found = unpack_head(data)
    assert found is not None, "the log is valid"
    head, _ = found
    file, head_crc = pack_head(head)
    chain = head.chain
    parts = [file]
    size = len(file)
    while fuzzed_data:
        index = 1 + fuzzed_data.number(8)
        entries = tuple(Entry(Term(1), Index(index + each), 1, b"x") for each in range(fuzzed_data.number(4)))
        state = HardState(Term(1), MemberId(2), Index(0))
        packed, chain = pack_frame(WalFrame(bool(fuzzed_data.number(2)), state, None, entries), chain, head_crc, size)
        parts.append(packed)
        size += len(packed)
    _check_log({name: b"".join(parts)})


def _payload(fuzzed_data: FuzzedData) -> None:
    try:
        unpack_frame(fuzzed_data.rest())
    except Corruption:
        return


def _file(fuzzed_data: FuzzedData) -> None:
    """Check any bytes as the only log file."""
    name, _ = _log()[0]
    _check_log({name: fuzzed_data.rest()})


KINDS: Final = (_damage, _damage, _payload, _file, _frames)


def run(data: bytes) -> None:
    """Run an input; byte 0 selects the kind of damage."""
    fuzzed_data = FuzzedData(data)
    KINDS[fuzzed_data.number(256) % len(KINDS)](fuzzed_data)


def seeds() -> list[bytes]:
    """Return each kind of damage, valid payloads, and a valid file."""
    name, data = _log()[0]
    found = unpack_head(data)
    assert found is not None, "the log is valid"
    payload = b"\x95\xc2\x93\x01\x02\x00\xc0\x91\x94\x01\x01\x01\xc4\x01x\xc2"
    damages = [
        bytes((0, action, file, 1, at, 3)) + b"\xff\0\xff\xff"
        for action in range(8)
        for file in range(3)
        for at in (9, 200)
    ]
    payloads = [b"\2" + payload, b"\2" + b"\x91" * 600, b"\2\x95\xc2\xc0\xc0\x90\xc3", b"\2\x95" + b"\x93\1\2" * 9]
    return [
        *damages,
        *payloads,
        b"\3" + data.rstrip(b"\0"),
        b"\3",
        b"\4" + bytes((1, 1, 1)) * 5,
        b"\4\0\1\0\7\3\1",
        name.encode(),
    ]


WAL: Final = FuzzTarget(
    "wal",
    "files of a damaged log, and frames that hold anything",
    run,
    seeds,
    (
        b"\x95",
        b"\xc0",
        b"\xc2",
        b"\xc3",
        b"\x90",
        b"\x91",
        b"\x94\1\1\1",
        b"\xc4\1x",
        b"\x93\1\2\0",
        b"\xff" * 4,
        b"actdwal\1",
    ),
)
