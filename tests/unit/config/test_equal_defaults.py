"""The defaults of etcd's flags and those of `cluster.toml` are written in two places, and must be equal."""

from collections.abc import Iterator

from pydantic import BaseModel

from config.cluster import ClusterConfig
from config.flags.sources import read_settings
from config.flags.translation import plan
from config.tls import PeerTlsConfig, TlsConfig


def differences(left: BaseModel, right: BaseModel) -> Iterator[str]:
    """Yield the names of settings with different values."""
    for name in type(left).model_fields:
        mine, other = getattr(left, name), getattr(right, name)
        if isinstance(mine, BaseModel) and isinstance(other, BaseModel):
            yield from (f"{name}.{each}" for each in differences(mine, other))
        elif mine != other:
            yield f"{name}: {mine!r} by flags, {other!r} in cluster.toml"


def test_node_without_flags_has_the_defaults_of_the_cluster_file() -> None:
    """Only the token differs, because etcd makes the ids of cluster and members of its own one."""
    arguments = ("--listen-client-urls=https://127.0.0.1:2379", "--advertise-client-urls=https://127.0.0.1:2379")
    peer = ("--listen-peer-urls=https://127.0.0.1:2380", "--initial-advertise-peer-urls=https://127.0.0.1:2380")
    name = ("--initial-cluster=default=https://127.0.0.1:2380", "--auto-tls", "--peer-auto-tls")
    planned = plan(read_settings((*arguments, *peer, *name), {}, str), lambda _: frozenset(), has_data=False)
    config = planned.config
    assert [*differences(config, ClusterConfig(nodes=config.nodes))] == [
        "token: 'etcd-cluster' by flags, 'actd-cluster' in cluster.toml"
    ]
    (node,) = config.nodes
    assert node.client_transport_security is not None
    assert node.peer_transport_security is not None
    assert [*differences(node.client_transport_security, TlsConfig(auto_tls=True))] == []
    assert [*differences(node.peer_transport_security, PeerTlsConfig(auto_tls=True))] == []
