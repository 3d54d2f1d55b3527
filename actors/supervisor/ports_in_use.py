"""Checks before a start that no other process listens on the addresses of a node."""

import socket

from actors.links.socket_options import bind_tcp
from config.node_addresses_and_directories import NodeConfig
from protocol.errors import ConfigError
from protocol.urls import Address


def check_ports(nodes: list[NodeConfig]) -> None:
    """Check that no other process listens on the nodes' addresses. Unix sockets are not checked.

    Raises:
        ConfigError: an address is in use; the message names the node, the key and the address.
    """
    for node in nodes:
        for key, addresses in node.listeners().items():
            for address in addresses:
                _check_port(node.name, key, address)


def _check_port(name: str, key: str, address: Address) -> None:
    if address.is_unix:
        return
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    try:
        bind_tcp(family, (address.host, address.port)).close()
    except OSError as error:
        raise ConfigError(
            f"{name}: {key} address {address.host_port}: {error.strerror}; stop what listens there or use another port"
        ) from error
