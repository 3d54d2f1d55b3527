"""The simulated world: a cluster with its clients and its faults."""

from config.cluster import ClusterConfig
from testing.simulator.clients.client import SimClient
from testing.simulator.cluster.actor_factory import ProductionActorFactory
from testing.simulator.cluster.cluster import RunObserver, SimCluster
from testing.simulator.cluster.node import SimNode
from testing.simulator.faults.injector import FaultInjector
from testing.simulator.faults.plan import FaultPlan
from testing.simulator.runs.status_lines import Show, StatusLine


class World(SimCluster):
    """One cluster with its clients and faults, from one seed."""

    def __init__(
        self,
        seed: int,
        config: ClusterConfig,
        fault_plan: FaultPlan,
        actor_factory: ProductionActorFactory,
        *,
        clients_max: int | None = None,
        show: Show | None = None,
    ) -> None:
        super().__init__(seed, config, fault_plan, actor_factory)
        self.status = show if show is None or isinstance(show, RunObserver) else StatusLine(show)
        count = min(self.client_count, clients_max or self.client_count)
        self.clients = [SimClient(self, number, self.rng(f"client:{number}")) for number in range(count)]
        self.faults = FaultInjector(self, lambda client: self.clients.append(client))

    def on_node_down(self, node: SimNode) -> None:
        super().on_node_down(node)
        if not node.ended:
            self.faults.on_node_down(node)
