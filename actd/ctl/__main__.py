"""The entry point of `actdctl` and of `python -m actd.ctl`."""

import os
import sys
from importlib.util import find_spec
from pathlib import Path

from actd.ctl.failure import Exit


def run() -> None:
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:  # closed by the caller, as with >&-
            setattr(sys, name, Path(os.devnull).open(mode))  # noqa: SIM115
    if not all(map(find_spec, ("typer", "rich"))):
        sys.stderr.write("actdctl: typer or rich is missing: pip install typer rich grpcio\n")
        sys.exit(Exit.USAGE)
    from actd.ctl.main import main

    main(sys.argv[1:])


if __name__ == "__main__":
    run()
