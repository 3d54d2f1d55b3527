"""Compiled modules: their selection, their use, and code that is refused."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tools.compile import compiler as compiling
from tools.compile import import_compiled

ROOT = Path(__file__).parent.parent.parent.parent
WHICH = """
from tools.compile import import_compiled
print(import_compiled.use())
import raft.core
import protocol.release
print(raft.core.__file__, protocol.release.is_compiled())
"""


def run_which(**environment: str) -> list[str]:
    kept = {name: value for name, value in os.environ.items() if name != import_compiled.INTERPRETED_VARIABLE}
    done = subprocess.run(
        [sys.executable, "-c", WHICH], cwd=ROOT, env={**kept, **environment}, capture_output=True, text=True, check=True
    )
    return done.stdout.split()


def test_all_modules_to_compile_exist() -> None:
    """A renamed module must be renamed in the list too."""
    missing = [
        f"{package}/{name}.py"
        for package, names in compiling.COMPILED_MODULES.items()
        for name in names.split()
        if not (ROOT / package / f"{name}.py").exists()
    ]
    assert not missing
    assert {package.partition("/")[0] for package in compiling.COMPILED_MODULES} <= set(import_compiled.PACKAGES)


def test_compiled_modules_are_used_unless_variable_is_set() -> None:
    """In CI, the compiled modules must exist."""
    has_compiled = import_compiled.place().is_dir()
    assert has_compiled or "CI" not in os.environ, "CI uses modules compiled from the current sources"
    is_used, path, in_use = run_which()
    assert (is_used == "True") == (path.startswith(str(import_compiled.place()))) == (in_use == "True") == has_compiled
    is_used, path, in_use = run_which(**{import_compiled.INTERPRETED_VARIABLE: "1"})
    assert (is_used, path, in_use) == ("False", str(ROOT / "raft" / "core.py"), "False")


def test_compiled_modules_of_other_sources_are_not_used(tmp_path: Path) -> None:
    for name in (*import_compiled.PACKAGES, "tools", "tools/compile"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "__init__.py").write_text("")
    (tmp_path / "raft" / "core.py").write_text("x = 1\n")
    for name in ("import_compiled.py", "compiler.py"):
        (tmp_path / "tools" / "compile" / name).write_text((ROOT / "tools" / "compile" / name).read_text())

    def which() -> list[str]:
        command = [sys.executable, "-c", WHICH + "print(import_compiled.place())"]
        kept = {name: value for name, value in os.environ.items() if name != import_compiled.INTERPRETED_VARIABLE}
        done = subprocess.run(command, cwd=tmp_path, env=kept, capture_output=True, text=True, check=True)
        return done.stdout.split()

    place = Path(which()[-1])
    (place / "raft").mkdir(parents=True)
    for name in ("__init__", "core"):
        (place / "raft" / f"{name}.py").write_text("")
    assert which()[0] == "True"
    (tmp_path / "raft" / "core.py").write_text("x = 2\n")
    assert which()[:2] == ["False", str(tmp_path / "raft" / "core.py")]


def test_use_after_import_is_refused() -> None:
    """Otherwise some modules of a package would be compiled and others not."""
    code = "import raft.core\nfrom tools.compile import import_compiled\nimport_compiled.use()"
    done = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert "imported before import_compiled" in done.stderr


def test_missing_compiler_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CC", "no-such-compiler-here")
    assert "no-such-compiler-here; Debian: apt-get install gcc" in (compiling.missing_requirement() or "")


DIFFERENT = """from collections.abc import Iterator


class Shelf:
    def __init__(self) -> None:
        self.due: int | str | None = None

    def change(self) -> None:
        self.due = "now"

    def is_empty(self) -> bool:
        self.due = None
        self.change()
        return self.due is None and bool(self.due)

    def is_honest(self) -> bool:
        self.change()
        return self.due is None


def lazy(numbers: Iterator[int]) -> Iterator[int]:
    return (number + 1 for number in numbers)


def joined(numbers: Iterator[int]) -> int:
    return sum(number + 1 for number in numbers)
"""
TO_C = "import sys; from mypyc.build import mypycify; mypycify(['shelf.py'])"


@pytest.mark.slow
def test_code_with_other_semantics_after_compiling_is_detected(tmp_path: Path) -> None:
    """The cases are an attribute that a call has changed, and a generator that became a list."""
    (tmp_path / "shelf.py").write_text(DIFFERENT)
    done = subprocess.run([sys.executable, "-c", TO_C], cwd=tmp_path, check=True, capture_output=True, text=True)
    code = "".join(path.read_text() for path in (tmp_path / "build").glob("*.c"))
    assert set(compiling.stale_none_checks(code)) == {"Shelf___is_empty: due"}
    line = DIFFERENT.splitlines().index("    return (number + 1 for number in numbers)") + 1
    assert compiling.eager_generators(done.stdout + done.stderr) == [f"shelf.py:{line}"]


def test_directory_is_in_use_while_child_process_lives(tmp_path: Path) -> None:
    directory, renamed = tmp_path / "making", tmp_path / "made"
    directory.mkdir()
    code = f"""
import os, sys, pathlib
from tools.compile import import_compiled
import_compiled.hold(pathlib.Path({str(directory)!r}))
if os.fork():
    os._exit(0)
print("held", flush=True)
sys.stdin.read()
"""
    command = [sys.executable, "-c", code]
    with subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdin is not None
        assert holder.stdout is not None
        assert holder.stdout.readline() == b"held\n"
        assert holder.wait(60) == 0
        directory.rename(renamed)
        assert not import_compiled.unused(renamed)
        holder.stdin.close()
        assert holder.stdout.read() == b"", "the child has ended"
    assert import_compiled.unused(renamed)


def test_other_users_can_read_the_compiled_modules(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A service runs a checkout that its administrator has set up. The compiler itself is left out here."""
    monkeypatch.setattr(compiling, "DIRECTORY", tmp_path)
    monkeypatch.setattr(compiling, "PACKAGES", ("raft",))
    monkeypatch.setattr(subprocess, "run", lambda command, **_: subprocess.CompletedProcess(command, 0, "", ""))
    assert compiling.compile_into(tmp_path / "made") is None
    assert (tmp_path / "made").stat().st_mode & 0o055 == 0o055
