"""`tools.check` finds the tests that a change can affect."""

import math
import subprocess
import tomllib
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psutil
import pytest
import typer
from programs import need

from protocol.errors import NodeError
from tools import check


@pytest.fixture(scope="module")
def importers() -> dict[str, list[str]]:
    return check.importers()


@pytest.mark.slow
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


@pytest.fixture
def git(tmp_path: Path) -> Callable[..., None]:
    """Runs git in a new repository in `tmp_path`."""
    need("git")

    def run(*arguments: str) -> None:
        identity = ("-c", "user.name=a", "-c", "user.email=a@example.com")
        subprocess.run(["git", *identity, *arguments], cwd=tmp_path, check=True, capture_output=True)

    run("init", "-b", "main")
    return run


@pytest.fixture
def commit(tmp_path: Path, git: Callable[..., None]) -> Callable[..., None]:
    """Makes files with these names, and commits everything."""

    def run(*names: str) -> None:
        for name in names:
            (tmp_path / name).write_text(name)
        git("add", ".")
        git("commit", "-m", "x")

    return run


def test_committed_uncommitted_and_new_files_are_changed(tmp_path: Path, git: Callable, commit: Callable) -> None:
    """Files that only the main branch has changed are not, and neither are deleted ones."""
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


def part(name: str, code: str = "pass") -> check.Part:
    """Return a part that runs Python code once."""
    return name, ["timeit", "-n1", "-r1", code]


def test_stalest_parts_run_first_and_only_passes_are_recorded(tmp_path: Path, commit: Callable) -> None:
    """A commit of the record makes no part staler, and a commit that a rebase has removed counts as none."""
    record = check.Record(tmp_path)
    commit("a")
    check.run_stalest([part("format")], record, math.inf)
    commit("b")
    check.run_stalest([part("lint")], record, math.inf)
    record.write("tests", check.Row(1, "0" * 12))
    commit()
    assert record.commits_since(record.read()["lint"].commit) == 0

    parts = [part("lint"), part("format", "1 / 0"), part("types"), part("tests")]
    results = list(check.run_stalest(parts, record, math.inf).items())

    assert results == [("types", "passed"), ("tests", "passed"), ("format", "FAILED (1)"), ("lint", "passed")]
    new = record.exact_commit()
    commits = {name: passed.commit for name, passed in record.read().items()}
    assert commits == {"lint": new, "format": None, "types": new, "tests": new}


def test_pass_is_not_recorded_if_the_checkout_differed_before_or_after(tmp_path: Path, commit: Callable) -> None:
    commit("a")
    record, file = check.Record(tmp_path), f"__import__('pathlib').Path('{tmp_path}/b')"
    results = check.run_stalest([part("lint", f"{file}.touch()"), part("types", f"{file}.unlink()")], record, math.inf)
    assert set(results.values()) == {"passed, with uncommitted changes"}
    assert not record.read()


@pytest.mark.slow
def test_time_limit_leaves_out_what_does_not_fit_and_ends_what_overruns(tmp_path: Path, commit: Callable) -> None:
    commit("a")
    record = check.Record(tmp_path)
    record.write("lint", check.Row(3600, "0" * 12))
    endless = f"__import__('subprocess').run(['tail', '-f', '{tmp_path}/a'], start_new_session=True)"
    results = check.run_stalest([part("lint"), part("format", endless), part("types")], record, 2)
    assert results == {"lint": "not run", "format": "out of time", "types": "not run"}
    assert record.read()["format"].commit is None
    assert check.run_stalest([part("format", endless), part("types")], record, 2)["format"] == "not run"
    assert not [each for each in psutil.process_iter(["cmdline"]) if f"{tmp_path}/a" in (each.info["cmdline"] or ())]


def test_record_with_a_merge_conflict_names_its_line(tmp_path: Path) -> None:
    (tmp_path / check.RECORD_FILE).write_text("\n<<<<<<< HEAD\n")
    with pytest.raises(NodeError, match=r"checks\.toml: .*line 2.*; correct that line, or delete it"):
        check.Record(tmp_path).read()
