"""The loads of small requests that `python -m tools.bench` measures, with their keys, values and connections."""

from typing import Final, NamedTuple

VALUE_BYTES: Final = 256
INFLIGHT: Final[dict[int, tuple[int, int]]] = {1: (1, 1), 64: (64, 1), 1000: (100, 10)}
"""Number of connections and of streams per connection, by requests in flight."""
KEY: Final = b"bench/fixed-key"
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

    def scaled(self, scale: float) -> Case:
        """Return the case with `scale` times its requests: a multiple of the number in flight."""
        return self._replace(requests=max(int(self.requests * scale) // self.inflight, 1) * self.inflight)

    @property
    def writes(self) -> bool:
        """Whether each request creates a revision."""
        return self.load.startswith("put")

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
        """Whether the requests go to a Kubernetes API server."""
        return "kubernetes" in self.load


CASES: Final = (
    Case("put", 1, 1500),
    Case("put", 64, 12_800),
    Case("put", 1000, 40_000),
    Case("put busy", 1, 400),
    Case("range", 64, 25_600),
    Case("go guarded update", 1, 1000),
    Case("go guarded update", 50, 6000),
    Case("go put", 1, 1000),
    Case("go get", 1, 2000),
    Case("go local get", 1, 2000),
    Case("go keep-alive", 100, 60_000),
    Case("go watch events", 300, 150_000),
    Case("kubernetes create", 1, 300),
    Case("kubernetes update", 1, 300),
)
