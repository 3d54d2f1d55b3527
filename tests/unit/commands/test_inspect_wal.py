"""`actd inspect wal` shows the whole log and all damage, and changes nothing."""

import json
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from commands.inspect.__main__ import app
from protocol.entries import Entry, HardState, LogMark
from protocol.types import Index, MemberId, Term
from storage.engine.disk import PosixDisk
from storage.wal.writer import Wal, WalOwner


def write_log(root: Path, entries: int = 60) -> Wal:
    """Write a log with several segments and a mark. It stays open, like the log of a running node."""
    wal = Wal.open(PosixDisk(root), WalOwner(0xC, 0xA, 0x5), 4096)
    for index in range(1, entries + 1):
        kind = 0 if index == 1 else 2 if index == 2 else 1
        state = HardState(Term(3), MemberId(0xA), Index(index - 1))
        wal.append(state, (Entry(Term(3), Index(index), kind, b"d" * 200),))
    wal.set_mark(LogMark(Index(5), Term(3), b"configuration", ""))
    return wal


def inspect(root: Path, *options: str) -> tuple[int, str]:
    """Run the command. Return exit status and output, after checking that no file has changed."""
    before = {path: (path.read_bytes(), path.stat().st_mtime_ns) for path in root.rglob("*") if path.is_file()}
    result = CliRunner().invoke(app, ["wal", str(root), *options], terminal_width=200)
    after = {path: (path.read_bytes(), path.stat().st_mtime_ns) for path in root.rglob("*") if path.is_file()}
    assert after == before, "the command changed a file"
    assert result.exception is None or isinstance(result.exception, SystemExit), result.exception
    return result.exit_code, result.output


def inspect_json(root: Path, *options: str) -> tuple[int, Any]:
    """Run the command with `--json`. Return exit status and result."""
    code, output = inspect(root, "--json", *options)
    return code, json.loads(output)


def segments(root: Path) -> list[Path]:
    """Return the log's files, oldest first."""
    return sorted((root / "wal").glob("*.wal"))


def test_log_of_running_node_is_shown_completely(tmp_path: Path) -> None:
    """The output contains segments, entries by kind, hard state and mark."""
    write_log(tmp_path)
    code, report = inspect_json(tmp_path)
    assert code == 0
    log = report["log"]
    assert log["hard_state"] == {"term": 3, "voted_for": 0xA, "commit": 59}
    assert log["mark"] == {"index": 5, "term": 3, "stage": ""}
    assert (log["entries_behind_the_mark"], log["last_index"], log["damage"]) == (55, 60, [])
    assert len(report["segments"]) == len(segments(tmp_path)) > 2
    assert report["segments"][0]["entries"]["noop"] == report["segments"][0]["entries"]["configuration"] == 1
    assert sum(segment["entries"]["commands"] for segment in report["segments"]) == 58
    assert [segment["sealed"] for segment in report["segments"]] == [True] * (len(report["segments"]) - 1) + [False]
    assert {segment["store"] for segment in report["segments"]} == {"5"}


def test_table_contains_segments_and_state(tmp_path: Path) -> None:
    write_log(tmp_path)
    code, output = inspect(tmp_path)
    assert code == 0
    for text in ("hard state: term 3, voted for a, commit 59", "mark: index 5, term 3", "no damage found"):
        assert text in output
    for path in segments(tmp_path):
        assert path.name in output.replace("\n", "")


def test_frames_option_lists_all_frames(tmp_path: Path) -> None:
    write_log(tmp_path, 3)
    code, report = inspect_json(tmp_path, "--frames")
    frames = report["segments"][0]["frame_list"]
    assert code == 0
    assert frames[0]["offset"] == 64
    assert [entry["index"] for frame in frames for entry in frame["entries"]] == [1, 2, 3]
    assert frames[-1]["mark"]["index"] == 5
    assert "1/3 noop 200 B" in inspect(tmp_path, "--frames")[1]


def test_damage_is_reported_with_file_and_offset(tmp_path: Path) -> None:
    write_log(tmp_path)
    path = segments(tmp_path)[1]
    data = bytearray(path.read_bytes())
    data[700] ^= 1
    path.write_bytes(data)
    code, report = inspect_json(tmp_path)
    assert code == 1
    assert report["log"]["damage"][0].startswith(f"wal/{path.name}: offset ")
    code, output = inspect(tmp_path)
    assert code == 1
    assert f"damage: wal/{path.name}: offset " in output


@pytest.mark.parametrize("position", [0, 1, -1])
def test_missing_segment_is_reported(tmp_path: Path, position: int) -> None:
    """The first, second and last segments are tested."""
    write_log(tmp_path)
    wal_file = segments(tmp_path)[position]
    wal_file.unlink()
    code, report = inspect_json(tmp_path)
    assert code == 1
    assert "missing" in report["log"]["damage"][0]


def test_incomplete_last_frame_is_not_damage(tmp_path: Path) -> None:
    """A power failure or a running node can leave an incomplete frame at the end."""
    write_log(tmp_path, 3)
    path = segments(tmp_path)[0]
    data = bytearray(path.read_bytes())
    end = -(-len(bytes(data).rstrip(b"\0")) // 8) * 8
    data[end : end + 30] = b"\7" * 30
    path.write_bytes(data)
    code, report = inspect_json(tmp_path)
    assert code == 0
    assert report["segments"][0]["note"] == f"offset {end}: 30 bytes of an incomplete frame"


@pytest.mark.parametrize("size", [0, 30, 64, 5000])
def test_segment_with_invalid_content_is_reported(tmp_path: Path, size: int) -> None:
    write_log(tmp_path)
    segments(tmp_path)[0].write_bytes(bytes(range(256)) * 20 if size == 5000 else bytes(size))
    code, report = inspect_json(tmp_path)
    assert code == 1
    assert report["log"]["damage"][0].startswith(f"wal/{segments(tmp_path)[0].name}: offset 0: ")


def test_directory_without_log_is_refused(tmp_path: Path) -> None:
    code, output = inspect(tmp_path)
    assert code == 2
    assert "use a node's data directory" in output
