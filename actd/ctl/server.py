"""What `actdctl` borrows from the package actd-server: the code that reads a backup, or a node's directory."""

import importlib
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType

from actd.ctl.failure import Exit, Failure
from actd.ctl.output import note
from protocol.files import is_dir


@contextmanager
def server_module(name: str) -> Iterator[ModuleType]:
    """Return a context with a module of the server, in which the server's errors become a `Failure`."""
    package = find_spec("actd_server")
    if package is None:
        raise Failure("install the package actd-server, or run this on a member", Exit.USAGE)
    # Installed, the server's packages are in that folder, and its `protocol` is not the client's copy.
    folders = [each for each in package.submodule_search_locations or () if is_dir(Path(each, "backup"))]
    sys.path[:0] = folders
    errors = importlib.import_module("protocol.errors")
    try:
        yield importlib.import_module(name)
    except errors.NodeError as error:
        *tree, line = str(error).split("\n")
        for row in tree:
            note(row)
        raise Failure(line, Exit.REFUSED) from error
