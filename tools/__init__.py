"""What is not shipped: benchmarks, generators, checks, and the entry points of a checkout: `python -m tools.X`."""
