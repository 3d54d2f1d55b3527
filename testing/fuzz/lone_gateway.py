"""A gateway without a cluster: the real event loop, core and store of a single leader, without consensus and disk.

Invariants: each input begins with an empty store, so that every failure can be replayed with one input. Every
unexpected exception makes `turn` raise, also one that the gateway survives. The gateway can be used for further inputs.
"""

import asyncio
from random import Random
from typing import Final

import uvloop

from actors.applier.v2_waits import V2Waits
from actors.gateway.actor import Gateway
from actors.gateway.apis.asgi import AsgiApp, Event
from actors.gateway.loop import GatewayLoop
from actors.runtime.actor import Source
from actors.runtime.effects import Effect, Send
from actors.runtime.internal_errors import INTERNAL_ERRORS
from config.cluster import ClusterConfig, LimitsConfig
from config.node import NodeConfig
from protocol.commands import decode_batch
from protocol.errors import ErrorCode
from protocol.message import Message
from protocol.messages import gateway_raft, raft_applier
from protocol.messages.gateway_applier import BeginV2Wait, EndV2Wait
from protocol.node import NodeIdentity
from protocol.types import ClusterId, Incarnation, Index, MemberId, Millis, Revision, StoreId
from storage.mvcc.store import MvccStore
from testing.fuzz.target_interface import CheckFailed
from testing.simulator.cluster.fake_backend import apply_batch, elect_own_node, serve_reads
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.power_cut_disk import SimDisk

CLUSTER: Final = ClusterId(7)
TURNS_PER_REQUEST_MAX: Final = 100
"""Then the client disconnects; a lock or a wait never gets a response."""
TURNS_PER_INPUT: Final = 3
"""A call is received in the first turn and answered in the second; all output has left after the third."""
NODE: Final = NodeConfig(name="n", client="127.0.0.1:1", peer="127.0.0.1:2", zmq="127.0.0.1:3")
CONFIG: Final = ClusterConfig(nodes=(NODE,), limits=LimitsConfig())
IDENTITY: Final = NodeIdentity(CLUSTER, MemberId(2), "n", StoreId(3), Incarnation(1), ())


class AnsweringCore(Gateway):
    """A gateway core that gets its responses from a store in the same process."""

    def __init__(self) -> None:
        super().__init__(IDENTITY, CONFIG, SimDisk(Random(1)))
        self._store: MvccStore | None = None
        self.reset_store()
        self._view = elect_own_node(self, IDENTITY)

    def end_turn(self, now: Millis) -> list[Effect]:
        """Answer all messages that the core sends in this turn."""
        while effects := super().end_turn(now):
            for effect in effects:
                if isinstance(effect, Send):
                    self._answer(effect.message, now)
        return []

    def reset_store(self) -> None:
        """Replace the store by an empty one if it was written to."""
        if self._store is None or self._store.applied > 0:
            disk = SimDisk(Random(1))
            self._store = MvccStore(SimEngine(disk, "store"), CLUSTER, IDENTITY.member)
            self.watermark.applied, self.watermark.revision = Index(0), Revision(0)
            self._applier_waits = V2Waits(self.errors)

    def _answer(self, message: Message, now: Millis) -> None:
        store = self._store
        assert store is not None, "`reset_store` has created it"
        if isinstance(message, gateway_raft.ProposeBatch):
            self.handle(apply_batch(store, message), Source("applier"), now)
        elif isinstance(message, gateway_raft.RequestReads | raft_applier.ServeReads):
            self.handle(serve_reads(store, message), Source("applier"), now)
        elif isinstance(message, BeginV2Wait | EndV2Wait):
            effects = self._applier_waits.handle(message, store)
            while self._applier_waits.has_work(store):
                effects += self._applier_waits.advance(store)
            for effect in effects:
                if isinstance(effect, Send):
                    self.handle(effect.message, Source("applier"), now)
        elif isinstance(message, gateway_raft.SendLeaseRequests):
            results = tuple((int(ErrorCode.LEASE_NOT_FOUND), b"") for _ in decode_batch(message.data).commands)
            self.handle(
                gateway_raft.LeaseRequestsAnswered(batch_number=message.batch_number, results=results),
                Source("raft"),
                now,
            )
        elif isinstance(message, gateway_raft.ListMembers):
            known = gateway_raft.MembersAnswered(batch_number=message.batch_number, code=0, members=(self._view,))
            self.handle(known, Source("raft"), now)


class LoneGateway:
    """One gateway for many inputs."""

    def __init__(self) -> None:
        self.loop = uvloop.new_event_loop()
        self.core = AnsweringCore()
        self.gateway = GatewayLoop(self.core, self.loop)
        self._failed: list[BaseException] = []
        self.loop.set_exception_handler(
            lambda _loop, context: self._failed.append(context.get("exception") or CheckFailed(str(context["message"])))
        )

    def exchange(self, app: AsgiApp, scope: Event, pieces: list[bytes]) -> list[Event]:
        """Send an HTTP request with a body in `pieces`; return the events of its response."""
        left = list(pieces) or [b""]
        sent: list[Event] = []

        async def receive() -> Event:
            return {"type": "http.request", "body": left.pop(0), "more_body": bool(left)}

        async def send(event: Event) -> None:
            sent.append(event)

        async def serve() -> None:
            task = asyncio.ensure_future(app({"type": "http", **scope}, receive, send))
            for _ in range(TURNS_PER_REQUEST_MAX):
                if not task.done():
                    await asyncio.sleep(0)
            if task.cancel():  # as a transport does when the client disconnects
                await asyncio.wait([task])
            else:
                task.result()

        self.loop.run_until_complete(serve())
        return sent

    def turn(self) -> None:
        """Run `TURNS_PER_INPUT` turns of the event loop; raise if there was an unexpected exception."""
        for _ in range(TURNS_PER_INPUT):
            self.loop.call_soon(self.loop.stop)
            self.loop.run_forever()
        failed, self._failed = self._failed, []
        for error in failed:
            raise error
        if self.core.metrics.counters.pop(INTERNAL_ERRORS, 0):
            raise CheckFailed("a request has failed with an internal error")

    def check(self) -> None:
        """Raise an exception if the gateway holds state of clients although none is connected."""
        self.turn()
        if self.gateway.dispatcher.calls_open:
            raise CheckFailed(f"{self.gateway.dispatcher.calls_open} calls are open without a client")
        self.core.check_invariants()
