"""Runs `bin/test --all` on the newest Python: `python -m tools.newest_python [-- ARGUMENTS OF PYTEST]`.

It takes the newest `python3.N` on the PATH. If that is older than 3.14, micromamba installs 3.14 from conda-forge. The
tests run in a temporary copy of the checkout, so its `.venv` and its compiled modules stay as they are.
"""

import os
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import Annotated, Final

import typer

from commands.command import Command

ROOT: Final = Path(__file__).parent.parent
MINOR_MIN: Final = 14
"""The newest Python 3 on which the tests are known to pass."""
NOT_COPIED: Final = (".venv", "build", "dist", "data", "__pycache__", "*.egg-info", ".*_cache")

app = Command("newest_python", __doc__)


def find_or_install(prefix: Path) -> Path:
    """Return the newest Python on the PATH, or one that is installed in `prefix` if they are all too old.

    Raises:
        FileNotFoundError: there is neither such a Python nor micromamba.
    """
    for minor in reversed(range(MINOR_MIN, 100)):
        if found := shutil.which(f"python3.{minor}"):
            return Path(found)
    if not shutil.which("micromamba"):
        raise FileNotFoundError(f"put python3.{MINOR_MIN} or newer on the PATH, or micromamba, which installs it")
    channel = ["--override-channels", "--channel=conda-forge"]
    subprocess.run(["micromamba", "create", "-qy", "-p", prefix, *channel, f"python=3.{MINOR_MIN}"], check=True)
    return prefix / "bin" / "python3"


@app.command()
def main(arguments: Annotated[list[str] | None, typer.Argument(help="for pytest, after --")] = None) -> None:
    """Run the tests on the newest Python, and exit with their status."""
    with tempfile.TemporaryDirectory(prefix="actd-") as directory:
        python = find_or_install(Path(directory, "python"))
        subprocess.run([python, "--version"], check=True)
        copy = shutil.copytree(ROOT, Path(directory, "actd"), symlinks=True, ignore=shutil.ignore_patterns(*NOT_COPIED))
        command = [str(copy / "bin" / "test"), "--all", *(arguments or ())]
        environment = os.environ | {"PYTHON": str(python)}
        subprocess.run([copy / "bin" / "compile", "--if-possible"], env=environment, check=True)
        raise typer.Exit(subprocess.run(command, env=environment, check=False).returncode)


if __name__ == "__main__":
    app()
