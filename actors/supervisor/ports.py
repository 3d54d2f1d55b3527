"""Checks before a start that no other process listens on the addresses of a node.

A node that was killed can be restarted immediately: the start waits until the previous processes have freed the ports
and the lock of the data directory.
"""

import errno
import fcntl
import os
import socket
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from actors.links.sockets import bind_tcp
from actors.supervisor.data_dir import LOCK_FILE
from config.node import NodeConfig
from protocol.errors import ConfigError
from protocol.urls import Address

WAIT_S_MAX: Final = 3.0
"""After this time, the lock or the port belongs to another running process."""
POLL_INTERVAL_S: Final = 0.02


def check_ports(nodes: list[NodeConfig]) -> None:
    """Check that no other process listens on the nodes' addresses. Unix sockets are not checked.

    Raises:
        ConfigError: an address is in use; the message names the node, the key and the address.
    """
    for node in nodes:
        for key, addresses in node.listeners().items():
            for address in addresses:
                _check_port(node.name, key, address)
        for address in node.inherited_listeners:
            _check_port(node.name, "inherited", address, may_be_used=True)


def _check_port(name: str, key: str, address: Address, *, may_be_used: bool = False) -> None:
    if address.is_unix:
        return
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    try:
        bind_tcp(family, (address.host, address.port)).close()
    except OSError as error:
        if may_be_used and error.errno == errno.EADDRINUSE:
            return
        raise ConfigError(
            f"{name}: {key} address {address.host_port}: {error.strerror}; stop what listens there or use another port"
        ) from error


def is_locked(directory: Path) -> bool:
    try:
        lock = os.open(directory / LOCK_FILE, os.O_RDWR)
    except OSError:
        return False
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        return True
    finally:
        os.close(lock)
    return False


def wait_for_previous_process(directory: Path, check_ports: Callable[[], None], wait_s: float = WAIT_S_MAX) -> None:
    """Return when the lock and the ports are free, or when only the lock is still held after `wait_s`.

    `DataDirectory.open` reports a lock that is still held.

    Raises:
        ConfigError: from `check_ports`, if a port is not free in time.
    """
    give_up_at = time.monotonic() + wait_s
    while True:
        try:
            check_ports()
        except ConfigError:
            if time.monotonic() > give_up_at:
                raise
        else:
            if not is_locked(directory) or time.monotonic() > give_up_at:
                return
        time.sleep(POLL_INTERVAL_S)
