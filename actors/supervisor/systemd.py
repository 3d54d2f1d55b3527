"""Notify systemd of the service's state (`sd_notify`), for units with `Type=notify`.

A notification is a datagram to the socket in `NOTIFY_SOCKET`. Without the variable nothing is sent.
"""

import socket
from collections.abc import MutableMapping
from typing import Final

import structlog

from config.node import NodeConfig
from protocol.message import Message
from protocol.messages import gateway_raft, lifecycle

VARIABLE: Final = "NOTIFY_SOCKET"
READY: Final = "READY=1"
STOPPING: Final = "STOPPING=1"
READY_EVENT: Final = "ready to serve client requests"


class Notifier:
    """Sends notifications to systemd. It removes the variable from `environment`, so that child processes send none."""

    def __init__(self, environment: MutableMapping[str, str]) -> None:
        self._address = environment.pop(VARIABLE, "")

    def notify(self, *lines: str) -> bool:
        """Send `lines` in one notification; return False if systemd does not listen or the datagram cannot be sent."""
        if not self._address.startswith(("/", "@")):
            return False
        # A name that begins with @ is in Linux's abstract namespace.
        address = f"\0{self._address[1:]}" if self._address.startswith("@") else self._address
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as sender:
                sender.sendto("\n".join(lines).encode(), address)
        except OSError:
            return False
        return True


class ReadyNotifier:
    """Reports once, to the log and to systemd, that the node is ready."""

    def __init__(self, node: NodeConfig, systemd: Notifier) -> None:
        self._node = node
        self._systemd = systemd
        self._announced = False

    def on_message(self, message: Message) -> None:
        """Process a message of the supervisor. `LeadershipChanged` arrives once the gateway serves clients."""
        if isinstance(message, lifecycle.NodeStopped):
            self._systemd.notify(STOPPING)
        elif isinstance(message, gateway_raft.LeadershipChanged) and not self._announced:
            self._announced = True
            node = self._node
            structlog.get_logger().info(
                READY_EVENT,
                name=node.name,
                leader=f"{message.leader:x}",
                client_urls=[address.text for address in node.client_listeners],
                zmq=f"tcp://{node.zmq}" if node.zmq else "",
            )
            self._systemd.notify(READY, f"STATUS=serving as {node.name}")
