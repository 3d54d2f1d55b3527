"""Which build of actd this is: its release and its commit."""

import subprocess
import sys
from functools import cache
from pathlib import Path
from typing import Final

from protocol.files import exists
from protocol.versions import RELEASE

PACKAGED_COMMIT: Final = ""
"""`tools.build_packages` fills this in."""
COMMIT_DIGITS: Final = 8


@cache
def commit() -> str:
    """Return the first digits of the commit of this package or checkout, or "unknown"."""
    root = Path(__file__).parents[1]
    if root.parent.name == "compiled":  # the copy of a checkout in build/compiled/
        root = root.parents[2]
    if PACKAGED_COMMIT or not exists(root / ".git"):
        return PACKAGED_COMMIT or "unknown"
    try:
        return subprocess.check_output(["git", "rev-parse", "HEAD"], cwd=root, text=True)[:COMMIT_DIGITS]
    except OSError, subprocess.CalledProcessError:
        return "unknown"


def is_compiled() -> bool:
    return getattr(sys.modules.get("raft.core"), "__file__", "").endswith(".so")


def describe() -> str:
    """Return release and commit, as in "0.2.0 (74c084af)"."""
    return f"{RELEASE} ({commit()})"
