"""etcd's Cluster service: member lists and membership changes; also the other requests that go to raft.

The gateway chooses the id of a new member before the proposal, as etcd does. Headers of these responses have no
revision (etcd-semantics, rule 3).
Invariants: a change is sent to raft again only if it was certainly not made; a linearizable member list is requested
after a linearizable read, so it has all changes that were committed when the call came.
"""

from collections.abc import Callable, Sequence
from functools import partial
from struct import Struct
from typing import Final

from actors.gateway.core.batches import Batch, Batcher
from actors.gateway.core.calls import Call, Steps
from actors.gateway.core.methods import AtLearner, Method, RequiredAccess, internal, parsed
from actors.gateway.core.router import BARRIER, Core
from actors.gateway.core.streams import Stream
from actors.gateway.services.server_stream import ServerStream, stream_method, with_request
from protocol import rpcs
from protocol.documents import cluster as documents
from protocol.documents.rpc import encode
from protocol.errors import WIRE_ERRORS, ClientError, ErrorCode
from protocol.message import LocalMessage
from protocol.messages.gateway_raft import (
    ChangeMembers,
    LeadershipTransferEnded,
    ListMembers,
    MembersAnswered,
    TransferLeadership,
)
from protocol.messages.lifecycle import ActorStarted
from protocol.messages.membership import ChangeKind, MemberChange, MemberView
from protocol.node import member_id_of
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import NO_MEMBER, MemberId
from protocol.urls import parse_peer_urls
from protocol.versions import version_text
from storage.spool import whole

CALLS_IN_FLIGHT_MAX: Final = 64
PEER_URLS_MAX: Final = 100
"""Limit of peer URLs of one member; etcd has none."""

_CLUSTER: Final = "etcdserverpb.Cluster"
_ROOT: Final = RequiredAccess.ROOT
LIST: Final = Method(
    rpcs.MEMBER_LIST,
    _CLUSTER,
    "MemberList",
    parsed(rpc.MemberListRequest, None),
    RequiredAccess.USER,
    ("/cluster/member/list",),
)
ADD: Final = Method(
    rpcs.MEMBER_ADD, _CLUSTER, "MemberAdd", parsed(rpc.MemberAddRequest, None), _ROOT, ("/cluster/member/add",)
)
REMOVE: Final = Method(
    rpcs.MEMBER_REMOVE,
    _CLUSTER,
    "MemberRemove",
    parsed(rpc.MemberRemoveRequest, None),
    _ROOT,
    ("/cluster/member/remove",),
)
UPDATE: Final = Method(
    rpcs.MEMBER_UPDATE,
    _CLUSTER,
    "MemberUpdate",
    parsed(rpc.MemberUpdateRequest, None),
    _ROOT,
    ("/cluster/member/update",),
)
PROMOTE: Final = Method(
    rpcs.MEMBER_PROMOTE,
    _CLUSTER,
    "MemberPromote",
    parsed(rpc.MemberPromoteRequest, None),
    _ROOT,
    ("/cluster/member/promote",),
)
MOVE_LEADER: Final = Method(
    rpcs.MOVE_LEADER,
    "etcdserverpb.Maintenance",
    "MoveLeader",
    parsed(rpc.MoveLeaderRequest, None),
    _ROOT,
    ("/maintenance/transfer-leadership",),
)
HOLD_VERSION: Final = stream_method(documents.HOLD_VERSION)
MARK_SPARE: Final = stream_method(documents.MARK_SPARE)
ALLOW_REPAIR: Final = stream_method(documents.ALLOW_REPAIR)
METHODS: Final = (LIST, ADD, REMOVE, UPDATE, PROMOTE, MOVE_LEADER, HOLD_VERSION, MARK_SPARE, ALLOW_REPAIR)
_OWN_CHANGE: Final = internal("Cluster.Change", None, _ROOT, AtLearner.ALWAYS)
"""The call behind the streams of `actd.Cluster`; its body is `_KIND_AND_MEMBER`."""
_KIND_AND_MEMBER: Final = Struct(">BQ")


def _peer_urls(urls: Sequence[str]) -> tuple[str, ...]:
    parsed_urls = parse_peer_urls(urls) if len(urls) <= PEER_URLS_MAX else None
    if parsed_urls is None:
        raise ClientError(ErrorCode.MEMBER_BAD_URLS)
    return parsed_urls


class ClusterService:
    """Sends each request to raft in a message of its own."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._batcher = Batcher(
            core.calls,
            core.batch_numbers,
            self._send,
            is_ready=core.has_leader,
            inflight_max=CALLS_IN_FLIGHT_MAX,
            as_user=None,
            calls_max=1,
        )
        self._messages: dict[Call, Callable[..., LocalMessage]] = {}
        core.serve(LIST, self._list)
        core.serve_steps(ADD, self._add)
        core.serve_steps(REMOVE, self._remove)
        core.serve_steps(UPDATE, self._update)
        core.serve_steps(PROMOTE, self._promote)
        core.serve_steps(MOVE_LEADER, self._move_leader)
        core.serve_steps(_OWN_CHANGE, self._own_change)
        core.streams.serve(HOLD_VERSION, with_request(documents.Hold, self._hold))
        core.streams.serve(MARK_SPARE, with_request(documents.Spare, self._mark_spare))
        core.streams.serve(ALLOW_REPAIR, with_request(documents.HeldRepair, self._allow_repair))
        core.handlers.add(
            MembersAnswered, lambda answer: self._on_answer(answer.batch_number, answer.code, answer.members)
        )
        core.handlers.add(
            LeadershipTransferEnded, lambda answer: self._on_answer(answer.batch_number, answer.code, None)
        )
        core.on_restart.append(self._on_restart)

    def _list(self, call: Call) -> None:
        core = self._core
        if core.watermark.is_caught_up and not rpc.MemberListRequest.FromString(call.body).linearizable:
            core.calls.finish(call, 0, self._member_list(core.members))
        else:
            core.calls.run(call, self.list_linearizably(call))

    def list_linearizably(self, call: Call) -> Steps:
        """Return the member list; afterwards `Core.members` is at least as new, because raft has sent that first."""
        yield from self._core.step(call, BARRIER, b"")
        return (yield from self._ask_raft(call, ListMembers))

    def _add(self, call: Call) -> Steps:
        request = rpc.MemberAddRequest.FromString(call.body)
        urls = _peer_urls(request.peerURLs)
        self._core.has_added_member = True
        member = member_id_of(list(urls), str(self._core.unix_ns() // 1_000_000_000))
        answer = yield from self._change(call, MemberChange(ChangeKind.ADD, member, urls, request.isLearner))
        listed = rpc.MemberListResponse.FromString(whole(answer))
        added = next((each for each in listed.members if member == each.ID), None)
        return rpc.MemberAddResponse(header=listed.header, member=added, members=listed.members).SerializeToString()

    def _remove(self, call: Call) -> Steps:
        member = MemberId(rpc.MemberRemoveRequest.FromString(call.body).ID)
        return self._change(call, MemberChange(ChangeKind.REMOVE, member))

    def _update(self, call: Call) -> Steps:
        request = rpc.MemberUpdateRequest.FromString(call.body)
        return self._change(call, MemberChange(ChangeKind.UPDATE, MemberId(request.ID), _peer_urls(request.peerURLs)))

    def _promote(self, call: Call) -> Steps:
        member = MemberId(rpc.MemberPromoteRequest.FromString(call.body).ID)
        try:
            answer = yield from self._change(call, MemberChange(ChangeKind.PROMOTE, member))
        except ClientError as error:
            self._core.metrics.count(f'etcd_server_learner_promote_failures{{Reason="{WIRE_ERRORS[error.code].text}"}}')
            raise
        self._core.metrics.count("etcd_server_learner_promote_successes")
        return answer

    def _move_leader(self, call: Call) -> Steps:
        if not self._core.is_leader:
            raise ClientError(ErrorCode.NOT_LEADER)
        target = MemberId(rpc.MoveLeaderRequest.FromString(call.body).targetID)
        try:
            return (yield from self._ask_raft(call, partial(TransferLeadership, target=target)))
        except ClientError as error:
            raise ClientError(ErrorCode.TIMEOUT_LEADER_TRANSFER) if error.code is ErrorCode.TIMEOUT else error from None

    def _hold(self, stream: Stream, request: documents.Hold) -> ServerStream:
        kind = ChangeKind.HOLD_VERSION if request.is_held else ChangeKind.RESUME_VERSION
        return self._request_own_change(stream, kind, self._core.identity.member)

    def _mark_spare(self, stream: Stream, request: documents.Spare) -> ServerStream:
        kind = ChangeKind.MARK_SPARE if request.is_spare else ChangeKind.UNMARK_SPARE
        return self._request_own_change(stream, kind, request.member)

    def _allow_repair(self, stream: Stream, request: documents.HeldRepair) -> ServerStream:
        return self._request_own_change(stream, ChangeKind.ALLOW_REPAIR, request.member)

    def _request_own_change(self, stream: Stream, kind: ChangeKind, member: MemberId) -> ServerStream:
        def answer(code: int, _body: bytes) -> None:
            if not code:
                stream.send(encode(documents.Changed(cluster_version=version_text(self._core.version))))
            stream.end(ErrorCode(code))

        body = _KIND_AND_MEMBER.pack(kind, member)
        self._core.request(_OWN_CHANGE, body, stream.head.credentials, partial(stream.run, answer))
        return ServerStream()

    def _own_change(self, call: Call) -> Steps:
        kind, member = _KIND_AND_MEMBER.unpack(call.body)
        if member == NO_MEMBER:
            raise ClientError(ErrorCode.MEMBER_NOT_FOUND)
        yield from self._change(call, MemberChange(kind, member))
        # The version may have risen just before a hold, and the leader's answer can overtake that entry.
        return (yield from self.list_linearizably(call))

    def _change(self, call: Call, change: MemberChange) -> Steps:
        return self._ask_raft(call, partial(ChangeMembers, change=change))

    def _ask_raft(self, call: Call, message: Callable[..., LocalMessage]) -> Steps:
        """Send `message(batch_number=...)`; return the member list that raft answers with."""
        self._core.open(call)
        self._batcher.add(call, 0, b"")
        self._messages[call] = message
        try:
            return (yield)
        finally:  # also when the call ends without an answer, which closes its generator
            del self._messages[call]

    def _send(self, batch: Batch) -> None:
        (call,) = batch.calls
        call.can_take_effect = True
        self._core.scheduler.send("raft", self._messages[call](batch_number=batch.number))

    def _on_answer(self, batch_number: int, code: int, members: tuple[MemberView, ...] | None) -> None:
        if code == ErrorCode.NO_LEADER:
            self._batcher.retry(batch_number)
        elif (batch := self._batcher.answered(batch_number)) is not None:
            body = b"" if code or members is None else self._member_list(members)
            self._core.calls.answer(batch.calls[0], code, body)

    def _on_restart(self, message: ActorStarted) -> None:
        if message.actor == "raft":
            for batch_number in list(self._batcher.inflight):
                self._batcher.fail(batch_number, ErrorCode.TIMEOUT_CONNECTION_LOST)

    def _member_list(self, members: tuple[MemberView, ...]) -> bytes:
        """Return the response with header and members that list, remove, update and promote have in common."""
        core, response = self._core, rpc.MemberListResponse()
        response.header.cluster_id, response.header.member_id = core.identity.cluster, core.identity.member
        response.header.raft_term = core.term
        for view in members:
            response.members.add(
                ID=view.member,
                name=view.name,
                peerURLs=view.peer_urls,
                clientURLs=view.client_urls,
                isLearner=view.is_learner,
            )
        return response.SerializeToString()
