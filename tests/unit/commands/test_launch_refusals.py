"""`python -m tools.launch`: help and refusals before the start."""

import subprocess
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

from commands.command import EXIT_FAILED
from commands.launch import app

GOOD = '[[nodes]]\nname = "n1"\nclient = "127.0.0.1:1"\npeer = "127.0.0.1:2"\nzmq = "127.0.0.1:3"\n'


def launch(*arguments: str) -> tuple[int, str]:
    """Return exit status and output of the command."""
    result = CliRunner().invoke(app, arguments, terminal_width=200)
    assert result.exception is None or isinstance(result.exception, SystemExit), result.exception
    return result.exit_code, result.output


def test_help_explains_every_option_and_exit_status() -> None:
    """It also says how to stop the nodes and where their data is."""
    status, text = launch("--help")
    assert status == 0
    for part in (
        "--node",
        "--data-dir",
        "--log-format",
        "--log-level",
        "Ctrl-C",
        "DATA_DIR/NAME",
        "2 invalid settings",
    ):
        assert part in text


@pytest.mark.parametrize(
    ("text", "options", "expected"),
    [
        ("nodes = [", (), "cluster.toml: not valid TOML: "),
        (GOOD + "colour = 1\n", (), "cluster.toml: nodes.0.colour: unknown key"),
        (GOOD.replace("127.0.0.1:1", "10.0.0.1:1"), (), "is not a loopback address"),
        (None, (), "cluster.toml: cannot be read: No such file or directory"),
        (GOOD, ("--node", "n1", "--node", "n9"), "there is no node 'n9'; the nodes are n1"),
        (GOOD, ("--log-format", "xml"), "--log-format must be console or json, not 'xml'"),
        (GOOD, ("--log-level", "loud"), "--log-level must be one of debug, info, warning, error, not 'loud'"),
    ],
)
def test_invalid_settings_are_refused_before_start(
    tmp_path: Path, text: str | None, options: tuple[str, ...], expected: str
) -> None:
    file = tmp_path / "cluster.toml"
    if text is not None:
        file.write_text(text)
    status, output = launch(str(file), "--data-dir", str(tmp_path / "data"), *options)
    assert status == EXIT_FAILED
    assert expected in output
    assert output.startswith("actd: ")
    assert not (tmp_path / "data").exists()


@pytest.mark.slow
def test_optimized_python_is_refused(tmp_path: Path) -> None:
    """`python -O` removes assertions that protect the data."""
    (tmp_path / "cluster.toml").write_text(GOOD)
    command = [sys.executable, "-O", "-m", "tools.launch", str(tmp_path / "cluster.toml")]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == EXIT_FAILED
    assert "cannot run with python -O" in done.stderr
