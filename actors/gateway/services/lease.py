"""etcd's Lease service. The leader's lessor answers keep-alives, and decides when a lease expires.

The id of a new lease and its minimum TTL are set before the proposal, because applying an entry must be deterministic
and independent of each node's configuration.
Invariant: a data directory never generates the same lease id twice, also after restarts.
"""

from collections import deque
from functools import partial
from hashlib import blake2b
from typing import Final

from actors.gateway.core.batches import Batch, Batcher
from actors.gateway.core.calls import Call, Steps
from actors.gateway.core.methods import (
    STORE,
    Method,
    RequiredAccess,
    Route,
    StreamMethod,
    command,
    linearizable,
    parse_to_keep,
    parsed,
)
from actors.gateway.core.router import Core
from actors.gateway.core.sharing import Holder
from actors.gateway.core.streams import Stream
from protocol import rpcs
from protocol.commands import CommandKind, ReadKind
from protocol.errors import ClientError, ErrorCode
from protocol.messages.gateway_raft import LeaseRequestsAnswered, LeaseRequestsRefused, SendLeaseRequests
from protocol.messages.lifecycle import ActorStarted
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import Millis
from storage.leases import LEASE_TTL_S_MAX
from storage.mvcc.extent import Extent
from storage.spool import whole

LEASES_PER_CONNECTION_MAX: Final = 16
"""The leases that the list of clients shows for a connection."""
_KEEP_ALIVE_BYTES_MAX: Final = 11
"""A LeaseKeepAliveRequest with only an id."""
KEEP_ALIVES_OPEN_MAX: Final = 10_000
"""Limit of unanswered keep-alives of one stream."""
_ID_MASK: Final = (1 << 63) - 1
_KEEP_ALIVE: Final = int(ReadKind.LEASE_KEEP_ALIVE)

_LEASE: Final = "etcdserverpb.Lease"


def _check_revoke(body: bytes, _operations_max: int) -> Route:
    extent = Extent(revoked_lease=rpc.LeaseRevokeRequest.FromString(body).ID)
    return command(CommandKind.LEASE_REVOKE)._replace(extent=extent)


GRANT: Final = Method(
    rpcs.LEASE_GRANT, _LEASE, "LeaseGrant", parsed(rpc.LeaseGrantRequest, None), STORE, ("/lease/grant",)
)
REVOKE: Final = Method(
    rpcs.LEASE_REVOKE,
    _LEASE,
    "LeaseRevoke",
    _check_revoke,
    STORE,
    ("/lease/revoke", "/kv/lease/revoke"),
)
KEEP_ALIVE: Final = Method(
    rpcs.LEASE_KEEP_ALIVE, _LEASE, "LeaseKeepAlive", parsed(rpc.LeaseKeepAliveRequest, None), RequiredAccess.USER
)
"""One keep-alive as a unary call: ZeroMQ clients use it, and each message of a gRPC keep-alive stream becomes one."""
TIME_TO_LIVE: Final = Method(
    rpcs.LEASE_TIME_TO_LIVE,
    _LEASE,
    "LeaseTimeToLive",
    parsed(rpc.LeaseTimeToLiveRequest, None),
    RequiredAccess.USER,
    ("/lease/timetolive", "/kv/lease/timetolive"),
)
LEASES: Final = Method(
    rpcs.LEASE_LEASES,
    _LEASE,
    "LeaseLeases",
    parsed(rpc.LeaseLeasesRequest, linearizable(ReadKind.LEASES)),
    STORE,
    ("/lease/leases", "/kv/lease/leases"),
)
KEEP_ALIVE_STREAM: Final = StreamMethod(
    rpcs.LEASE_KEEP_ALIVE_STREAM, _LEASE, "LeaseKeepAlive", ("/lease/keepalive",), is_permitted_once=False
)
METHODS: Final = (GRANT, REVOKE, KEEP_ALIVE, TIME_TO_LIVE, LEASES, KEEP_ALIVE_STREAM)


def _note_lease(holder: Holder, keep_alive: bytes) -> None:
    leases = holder.leases
    if keep_alive not in leases:
        if len(leases) == LEASES_PER_CONNECTION_MAX:
            del leases[next(iter(leases))]
        leases[keep_alive] = None


class LeaseService:
    """Completes grants, and sends keep-alives and questions about the time to live to the leader."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._granted = 0
        self._batcher = Batcher(
            core.calls,
            core.batch_numbers,
            self._send,
            is_ready=lambda: core.has_leader() and core.watermark.is_caught_up,
            inflight_max=2,
            is_urgent=True,
            as_user=int(ReadKind.AS_USER),
        )
        core.serve(GRANT, self._grant)
        core.serve(KEEP_ALIVE, self._keep_alive)
        core.serve_steps(TIME_TO_LIVE, self._time_to_live)
        core.streams.serve(KEEP_ALIVE_STREAM, lambda stream, _now: KeepAliveStream(core, stream))
        core.handlers.add(LeaseRequestsAnswered, self._on_answered)
        core.handlers.add(LeaseRequestsRefused, self._batcher.on_refused)
        core.on_restart.append(self._on_restart)

    def _grant(self, call: Call) -> None:
        """Add an id to a grant without one, and raise a TTL that is too short (etcd-semantics, rule 45)."""
        core, request = self._core, parse_to_keep(rpc.LeaseGrantRequest, call.body)
        if request.TTL > LEASE_TTL_S_MAX:
            raise ClientError(ErrorCode.LEASE_TTL_TOO_LARGE)
        request.TTL = max(request.TTL, core.config.raft.lease_ttl_s_min)
        while not request.ID:
            self._granted += 1
            node, now = core.identity, core.scheduler.now  # a machine that resumes with its memory repeats the rest
            seed = f"{node.cluster:x}/{node.member:x}/{node.store:x}/{node.incarnation:x}/{self._granted}/{now}"
            request.ID = int.from_bytes(blake2b(seed.encode(), digest_size=8).digest(), "big") & _ID_MASK
        _note_lease(call.credentials.holder, rpc.LeaseKeepAliveRequest(ID=request.ID).SerializeToString())
        core.ask(call, command(CommandKind.LEASE_GRANT, grows_store=True), request.SerializeToString())

    def _keep_alive(self, call: Call) -> None:
        self._core.open(call)
        body = call.body
        if len(body) > _KEEP_ALIVE_BYTES_MAX:  # padding would fill the link to the leader
            body = rpc.LeaseKeepAliveRequest(ID=rpc.LeaseKeepAliveRequest.FromString(body).ID).SerializeToString()
        _note_lease(call.credentials.holder, body)
        self._batcher.add(call, _KEEP_ALIVE, body)

    def _time_to_live(self, call: Call) -> Steps:
        """Ask the lessor. This member's store adds the keys, because they may not fit into a message between nodes."""
        self._core.open(call)
        request = rpc.LeaseTimeToLiveRequest.FromString(call.body)
        request = rpc.LeaseTimeToLiveRequest(ID=request.ID, keys=request.keys)  # without padding
        self._batcher.add(call, int(ReadKind.LEASE_TIME_TO_LIVE), request.SerializeToString())
        answer = yield
        response = rpc.LeaseTimeToLiveResponse.FromString(whole(answer))
        if not response.grantedTTL or not request.keys:
            return answer
        response.ClearField("header")
        return (yield from self._core.step(call, linearizable(ReadKind.LEASE_KEYS), response.SerializeToString()))

    def _send(self, batch: Batch) -> None:
        self._core.scheduler.send("raft", SendLeaseRequests.make(batch_number=batch.number, data=batch.encode()))

    def _on_answered(self, message: LeaseRequestsAnswered) -> None:
        """Pass on the lessor's answers, which have no header; requests that did not reach the leader are sent again."""
        batch = self._batcher.inflight.get(message.batch_number)
        if batch is None or message.incarnation not in (None, batch.origin.incarnation):
            return
        self._batcher.answered(batch.number)
        core, again = self._core, []
        header = core.header(core.watermark.revision)
        for call, (code, body) in zip(batch.calls, message.results, strict=True):
            if code == ErrorCode.NOT_LEADER:
                again.append(call)
            else:
                core.calls.answer(call, code, b"" if code else header + body)
        if again:
            self._batcher.put_back(again)
            self._batcher.pause()

    def _on_restart(self, message: ActorStarted) -> None:
        if message.actor == "raft":
            # Always an error after which the client tries again: without its keep-alive a lease would end.
            self._batcher.put_back(self._batcher.take_lost(message.incarnation, ErrorCode.UNHEALTHY))


class KeepAliveStream:
    """One keep-alive stream: responses have the order of the requests, as in etcd; the first error ends the stream."""

    def __init__(self, core: Core, stream: Stream) -> None:
        self._core = core
        self._stream = stream
        stream.is_metered = False
        self._open: deque[list[tuple[int, bytes]]] = deque()
        """For each request without a response: an empty list, or its answer while earlier ones are missing."""
        self._half_closed = False

    def on_message(self, body: bytes, now: Millis) -> None:
        """Send a keep-alive to the leader."""
        if len(self._open) >= KEEP_ALIVES_OPEN_MAX:
            self._stream.end(ErrorCode.TOO_MANY_REQUESTS)
            return
        answer_slot: list[tuple[int, bytes]] = []
        self._open.append(answer_slot)
        on_answer = partial(self._stream.run, self._on_answer, answer_slot)
        self._core.request(KEEP_ALIVE, body, self._stream.head.credentials, on_answer)

    def on_half_close(self, now: Millis) -> None:
        """End the stream after the open requests are answered."""
        self._half_closed = True
        self._end_if_done()

    def on_writable(self, now: Millis) -> None:
        """Do nothing: responses are small and sent without waiting for room."""

    def on_cancel(self) -> None:
        """Do nothing: the stream ignores later answers."""

    def _on_answer(self, answer_slot: list[tuple[int, bytes]], code: int, body: bytes) -> None:
        """Send all answers that are next in order; answers can overtake each other when the leader changes."""
        answer_slot.append((code, body))
        while self._open and self._open[0]:
            ((code, body),) = self._open.popleft()
            if code:
                self._open.clear()
                self._stream.end(ErrorCode(code))
                return
            self._stream.send(body)
        self._end_if_done()

    def _end_if_done(self) -> None:
        if self._half_closed and not self._open:
            self._stream.end()
