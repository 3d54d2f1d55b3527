"""Parts of a node's process: systemd notification, wait for the previous process, log format."""

import fcntl
import io
import json
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest
import structlog

from actors.runtime.logs import configure_logs
from actors.supervisor.data_dir import LOCK_FILE
from actors.supervisor.ports import is_locked, wait_for_previous_process
from actors.supervisor.systemd import READY, Notifier
from protocol.errors import ConfigError


def test_function_in_child_process_ends_when_its_parent_is_killed() -> None:
    """A node that is killed while it joins would otherwise keep its lock and its peer port for half a minute."""
    program = """if True:
        import os, signal
        from actors.supervisor.process import run_in_child_process
        run_in_child_process(lambda: (os.kill(os.getppid(), signal.SIGKILL), signal.alarm(90), signal.pause()), bool)
    """
    # `run` returns when both processes have closed the pipe.
    done = subprocess.run([sys.executable, "-c", program], stdout=subprocess.PIPE, timeout=60, check=False)
    assert done.returncode == -signal.SIGKILL


def test_notifier_sends_one_datagram_and_removes_variable(tmp_path: Path) -> None:
    """The variable is removed, so that child processes cannot send notifications. Without it, nothing is sent."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        listener.bind(str(tmp_path / "notify"))
        environment = {"NOTIFY_SOCKET": str(tmp_path / "notify"), "HOME": "/"}
        notifier = Notifier(environment)
        assert environment == {"HOME": "/"}
        assert notifier.notify(READY, "STATUS=well")
        assert listener.recv(100) == b"READY=1\nSTATUS=well"
    assert not notifier.notify(READY), "the socket is closed"
    assert not Notifier({}).notify(READY)


def test_wait_for_previous_process_has_time_limit(tmp_path: Path) -> None:
    """After the time limit, a port in use raises the error. A lock in use is left to the next step of the start."""
    wait_for_previous_process(tmp_path, lambda: None)
    (tmp_path / LOCK_FILE).touch()
    with (tmp_path / LOCK_FILE).open() as holder:
        fcntl.flock(holder, fcntl.LOCK_EX)
        assert is_locked(tmp_path)
        wait_for_previous_process(tmp_path, lambda: None, wait_s=0.05)
    assert not is_locked(tmp_path)
    answers = iter([ConfigError("taken"), ConfigError("taken"), None])

    def check() -> None:
        error = next(answers)
        if error is not None:
            raise error

    wait_for_previous_process(tmp_path, check)
    assert next(answers, "the check succeeded") == "the check succeeded"

    def never() -> None:
        raise ConfigError("n1: client address: taken")

    with pytest.raises(ConfigError, match="client address"):
        wait_for_previous_process(tmp_path, never, wait_s=0.05)


def test_log_lines_have_the_format_of_etcds_logger() -> None:
    """The keys level, ts and msg come first. All outputs get each line."""
    outputs = [io.StringIO(), io.StringIO()]
    try:
        configure_logs("zap", "warning", outputs)
        structlog.get_logger().info("not_logged")
        structlog.get_logger().warning("disk_slow", took_ms=7)
    finally:
        structlog.reset_defaults()
    assert outputs[0].getvalue() == outputs[1].getvalue()
    line = json.loads(outputs[0].getvalue())
    assert list(line) == ["level", "ts", "msg", "took_ms"]
    assert (line["level"], line["msg"], line["took_ms"]) == ("warn", "disk_slow", 7)
