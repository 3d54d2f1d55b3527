"""The servers and transports with which the Python client is tested: real processes of actd and of etcd."""

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from clusters import wait_until
from etcd_versions import INSTALLED, etcd_version
from flag_nodes import ACTD

from actd import ActdError, Client
from testing.launcher.cluster import ActdCluster, Cluster, EtcdCluster

ZMQ, GRPC, ETCD, ETCD_37 = "zmq", "grpc", f"etcd-{INSTALLED}", "etcd-3.7"
TIMEOUT_S = 30.0


def kinds(*by_default: str, only: tuple[str, ...] = (ZMQ, GRPC, ETCD, ETCD_37)) -> list[Any]:
    """Return parameters for all kinds of servers. The others than `by_default` are `long`."""
    return [pytest.param(kind, marks=() if kind in by_default else pytest.mark.long) for kind in only]


class Servers(NamedTuple):
    """A running cluster, and the transport to it."""

    kind: str
    cluster: Cluster
    scheme: str

    def endpoint_of(self, name: str) -> str:
        return self.cluster.zmq(name) if self.kind == ZMQ else f"{self.scheme}://{self.cluster.client_address(name)}"

    @property
    def endpoint(self) -> str:
        return self.endpoint_of("n1")

    def await_serving(self, name: str = "n1", **options: Any) -> None:
        def serves() -> bool:
            with contextlib.suppress(ActdError):
                return client.get("ready") is None
            return False

        with Client(self.endpoint_of(name), timeout_s=2, discover=False, **options) as client:
            wait_until(serves, TIMEOUT_S, lambda: f"{name} serves: {self.cluster.logs()}")


@contextlib.contextmanager
def running(
    kind: str,
    directory: Path,
    nodes: int = 1,
    flags: dict[str, object] | None = None,
    *,
    proxied: bool = False,
    **options: Any,
) -> Iterator[Servers]:
    """Start servers. `flags` are etcd's, and not for ZeroMQ. `options` are what a client needs."""
    cluster: Cluster
    scheme = "https" if "ca" in options else "http"
    if kind == ZMQ:
        cluster = ActdCluster(directory, nodes, proxied=proxied)
    else:
        program = str(ACTD) if kind == GRPC else etcd_version(kind.removeprefix("etcd-")).server
        cluster = EtcdCluster(directory, [program], nodes, flags, proxied=proxied)
        for name, own in cluster.flags.items():
            own["listen-client-urls"] = own["advertise-client-urls"] = f"{scheme}://{cluster.client_address(name)}"
    with contextlib.closing(cluster):
        cluster.launch_separately()
        servers = Servers(kind, cluster, scheme)
        for name in cluster.names:
            servers.await_serving(name, **options)
        yield servers
