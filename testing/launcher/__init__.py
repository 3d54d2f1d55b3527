"""Starts real clusters of actd or etcd on this machine, for tests, chaos runs and benchmarks."""
