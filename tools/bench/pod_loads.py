"""The loads of `python -m tools.bench` on a store with pods: a steady trickle of updates, and bulk work."""

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from tools.bench.go_programs import Samples, percentile, run_load
from tools.bench.report import Figures
from tools.bench.target import Target, cpu_seconds, pss_bytes

PODS: Final = 20_000
LISTED_PODS: Final = 5_000
SMALL_KEYS: Final = 500_000
CHURNED_KEYS: Final = 125_000
LEASES: Final = 10_000
UPDATES_PER_S: Final = 300


@dataclass(frozen=True)
class PodLoads:
    """Each load returns the figures of one round, or raises `BenchFailed`."""

    scale: float
    """The factor for the numbers of pods and keys."""
    seconds: float
    """The duration of a round of updates."""
    real: bool
    """Whether the values are real pods. Otherwise they have 6 kB, half of which is random."""

    def with_pods(self) -> dict[str, Callable[[Target], Figures]]:
        """Return the loads after `put_pods` by name, in an order in which none removes what a later one needs."""
        return {
            "pods list": self._list,
            "pods snapshot": lambda target: {"snapshot save of the pods, ms": self._run("snapshot", target)["all"][0]},
            "pods catch-up": lambda target: {"a watch catches up, ms": self._run("catch up", target)["all"][0]},
            "pods update": self._update,
            "pods memory": lambda target: {"memory with the pods, MiB": pss_bytes(target.pids()) / 2**20},
            "pods beside lists": self._update_beside_lists,
            "pods beside defragmentation": self._update_beside_defragmentation,
        }

    def with_small_keys(self) -> dict[str, Callable[[Target], Figures]]:
        """Return the loads after `put_small_keys` by name."""
        return {
            "keys snapshot": lambda target: {
                "snapshot save of pods and small keys, ms": self._run("snapshot", target)["all"][0]
            },
            "keys memory": lambda target: {"memory with pods and small keys, MiB": pss_bytes(target.pids()) / 2**20},
            "keys hash": lambda target: {"HashKV of pods and small keys, ms": self._run("hash", target)["all"][0]},
            "keys restart": self._restart,
            "keys churn": self._churn,
        }

    def put_pods(self, target: Target) -> None:
        self._run("put pods", target)

    def put_small_keys(self, target: Target) -> None:
        self._run("put small keys", target, requests=self._scaled(SMALL_KEYS))

    def _scaled(self, count: int) -> int:
        return max(int(count * self.scale), 1)

    def _run(self, load: str, target: Target, **options: float) -> Samples:
        return run_load(load, target.load_urls(), **{"pods": self._scaled(PODS), "synthetic": not self.real, **options})

    def _updates(self, target: Target, **beside: float) -> list[float]:
        return self._run("update pods", target, rate=UPDATES_PER_S, seconds=self.seconds, **beside)["update"]

    def _list(self, target: Target) -> Figures:
        took = self._run("list pods", target)
        return {"list the pods in pages of 500, ms": took["pods"][0], "list their keys only, ms": took["keys"][0]}

    def _update(self, target: Target) -> Figures:
        before = cpu_seconds(target.pids())
        updates = self._updates(target)
        return {
            f"{UPDATES_PER_S} updates of pods a second with watches: p50, ms": percentile(updates, 50),
            "the same: p99, ms": percentile(updates, 99),
            "the same: CPU for each, ms": (cpu_seconds(target.pids()) - before) / len(updates) * 1000,
        }

    def _update_beside_lists(self, target: Target) -> Figures:
        pods = self._scaled(LISTED_PODS)
        p99_ms = percentile(self._updates(target, listed=pods), 99)
        return {f"updates beside a list of {pods:,} pods each second: p99, ms": p99_ms}

    def _update_beside_defragmentation(self, target: Target) -> Figures:
        self._run("put pods", target, pods=self._scaled(LISTED_PODS))  # so that each round has a history to remove
        # Watches that are a moment behind must not lose their revisions.
        p99_ms = percentile(self._updates(target, defragment=True, history=UPDATES_PER_S), 99)
        return {"updates beside compaction and defragmentation: p99, ms": p99_ms}

    def _churn(self, target: Target) -> Figures:
        keys, leases = self._scaled(CHURNED_KEYS), self._scaled(LEASES)
        took = self._run("churn", target, requests=keys, leases=leases)
        return {
            f"load {keys:,} more small keys by txns, ms": took["load"][0],
            "delete them, ms": took["delete"][0],
            f"then grant {leases:,} leases with a key each, ms": took["leases"][0],
        }

    def _restart(self, target: Target) -> Figures:
        target.cluster.kill_everything()
        began = time.monotonic()
        target.start()
        target.revision()
        took_s = time.monotonic() - began
        self._run("list pods", target)  # fails unless all are there
        return {"restart of all members after kill -9, s": took_s}
