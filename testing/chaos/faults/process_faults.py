"""Faults that kill or pause actors and nodes, also during a snapshot transfer."""

import random
import signal
import time
from collections.abc import Iterable
from typing import Final

import psutil

from testing.chaos.cluster.actd_and_etcd_clusters import Target
from testing.chaos.faults.fault_interface import choose_node, start_stopped_nodes

TRANSFER_WAIT_S: Final = 4.0
"""Time to wait for a snapshot transfer to begin."""


class KillActor:
    """SIGKILL one actor; the supervisor restarts it and the actors that depend on it."""

    def __init__(self, role: str) -> None:
        self._role = role
        self._node = ""

    def begin(self, target: Target, rng: random.Random) -> str:
        """Kill the actor."""
        self._node = choose_node(target, rng)
        hit = target.signal(self._node, self._role, signal.SIGKILL)
        return f"kill -9 {self._node} {self._role}" + ("" if hit else ", which does not run")

    def end(self, target: Target) -> None:
        """Start the node again if it ended with the actor."""
        start_stopped_nodes(target, [self._node])


class PauseActor:
    """SIGSTOP one actor, SIGCONT it later; the supervisor kills it first if the pause exceeds its timeout."""

    def __init__(self, role: str) -> None:
        self._role = role
        self._node = ""
        self._process: psutil.Process | None = None

    def begin(self, target: Target, rng: random.Random) -> str:
        """Stop the actor."""
        self._node = choose_node(target, rng)
        self._process = target.processes(self._node).get(self._role)
        _send([self._process], signal.SIGSTOP)
        return f"SIGSTOP {self._node} {self._role}"

    def end(self, target: Target) -> None:
        """Continue the actor."""
        _send([self._process], signal.SIGCONT)
        start_stopped_nodes(target, [self._node])


class KillNodes:
    """SIGKILL one node or all nodes."""

    def __init__(self, *, all_nodes: bool = False) -> None:
        self._all_nodes = all_nodes
        self._nodes: list[str] = []

    def begin(self, target: Target, rng: random.Random) -> str:
        """Kill the nodes."""
        self._nodes = list(target.names) if self._all_nodes else [choose_node(target, rng)]
        for name in self._nodes:
            target.kill(name)
        return f"kill -9 {' '.join(self._nodes)}"

    def end(self, target: Target) -> None:
        """Start the nodes again."""
        start_stopped_nodes(target, self._nodes)


class PauseNodes:
    """SIGSTOP every process of one node or of all nodes, SIGCONT them later."""

    def __init__(self, *, all_nodes: bool = False) -> None:
        self._all_nodes = all_nodes
        self._nodes: list[str] = []
        self._processes: list[psutil.Process] = []

    def begin(self, target: Target, rng: random.Random) -> str:
        """Stop the processes."""
        self._nodes = list(target.names) if self._all_nodes else [choose_node(target, rng)]
        self._processes = [process for name in self._nodes for process in target.processes(name).values()]
        _send(self._processes, signal.SIGSTOP)
        return f"SIGSTOP {' '.join(self._nodes)}"

    def end(self, target: Target) -> None:
        """Continue the processes, children first: the supervisor must not find its actors stopped."""
        _send(reversed(self._processes), signal.SIGCONT)
        start_stopped_nodes(target, self._nodes)


def _send(processes: Iterable[psutil.Process | None], number: int) -> None:
    for process in processes:
        try:
            if process is not None:
                process.send_signal(number)
        except psutil.NoSuchProcess:
            continue


class BrokenTransfer:
    """A follower is down until the leader has truncated the log, and is killed again while it receives a snapshot."""

    def __init__(self) -> None:
        self._node = ""
        self._kill_receiver = False

    def begin(self, target: Target, rng: random.Random) -> str:
        """Kill the follower."""
        leader = target.leader()
        self._node = rng.choice([name for name in target.names if name != leader])
        self._kill_receiver = rng.random() < 0.5
        target.kill(self._node)
        return f"kill -9 {self._node}, and again when it is sent a snapshot"

    def end(self, target: Target) -> None:
        """Start the follower, wait for the transfer, kill the receiver or the whole node, and start it again."""
        start_stopped_nodes(target, [self._node])
        until = time.monotonic() + TRANSFER_WAIT_S
        while time.monotonic() < until:
            if "snapshot_receiver" in target.processes(self._node):
                if self._kill_receiver:
                    target.signal(self._node, "snapshot_receiver", signal.SIGKILL)
                else:
                    target.kill(self._node)
                break
            time.sleep(0.02)
        start_stopped_nodes(target, [self._node])
