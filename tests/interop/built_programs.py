"""Programs of other projects that are built once, outside of the repository."""

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest
from programs import program, unavailable

PROGRAMS = Path(__file__).parent / "clients"
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "actd" / "clients"
GO_MINOR = 27
BUILD_S = 300
BUILD_SLOW = "ACTD_BUILD_SLOW_CLIENTS"


def go() -> str:
    """Return the path of Go; skip the test if it is older than `GO_MINOR`."""
    found = program("go")
    version = subprocess.run([found, "env", "GOVERSION"], capture_output=True, text=True, check=True).stdout.strip()
    if [int(part) for part in version.removeprefix("go").split(".")[:2]] < [1, GO_MINOR]:
        pytest.skip(f"needs Go 1.{GO_MINOR}, here is {version} (https://go.dev/dl)")
    return found


def built(
    name: str,
    sources: Sequence[str],
    build: Callable[[Path], list[str]],
    *,
    slow: bool = False,
    timeout_s: float = BUILD_S,
    variant: str = "",
) -> Path:
    """Return the directory with the result of `build(directory)`; build it if it does not exist.

    With `slow`, build only if the variable BUILD_SLOW is set, and skip the test otherwise. A lock file makes other test
    processes wait for the build.
    """
    folder = PROGRAMS / name
    digest = hashlib.sha256(b"".join((folder / source).read_bytes() for source in sources)).hexdigest()[:16]
    target = CACHE / f"{name}-{digest}{variant}"
    CACHE.mkdir(parents=True, exist_ok=True)
    with Path(CACHE, f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if (target / "built").exists():
            return target
        if slow and not os.environ.get(BUILD_SLOW):
            pytest.skip(f"{name} is not built yet, which takes minutes: set {BUILD_SLOW}=1 once")
        shutil.rmtree(target, ignore_errors=True)
        target.mkdir()
        done = subprocess.run(build(target), cwd=folder, capture_output=True, text=True, timeout=timeout_s, check=False)
        if done.returncode:
            unavailable(f"{name} cannot be built: {(done.stdout + done.stderr)[-800:]}")
        (target / "built").touch()
    return target


def python_packages(name: str) -> Path:
    """Return a directory for PYTHONPATH with the packages of the folder `name`."""
    return built(
        name,
        ["requirements.txt"],
        lambda target: [
            *(sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check"),
            *("--target", str(target), "--requirement", "requirements.txt"),
        ],
        variant=f"-{sys.implementation.cache_tag}",  # extension modules work with one version of Python only
    )


def conda_program(name: str) -> str:
    """Return the path of a program: the one on the PATH, or else the one of conda-forge."""
    if found := shutil.which(name):
        return found
    if shutil.which("micromamba") is None:
        pytest.skip(f"needs {name}, or micromamba, which installs it from conda-forge")
    create = ["micromamba", "create", "--quiet", "--yes", "--override-channels", "--channel", "conda-forge"]
    target = built(name, ["packages.txt"], lambda target: [*create, "--file=packages.txt", f"--prefix={target}/env"])
    return str(target / "env" / "bin" / name)
