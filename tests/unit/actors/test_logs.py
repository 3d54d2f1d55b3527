"""Logs contain no secrets, in any style, and a full disk does not end the process that logs."""

import io
import json
import subprocess
import sys
from pathlib import Path

import pytest
import structlog

from actors.runtime.logs import configure_logs, open_log

SECRET = "correct horse battery staple"


def fail_with_a_secret(password: str) -> None:
    """Raise an error in a function with a password in its local variables."""
    token = f"token of {password}"
    raise ValueError(f"no user has this password, of {len(token)} characters")


@pytest.mark.parametrize("style", ["console", "json", "zap"])
def test_tracebacks_contain_no_local_variables(style: str) -> None:
    output = io.StringIO()
    try:
        configure_logs(style, "info", [output])
        try:
            fail_with_a_secret(SECRET)
        except ValueError:
            structlog.get_logger().exception("actor_failed")
    finally:
        structlog.reset_defaults()
    text = output.getvalue()
    assert SECRET not in text
    assert "no user has this password" in text
    assert "fail_with_a_secret" in text
    if style != "console":
        assert json.loads(text)["exception"][0]["exc_type"] == "ValueError"


@pytest.mark.parametrize("redirection", ["2>/dev/full", "2>&-", ">&- 2>&-"])
def test_process_continues_without_stderr(tmp_path: Path, redirection: str) -> None:
    """If it is closed, no other file gets its number."""
    program = """if True:
        import sys
        from actors.runtime.logs import ignore_failed_output
        ignore_failed_output()
        print("lost", file=sys.stderr, flush=True)
        with open(sys.argv[1], "w") as file:
            file.write(str(file.fileno()))
    """
    command = ["sh", "-c", f'exec "$@" {redirection}', "sh", sys.executable, "-c", program, str(tmp_path / "data")]
    assert subprocess.run(command, check=False, timeout=60).returncode == 0
    assert int((tmp_path / "data").read_text()) > 2


def test_log_on_a_full_disk_loses_lines(tmp_path: Path) -> None:
    full, other = open_log(Path("/dev/full")), open_log(tmp_path / "log")
    try:
        configure_logs("zap", "info", [full, other])
        for number in range(100):
            structlog.get_logger().info("event", number=number, text="x" * 1000)
    finally:
        structlog.reset_defaults()
    full.close()
    other.close()
    assert len((tmp_path / "log").read_text().splitlines()) == 100


@pytest.mark.parametrize("style", ["json", "zap"])
def test_json_lines_are_compact(style: str) -> None:
    """Scripts search etcd's log for `"level":"info"`."""
    output = io.StringIO()
    try:
        configure_logs(style, "info", [output])
        structlog.get_logger().info("event", members=[1, 2])
    finally:
        structlog.reset_defaults()
    assert '"level":"info"' in output.getvalue()
    assert " " not in output.getvalue()
