"""Faults that kill or pause actors and nodes, also during a snapshot transfer."""

import random
import signal
import time
from typing import Final

import psutil

from testing.chaos.faults.interface import choose_node, start_stopped_nodes
from testing.launcher.cluster import Cluster
from testing.launcher.process import send_signal

TRANSFER_WAIT_S: Final = 4.0
"""Time to wait for a snapshot transfer to begin."""


def _signal(target: Cluster, node: str, role: str, number: signal.Signals) -> list[psutil.Process]:
    """Send a signal to one process of a node; return this process, or nothing if it does not run."""
    found = [process for each, process in target.processes_of(node).items() if each == role]
    send_signal(found, number)
    return found


class KillActor:
    """SIGKILL one actor; the supervisor restarts it and the actors that depend on it."""

    def __init__(self, role: str) -> None:
        self._role = role
        self._node = ""

    def begin(self, target: Cluster, rng: random.Random) -> str:
        """Kill the actor."""
        self._node = choose_node(target, rng)
        hit = _signal(target, self._node, self._role, signal.SIGKILL)
        return f"kill -9 {self._node} {self._role}" + ("" if hit else ", which does not run")

    def end(self, target: Cluster) -> None:
        """Start the node again if it ended with the actor."""
        start_stopped_nodes(target, [self._node])


class PauseActor:
    """SIGSTOP one actor, SIGCONT it later; the supervisor kills it first if the pause exceeds its timeout."""

    def __init__(self, role: str) -> None:
        self._role = role
        self._node = ""
        self._paused: list[psutil.Process] = []

    def begin(self, target: Cluster, rng: random.Random) -> str:
        """Stop the actor."""
        self._node = choose_node(target, rng)
        self._paused = _signal(target, self._node, self._role, signal.SIGSTOP)
        return f"SIGSTOP {self._node} {self._role}"

    def end(self, target: Cluster) -> None:
        """Continue the actor."""
        send_signal(self._paused, signal.SIGCONT)
        start_stopped_nodes(target, [self._node])


class KillNodes:
    """SIGKILL one node or all nodes."""

    def __init__(self, *, all_nodes: bool = False) -> None:
        self._all_nodes = all_nodes
        self._nodes: list[str] = []

    def begin(self, target: Cluster, rng: random.Random) -> str:
        """Kill the nodes."""
        self._nodes = list(target.names) if self._all_nodes else [choose_node(target, rng)]
        for name in self._nodes:
            target.kill_node(name)
        return f"kill -9 {' '.join(self._nodes)}"

    def end(self, target: Cluster) -> None:
        """Start the nodes again."""
        start_stopped_nodes(target, self._nodes)


class KillOtherNode(KillNodes):
    """SIGKILL any node but the first, whose processes are measured over the whole run."""

    def begin(self, target: Cluster, rng: random.Random) -> str:
        """Kill the node."""
        self._nodes = [rng.choice(target.names[1:])]
        target.kill_node(self._nodes[0])
        return f"kill -9 {self._nodes[0]}"


class PauseNodes:
    """SIGSTOP every process of one node or of all nodes, SIGCONT them later."""

    def __init__(self, *, all_nodes: bool = False) -> None:
        self._all_nodes = all_nodes
        self._nodes: list[str] = []

    def begin(self, target: Cluster, rng: random.Random) -> str:
        """Stop the processes."""
        self._nodes = list(target.names) if self._all_nodes else [choose_node(target, rng)]
        for name in self._nodes:
            target.launcher_of(name).pause()
        return f"SIGSTOP {' '.join(self._nodes)}"

    def end(self, target: Cluster) -> None:
        """Continue the processes."""
        for name in self._nodes:
            target.launcher_of(name).resume()
        start_stopped_nodes(target, self._nodes)


class BrokenTransfer:
    """A follower is down until the leader has truncated the log, and is killed again while it receives a snapshot."""

    def __init__(self) -> None:
        self._node = ""
        self._kill_receiver = False

    def begin(self, target: Cluster, rng: random.Random) -> str:
        """Kill the follower."""
        leader = target.leader()
        self._node = rng.choice([name for name in target.names if name != leader])
        self._kill_receiver = rng.random() < 0.5
        target.kill_node(self._node)
        return f"kill -9 {self._node}, and again when it is sent a snapshot"

    def end(self, target: Cluster) -> None:
        """Start the follower, wait for the transfer, kill the receiver or the whole node, and start it again."""
        start_stopped_nodes(target, [self._node])
        until = time.monotonic() + TRANSFER_WAIT_S
        while time.monotonic() < until:
            if "snapshot_receiver" in target.processes_of(self._node):
                if self._kill_receiver:
                    _signal(target, self._node, "snapshot_receiver", signal.SIGKILL)
                else:
                    target.kill_node(self._node)
                break
            time.sleep(0.02)
        start_stopped_nodes(target, [self._node])
