"""The gateways of a node: their starts and restarts, and the listening sockets that several of them share.

Invariant: the other actors know a gateway's incarnation before it starts.
"""

import contextlib
import os
import time

from actors.runtime.listening_sockets import remove_socket_file
from actors.supervisor.actor_processes import ActorProcess, ActorProcesses
from actors.supervisor.data_directory import DataDirectory
from actors.supervisor.restart_policy import RESTART_GROUP
from config.cluster_settings import ClusterConfig
from config.node_addresses_and_directories import NodeConfig
from protocol.gateway_numbers import GATEWAY_NAMES
from protocol.messages.actor_lifecycle import ActorStalled, ActorStarted
from protocol.types import Incarnation


class GatewayProcesses:
    """Starts the gateways of one node."""

    def __init__(self, config: ClusterConfig, children: ActorProcesses, directory: DataDirectory) -> None:
        self.names = GATEWAY_NAMES[: config.gateways]
        self.restart_at: dict[str, float] = {}
        """When each dead gateway starts again."""
        self._config = config
        self._children = children
        self._directory = directory
        self._reported_stalled: set[str] = set()
        """The dead gateways that raft knows as stalled."""
        self._never_ready = set(self.names)

    @property
    def running(self) -> list[ActorProcess]:
        """The gateways that run."""
        return [child for child in self._children.running.values() if child.role in self.names]

    def listen(self, node: NodeConfig) -> None:
        """Open the listening sockets if there are several gateways. A single gateway opens its own.

        Raises:
            StartRefused: an address is not available.
        """
        if len(self.names) == 1:
            return
        # As in a single gateway: the operator's umask decides who can connect to a socket file in the data directory.
        umask = os.umask(self._directory.umask)
        try:
            with contextlib.chdir(self._directory.path):
                self._children.listeners.open(node, self._config.limits, len(self.names))
        finally:
            os.umask(umask)

    def stop_listening(self) -> None:
        """Close the supervisor's listening sockets, so that clients are refused when the gateways close theirs."""
        self._children.listeners.close()
        for listener in self._children.listeners.listeners:
            with contextlib.suppress(OSError), contextlib.chdir(self._directory.path):
                remove_socket_file(listener.where)

    def start(self, name: str, group_incarnation: Incarnation) -> None:
        """Start a gateway; `group_incarnation` is that of raft, wal and applier."""
        self.restart_at.pop(name, None)
        incarnation = self._directory.next_incarnation()
        siblings = dict.fromkeys(RESTART_GROUP, group_incarnation)
        siblings.update((child.role, child.incarnation) for child in self.running)
        for role in siblings:
            self._children.send(role, ActorStarted(actor=name, incarnation=incarnation))
        if name in self._reported_stalled:
            self._reported_stalled.remove(name)
            self._children.send("raft", ActorStalled(actor=name, stalled=False))
        self._children.fork(name, incarnation, siblings, {})

    def on_group_started(self) -> None:
        """Tell a new raft process which gateways are stalled or do not run."""
        for name in sorted(self._reported_stalled):
            self._children.send("raft", ActorStalled(actor=name, stalled=True))

    def on_death(self, child: ActorProcess, wait_s: float, stalled_after_s: float) -> None:
        """Plan the restart of a gateway in `wait_s`; tell raft if that is longer than `stalled_after_s`."""
        self._children.listeners.set_serving(self.names.index(child.role), is_serving=False)
        self.restart_at[child.role] = time.monotonic() + wait_s
        if child.stalled or wait_s > stalled_after_s:
            self._reported_stalled.add(child.role)
            if not child.stalled:
                self._children.send("raft", ActorStalled(actor=child.role, stalled=True))

    def on_ready(self, name: str) -> bool:
        """Note that a gateway serves clients; return whether each has done so since the node's start."""
        self._never_ready.discard(name)
        return not self._never_ready
