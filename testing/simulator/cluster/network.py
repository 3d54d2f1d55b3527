"""The simulated network: when each frame between nodes arrives, whether it is lost or duplicated, and local delays.

Each directed link between nodes is separate for control and bulk frames. Messages between the actors of a node are only
delayed. Invariant: `PeerNetwork` has its own random source, so that other changes of a run do not change its decisions.
"""

import random
from collections import Counter
from dataclasses import dataclass, field
from typing import Final

from actors.links.peers import BULK_QUEUE_MESSAGES_MAX, PEER_QUEUE_MESSAGES_MAX
from actors.links.push import QUEUE_S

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
    bandwidth: int | None = None
    """Bytes per second from one machine to another, for control and bulk frames together; None: no limit."""
    distance: int = 0
    """Microseconds that every frame takes in addition: half of a long round trip."""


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
        self._transmitting_until_us: dict[tuple[int, int], int] = {}
        self.sent_bytes: Counter[tuple[int, int]] = Counter()
        """By sender and receiver: the bytes of all frames that were put on the wire."""

    def cut(self, sender: int, receiver: int, *, bulk: bool) -> None:
        """Lose all frames on this directed link until the matching `repair`. Cuts nest."""
        self._cuts[sender, receiver, bulk] += 1

    def repair(self, sender: int, receiver: int, *, bulk: bool) -> None:
        """Undo one `cut`."""
        assert self._cuts[sender, receiver, bulk] > 0, f"link {sender}->{receiver} is not cut"
        self._cuts[sender, receiver, bulk] -= 1

    def connects(self, one: int, other: int) -> bool:
        """Return whether no link between two machines is cut."""
        return not any(self._cuts[a, b, bulk] for a, b in ((one, other), (other, one)) for bulk in (False, True))

    def heal(self) -> None:
        """Undo all cuts and end all faults."""
        self._cuts.clear()
        self._transmitting_until_us.clear()
        self.faults = NO_NETWORK_FAULTS

    def empty_at_us(self) -> int:
        """Return when the last frame that was sent so far arrives."""
        return max((link.busy_until_us for link in self._links.values()), default=0)

    def arrivals(self, now_us: int, sender: int, receiver: int, *, bulk: bool, size_bytes: int = 0) -> list[int]:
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
        if len(link.inflight) >= (BULK_QUEUE_MESSAGES_MAX if bulk else PEER_QUEUE_MESSAGES_MAX):
            self.counts["frame_overfull"] += 1
            return []
        self.sent_bytes[sender, receiver] += size_bytes
        sent_us = self._transmit(now_us, (sender, receiver), size_bytes, bulk=bulk)
        arrivals = [self._arrival(sent_us, link)]
        if faults.duplicate and rng.random() < faults.duplicate:
            self.counts["fault_duplicate"] += 1
            arrivals.append(self._arrival(sent_us, link))
        link.inflight += arrivals
        return arrivals

    def _transmit(self, now_us: int, wire: tuple[int, int], size_bytes: int, *, bulk: bool) -> int:
        """Return when the last byte of a frame has left. Control frames pass bulk frames, as `SendWindow` lets them."""
        bandwidth = self.faults.bandwidth
        if bandwidth is None:
            return now_us
        self.counts["fault_bandwidth"] += 1
        takes_us = size_bytes * 1_000_000 // bandwidth
        until_us = self._transmitting_until_us[wire] = max(now_us, self._transmitting_until_us.get(wire, 0)) + takes_us
        return until_us if bulk else min(until_us, now_us + int(QUEUE_S * 1_000_000) + takes_us)

    def _arrival(self, sent_us: int, link: _Link) -> int:
        rng, faults = self._rng, self.faults
        if faults.distance:
            self.counts["fault_distance"] += 1
        at = sent_us + faults.distance + faults.delay_us_min + int(rng.expovariate(1.0) * faults.delay_us_mean)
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
