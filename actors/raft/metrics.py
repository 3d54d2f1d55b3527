"""etcd's metrics for raft, the connections to other members, and snapshot transfers."""

from collections.abc import Callable
from enum import Enum
from typing import Final

from actors.runtime.actor import ActorMetrics
from protocol.documents.status import ClusterVersion
from protocol.types import NO_MEMBER, MemberId, Millis
from protocol.versions import version_text
from raft.core import Raft
from raft.membership import committed_configuration
from raft.progress import ProgressState

SAVED: Final = "etcd_snap_db_save_total_duration_seconds"


def measure(core: Raft, metrics: ActorMetrics, is_connected: Callable[[MemberId], bool]) -> None:
    """Update the gauges of raft and its peers; `is_connected` returns whether there is a connection to a member."""
    gauges = metrics.gauges
    gauges["etcd_server_has_leader"] = 1 if core.leader != NO_MEMBER else 0
    gauges["etcd_server_is_leader"] = 1 if core.leading is not None else 0
    gauges["etcd_server_is_learner"] = 0 if core.configuration.is_voter(core.member) else 1
    gauges["etcd_server_proposals_committed_total"] = core.commit
    gauges["etcd_server_proposals_pending"] = core.log.last.index - core.commit if core.leading is not None else 0
    metrics.counters["etcd_server_heartbeat_send_failures_total"] = core.replication.heartbeats_late
    _measure_peers(core, metrics, is_connected)
    _measure_configuration(core, metrics)
    followers = core.leading.progress.values() if core.leading is not None else ()
    cut = [
        each for each in followers if each.state is ProgressState.SNAPSHOT or each.next_index <= core.log.start.index
    ]
    metrics.status.behind_log = tuple([f"{each.member:x}" for each in cut])


def _measure_configuration(core: Raft, metrics: ActorMetrics) -> None:
    status, configuration = metrics.status, committed_configuration(core)
    status.cluster_version = ClusterVersion(version=version_text(core.version), held=configuration.is_held)
    status.spares = tuple(f"{member:x}" for member, record in configuration.members.items() if record.spare)
    status.joining = tuple(
        f"{member:x}"
        for member, record in configuration.members.items()
        if record.auto_promote and not core.configuration.is_voter(member)  # from then on the quorum needs it
    )


def _measure_peers(core: Raft, metrics: ActorMetrics, is_connected: Callable[[MemberId], bool]) -> None:
    """Update the gauges for known and active members.

    For the leader, a member is active if it replies. Followers send each other nothing, so they go by the connection.
    As in etcd, a member knows itself, so that a cluster of one member has this metric, too.
    """
    gauges = metrics.gauges
    since = Millis(core.now - core.config.election_timeout_ms)
    if core.leading is not None:
        active_members = {member: each.replied_since(since) for member, each in core.leading.progress.items()}
    else:
        active_members = {member: is_connected(member) for member in core.configuration.all_members()}
    present = set()
    for member in core.configuration.all_members():
        labels = f'{{Local="{core.member:x}",Remote="{member:x}"}}'
        present.add(labels)
        gauges[f"etcd_network_known_peers{labels}"] = 1
        if member == core.member:
            continue
        active = f"etcd_network_active_peers{labels}"
        if gauges.get(active) and not active_members.get(member):
            metrics.count(f"etcd_network_disconnected_peers_total{labels}")
        gauges[active] = int(active_members.get(member, False))
    for key in list(gauges):
        name, brace, labels = key.partition("{")
        if name in ("etcd_network_known_peers", "etcd_network_active_peers") and brace + labels not in present:
            del gauges[key]


class Direction(Enum):
    """The direction of a transfer: its verb, and the label with the id of the other member, in etcd's metrics."""

    SENT = "send", "To"
    RECEIVED = "receive", "From"

    def __init__(self, verb: str, peer: str) -> None:
        self.verb = verb
        self.peer = peer


class SnapshotTransferMetrics:
    """The metrics of one snapshot transfer, which must end once."""

    def __init__(self, direction: Direction, member: MemberId, now: Millis, metrics: ActorMetrics) -> None:
        self._direction = direction
        self._labels = f'{{{direction.peer}="{member:x}"}}'
        self._began = now
        self._metrics = metrics
        metrics.gauge(self._key("inflights_total"), 1)

    def ended(self, now: Millis, *, succeeded: bool) -> None:
        metrics = self._metrics
        metrics.gauge(self._key("inflights_total"), 0)
        metrics.count(self._key("success" if succeeded else "failures"))
        if succeeded:
            took_s = (now - self._began) / 1000
            metrics.observe(self._key("total_duration_seconds"), took_s)
            if self._direction is Direction.RECEIVED:
                metrics.observe(SAVED, took_s)

    def _key(self, what: str) -> str:
        return f"etcd_network_snapshot_{self._direction.verb}_{what}{self._labels}"
