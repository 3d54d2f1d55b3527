"""The file of the audit log on disks that are full, stuck or gone."""

import json
import os
import resource
import subprocess
import sys
from pathlib import Path

import pytest
from clusters import wait_until

from actors.gateway.services.usage import audit_file
from actors.gateway.services.usage.audit_file import AuditFile, check_audit_file
from protocol.errors import ConfigError

LINE = b'{"n":1}\n'


def test_file_is_private_and_is_made_again_after_a_rotation(tmp_path: Path) -> None:
    path = tmp_path / "audit"
    file = AuditFile(str(path), "n1")
    file.write(LINE)
    wait_until(lambda: path.exists() and path.read_bytes() == LINE, 10)
    path.rename(tmp_path / "old")
    file.write(LINE * 2)
    file.close()
    assert (path.read_bytes(), path.stat().st_mode & 0o777, file.lost_lines) == (LINE * 2, 0o600, 0)


def test_stuck_disk_loses_and_counts_lines_beyond_the_buffer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A named pipe without a reader blocks whoever opens it."""
    monkeypatch.setattr(audit_file, "WAITING_BYTES_MAX", 10 * len(LINE))
    monkeypatch.setattr(audit_file, "CLOSE_S_MAX", 0.01)
    os.mkfifo(path := tmp_path / "audit")
    check_audit_file(str(path))
    file = AuditFile(str(path), "n1")
    for _ in range(25):
        file.write(LINE)
    file.close()
    assert file.lost_lines == 15
    assert LINE in path.read_bytes()


def test_full_disk_counts_lost_lines_and_the_log_tells_the_gap(tmp_path: Path) -> None:
    """The limit of a file's size, which needs a process of its own, cuts the third line."""
    script = f"""
import resource, threading
from actors.gateway.services.usage.audit_file import AuditFile
resource.setrlimit({resource.RLIMIT_FSIZE}, (20, -1))
file = AuditFile("{tmp_path}/audit", "n1")
file.write({LINE * 5})
while not file.lost_lines:
    threading.Event().wait(0.01)
resource.setrlimit({resource.RLIMIT_FSIZE}, (-1, -1))
file.write({LINE})
file.close()
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True, timeout=120)
    assert done.stdout.count("audit_log_failed") == 1
    *whole, cut, gap, last = (tmp_path / "audit").read_bytes().splitlines(keepends=True)
    assert ([*whole, last], cut, json.loads(gap)["lost"]) == ([LINE] * 3, b'{"n"\n', 3)


def test_file_in_missing_directory_is_refused_at_the_start(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"audit log .*/gone/audit: No such file"):
        check_audit_file(f"{tmp_path}/gone/audit")


def test_lines_are_lost_before_the_store_has_no_room(tmp_path: Path) -> None:
    path = tmp_path / "audit"
    for _ in range(3):
        file = AuditFile(str(path), "n1", lambda _device, size_bytes: size_bytes < 25)
        file.write(b"ten bytes\n")
        file.close()
    assert (path.stat().st_size, file.lost_lines) == (20, 1)
