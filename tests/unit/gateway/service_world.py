"""A gateway's core with a real store in virtual time, for tests of locks and elections."""

import random
from typing import Any

from google.protobuf.message import Message
from zmq_node import SingleNodeCore

from actors.gateway.core.streams import StreamHead
from actors.gateway.services.table import METHODS, STREAM_METHODS
from actors.runtime.actor import Source
from config.cluster import ClusterConfig, LimitsConfig, WatchConfig
from config.node import NodeConfig
from protocol.errors import ErrorCode
from protocol.messages import gateway_raft
from protocol.node import NodeIdentity
from protocol.protobuf import election_pb2 as election
from protocol.protobuf import lock_pb2 as lock
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import ClusterId, Incarnation, MemberId, Millis, StoreId, Term
from storage.mvcc.store import MvccStore
from storage.spool import whole
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.power_cut_disk import SimDisk

FORMS: dict[type[Message], tuple[str, type[Any]]] = {
    lock.LockRequest: ("v3lockpb.Lock/Lock", lock.LockResponse),
    lock.UnlockRequest: ("v3lockpb.Lock/Unlock", lock.UnlockResponse),
    election.CampaignRequest: ("v3electionpb.Election/Campaign", election.CampaignResponse),
    election.ProclaimRequest: ("v3electionpb.Election/Proclaim", election.ProclaimResponse),
    election.LeaderRequest: ("v3electionpb.Election/Leader", election.LeaderResponse),
    election.ResignRequest: ("v3electionpb.Election/Resign", election.ResignResponse),
    rpc.PutRequest: ("etcdserverpb.KV/Put", rpc.PutResponse),
    rpc.RangeRequest: ("etcdserverpb.KV/Range", rpc.RangeResponse),
    rpc.CompactionRequest: ("etcdserverpb.KV/Compact", rpc.CompactionResponse),
    rpc.LeaseGrantRequest: ("etcdserverpb.Lease/LeaseGrant", rpc.LeaseGrantResponse),
    rpc.LeaseRevokeRequest: ("etcdserverpb.Lease/LeaseRevoke", rpc.LeaseRevokeResponse),
    rpc.LeaseLeasesRequest: ("etcdserverpb.Lease/LeaseLeases", rpc.LeaseLeasesResponse),
}
Answer = tuple[ErrorCode, Any]


class ServiceWorld:
    """A cluster of one member, with a gateway core, a real store and virtual time."""

    def __init__(self, *, max_watchers: int = 1000, **limits: int) -> None:
        node = NodeConfig(name="n", client="127.0.0.1:1", peer="127.0.0.1:2", zmq="127.0.0.1:3")
        config = ClusterConfig(
            nodes=(node,), limits=LimitsConfig(**limits), watch=WatchConfig(max_watchers=max_watchers)
        )
        identity = NodeIdentity(ClusterId(1), MemberId(2), "n", StoreId(3), Incarnation(1), ())
        store = MvccStore(SimEngine(SimDisk(random.Random(1)), "store"), ClusterId(1), MemberId(2))
        self.core = SingleNodeCore(identity, config, store)
        self.now = Millis(0)
        self.answers: dict[int, Answer] = {}
        self.observed: dict[int, list[election.LeaderResponse]] = {}
        """The responses to observers, by stream."""
        self.ended: dict[int, ErrorCode] = {}
        self._forms: dict[int, type[Any]] = {}
        self._calls = 0

    # --- clients -----------------------------------------------------------------------------------

    def start(self, *requests: Message, timeout_ms: int | None = None) -> int:
        """Start calls and run until nothing changes; return the id of the last one."""
        deadline = None if timeout_ms is None else Millis(self.now + timeout_ms)
        for request in requests:
            self._calls += 1
            path, form = FORMS[type(request)]
            self._forms[self._calls] = form
            method = METHODS[f"/{path}".encode()]
            self.core.submit(self._calls, method, request.SerializeToString(), self.now, deadline)
        self.run()
        return self._calls

    def call(self, request: Message) -> Answer:
        """Make a call that is answered immediately; return code and response."""
        return self.answers.pop(self.start(request))

    def do(self, request: Message) -> Any:
        """Make a successful call; return the response."""
        code, response = self.call(request)
        assert not code, code.name
        return response

    def waits(self, call_id: int) -> bool:
        return call_id not in self.answers

    def cancel(self, call_id: int) -> None:
        self.core.cancel(call_id)
        self.run()

    def observe(self, name: bytes) -> int:
        """Open an Observe stream; return its id."""
        self._calls += 1
        self.observed[self._calls] = []
        method = STREAM_METHODS[b"/v3electionpb.Election/Observe"]
        self.core.streams.open(self._calls, method, StreamHead(), self.now)
        body = election.LeaderRequest(name=name).SerializeToString()
        self.core.streams.message(self._calls, body, self.now)
        self.core.streams.half_close(self._calls, self.now)
        self.run()
        return self._calls

    def grant(self, ttl_s: int = 60) -> int:
        """Grant a lease; return its id."""
        return int(self.do(rpc.LeaseGrantRequest(TTL=ttl_s)).ID)

    def revoke(self, lease: int) -> None:
        self.do(rpc.LeaseRevokeRequest(ID=lease))

    def keys(self, prefix: bytes) -> list[bytes]:
        """Return the keys with a prefix, the oldest first."""
        found = self.do(rpc.RangeRequest(key=prefix, range_end=prefix[:-1] + bytes([prefix[-1] + 1])))
        return [pair.key for pair in sorted(found.kvs, key=lambda pair: pair.create_revision)]

    # --- the node ----------------------------------------------------------------------------------

    def run(self) -> None:
        """Run turns until nothing changes."""
        core = self.core
        for _ in range(1000):
            core.scheduler.work(with_bulk=True)
            core.end_turn(self.now)
            moved = bool(core.answers or core.scheduler.tasks or core.streams.dirty)
            for call_id, code, body in core.answers:
                response = self._forms[call_id].FromString(whole(body)) if not code else None
                self.answers[call_id] = (ErrorCode(code), response)
            core.answers = []
            dirty, core.streams.dirty = core.streams.dirty, []
            for stream in dirty:
                messages, outcome = core.streams.take(stream)
                observed = self.observed.get(stream.call_id, [])
                observed += [election.LeaderResponse.FromString(b"".join(pieces)) for pieces in messages]
                if outcome is not None:
                    self.ended[stream.call_id] = outcome
            core.check_invariants()
            watching = core.watermark.is_caught_up and core.watch.hub.outbox
            if not moved and not watching and not (core.serving and core.waiting):
                return
        raise AssertionError("the node does not stop changing")

    def pass_time(self, duration_ms: int) -> None:
        """Advance the clock, and run timers that are due."""
        until = Millis(self.now + duration_ms)
        while (due := self.core.deadline) is not None and due <= until:
            self.now = max(self.now, due)
            self.core.wake(self.now)
            self.run()
        self.now = until

    def lead(self, term: int, leader: int) -> None:
        message = gateway_raft.LeadershipChanged(term=Term(term), leader=MemberId(leader), members=self.core.members)
        self.core.handle(message, Source("raft"), self.now)
        self.run()
