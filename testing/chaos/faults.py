"""The faults: each one begins, describes itself in one line, and ends. After its end the cluster can recover.

A fault chooses its node with the random generator that it receives.
Invariant: `end` is valid whatever state the node is in, and leaves every node running or startable.
"""

import contextlib
import random
import signal
import time
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Final, Protocol

import psutil

from testing.chaos.cluster.targets import Target
from testing.chaos.member_changes import ReplaceMember, ShrinkAndGrow

FILLER: Final = "filler"
TRANSFER_WAIT_S: Final = 4.0
"""Time to wait for a snapshot transfer to begin."""


class Fault(Protocol):
    """One occurrence of a fault."""

    def begin(self, target: Target, rng: random.Random) -> str:
        """Inject the fault; return a description with the node's name."""
        ...

    def end(self, target: Target) -> None:
        """End the fault, and start the nodes that have stopped."""
        ...


def start_stopped_nodes(target: Target, names: Iterable[str]) -> None:
    """Start those of the nodes that do not run."""
    for name in names:
        if not target.running(name):
            target.launch(name)


def choose_node(target: Target, rng: random.Random) -> str:
    """Return a node; with a probability of one half it is the leader, if there is one."""
    leader = target.leader() if rng.random() < 0.5 else None
    return leader or rng.choice(target.names)


def _choose_process(target: Target, node: str, role: str, rng: random.Random) -> str:
    """Return the name of a node's actor with this role; a node can have several gateways."""
    names = sorted(name for name in target.processes(node) if name.rstrip("0123456789") == role)
    return rng.choice(names) if names else role


class KillActor:
    """SIGKILL one actor; the supervisor restarts it and the actors that depend on it."""

    def __init__(self, role: str) -> None:
        self._role = role
        self._node = ""

    def begin(self, target: Target, rng: random.Random) -> str:
        """Kill the actor."""
        self._node = choose_node(target, rng)
        name = _choose_process(target, self._node, self._role, rng)
        hit = target.signal(self._node, name, signal.SIGKILL)
        return f"kill -9 {self._node} {name}" + ("" if hit else ", which does not run")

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
        name = _choose_process(target, self._node, self._role, rng)
        self._process = target.processes(self._node).get(name)
        _send([self._process], signal.SIGSTOP)
        return f"SIGSTOP {self._node} {name}"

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


CutLinks = list[tuple[str, str]]
"""Directed links that carry nothing: source, target."""


class Partition:
    """Cut or stall the directed links that `shape` returns."""

    def __init__(self, name: str, shape: Callable[[Target, random.Random], CutLinks]) -> None:
        self._name = name
        self._shape = shape
        self._cuts: CutLinks = []

    def begin(self, target: Target, rng: random.Random) -> str:
        """Cut or stall the links; a stalled connection delivers its bytes when the link opens."""
        self._cuts = self._shape(target, rng)
        mode = rng.choice(("cut", "stall"))
        target.shape((a, b, {"mode": mode}) for a, b in self._cuts)
        return f"{self._name}: {mode} {' '.join(f'{a}>{b}' for a, b in self._cuts)}"

    def end(self, target: Target) -> None:
        """Open the links."""
        target.shape((a, b, {"mode": "open"}) for a, b in self._cuts)


def _between(left: Iterable[str], right: Iterable[str]) -> CutLinks:
    return [cut for a in left for b in right for cut in ((a, b), (b, a))]


def halves(target: Target, rng: random.Random) -> CutLinks:
    """Return the links between two random halves of the nodes; the larger half has a quorum."""
    names = rng.sample(target.names, len(target.names))
    size = len(names) // 2
    return _between(names[:size], names[size:])


def isolated_leader(target: Target, rng: random.Random) -> CutLinks:
    """Return the links between the leader and all other nodes."""
    victim = target.leader() or rng.choice(target.names)
    return _between([victim], [name for name in target.names if name != victim])


def one_way(target: Target, rng: random.Random) -> CutLinks:
    """Return the links to the leader, or the links from it."""
    victim = target.leader() or rng.choice(target.names)
    others = [name for name in target.names if name != victim]
    return [(name, victim) for name in others] if rng.random() < 0.5 else [(victim, name) for name in others]


def ring(target: Target, rng: random.Random) -> CutLinks:
    """Return the links that are not part of a ring; in a ring of three, each node receives from one neighbour only."""
    names = rng.sample(target.names, len(target.names))
    count = len(names)
    links = {(names[at], names[(at + 1) % count]) for at in range(count)}
    if count > 3:
        links |= {(b, a) for a, b in links}
    return [(a, b) for a in names for b in names if a != b and (a, b) not in links]


def bridge(target: Target, rng: random.Random) -> CutLinks:
    """Return the links between two groups that have only one node in common."""
    names = rng.sample(target.names, len(target.names))
    size = len(names) // 2
    return _between(names[:size], names[size + 1 :])


class DegradedNetwork:
    """Add delay, jitter or loss to all links."""

    def __init__(self, changes: Mapping[str, float]) -> None:
        self._changes = changes

    def begin(self, target: Target, rng: random.Random) -> str:
        """Apply the changes, multiplied by a random factor."""
        factor = rng.choice((0.5, 1.0, 2.0))
        changes = {
            name: min(0.9, value * factor) if name == "loss" else value * factor
            for name, value in self._changes.items()
        }
        target.shape((a, b, changes) for a in target.names for b in target.names if a != b)
        return "network " + " ".join(f"{name}={value:g}" for name, value in changes.items())

    def end(self, target: Target) -> None:
        """Remove the changes."""
        plain = dict.fromkeys(self._changes, 0.0)
        target.shape((a, b, plain) for a in target.names for b in target.names if a != b)


class DiskFault:
    """One node's disk is slow, full or failing; `end` starts the node again if it stopped."""

    def __init__(self, switch: str, values: tuple[int, ...]) -> None:
        self._switch = switch
        self._values = values
        self._node = ""

    def begin(self, target: Target, rng: random.Random) -> str:
        """Set the switch."""
        self._node = choose_node(target, rng)
        value = rng.choice(self._values)
        switches = target.switches(self._node)
        assert switches is not None, "plans for targets without switches exclude this fault"
        switches.set(self._switch, value)
        return f"{self._switch}={value} on {self._node}"

    def end(self, target: Target) -> None:
        """Reset the switch."""
        switches = target.switches(self._node)
        assert switches is not None, "`begin` has found the switches"
        switches.set(self._switch, 0)
        start_stopped_nodes(target, [self._node])


class FullFileSystem:
    """Fill one node's file system to the last byte, for RocksDB too, and empty it again."""

    def __init__(self) -> None:
        self._node = ""

    def begin(self, target: Target, rng: random.Random) -> str:
        """Fill the file system."""
        self._node = choose_node(target, rng)
        filler = target.data_dir(self._node) / FILLER
        with filler.open("wb", buffering=0) as file:
            for size in (1 << 20, 4096):
                with contextlib.suppress(OSError):
                    while file.write(bytes(size)) == size:
                        pass
            written = file.tell()
        return f"file system of {self._node} filled with {written >> 20} MiB"

    def end(self, target: Target) -> None:
        """Free the space; start the node if it stopped."""
        (target.data_dir(self._node) / FILLER).unlink(missing_ok=True)
        start_stopped_nodes(target, [self._node])


class ClockJump:
    """One node's clock jumps ahead, or back, which stops it for that time; the offset remains."""

    def __init__(self) -> None:
        self.lease_time_lost_ms = 0
        """How much earlier leases are allowed to end; 0 if the node is no leader: leases use the leader's clock."""

    def begin(self, target: Target, rng: random.Random) -> str:
        """Change the clock's offset."""
        node = choose_node(target, rng)
        leaders = {target.leader()}
        switches = target.switches(node)
        assert switches is not None, "scenarios for targets without switches have none of these"
        by_ms = rng.choice((-4000, -1000, 500, 2000, 10_000, 60_000))
        switches.set("clock_ahead_ms", switches.get("clock_ahead_ms") + by_ms)
        leaders.add(target.leader())
        if leaders & {node, None}:  # None: no node reports to lead, so this one may
            self.lease_time_lost_ms = max(0, by_ms)
        return f"clock of {node} jumps by {by_ms} ms"

    def end(self, target: Target) -> None:
        """Do nothing: the offset remains."""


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


FAULTS: Final[dict[str, Callable[[], Fault]]] = {
    **{f"kill-{role}": partial(KillActor, role) for role in ("raft", "wal", "applier", "gateway")},
    **{f"pause-{role}": partial(PauseActor, role) for role in ("raft", "wal", "applier", "gateway")},
    "kill-node": KillNodes,
    "kill-all": lambda: KillNodes(all_nodes=True),
    "pause-node": PauseNodes,
    "pause-all": lambda: PauseNodes(all_nodes=True),
    "halves": lambda: Partition("halves", halves),
    "leader-alone": lambda: Partition("leader alone", isolated_leader),
    "one-way": lambda: Partition("one way", one_way),
    "ring": lambda: Partition("ring", ring),
    "bridge": lambda: Partition("bridge", bridge),
    "delay": lambda: DegradedNetwork({"delay_ms": 100.0, "jitter_ms": 200.0}),
    "loss": lambda: DegradedNetwork({"loss": 0.2, "jitter_ms": 20.0}),
    "fsync-delay": lambda: DiskFault("fsync_delay_ms", (20, 200, 1000)),
    "fsync-error": lambda: DiskFault("fsync_fails", (1,)),
    "disk-full": lambda: DiskFault("disk_full", (1,)),
    "file-system-full": FullFileSystem,
    "clock-jump": ClockJump,
    "broken-transfer": BrokenTransfer,
    "shrink-and-grow": ShrinkAndGrow,
    "replace-voter": lambda: ReplaceMember(learner=False),
    "replace-learner": lambda: ReplaceMember(learner=True),
    "add-voter-first": lambda: ReplaceMember(learner=False, add_first=True),
    "add-learner-first": lambda: ReplaceMember(learner=True, add_first=True),
}
"""Every fault by its name."""
CHANGE_MEMBERS: Final = ("shrink-and-grow", "replace-voter", "replace-learner", "add-voter-first", "add-learner-first")
"""Faults that change the members; they run alone, because the cluster has fewer voters meanwhile."""
ACTD_ONLY: Final = frozenset(
    {name for name in FAULTS if name.startswith(("kill-", "pause-")) and not name.endswith(("-node", "-all"))}
    | {"loss", "fsync-delay", "fsync-error", "disk-full", "clock-jump", "broken-transfer", *CHANGE_MEMBERS}
)
"""Faults that need actd's actors, its peer protocol, or the fault switches."""
