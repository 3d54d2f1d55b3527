"""The command `actd`: version, help, and refusals before the start."""

import socket
import subprocess
import sys
from pathlib import Path

import pytest

from commands.main import COMMANDS, main
from commands.node import EXIT_REFUSED, EXIT_USAGE, open_outputs, resolve
from config.flags.translation import LogPlan, LogRotation
from protocol.errors import ConfigError
from protocol.release import commit
from protocol.versions import RELEASE

HTTPS = ("--listen-client-urls=https://127.0.0.1:1", "--advertise-client-urls=https://127.0.0.1:1")


def test_version_has_etcds_format_and_line_for_actd(capsys: pytest.CaptureFixture[str]) -> None:
    """Scripts that parse etcd's version output must work."""
    assert main(["--version"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert (lines[0], lines[1], lines[-1]) == (
        "etcd Version: 3.7.5",
        f"Git SHA: {commit()}",
        f"actd Version: {RELEASE}",
    )
    assert [line.partition(":")[0] for line in lines] == [
        "etcd Version", "Git SHA", "Go Version", "Go OS/Arch", "actd Version",
    ]  # fmt: skip


def test_help_has_all_commands_on_one_screen(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--help"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert len(lines) <= 24
    assert {word for line in lines if line[:2] == "  " for word in line[:30].split()} == {
        *COMMANDS,
        "actd",
        "|",
        "FLAGS",
    }


def test_help_explains_precedence_and_exit_statuses(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--help-flags"]) == 0
    text = capsys.readouterr().out
    for text_part in (
        "--config-file FILE",
        "A flag takes precedence over its variable",
        "Exit status: 0",
        "Member:",
        "--data-dir",
    ):
        assert text_part in text


@pytest.mark.parametrize(
    ("arguments", "status", "expected"),
    [
        (["--colour"], EXIT_USAGE, "actd: flag provided but not defined: -colour. See 'actd --help'."),
        (["serve"], EXIT_USAGE, 'actd: "serve" is not a valid flag'),
        (["gateway", "start"], EXIT_REFUSED, "actd: gateway is not supported: actd has no proxy"),
        (
            ["--proxy=on"],
            EXIT_REFUSED,
            "actd: --proxy=on is refused: the proxy of etcd 2 does not exist",
        ),
        (["--discovery-token=t"], EXIT_REFUSED, "both --discovery-token and --discovery-endpoints must be set"),
        (["--log-outputs=/no/such/directory/log"], EXIT_REFUSED, "cannot be written: No such file or directory"),
        (["--curve-secret-key-file=/no/such/key"], EXIT_REFUSED, "/no/such/key"),
        ([*HTTPS, "--cert-file=/no/such", "--key-file=/no/such"], EXIT_REFUSED, "certificate /no/such"),
        (["--config-file=/no/such/file"], EXIT_REFUSED, "actd: /no/such/file: cannot be read"),
    ],
)
def test_refusal_is_one_line_with_reason(
    arguments: list[str], status: int, expected: str, capsys: pytest.CaptureFixture[str], tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:  # fmt: skip
    """The exit status is 2 for an invalid command line, and 1 for other errors. No files are created."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("commands.node.check_ports", lambda _nodes: None)
    monkeypatch.setattr("commands.node.run", lambda _node, _settings: pytest.fail("the node was started"))
    assert main(arguments) == status
    text = capsys.readouterr().err
    assert expected in text
    assert text.count("\n") == 1
    assert list(tmp_path.iterdir()) == []


def test_port_in_use_is_named(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    """The error is reported after the time limit for a previous process."""
    with socket.create_server(("127.0.0.1", 0)) as taken:
        url = f"http://127.0.0.1:{taken.getsockname()[1]}"
        arguments = [f"--data-dir={tmp_path}/data", f"--listen-client-urls={url}", f"--advertise-client-urls={url}"]
        assert main(arguments) == EXIT_REFUSED
        assert (
            f"default: client address {url.removeprefix('http://')}: Address already in use" in capsys.readouterr().err
        )


@pytest.mark.slow
def test_optimized_python_is_refused() -> None:
    """`python -O` removes assertions that protect the data."""
    done = subprocess.run([sys.executable, "-O", "-m", "tools.actd"], capture_output=True, text=True, check=False)
    assert done.returncode == EXIT_USAGE
    assert "cannot run with python -O" in done.stderr


def test_unknown_host_name_has_no_address() -> None:
    """The machine's resolver is used."""
    assert "127.0.0.1" in resolve("127.0.0.1")
    assert resolve("no-such-name.invalid") == frozenset()


def test_full_log_file_is_renamed(tmp_path: Path) -> None:
    """Two processes write to it. No line is lost or divided, and only one old file is kept."""
    plan = LogPlan("zap", "info", (str(tmp_path / "etcd.log"),), LogRotation(100, 1, 7, local_time=False))
    (one,), (other,) = open_outputs(plan), open_outputs(plan)
    (tmp_path / "etcd.log").chmod(0o640)
    lines = []
    for number in range(9):
        for name, output in (("one", one), ("other", other)):
            lines.append(f"{name} {number}".ljust(20))
            print(lines[-1], file=output, flush=True)
    old, current = sorted(tmp_path.iterdir())
    assert current.name == "etcd.log"
    assert current.stat().st_mode & 0o777 == 0o640
    kept = (old.read_text() + current.read_text()).splitlines()
    assert sorted(kept) == sorted(lines[-len(kept) :])
    assert len(old.read_text()) >= 100
    for output in (one, other):
        output.close()


def test_log_is_appended_to_file(tmp_path: Path) -> None:
    file = tmp_path / "log"
    file.write_text("before\n")
    for output in open_outputs(LogPlan("zap", "info", (str(file),))):
        output.write("after\n")
        output.close()
    assert file.read_text() == "before\nafter\n"
    with pytest.raises(ConfigError, match="cannot be written"):
        open_outputs(LogPlan("zap", "info", (str(tmp_path / "none" / "log"),)))


@pytest.mark.parametrize("place", ["UNITS_DIRECTORY", "IMAGES_DIRECTORY"])
def test_default_directory_that_has_moved_gives_no_empty_store(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], place: str
) -> None:
    for name in ("UNITS_DIRECTORY", "IMAGES_DIRECTORY"):
        (tmp_path / name / "old").mkdir(parents=True)
        monkeypatch.setattr(f"commands.node.{name}", tmp_path / name)
    (tmp_path / "UNITS_DIRECTORY/old/identity.json").touch()
    monkeypatch.chdir(tmp_path / place)
    assert main(["--name=a"]) == EXIT_REFUSED
    (tmp_path / "UNITS_DIRECTORY/old/identity.json").unlink()
    assert main([f"--data-dir={tmp_path.relative_to('/')}"]) == EXIT_REFUSED
    assert capsys.readouterr().err.count("set ETCD_DATA_DIR") == 2
