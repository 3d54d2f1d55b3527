"""Finds the compiled modules for the current sources and imports them instead of the sources.

`tools.compile` creates them. Without them everything runs from the sources, with the same behaviour but slower.

Invariants: compiled modules are used only with the sources and the Python from which they were made. A directory in use
is locked and not deleted, because a process may import from it at any time.
"""

import fcntl
import hashlib
import os
import sys
import sysconfig
from functools import cache
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[2]
PACKAGES: Final = ("actors", "config", "protocol", "raft", "storage")
"""Packages with compiled modules. The compiler reads all their modules."""
DIRECTORY: Final = ROOT / "build" / "compiled"
_lock_descriptors: Final[list[int]] = []
"""Descriptors that hold the locks until the process ends."""
INTERPRETED_VARIABLE: Final = "ACTD_INTERPRETED"
"""If this environment variable is set, the sources are used."""


@cache
def fingerprint() -> str:
    """Return the name of the directory for the current sources and Python. Takes some milliseconds."""
    digest = hashlib.blake2b(digest_size=10)
    digest.update(f"{sys.version} {sysconfig.get_config_var('EXT_SUFFIX')}".encode())
    for path in (Path(__file__).with_name("compiler.py"), *(p for name in PACKAGES for p in sorted(_modules(name)))):
        body = path.read_bytes()
        digest.update(f"{path.relative_to(ROOT)} {len(body)} ".encode() + body)
    return digest.hexdigest()


def _modules(package: str) -> list[Path]:
    """Return the source files of a package. For generated code these are the type stubs, which the compiler reads."""
    found = (ROOT / package).rglob("*.py*")
    return [path for path in found if path.suffix == ".pyi" or (path.suffix == ".py" and "_pb2" not in path.stem)]


def place() -> Path:
    """Return the directory for compiled modules of the current sources. It may not exist."""
    return DIRECTORY / fingerprint()


def use() -> bool:
    """Import compiled modules from now on, if there are any for the current sources. Return whether there are.

    Call this before the first import of a compiled module.
    """
    imported = [name for name in sys.modules if name.partition(".")[0] in PACKAGES]
    assert not imported, f"imported before import_compiled.use(): {imported}"
    if INTERPRETED_VARIABLE in os.environ or not place().is_dir():
        return False
    hold(place())
    sys.path.insert(0, str(place()))
    return True


def hold(directory: Path) -> None:
    """Prevent the deletion of `directory` until this process and its forks have ended."""
    _lock_descriptors.append(_lock(directory, fcntl.LOCK_SH))


def unused(directory: Path) -> bool:
    try:
        os.close(_lock(directory, fcntl.LOCK_EX | fcntl.LOCK_NB))
    except BlockingIOError:
        return False
    return True


def _lock(directory: Path, how: int) -> int:
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, how)
    except BlockingIOError:
        os.close(descriptor)
        raise
    return descriptor
