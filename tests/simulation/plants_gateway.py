"""Planted bugs of the gateway."""

import pytest
from plants import PARTITIONS, POWER_CUTS, Nodes, planted

from actors.gateway.actor import Gateway
from actors.gateway.core.batches import Batch
from actors.gateway.core.credentials import NO_CREDENTIALS, Credentials
from actors.gateway.core.early_replies import EarlyReplies
from actors.gateway.core.watermark import Watermark
from actors.gateway.core.writes import Writes
from actors.raft.actor import RaftActor
from actors.runtime.actor import Actor
from actors.runtime.effects import Effect, Send
from protocol.errors import ErrorCode
from protocol.messages import gateway_raft
from protocol.node import NodeIdentity
from protocol.protobuf.rpc_pb2 import PutResponse
from protocol.types import Index, Millis
from raft.core import Raft
from testing.simulator.cluster.actor_factory import ProductionActorFactory
from testing.simulator.cluster.machine import Machine
from testing.simulator.cluster.network import NetworkFaults


def _factory_with_gateway(gateway: type[Gateway]) -> type[ProductionActorFactory]:
    class GatewayFactory(ProductionActorFactory):
        def make_gateway(self, node: Machine, identity: NodeIdentity) -> Actor:
            return gateway(identity, self._config, node.faulty_disk.disk)

    return GatewayFactory


class _EarlyAcknowledgingGateway(Gateway):
    """Acknowledges puts before they are proposed."""

    def submit(
        self,
        call_id: int,
        method: object,
        body: bytes,
        now: Millis,
        deadline: Millis | None,
        credentials: Credentials = NO_CREDENTIALS,
    ) -> None:
        super().submit(call_id, method, body, now, deadline, credentials)  # type: ignore[arg-type]
        if getattr(method, "name", "") == "Put" and call_id in self.calls._of_clients:
            self.cancel(call_id)
            response = PutResponse()
            response.header.cluster_id = response.header.member_id = 1
            response.header.revision = self.watermark.revision + 1
            self.answers.append((call_id, int(ErrorCode.OK), response.SerializeToString()))


@planted(
    "a put acknowledged before it is proposed",
    POWER_CUTS,
    {"acknowledged write is in the log", "responses match the model", "revisions never go back"},
)
def acknowledges_before_proposal(_monkeypatch: pytest.MonkeyPatch) -> type[ProductionActorFactory]:
    """The gateway invents the response."""
    return _factory_with_gateway(_EarlyAcknowledgingGateway)


class _UnansweringGateway(Gateway):
    """Closes expired calls without a response."""

    def wake(self, now: Millis) -> list[Effect]:
        answers = list(self.answers)
        effects = super().wake(now)
        self.answers = answers
        return effects


@planted("expired calls that are not answered", PARTITIONS, "every call is answered")
def leaves_expired_calls_open(_monkeypatch: pytest.MonkeyPatch) -> type[ProductionActorFactory]:
    """The gateway does not answer calls whose deadline has passed."""
    return _factory_with_gateway(_UnansweringGateway)


class _GatewayWithoutCatchUp(Gateway):
    """Serves reads as if its member had caught up, also after a restart."""

    def end_turn(self, now: Millis) -> list[Effect]:
        self.watermark.is_caught_up = True
        return super().end_turn(now)


@planted(
    "a member that serves reads from its store while it replays its log",
    Nodes(rates={"kill_group": 1.5}),
    "revisions never go back",
)
def serves_old_state_during_replay(monkeypatch: pytest.MonkeyPatch) -> type[ProductionActorFactory]:
    """The gateway has not restarted, but ignores that the store is older than before."""
    monkeypatch.setattr(Watermark, "floor", Index(0))  # the gateway's own assertion would hide it from the clients
    return _factory_with_gateway(_GatewayWithoutCatchUp)


@planted(
    "a restarted member that serves reads before it has caught up",
    Nodes("nodes that lose power", rates={"power_cut": 1.0, "cluster_cut": 0.5}),
    "revisions never go back",
)
def serves_old_state_after_restart(_monkeypatch: pytest.MonkeyPatch) -> type[ProductionActorFactory]:
    """The whole node restarts, and serves its old state."""
    return _factory_with_gateway(_GatewayWithoutCatchUp)


@planted(
    "a write with an unknown outcome proposed again with a new number",
    Nodes(rates={"leader_cut": 1.0, "kill_raft": 1.0}, network=NetworkFaults(delay_us_mean=20_000)),
    {"a write happens at most once", "responses match the model", "real-time order"},
)
def proposes_again_with_new_number(monkeypatch: pytest.MonkeyPatch) -> None:
    """After a change of leader the gateway sends all open batches again, though they may already be in the log."""

    def requeue_all(self: Writes) -> None:
        for batch_number in list(self.batcher.inflight):
            self.batcher.retry(batch_number)

    monkeypatch.setattr(Writes, "on_leader_changed", requeue_all)


@planted(
    "an early reply sent before the commit",
    PARTITIONS,
    {
        "acknowledged write is in the log",
        "responses match the model",
        "linearizable reads are fresh",
        "no actor raises",
        "revisions never go back",
    },
)
def replies_before_commit(monkeypatch: pytest.MonkeyPatch) -> None:
    """Raft reports a batch as committed when it is only in its own log."""
    propose = RaftActor._on_propose

    def propose_and_report_commit(self: RaftActor, message: gateway_raft.ProposeBatch, core: Raft, now: Millis) -> None:
        propose(self, message, core, now)
        if self._early_reply is not None:
            self.emit(Send("gateway", self._early_reply))

    monkeypatch.setattr(RaftActor, "_on_propose", propose_and_report_commit)


@planted(
    "a read served before the entry of an early reply is applied",
    Nodes("nodes with delayed local messages", conditions={"held_up": 0.3}),
    "revisions never go back",
)
def reads_before_replied_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    """The applier does not know which entry a read must wait for."""
    monkeypatch.setattr(Watermark, "reply_early", Watermark.advance)
    monkeypatch.setattr(Watermark, "floor", Index(0))


@planted(
    "an early reply to a put that an alarm refuses",
    Nodes("nodes with a NOSPACE alarm", rates={"no_space": 1.0}),
    {"responses match the model", "no actor raises", "revisions never go back"},
)
def replies_early_despite_alarms(monkeypatch: pytest.MonkeyPatch) -> None:
    """The gateway does not check for alarms."""
    offer = EarlyReplies.offer

    def offer_despite_alarms(self: EarlyReplies, batch: Batch, *, is_alone: bool) -> Index | None:
        self.takes_puts = True
        return offer(self, batch, is_alone=is_alone)

    monkeypatch.setattr(EarlyReplies, "offer", offer_despite_alarms)
