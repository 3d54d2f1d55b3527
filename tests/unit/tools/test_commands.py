"""No command prints a traceback for a mistake of its user."""

import hashlib
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from certificate_files import CertificateFiles
from clusters import free_ports
from etcd_files import write_database, write_member
from typer.testing import CliRunner

from commands import keygen, restore
from commands.command import Command
from commands.snapshot import app as snapshot_app

ROOT = Path(__file__).parents[3]


@pytest.fixture
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The working directory, with the right and the wrong files that `mistakes.py` names."""
    directory = CertificateFiles(tmp_path / "files").directory
    monkeypatch.chdir(directory)
    write_member(Path("etcd"), 1, [1], [])
    write_database(Path("snapshot"))
    database = Path("snapshot").read_bytes()
    snapshot = database + hashlib.sha256(database).digest()
    contents = {
        "snapshot": snapshot,
        "cut": snapshot[:9000],
        "empty": b"",
        "bytes": bytes(range(256)),
        "text": b"a b\n",
    }
    for name, content in contents.items():
        Path(name).write_bytes(content)
    Path("folder").mkdir()
    ports = dict(zip(("client", "peer", "zmq"), free_ports(3), strict=True))
    addresses = "".join(f'{key} = "127.0.0.1:{port}"\n' for key, port in ports.items())
    Path("cluster.toml").write_text(f'[storage]\nwal_segment_bytes = 65536\n[[nodes]]\nname = "n1"\n{addresses}')
    assert CliRunner().invoke(keygen.app, ["ca"]).exit_code == 0
    restored = CliRunner().invoke(restore.app, ["snapshot", "cluster.toml", "--data-dir=data"])
    assert restored.exit_code == 0, restored.output
    return directory


@pytest.mark.long
@pytest.mark.parametrize("group", ["typical", pytest.param("all", marks=[pytest.mark.long, pytest.mark.timeout(1800)])])
def test_every_command_explains_typical_mistakes(files: Path, group: str) -> None:
    """The mistakes are made from each command's parameters, so a new command or option is tried, too."""
    command = [sys.executable, Path(__file__).with_name("mistakes.py"), files, group]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert re.fullmatch(r"[1-9]\d+ runs\n", done.stdout), done.stdout + done.stderr


@pytest.mark.usefixtures("files")
@pytest.mark.parametrize(
    ("snapshot", "target", "reason"),
    [("snapshot", "data", "is not empty"), ("cut", "new", "it is truncated"), ("empty", "new", "empty: is empty")],
)
def test_restore_says_in_one_line_why_it_refuses(snapshot: str, target: str, reason: str) -> None:
    """Closing the mapped file used to raise while the first error was on its way."""
    done = CliRunner().invoke(restore.app, [snapshot, "cluster.toml", f"--data-dir={target}"])
    assert done.exit_code == 2
    assert re.fullmatch(f"restore: .*{reason}.*\n", done.output)


@pytest.mark.usefixtures("files")
def test_snapshot_is_not_saved_among_the_files_of_the_member() -> None:
    """Its temporary directory would be inside the store that it copies."""
    before = sorted(Path("data").rglob("*"))
    done = CliRunner().invoke(snapshot_app, ["data/n1", "data/n1/store/x.db"])
    assert done.exit_code == 2
    assert done.output == "snapshot: data/n1/store/x.db: is among the member's files; give a file outside data/n1\n"
    assert sorted(Path("data").rglob("*")) == before


def test_traceback_of_an_unexpected_error_is_in_a_file_that_the_message_names() -> None:
    """So nothing is lost if it is a bug."""
    app = Command("sum")

    @app.command()
    def divide() -> None:
        print(1 / 0)

    done = CliRunner().invoke(app, [])
    found = re.fullmatch(r"sum: unexpected ZeroDivisionError: .* report it with (\S+)\n", done.output)
    assert found, done.output
    assert "in divide" in Path(found[1]).read_text()
    Path(found[1]).unlink()


def test_command_in_a_python_without_the_dependencies_names_bin_setup() -> None:
    """`-S` hides the packages of `.venv`."""
    done = subprocess.run([sys.executable, "-S", "-m", "tools.launch"], cwd=ROOT, capture_output=True, text=True)
    assert re.fullmatch(r"actd is not installed .*: run bin/setup, .*\n", done.stderr)


def test_setup_with_another_python_names_the_right_one_and_changes_nothing(tmp_path: Path) -> None:
    shutil.copytree(ROOT / "bin", tmp_path / "bin")
    (tmp_path / ".python-version").write_text("3.99\n")
    for name in ("pyproject.toml", "bin/__init__.py"):  # the script hashes them
        (tmp_path / name).touch()
    (tmp_path / ".venv").mkdir()
    environment = os.environ | {"PYTHON": sys.executable}
    done = subprocess.run([tmp_path / "bin/setup"], env=environment, capture_output=True, text=True)
    assert (done.returncode, "put python3.99 on the PATH" in done.stderr) == (1, True)
    assert (tmp_path / ".venv").is_dir()


@pytest.mark.slow
@pytest.mark.parametrize("script", sorted(path.name for path in (ROOT / "bin").iterdir()))
def test_scripts_explain_an_unknown_option(tmp_path: Path, script: str) -> None:
    """They run in a checkout in which `bin/setup` and the compiler have nothing to do."""
    shutil.copytree(ROOT / "bin", tmp_path / "bin")
    if script != "setup":
        (tmp_path / "bin" / "setup").write_text("#!/bin/sh\n")
    (tmp_path / ".venv").symlink_to(sys.prefix)
    command = [tmp_path / "bin" / script, "--no-such-option"]
    done = subprocess.run(command, env=os.environ | {"ACTD_INTERPRETED": "1"}, capture_output=True, text=True)
    assert done.returncode != 0
    assert re.search("usage: ", done.stderr, re.IGNORECASE), done.stderr
    assert "Traceback" not in done.stderr
