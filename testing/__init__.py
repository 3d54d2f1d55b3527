"""Test equipment: simulator, chaos tests on real processes, linearizability checker, fuzzers, a browser."""
