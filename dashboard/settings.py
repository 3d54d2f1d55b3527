"""The settings of a dashboard, as its command gets them."""

from dataclasses import dataclass, field

from actd.ctl.connection import Connection
from dashboard.listener import LOOPBACK


@dataclass(frozen=True)
class DashboardSettings:
    """What a dashboard shows, and who reaches it.

    Args:
        connection: the cluster, and the dashboard's own credentials.
        own_token: what a browser must send to act with those credentials; empty only if there are none.
        host_names: names in the address bar under which the dashboard answers; others get status 421.
        controls_fd: the socket to the launcher of the demo, or -1.
    """

    connection: Connection
    own_token: str = field(default="", repr=False)
    host_names: frozenset[str] = LOOPBACK
    controls_fd: int = -1
