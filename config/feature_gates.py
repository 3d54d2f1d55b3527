"""etcd's feature gates. In actd all but `LOCAL_ADDRESS_GATE` have a fixed value."""

from typing import Final, NamedTuple


class FeatureGate(NamedTuple):
    """One feature gate: its default in etcd and its fixed value in actd."""

    default: bool
    is_enabled: bool
    why: str

    @property
    def stage(self) -> str:
        """The stage that etcd's metrics report. Gates that are on by default are no longer alpha."""
        return "BETA" if self.default else "ALPHA"


LOCAL_ADDRESS_GATE: Final = "SetMemberLocalAddr"
"""If it is on, connections to other members leave from the address in the advertised peer URLs."""
FEATURE_GATES: Final = {
    "StopGRPCServiceOnDefrag": FeatureGate(
        default=False, is_enabled=False, why="requests are served during a defragmentation"
    ),
    "InitialCorruptCheck": FeatureGate(
        default=False,
        is_enabled=False,
        why="members compare their stores while running (--corrupt-check-time); one that differs is quarantined",
    ),
    "CompactHashCheck": FeatureGate(
        default=False,
        is_enabled=True,
        why="members always compare their stores, in parts (--corrupt-check-time)",
    ),
    "LeaseCheckpoint": FeatureGate(
        default=False, is_enabled=True, why="remaining lease times always survive an election"
    ),
    "LeaseCheckpointPersist": FeatureGate(
        default=False, is_enabled=True, why="remaining lease times are always in the log"
    ),
    "TxnModeWriteWithSharedBuffer": FeatureGate(
        default=True, is_enabled=True, why="transactions read the newest pairs without a copy"
    ),
    "FastLeaseKeepAlive": FeatureGate(default=True, is_enabled=True, why="keep-alives do not wait for the store"),
    "PriorityRequest": FeatureGate(default=False, is_enabled=False, why="requests are served in the order of arrival"),
}
