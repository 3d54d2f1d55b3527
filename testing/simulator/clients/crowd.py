"""A crowd of clients that send the bursts of `testing.bursts`: all calls of a burst reach a member at the same time."""

from typing import Final

from google.protobuf.message import Message as ProtoMessage

from protocol.protobuf import rpc_pb2 as rpc
from protocol.v2 import V2Read, encode_v2_read
from storage.v2.apply import unpack_v2_response
from storage.v2.records import INDEXES_PER_REVISION
from testing.bursts import Bursts
from testing.simulator.clients.client import SimClient
from testing.simulator.clients.history import Call
from testing.simulator.clients.kv_workload import Request, write_request
from testing.simulator.cluster.node import SimNode
from testing.simulator.cluster.world import World

FIRST_CLIENT: Final = 10_000
ROUNDS: Final = 4
_METHODS: Final[dict[type[ProtoMessage], str]] = {
    rpc.PutRequest: "put",
    rpc.DeleteRangeRequest: "delete",
    rpc.TxnRequest: "txn",
    rpc.LeaseGrantRequest: "grant",
    rpc.LeaseRevokeRequest: "revoke",
    rpc.RangeRequest: "range",
    rpc.LeaseTimeToLiveRequest: "time_to_live",
    rpc.LeaseLeasesRequest: "leases",
}


class Crowd:
    """Sends one burst after the other to random members."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = world.rng("crowd")
        self._bursts = Bursts(world.rng("bursts"))
        self._next = iter(self._bursts)
        self._callers: list[_Caller] = []
        self._calls = 0
        self.is_done = False
        """Whether all bursts are sent and all their calls have ended."""

    def act(self) -> None:
        """Send the next burst if the last one has ended and the cluster has started, and schedule the next look."""
        world = self._world
        if not any(caller.waiting for caller in self._callers):
            if self._callers and not any(caller.succeeded for caller in self._callers):
                self._bursts.repeat_writes()
            self._callers = []
            self.is_done = self._bursts.rounds == ROUNDS
            if self.is_done:
                return
            node = self._rng.choice(world.endpoints)
            if world.logs.committed.last > len(world.nodes) and node.powered:
                self._callers = [self._call(node, message) for message in next(self._next)]
                world.counts["bursts"] += 1
        world.at(world.now_us + self._rng.randrange(1, world.config.raft.election_timeout_ms * 500), self.act)

    def _call(self, node: SimNode, message: ProtoMessage | V2Read) -> _Caller:
        self._calls += 1
        caller = _Caller(self._world, FIRST_CLIENT + self._calls, self._rng)
        caller.call(node, _request(message, b"%d" % self._calls))
        return caller


def _request(message: ProtoMessage | V2Read, unique_suffix: bytes) -> Request:
    if isinstance(message, V2Read):
        return Request("v2_read", message, encode_v2_read(message), writes=False)
    method = _METHODS[type(message)]
    reads = method in ("range", "time_to_live", "leases") or (
        isinstance(message, rpc.TxnRequest) and all(each.HasField("request_range") for each in message.success)
    )
    if not reads:
        return write_request(method, message, b"" if method in ("put", "grant") else unique_suffix)
    serializable = getattr(message, "serializable", False)
    return Request(method, message, message.SerializeToString(), writes=False, serializable=serializable)


class _Caller(SimClient):
    """A client that makes one call."""

    succeeded = False

    def call(self, node: SimNode, request: Request) -> None:
        self.stopped = True
        self._node = node
        self._timeout_ms = 5 * self.world.config.raft.election_timeout_ms
        self._send(request)

    def revision_in(self, call: Call, body: bytes) -> int:
        if call.request.method == "v2_read":
            return unpack_v2_response(body).etcd_index // INDEXES_PER_REVISION
        return super().revision_in(call, body)

    def _remember_answer(self, call: Call, body: bytes) -> None:
        del call, body
        self.succeeded = True

    def _travel_us(self) -> int:
        return 100
