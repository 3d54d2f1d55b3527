"""The table of loads that `python -m tools.bench` measures, with their keys, values and connections."""

from typing import Final, NamedTuple

VALUE_BYTES: Final = 256
INFLIGHT: Final[dict[int, tuple[int, int]]] = {1: (1, 1), 16: (16, 1), 64: (64, 1), 1000: (100, 10)}
"""Number of connections and of streams per connection, by requests in flight."""
KEY: Final = b"bench/fixed-key"
KEYS_VARIED: Final = 100_000
BUSY_PROCESSES: Final = 2
"""Number of processes that run an endless loop during the `busy` loads."""


class Case(NamedTuple):
    """One row of the table."""

    load: str
    inflight: int
    requests: int

    @property
    def name(self) -> str:
        return f"{self.load} {self.inflight}"

    @property
    def varied(self) -> bool:
        """Whether the keys differ."""
        return self.load.endswith("varied")

    @property
    def writes(self) -> bool:
        """Whether each request creates a revision."""
        return self.load.startswith("put")

    @property
    def serializable(self) -> bool:
        return "serializable" in self.load

    @property
    def busy(self) -> bool:
        """Whether other processes use the CPUs meanwhile."""
        return self.load.endswith("busy")

    @property
    def in_go(self) -> bool:
        """Whether `go_client/` has this load."""
        return self.load.startswith(("go ", "kubernetes "))

    @property
    def needs_api_server(self) -> bool:
        """Whether a Kubernetes API server uses the cluster meanwhile."""
        return "kubernetes" in self.load


LOADS: Final = ("put", "put varied", "range", "range varied", "range serializable")
SIZES: Final = ((1, 1500), (16, 12_000), (64, 24_000), (1000, 60_000))
"""Requests in flight, and total number of requests."""
SIZES_BUSY: Final = ((1, 400), (16, 3200), (64, 6400))
CASES: Final = (
    *(Case(load, *size) for load in LOADS for size in SIZES),
    *(Case("put busy", *size) for size in SIZES_BUSY),
    Case("go put", 1, 1000),
    *(Case("go guarded update", *size) for size in ((1, 1000), (50, 6000))),
    *(Case("go get", *size) for size in ((1, 2000), (50, 20_000))),
    Case("go keep-alive", 100, 40_000),
    Case("go watch delay", 1, 1000),
    Case("go watch events", 300, 150_000),
    Case("go put beside kubernetes", 1, 1000),
    *(
        Case(f"kubernetes {verb}", *size)
        for size in ((1, 300), (50, 1000))
        for verb in ("create", "get", "update", "delete")
    ),
)
