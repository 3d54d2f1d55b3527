"""Real nodes for tests: on free ports of loopback, in a temporary directory, and without root.

Their processes and files are gone at the end of the `with` block, or soon after this process has died, even of SIGKILL.
"""

import contextlib
import http.client
import sys
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Executor, ThreadPoolExecutor
from typing import Any, Final

from actd import Client
from testing.launcher.cluster import ActdCluster
from testing.launcher.janitor import Janitor
from testing.launcher.machine import release_ports
from testing.launcher.process import ClusterFailed, wait_for

__all__ = ["Cluster", "ClusterFailed", "Node", "temporary_cluster", "temporary_node"]

_COMMAND: Final = (sys.executable, "-m", "actd_server", "launch")
_SMALL_FILES: Final = {"storage": {"wal_segment_bytes": 4 << 20}}
_PAGE_TIMEOUT_S: Final = 1.0
_LOG_LINES_IN_ERROR: Final = 10


class Node:
    """One node, with all its processes. It keeps its ports and its data when it is restarted."""

    def __init__(
        self, name: str, launcher: ActdCluster, janitor: Janitor, starter: Executor, cut_off: set[str]
    ) -> None:
        self.name: str = name
        """Its name as a member: n1, n2, and so on."""
        self.endpoint: str = launcher.zmq(name)
        """Its address for `actd.Client`, as `tcp://host:port`."""
        self.url: str = f"http://{launcher.client_address(name)}"
        """Its address for gRPC and HTTP, and so for etcdctl and all clients of etcd, as `http://host:port`."""
        self._launcher = launcher
        self._janitor = janitor
        self._starter = starter
        self._is_paused = False
        self._cut_off = cut_off
        """The names of the nodes that are cut off; all nodes of a cluster share the set."""

    def __repr__(self) -> str:
        return f"<Node {self.name} at {self.endpoint}>"

    def client(self, **options: Any) -> Client:
        """Return a new client that uses only this node. `options` are those of `Client`."""
        return Client(self.endpoint, discover=False, **options)

    @property
    def log(self) -> str:
        """What the node has logged since its last start."""
        return self._launcher.launcher_of(self.name).log

    def kill(self) -> None:
        """Kill the node with SIGKILL, and return when it is dead. Its ports then refuse connections."""
        self._launcher.kill_node(self.name)
        self._is_paused = False

    def restart(self) -> None:
        """Start the node again, after a `kill` if it still runs.

        Return when it answers. A single node then serves clients; in a cluster, `Cluster.leader` waits for that.

        Raises:
            ClusterFailed: it has ended, or does not answer within a minute.
        """
        self.kill()
        self._launch()
        self._wait_until_answers()
        if len(self._launcher.names) == 1:
            self._wait(self._serves, "serves clients")

    def pause(self) -> None:
        """Suspend the node, like a machine that hangs: its connections stay open, but nothing is answered."""
        self._launcher.launcher_of(self.name).pause()
        self._is_paused = True

    def resume(self) -> None:
        """Continue after `pause`."""
        self._launcher.launcher_of(self.name).resume()
        self._is_paused = False

    def cut_off(self) -> None:
        """Cut the links to all other nodes. Clients still reach this one, but it has no quorum.

        Raises:
            ValueError: there is no other node.
        """
        if len(self._launcher.names) == 1:
            raise ValueError("a single node has no links to other nodes: use pause() or kill()")
        self._cut_off.add(self.name)
        self._shape_links(set(self._launcher.names), "cut")

    def reconnect(self) -> None:
        """Undo `cut_off`."""
        if self.name in self._cut_off:
            self._cut_off.remove(self.name)
            self._shape_links(set(self._launcher.names) - self._cut_off, "open")

    def _shape_links(self, others: set[str], mode: str) -> None:
        links = [link for other in others - {self.name} for link in ((self.name, other), (other, self.name))]
        self._launcher.network.shape(links, mode=mode)

    def _launch(self) -> None:
        # The kernel kills a node when the thread ends that has started it, and the caller's may be a short one.
        self._janitor.guard(self._starter.submit(self._launcher.launch, self.name).result().pid)

    def _wait_until_answers(self) -> None:
        self._wait(lambda: self._page("/version") is not None or not self._launcher.running(self.name), "answers")
        if not self._launcher.running(self.name):
            raise ClusterFailed(f"{self.name} has ended; the end of its log:\n{self._end_of_log()}")

    def _wait(self, condition: Callable[[], bool], what: str) -> None:
        try:
            wait_for(condition, f"{self.name} {what}")
        except ClusterFailed as error:
            raise ClusterFailed(f"{error}; the end of its log:\n{self._end_of_log()}") from None

    def _end_of_log(self) -> str:
        return "\n".join(self.log.splitlines()[-_LOG_LINES_IN_ERROR:])

    def _takes_part(self) -> bool:
        return self._launcher.running(self.name) and not self._is_paused and self.name not in self._cut_off

    def _serves(self) -> bool:
        return self._page("/readyz/linearizable_read") is not None

    def _leads(self) -> bool:
        # A resumed leader reports its old role until it hears of the new one, which it has done after a read.
        return self._serves() and "\netcd_server_is_leader 1" in (self._page("/metrics") or "")

    def _page(self, path: str) -> str | None:
        """Return a page for operators, or None. Unlike etcd's API, these need no user after a test's `auth enable`."""
        connection = http.client.HTTPConnection(self._launcher.client_address(self.name), timeout=_PAGE_TIMEOUT_S)
        with contextlib.closing(connection), contextlib.suppress(OSError, http.client.HTTPException):
            connection.request("GET", path)
            response = connection.getresponse()
            return response.read().decode() if response.status == http.client.OK else None
        return None


class Cluster:
    """The nodes of `temporary_cluster`."""

    def __init__(self, nodes: tuple[Node, ...]) -> None:
        self.nodes: tuple[Node, ...] = nodes
        """All nodes, also those that are dead."""
        self.endpoints: list[str] = [node.endpoint for node in nodes]
        """The `endpoint` of each node."""
        self.urls: list[str] = [node.url for node in nodes]
        """The `url` of each node."""

    def __repr__(self) -> str:
        return f"<Cluster at {', '.join(self.endpoints)}>"

    def client(self, **options: Any) -> Client:
        """Return a new client that uses all nodes. `options` are those of `Client`."""
        return Client(self.endpoints, **options)

    def leader(self) -> Node:
        """Return the leader. Wait until it is known to all nodes that are not dead, paused or cut off.

        Raises:
            ClusterFailed: these nodes are no majority, or have no leader within a minute.
        """
        active = [node for node in self.nodes if node._takes_part()]
        if len(active) <= len(self.nodes) // 2:
            missing = ", ".join(node.name for node in self.nodes if node not in active)
            raise ClusterFailed(f"no majority can elect a leader: restart, resume or reconnect {missing}")
        for node in active:
            node._wait(node._serves, "has a leader")
        return wait_for(lambda: next((node for node in active if node._leads()), None), "a node is the leader")

    def followers(self) -> list[Node]:
        """Return all nodes except `leader()`."""
        leader = self.leader()
        return [node for node in self.nodes if node is not leader]


@contextlib.contextmanager
def temporary_cluster(nodes: int = 3, **settings: Mapping[str, object]) -> Iterator[Cluster]:
    """Run a cluster with an empty store during a `with` block, which begins when all nodes serve clients.

    Args:
        nodes: the number of members.
        **settings: sections of `cluster.toml`, such as `storage={"quota_bytes": 1_000_000}`.

    Raises:
        ClusterFailed: a node does not start, for example because a setting is invalid.
    """
    if nodes < 1:
        raise ValueError(f"nodes must be at least 1, not {nodes}")
    with Janitor() as janitor, ThreadPoolExecutor(1, "actd starter") as starter, contextlib.ExitStack() as stack:
        launcher = ActdCluster(janitor.directory, nodes, _SMALL_FILES, settings, proxied=nodes > 1, command=_COMMAND)
        stack.callback(release_ports, launcher.claimed_ports)
        stack.callback(launcher.close)
        launcher.cwd = janitor.directory
        launcher.environment["TMPDIR"] = str(janitor.directory)  # a killed node leaves its sockets behind
        cut_off: set[str] = set()
        cluster = Cluster(tuple(Node(name, launcher, janitor, starter, cut_off) for name in launcher.names))
        for node in cluster.nodes:
            node._launch()
        for node in cluster.nodes:
            node._wait_until_answers()
        cluster.leader()
        yield cluster


@contextlib.contextmanager
def temporary_node(**settings: Mapping[str, object]) -> Iterator[Node]:
    """Run a single node with an empty store during a `with` block; see `temporary_cluster`."""
    with temporary_cluster(1, **settings) as cluster:
        yield cluster.nodes[0]
