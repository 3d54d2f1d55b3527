"""The watchdog of one simulated node: it reports stalled actors to raft, and kills hung ones.

Does what `actors.supervisor.supervisor` does with an actor that ends no turn. The production watchdog decides whether
the actor is hung, from the processor time and process state that the kernel would report. Invariant: exactly the hung
actors are killed; otherwise the run fails.
"""

from collections.abc import Callable
from enum import Enum
from typing import Final, NamedTuple

from actors.runtime.actor import Source
from actors.supervisor.link import Progress
from actors.supervisor.watchdog import Activity
from actors.supervisor.watchdog import Watchdog as ProductionWatchdog
from protocol.codec import encode
from protocol.messages.lifecycle import ActorStalled
from testing.simulator.cluster.actor_process import Host, MailboxItem, Process
from testing.simulator.runs.failures import SimulationFailed

WATCHDOG_ELECTION_TIMEOUTS: Final = 5
"""Election timeouts without the end of a turn after which the watchdog decides about an actor."""
TIMEOUT_S: Final = 10.0
POLL_INTERVAL_S: Final = 0.5


class StallReason(Enum):
    """Why an actor ends no turn."""

    LONG_ENTRY = "it applies an entry that takes long, and reports progress"
    DISK = "it waits for a disk"
    NO_CPU = "other processes have its core"
    HUNG = "it has a core, waits for nothing and makes no progress"


class Stall(NamedTuple):
    """A time in which an actor ends no turn."""

    actor: str
    from_us: int
    until_us: int
    reason: StallReason
    process: Process


class _SimulatedWatchdog(ProductionWatchdog):
    """The production watchdog with simulated process statistics."""

    cpu_s = 0.0
    states = "R"

    def activity(self) -> Activity:
        """Return the simulated processor time and process states."""
        return Activity(self.cpu_s, self.states)


def is_hung(reason: StallReason) -> bool:
    """Return whether the production watchdog kills an actor that stalls for twice its time-out."""
    progress = Progress()
    watchdog = _SimulatedWatchdog(0, progress, TIMEOUT_S)
    watchdog.states = "D" if reason is StallReason.DISK else "R"
    for _ in range(int(2 * TIMEOUT_S / POLL_INTERVAL_S)):
        if reason is StallReason.LONG_ENTRY:
            progress.step()
        if reason in (StallReason.LONG_ENTRY, StallReason.HUNG):
            watchdog.cpu_s += POLL_INTERVAL_S
        if watchdog.look(POLL_INTERVAL_S):
            return True
    return False


class Watchdog:
    """Handles the stalled actors of one node."""

    def __init__(self, node: Host, kill: Callable[[Process], None]) -> None:
        self.stalls: list[Stall] = []
        """All stalls. One that was ended by the actor's death has its planned length."""
        self._node = node
        self._kill = kill
        self._election_timeout_us = node.world.config.raft.election_timeout_ms * 1000
        self._stalled: set[str] = set()
        """The stalled actors that were reported to raft."""

    def on_stall(self, process: Process, duration_us: int, reason: StallReason) -> None:
        """Handle an actor that ends no turn for `duration_us` from now on."""
        world = self._node.world
        self.stalls.append(Stall(process.name, world.now_us, world.now_us + duration_us, reason, process))
        if duration_us > self._election_timeout_us and reason is not StallReason.LONG_ENTRY and process.name != "raft":
            world.at(world.now_us + self._election_timeout_us, self._report_stall, process)
            world.at(world.now_us + duration_us, self._report_progress, process)
        if duration_us > WATCHDOG_ELECTION_TIMEOUTS * self._election_timeout_us:
            world.at(
                world.now_us + WATCHDOG_ELECTION_TIMEOUTS * self._election_timeout_us, self._decide, process, reason
            )

    def long_turn(self, process: Process, disk_us: int, slow_entries_us: int) -> None:
        """Handle a turn that includes long disk waits or slow entries."""
        if slow_entries_us:
            self.on_stall(process, disk_us + slow_entries_us, StallReason.LONG_ENTRY)
        else:
            self.on_stall(process, disk_us, StallReason.DISK)

    def any_stall_after(self, at_us: int) -> bool:
        """Return whether a stall lasted until after `at_us`."""
        return any(stall.until_us > at_us for stall in self.stalls)

    def check_stall_reason(self, actor: str) -> None:
        """Check a leadership transfer because of `actor`: it must have stalled, and not only for long entries."""
        if not any(stall.actor == actor and stall.reason is not StallReason.LONG_ENTRY for stall in self.stalls):
            text = f"{self._node.name} transfers leadership because of {actor}, which makes progress"
            raise SimulationFailed("leadership transfer has a cause", text)

    def gateway_started(self) -> None:
        """Report to raft that the new gateway is not stalled."""
        self._send_to_raft("gateway", stalled=False)

    def group_started(self) -> None:
        """Report a stalled gateway to the new raft actor."""
        gateway_stalled = "gateway" in self._stalled
        self._stalled.clear()
        if gateway_stalled:
            self._send_to_raft("gateway", stalled=True)

    def _report_stall(self, process: Process) -> None:
        if process.alive:
            self._send_to_raft(process.name, stalled=True)

    def _report_progress(self, process: Process) -> None:
        if process.alive and process.paused_until_us <= self._node.world.now_us:
            self._send_to_raft(process.name, stalled=False)

    def _decide(self, process: Process, reason: StallReason) -> None:
        node = self._node
        if not process.alive:
            return
        killed = is_hung(reason)
        if killed != (reason is StallReason.HUNG):
            verb = "killed" if killed else "left alone"
            raise SimulationFailed("watchdog kills only hung actors", f"{process!r} is {verb}, but {reason.value}")
        if not killed:
            return
        node.world.counts["killed_by_watchdog"] += 1
        self._kill(process)

    def _send_to_raft(self, actor: str, *, stalled: bool) -> None:
        if stalled == (actor in self._stalled):
            return
        self._stalled ^= {actor}
        raft = self._node.processes.get("raft")
        if raft is not None:
            raft.deliver(MailboxItem(Source("supervisor"), encode(ActorStalled(actor=actor, stalled=stalled))))
