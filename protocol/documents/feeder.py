"""What a feeder tells the commands on its machine, through its gateway."""

from protocol.documents.rpc import Document


class FeederReport(Document):
    """The state of a running feeder."""

    current_at: float = 0
    """The cluster has all that was due at this time of the machine's monotonic clock; 0 if none is known."""
    lag_s: float = 0
    """The time since then, or since the feeder's start."""
    problems: tuple[str, ...] = ()
    """Each with its remedy."""
    has_seen_end: bool = False
    """etcd has lost its quorum under the feeder's eyes, and the cluster has all that it can have acknowledged."""
