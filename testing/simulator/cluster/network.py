"""The simulated network: when each frame between nodes arrives, whether it is lost or duplicated, and local delays.

Each directed link between nodes is separate for control and bulk frames. Messages between the actors of a node are only
delayed. Invariant: `PeerNetwork` has its own random source, so that other changes of a run do not change its decisions.
"""

import random
from collections import Counter
from dataclasses import dataclass, field
from typing import Final

INFLIGHT_FRAMES_MAX: Final = 256
"""Maximum number of frames on a directed link, as with a send high-water mark. More are dropped and counted."""
DELAY_US_MEANS: Final = (100, 300, 2000, 20_000)
"""A seed chooses the mean delay between nodes from these."""
LOCAL_DELAY_US_MAX: Final = 80
"""Maximum delay between two actors of a node, in addition to the minimum of 20 us."""
HELD_UP_US_MAX: Final = 10_000
"""Maximum extra delay of a local message, if the actor loses the processor while it sends."""


@dataclass(frozen=True)
class NetworkFaults:
    """The network faults of one run. Probabilities are per frame."""

    delay_us_min: int = 50
    delay_us_mean: int = 200
    loss: float = 0.0
    duplicate: float = 0.0
    late: float = 0.0
    """Probability that a frame is delayed by up to `late_us_max`."""
    late_us_max: int = 0
    reorder: bool = False
    """Whether frames of one link may overtake each other. A real link reorders only over a reconnect."""


NO_NETWORK_FAULTS: Final = NetworkFaults()
"""The properties of every link after the faults have ended."""


@dataclass
class _Link:
    """One directed link for control or bulk frames."""

    busy_until_us: int = 0
    inflight: list[int] = field(default_factory=list)


class PeerNetwork:
    """Decides when and how often each frame arrives."""

    def __init__(self, rng: random.Random, faults: NetworkFaults) -> None:
        self.faults = faults
        self.counts: Counter[str] = Counter()
        self._rng = rng
        self._links: dict[tuple[int, int, bool], _Link] = {}
        self._cuts: Counter[tuple[int, int, bool]] = Counter()

    def cut(self, sender: int, receiver: int, *, bulk: bool) -> None:
        """Lose all frames on this directed link until the matching `repair`. Cuts nest."""
        self._cuts[sender, receiver, bulk] += 1

    def repair(self, sender: int, receiver: int, *, bulk: bool) -> None:
        """Undo one `cut`."""
        assert self._cuts[sender, receiver, bulk] > 0, f"link {sender}->{receiver} is not cut"
        self._cuts[sender, receiver, bulk] -= 1

    def heal(self) -> None:
        """Undo all cuts and end all faults."""
        self._cuts.clear()
        self.faults = NO_NETWORK_FAULTS

    def arrivals(self, now_us: int, sender: int, receiver: int, *, bulk: bool) -> list[int]:
        """Return the times at which a frame sent now arrives: none if it is lost, two if it is duplicated."""
        rng, faults = self._rng, self.faults
        link = self._links.get((sender, receiver, bulk))
        if link is None:
            link = self._links[sender, receiver, bulk] = _Link()
        if self._cuts[sender, receiver, bulk]:
            self.counts["frame_cut"] += 1
            return []
        if faults.loss and rng.random() < faults.loss:
            self.counts["fault_loss"] += 1
            return []
        link.inflight = [at for at in link.inflight if at > now_us]
        if len(link.inflight) >= INFLIGHT_FRAMES_MAX:
            self.counts["frame_overfull"] += 1
            return []
        arrivals = [self._arrival(now_us, link)]
        if faults.duplicate and rng.random() < faults.duplicate:
            self.counts["fault_duplicate"] += 1
            arrivals.append(self._arrival(now_us, link))
        link.inflight += arrivals
        return arrivals

    def _arrival(self, now_us: int, link: _Link) -> int:
        rng, faults = self._rng, self.faults
        at = now_us + faults.delay_us_min + int(rng.expovariate(1.0) * faults.delay_us_mean)
        if faults.late and rng.random() < faults.late:
            self.counts["fault_late"] += 1
            at += rng.randrange(1, faults.late_us_max + 1)
        if at >= link.busy_until_us:
            link.busy_until_us = at
        elif faults.reorder:
            self.counts["fault_reorder"] += 1
        else:
            at = link.busy_until_us
        return at


def local_delay_us(rng: random.Random) -> int:
    """Return the delay of a message between two actors of a node."""
    return 20 + int(rng.random() * LOCAL_DELAY_US_MAX)


def held_up_us(rng: random.Random) -> int:
    """Return the extra delay of a local message under the fault `held_up`."""
    return rng.randrange(HELD_UP_US_MAX)
