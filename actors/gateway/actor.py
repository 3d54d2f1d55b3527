"""The actor "gateway": the core with all services."""

from actors.gateway.core.router import Core
from actors.gateway.services import election, history, lock
from actors.gateway.services.auth.service import Authenticator, AuthService
from actors.gateway.services.clients import ClientListService
from actors.gateway.services.cluster import ClusterService
from actors.gateway.services.flows import Flows
from actors.gateway.services.kv import range_stream
from actors.gateway.services.kv.large_txns import LargeTxns
from actors.gateway.services.lease import LeaseService
from actors.gateway.services.maintenance import service as maintenance
from actors.gateway.services.maintenance.alarms import AlarmWatch
from actors.gateway.services.maintenance.compaction import AutoCompaction
from actors.gateway.services.maintenance.corruption import HashChecks
from actors.gateway.services.maintenance.snapshot import SnapshotService
from actors.gateway.services.readiness import Readiness
from actors.gateway.services.source import SourceService
from actors.gateway.services.trace import TraceService
from actors.gateway.services.usage import service as usage
from actors.gateway.services.v2 import V2Expiry, V2Waits
from actors.gateway.services.watch.service import WatchService
from config.cluster import ClusterConfig
from protocol.node import NodeIdentity
from storage.engine.disk import Disk


class Gateway(Core):
    """A gateway without sockets. Each service registers itself; only those that the process needs have a name here."""

    def __init__(
        self, identity: NodeIdentity, config: ClusterConfig, disk: Disk, authenticator: Authenticator | None = None
    ) -> None:
        """`disk` is the data directory, for spools. `authenticator` is by default the one of `config.auth`."""
        authenticator = authenticator or Authenticator.of(config.auth)
        super().__init__(identity, config, disk, authenticator.tokens)
        LargeTxns(self)
        range_stream.register(self)
        self.watch = WatchService(self)
        LeaseService(self)
        self.readiness = Readiness(self, ClusterService(self))
        maintenance.register(self)
        SnapshotService(self)
        AutoCompaction(self)
        AlarmWatch(self)
        HashChecks(self, self.watch.hub.cancel_all)
        self.on_progress.append(lambda message: self.watch.hub.cancel_all() if message.differs else None)
        AuthService(self, authenticator)
        self.flows = Flows(self, self.watch.hub)
        lock.register(self.flows)
        election.register(self.flows)
        V2Waits(self)
        V2Expiry(self)
        TraceService(self)
        SourceService(self)
        usage.register(self)
        history.register(self)
        self.client_list = ClientListService(self, self.watch.hub)
