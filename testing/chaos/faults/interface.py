"""A fault begins, describes itself in one line, and ends. After its end the cluster can recover.

A fault chooses its node with the random generator that it receives.
Invariant: `end` is valid whatever state the node is in, and leaves every node running or startable.
"""

import random
from collections.abc import Iterable
from typing import Protocol

from testing.launcher.cluster import Cluster


class Fault(Protocol):
    """One occurrence of a fault."""

    def begin(self, target: Cluster, rng: random.Random) -> str:
        """Inject the fault; return a description with the node's name."""
        ...

    def end(self, target: Cluster) -> None:
        """End the fault, and start the nodes that have stopped."""
        ...


def start_stopped_nodes(target: Cluster, names: Iterable[str]) -> None:
    """Start those of the nodes that do not run."""
    for name in names:
        if not target.running(name):
            target.launch(name)


def choose_node(target: Cluster, rng: random.Random) -> str:
    """Return a node; with a probability of one half it is the leader, if there is one."""
    leader = target.leader() if rng.random() < 0.5 else None
    return leader or rng.choice(target.names)
