"""What is not shipped: benchmarks, generators, checks, and the entry points of a checkout: `python -m tools.X`."""

import sys
from importlib.util import find_spec

if find_spec("rocksdict") is None:
    sys.exit(f"actd is not installed for {sys.executable}: run bin/setup, and then use .venv/bin/python")
