"""`python -m actd_server` is the command `actd`, also where the scripts of the environment are not on PATH."""

import sys

from actd_server import run_actd

if __name__ == "__main__":
    sys.exit(run_actd())
