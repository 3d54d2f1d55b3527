"""Faults of the links between nodes: partitions of several shapes, delay and loss."""

import random
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from testing.launcher.cluster import Cluster

CutLinks = list[tuple[str, str]]
"""Directed links that carry nothing: source, target."""
DELAY: Final = {"delay_ms": 100.0, "jitter_ms": 200.0}
LOSS: Final = {"loss": 0.2, "jitter_ms": 20.0}
"""The changes of the faults `delay` and `loss`, before `DegradedNetwork` applies its random factor."""


class Partition:
    """Cut or stall the directed links that `shape` returns."""

    def __init__(self, name: str, shape: Callable[[Cluster, random.Random], CutLinks]) -> None:
        self._name = name
        self._shape = shape
        self._cuts: CutLinks = []

    def begin(self, target: Cluster, rng: random.Random) -> str:
        """Cut or stall the links; a stalled connection delivers its bytes when the link opens."""
        self._cuts = self._shape(target, rng)
        mode = rng.choice(("cut", "stall"))
        target.network.shape(self._cuts, mode=mode)
        return f"{self._name}: {mode} {' '.join(f'{a}>{b}' for a, b in self._cuts)}"

    def end(self, target: Cluster) -> None:
        """Open the links."""
        target.network.shape(self._cuts, mode="open")


def _between(left: Iterable[str], right: Iterable[str]) -> CutLinks:
    return [cut for a in left for b in right for cut in ((a, b), (b, a))]


def halves(target: Cluster, rng: random.Random) -> CutLinks:
    """Return the links between two random halves of the nodes; the larger half has a quorum."""
    names = rng.sample(target.names, len(target.names))
    size = len(names) // 2
    return _between(names[:size], names[size:])


def isolated_leader(target: Cluster, rng: random.Random) -> CutLinks:
    """Return the links between the leader and all other nodes."""
    victim = target.leader() or rng.choice(target.names)
    return _between([victim], [name for name in target.names if name != victim])


def one_way(target: Cluster, rng: random.Random) -> CutLinks:
    """Return the links to the leader, or the links from it."""
    victim = target.leader() or rng.choice(target.names)
    others = [name for name in target.names if name != victim]
    return [(name, victim) for name in others] if rng.random() < 0.5 else [(victim, name) for name in others]


def ring(target: Cluster, rng: random.Random) -> CutLinks:
    """Return the links that are not part of a ring; in a ring of three, each node receives from one neighbour only."""
    names = rng.sample(target.names, len(target.names))
    count = len(names)
    links = {(names[at], names[(at + 1) % count]) for at in range(count)}
    if count > 3:
        links |= {(b, a) for a, b in links}
    return [(a, b) for a in names for b in names if a != b and (a, b) not in links]


def bridge(target: Cluster, rng: random.Random) -> CutLinks:
    """Return the links between two groups that have only one node in common."""
    names = rng.sample(target.names, len(target.names))
    size = len(names) // 2
    return _between(names[:size], names[size + 1 :])


class DegradedNetwork:
    """Add delay, jitter or loss to all links."""

    def __init__(self, changes: Mapping[str, float]) -> None:
        self._changes = changes

    def begin(self, target: Cluster, rng: random.Random) -> str:
        """Apply the changes, multiplied by a random factor."""
        factor = rng.choice((0.5, 1.0, 2.0))
        changes = {
            name: min(0.9, value * factor) if name == "loss" else value * factor
            for name, value in self._changes.items()
        }
        target.network.shape(None, **changes)
        return "network " + " ".join(f"{name}={value:g}" for name, value in changes.items())

    def end(self, target: Cluster) -> None:
        """Remove the changes."""
        plain = dict.fromkeys(self._changes, 0.0)
        target.network.shape(None, **plain)
