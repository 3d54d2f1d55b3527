"""The service `actd.Cluster`: changes of the cluster that etcd lacks. With authentication it needs the role root."""

from typing import Final

from protocol.documents.rpc import Document, Rpc
from protocol.types import MemberId


class Hold(Document):
    """Keep the cluster version from rising, or let it rise again."""

    is_held: bool


class Spare(Document):
    """Mark a learner as a spare, or remove the mark."""

    member: MemberId
    is_spare: bool


class HeldRepair(Document):
    """Let the repair of a member go on that waits for a person."""

    member: MemberId


class Changed(Document):
    """The change is committed, and `cluster_version` is at least as new as it."""

    cluster_version: str


HOLD_VERSION: Final = Rpc(176, "actd.Cluster", "HoldVersion", Changed)
MARK_SPARE: Final = Rpc(177, "actd.Cluster", "MarkSpare", Changed)
ALLOW_REPAIR: Final = Rpc(185, "actd.Cluster", "AllowRepair", Changed)
