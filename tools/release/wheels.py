"""The wheels of a release: pure ones, and one with compiled modules."""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from protocol.release import commit
from tools.compile.import_compiled import INTERPRETED_VARIABLE, ROOT, place
from tools.release.dependencies import PINS


def build_pure(into: Path) -> None:
    command = [sys.executable, "-m", "tools.build_packages", f"--into={into}"]
    environment = os.environ | {INTERPRETED_VARIABLE: "1"}
    subprocess.run(command, cwd=ROOT, env=environment, stdout=subprocess.DEVNULL, check=True)


def build_compiled(into: Path) -> None:
    """Build in a copy of the checkout, whose `.venv` gets the pinned libraries."""
    environment = os.environ | {"PYTHON": sys.executable, "ACTD_COMMIT": commit(), "PIP_CONSTRAINT": PINS.as_uri()}
    environment.pop(INTERPRETED_VARIABLE, None)
    with tempfile.TemporaryDirectory(prefix="actd-") as directory:
        copy = Path(directory, "actd")
        shutil.copytree(ROOT, copy, ignore=shutil.ignore_patterns(".*", "build", "data", "dist", "__pycache__"))
        shutil.copy(ROOT / ".python-version", copy)
        if place().is_dir():
            shutil.copytree(place(), copy / place().relative_to(ROOT))
        for script in ("compile", "package"):  # the second alone would accept a failure of the compiler
            subprocess.run([copy / "bin" / script], env=environment, stdout=subprocess.DEVNULL, check=True)
        (wheel,) = copy.glob("dist/*-linux_*.whl")
        shutil.copy(wheel, into)
