"""Which tests `bin/test` runs, and what it says about the others."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from clusters import ROOT
from programs import INSTALLED_BY_CI
from promises import PROMISED, PROMISES, is_quick_run, names_of

SAMPLE = """
import pytest
from programs import need

def test_quick(): pass

@pytest.mark.slow
def test_slow(): pass

@pytest.mark.processes
def test_cluster(): pass

@pytest.mark.slow
@pytest.mark.long
def test_long(): pass

@pytest.mark.needs("etcdctl")
def test_marked(): pass

def test_calling(): need("etcdctl")

def test_optional(): need("mvn")
"""


def run_sample(directory: Path, *arguments: str, **variables: str) -> str:
    """Run `SAMPLE` with the project's settings and without any programs; return the output and the exit status."""
    (directory / "tests").mkdir(exist_ok=True)
    (directory / "tests" / "test_sample.py").write_text(SAMPLE)
    (directory / "pyproject.toml").write_text((ROOT / "pyproject.toml").read_text())
    command = [sys.executable, "-m", "pytest", "-p", "conftest", "-p", "pytest_timeout", "-v", "--quick", *arguments]
    own = {"PATH": "", "PYTHONPATH": f"{ROOT}:{ROOT}/tests", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "CI": ""}
    environment = os.environ | own | variables
    done = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True)
    return f"{done.stdout}exit status {done.returncode}"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "passed"),
    [
        ("", "quick"),
        ("--all", "quick slow cluster"),
        ("tests/test_sample.py", "quick slow cluster"),
        ("-k slow", "slow"),
        ("-m long", "long"),
    ],
)
def test_slow_tests_run_only_with_all_or_if_they_are_selected(tmp_path: Path, arguments: str, passed: str) -> None:
    output = run_sample(tmp_path, *arguments.split())
    assert re.findall(r"::test_(\w+) PASSED", output) == passed.split(), output
    assert ("slowest" in output) == (arguments == "--all")


@pytest.mark.slow
def test_missing_program_is_named_with_its_tests_and_fails_on_ci(tmp_path: Path) -> None:
    assert (
        "needs etcdctl (Debian: apt-get install etcd-client):\n"
        "    tests/test_sample.py::test_calling\n"
        "    tests/test_sample.py::test_marked\n"
        "needs mvn (Debian: apt-get install maven):\n"
        "    tests/test_sample.py::test_optional\n"
    ) in run_sample(tmp_path)
    assert "1 failed, 1 passed, 1 skipped, 3 deselected, 1 error" in run_sample(tmp_path, CI="true")


@pytest.mark.slow
def test_run_that_skips_all_its_tests_does_not_pass_on_ci(tmp_path: Path) -> None:
    assert run_sample(tmp_path, "-k", "optional").endswith("exit status 0")
    assert run_sample(tmp_path, "-k", "optional", CI="true").endswith("exit status 5")


def test_ci_installs_the_programs_that_it_requires() -> None:
    installed = " ".join(re.findall(r"missing\+=\((.*)\)", (ROOT / ".ci" / "run").read_text())).split()
    assert set(INSTALLED_BY_CI.values()) <= set(installed)


def test_promises_are_words_of_the_readme_and_cover_each_item_of_its_lists() -> None:
    readme = (ROOT / "README.md").read_text()
    assert not [words for words in PROMISES if words not in " ".join(readme.split())]
    items = [" ".join(item.split()) for item in re.findall(r"^- .*(?:\n  .*)*", readme, re.MULTILINE)]
    assert not [item for item in items if not any(words in item for words in PROMISES)]


def test_promised_tests_exist_and_are_not_long(request: pytest.FixtureRequest) -> None:
    """A run without a selection has collected all of them. Other runs can only look for their names."""
    for test in PROMISED:
        file, _, function = test.partition("[")[0].partition("::")
        assert f"def {function}" in (ROOT / file).read_text(), test
    if is_quick_run(request.config):
        ids = {name for item in request.session.items for name in names_of(item.nodeid)}
        assert not PROMISED - ids
