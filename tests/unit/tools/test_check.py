"""`tools.check` finds the tests that a change can affect."""

import subprocess
import tomllib
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import typer

from tools import check, newest_python


@pytest.fixture(scope="module")
def importers() -> dict[str, list[str]]:
    return check.importers()


@pytest.mark.parametrize(
    ("changed", "nearest"),
    [
        ("raft/snapshot.py", "tests/unit/raft/test_slow_applier.py"),
        ("tests/unit/gateway/core_parts.py", "tests/unit/gateway/test_core.py"),
    ],
)
def test_tests_that_import_a_changed_file_are_affected(
    importers: dict[str, list[str]], changed: str, nearest: str
) -> None:
    """Files that import it only through `conftest.py` are not."""
    affected = check.affected_tests([changed], importers)
    assert nearest in affected
    assert "tests/properties/test_raft_quorum.py" not in affected


def test_tests_that_read_a_changed_file_are_affected(importers: dict[str, list[str]]) -> None:
    """This applies to all files that `pyproject.toml` names; each pattern has a file."""
    ruff = tomllib.loads((check.ROOT / "pyproject.toml").read_text())["tool"]["ruff"]
    for reader, patterns in ruff["analyze"]["include-dependencies"].items():
        for pattern in patterns:
            file = next(check.ROOT.glob(pattern)).relative_to(check.ROOT)
            assert reader in check.affected_tests([str(file)], importers)


def test_nearest_tests_come_first_and_changed_ones_are_omitted() -> None:
    """A cycle of imports ends."""
    graph = {
        "a.py": ["b.py", "tests/test_a.py", "tests/test_changed.py", "tests/conftest.py"],
        "b.py": ["a.py", "tests/unit/test_b.py"],
        "tests/conftest.py": ["tests/test_c.py"],
    }
    affected = check.affected_tests(["a.py", "tests/test_changed.py"], graph)
    assert affected == ["tests/test_a.py", "tests/unit/test_b.py"]


def test_changed_test_files_run_completely() -> None:
    (own, own_call), (others, others_call) = check.test_parts(["a.py", "tests/test_x.py"], ["tests/test_y.py"])
    assert (own, others) == ("changed tests", "other tests")
    assert own_call[-1] == "tests/test_x.py"
    assert "-m" not in own_call
    assert others_call[-1] == "tests/test_y.py"
    assert "tests/test_x.py" not in others_call
    assert check.QUICK_TESTS in others_call


def test_committed_uncommitted_and_new_files_are_changed(tmp_path: Path) -> None:
    """Files that only the main branch has changed are not, and neither are deleted ones."""

    def git(*arguments: str) -> None:
        identity = ("-c", "user.name=a", "-c", "user.email=a@example.com")
        subprocess.run(["git", *identity, *arguments], cwd=tmp_path, check=True, capture_output=True)

    def commit(*names: str) -> None:
        for name in names:
            (tmp_path / name).write_text(name)
        git("add", ".")
        git("commit", "-m", "x")

    git("init", "-b", "main")
    commit("same", "uncommitted", "deleted", "on main")
    git("checkout", "-b", "topic")
    commit("committed")
    git("checkout", "main")
    (tmp_path / "on main").write_text("changed")
    commit()
    git("checkout", "topic")
    (tmp_path / "uncommitted").write_text("changed")
    (tmp_path / "new").write_text("new")
    (tmp_path / "deleted").unlink()
    assert check.changed_files(tmp_path) == ["committed", "new", "uncommitted"]


@pytest.mark.parametrize(("failed", "status"), [(0, pytest.ExitCode.OK), (1, pytest.ExitCode.INTERRUPTED)])
def test_run_that_reaches_its_time_limit_passes_without_failures(failed: int, status: pytest.ExitCode) -> None:
    """Pytest reports both as interrupted."""
    session: Any = SimpleNamespace(exitstatus=pytest.ExitCode.INTERRUPTED, testsfailed=failed)
    check.pytest_sessionfinish(session)
    assert session.exitstatus == status


def test_parts_of_full_run_are_selected_by_beginning_of_name() -> None:
    assert [name for name, _ in check.parts_named(["ty", "chaos"])] == ["types", "chaos, every scenario"]
    assert check.parts_named([""]) == [*check.STATIC, *check.FULL]
    with pytest.raises(typer.BadParameter, match="no part begins with 'chaso'; there are: lint, format, types, "):
        check.parts_named(["lint", "chaso"])


def test_full_run_takes_the_newest_python_or_says_what_is_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert check.parts_named(["newest"]) == [("newest Python", [newest_python.__name__])]
    monkeypatch.setenv("PATH", str(tmp_path))
    (tmp_path / "python3.13").touch(0o755)
    with pytest.raises(FileNotFoundError, match=r"put python3\.14 or newer on the PATH, or micromamba"):
        newest_python.find_or_install(tmp_path)
    for name in ("python3.14", "python3.15"):
        (tmp_path / name).touch(0o755)
    assert newest_python.find_or_install(tmp_path) == tmp_path / "python3.15"
