"""The clients that make the loads of the benchmarks."""
