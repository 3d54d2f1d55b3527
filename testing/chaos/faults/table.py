"""The table of all faults of chaos runs. A new fault needs a row here."""

from collections.abc import Callable
from functools import partial
from typing import Final

from testing.chaos.faults.interface import Fault
from testing.chaos.faults.machine import FSYNC_DELAYS_MS, ClockJump, DiskFault, FullFileSystem
from testing.chaos.faults.membership import ReplaceMember, ShrinkAndGrow
from testing.chaos.faults.network import (
    DELAY,
    LOSS,
    DegradedNetwork,
    Partition,
    bridge,
    halves,
    isolated_leader,
    one_way,
    ring,
)
from testing.chaos.faults.processes import BrokenTransfer, KillActor, KillNodes, KillOtherNode, PauseActor, PauseNodes

FAULTS: Final[dict[str, Callable[[], Fault]]] = {
    **{f"kill-{role}": partial(KillActor, role) for role in ("raft", "wal", "applier", "gateway")},
    **{f"pause-{role}": partial(PauseActor, role) for role in ("raft", "wal", "applier", "gateway")},
    "kill-node": KillNodes,
    "kill-other-node": KillOtherNode,
    "kill-all": lambda: KillNodes(all_nodes=True),
    "pause-node": PauseNodes,
    "pause-all": lambda: PauseNodes(all_nodes=True),
    "halves": lambda: Partition("halves", halves),
    "leader-alone": lambda: Partition("leader alone", isolated_leader),
    "one-way": lambda: Partition("one way", one_way),
    "ring": lambda: Partition("ring", ring),
    "bridge": lambda: Partition("bridge", bridge),
    "delay": lambda: DegradedNetwork(DELAY),
    "loss": lambda: DegradedNetwork(LOSS),
    "fsync-delay": lambda: DiskFault("fsync_delay_ms", FSYNC_DELAYS_MS),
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
