"""After a power cut in an idle cluster a machine's first response shows its latest revision."""

import pytest
from seeds import seeds

from actors.runtime.actor import Source
from protocol.protobuf.rpc_pb2 import RangeRequest, RangeResponse
from testing.simulator.clients.client import SimClient
from testing.simulator.clients.history import Call
from testing.simulator.clients.kv_workload import Request
from testing.simulator.cluster.actor_factory import ProductionActorFactory
from testing.simulator.cluster.actor_process import MailboxItem
from testing.simulator.cluster.network import NO_NETWORK_FAULTS
from testing.simulator.cluster.node import SimNode
from testing.simulator.cluster.settings import draw_config
from testing.simulator.cluster.world import World
from testing.simulator.faults.plan import FaultPlan

SECOND_US = 1_000_000
ASK_EVERY_US = 500
FIRST_CALL = 1 << 40


class RepeatingReader(SimClient):
    """Sends reads to one node from its start on, until one is answered."""

    def __init__(self, world: World, node: SimNode) -> None:
        super().__init__(world, 0, world.rng("impatient"))
        self.target = node
        self.calls = FIRST_CALL
        self.revision = 0

    def ask(self) -> None:
        """Send a read, and schedule the next one."""
        gateway = self.target.processes.get("gateway")
        if gateway is not None and not self.revision:
            self.calls += 1
            message = RangeRequest(key=b"k", serializable=True)
            request = Request("range", message, message.SerializeToString(), writes=False, serializable=True)
            self.world.calls_open[self.calls] = self
            gateway.deliver(MailboxItem(Source("client"), b"", Call(self.calls, 0, request, 0, timeout_ms=5000)))
        self.world.at(self.world.now_us + ASK_EVERY_US, self.ask)

    def on_answer_sent(self, call_id: int, code: int, body: bytes) -> None:
        """Keep the revision of the first response."""
        del self.world.calls_open[call_id]
        if not code and not self.revision:
            self.revision = RangeResponse.FromString(body).header.revision


@pytest.mark.slow
@pytest.mark.parametrize("offset", range(3))
@pytest.mark.parametrize("size", [1, 3], ids=["alone", "follower"])
def test_first_response_after_power_cut_has_latest_revision(size: int, offset: int) -> None:
    """An idle leader does not send the commit index, so the follower must request it."""
    config = draw_config(0, size, frozenset())
    world = World(seeds()[offset], config, FaultPlan(NO_NETWORK_FAULTS, {}), ProductionActorFactory(config))
    world.faults_active = False
    for node in world.nodes:
        world.at(1, node.boot)
    for client in world.clients:
        client.begin()
    world.run_until(6 * SECOND_US)
    for client in world.clients:
        client.stopped = True
    world.run_until(9 * SECOND_US)
    restarted = next(node for node in world.nodes if size == 1 or node is not world.leader())
    store = world.actor_factory.applied_and_revision(restarted.processes["applier"].actor)
    assert store is not None
    assert store[1] > 1, "the clients have written something"
    restarted.lose_power("test")
    restarted.boot()
    client = RepeatingReader(world, restarted)
    client.ask()
    assert world.run_until(world.now_us + 20 * SECOND_US, lambda: client.revision > 0)
    assert client.revision == store[1]
