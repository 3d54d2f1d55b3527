"""The wheels of a release: pure ones, and one with compiled modules for each Python."""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from protocol.release import commit
from tools.compile.import_compiled import INTERPRETED_VARIABLE, ROOT, place
from tools.release.dependencies import PINS

MINORS: Final = range(11, 30)
HAS_HEADERS: Final = "import ensurepip, os, sysconfig; os.stat(sysconfig.get_path('include') + '/Python.h')"


def other_pythons() -> list[str]:
    """Return each `python3.N` on the PATH that can compile modules, except for the version of this one."""
    found = filter(None, (shutil.which(f"python3.{minor}") for minor in MINORS if minor != sys.version_info.minor))
    return [each for each in found if not subprocess.run([each, "-c", HAS_HEADERS], capture_output=True).returncode]


def build_pure(into: Path) -> None:
    command = [sys.executable, "-m", "tools.build_packages", f"--into={into}"]
    environment = os.environ | {INTERPRETED_VARIABLE: "1"}
    subprocess.run(command, cwd=ROOT, env=environment, stdout=subprocess.DEVNULL, check=True)


def build_compiled(python: str, into: Path) -> None:
    """Build in a copy of the checkout, because a checkout has one `.venv` and keeps the modules of one Python."""
    environment = os.environ | {"PYTHON": python, "ACTD_COMMIT": commit(), "PIP_CONSTRAINT": PINS.as_uri()}
    environment.pop(INTERPRETED_VARIABLE, None)
    with tempfile.TemporaryDirectory(prefix="actd-") as directory:
        copy = Path(directory, "actd")
        shutil.copytree(ROOT, copy, ignore=shutil.ignore_patterns(".*", "build", "data", "dist", "__pycache__"))
        if place().is_dir():
            shutil.copytree(place(), copy / place().relative_to(ROOT))
        for script in ("compile", "package"):  # the second alone would accept a failure of the compiler
            subprocess.run([copy / "bin" / script], env=environment, stdout=subprocess.DEVNULL, check=True)
        (wheel,) = copy.glob("dist/*-linux_*.whl")
        shutil.copy(wheel, into)
