"""The settings of a dashboard, as its command gets them."""

from collections.abc import Callable
from dataclasses import dataclass

from actd import AsyncClient, CurveKeys


@dataclass(frozen=True)
class DashboardSettings:
    """What a dashboard shows, and under which names browsers reach it.

    Args:
        endpoints: ZeroMQ endpoints of the cluster.
        host_names: names in the address bar under which the dashboard answers; others get status 421.
        curve: keys, if the nodes require CURVE.
        ca_file: CA that has signed the nodes' certificates, to read their metrics over https.
        controls_fd: the socket to the launcher of the demo, or -1.
    """

    endpoints: tuple[str, ...]
    host_names: frozenset[str] = frozenset({"127.0.0.1", "localhost", "::1"})
    curve: CurveKeys | None = None
    ca_file: str = ""
    controls_fd: int = -1

    def connect(self, user: str = "", password: str = "", first: str = "") -> AsyncClient:
        """Return a new client of the cluster, which tries the endpoint `first` before the others."""
        endpoints = list(dict.fromkeys([first, *self.endpoints] if first else self.endpoints))
        return AsyncClient(endpoints, name="dashboard", curve=self.curve, user=user, password=password)


Connect = Callable[[str, str, str], AsyncClient]
