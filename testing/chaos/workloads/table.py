"""The table of all workloads of chaos runs. A new workload needs a row here."""

from collections.abc import Callable
from typing import Final

from testing.chaos.workloads.bank import BankWorkload
from testing.chaos.workloads.bursts import BurstsWorkload
from testing.chaos.workloads.interface import Workload
from testing.chaos.workloads.kubernetes_objects import ObjectsWorkload
from testing.chaos.workloads.leases import LeaseWorkload
from testing.chaos.workloads.list_append import AppendWorkload
from testing.chaos.workloads.paged_listings import PagesWorkload
from testing.chaos.workloads.register import RegisterWorkload
from testing.chaos.workloads.ring import RingWorkload
from testing.chaos.workloads.set_of_elements import SetWorkload
from testing.chaos.workloads.shared_keys import SharedKeysWorkload
from testing.chaos.workloads.soak import SoakWorkload
from testing.chaos.workloads.survival import SurvivalWorkload
from testing.chaos.workloads.unrecorded import UnrecordedWorkload
from testing.chaos.workloads.watching import WatchWorkload

WORKLOADS: Final[dict[str, Callable[[], Workload]]] = {
    "register": RegisterWorkload,
    "append": AppendWorkload,
    "set": SetWorkload,
    "ring": RingWorkload,
    "bank": BankWorkload,
    "pages": PagesWorkload,
    "objects": ObjectsWorkload,
    "watch": WatchWorkload,
    "v2": SharedKeysWorkload,
    "leases": LeaseWorkload,
}
"""Every workload with a history, by its name."""
UNRECORDED_WORKLOADS: Final[dict[str, type[UnrecordedWorkload]]] = {
    "survival": SurvivalWorkload,
    "bursts": BurstsWorkload,
    "soak": SoakWorkload,
}
"""The others; they need actd."""
ACTD_WORKLOADS: Final = ("v2",)
"""Workloads that need an API that etcd has removed."""
