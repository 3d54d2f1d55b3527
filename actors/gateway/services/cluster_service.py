"""The gateway's member table, and its requests to raft: membership changes, member lists, leadership transfers.

Invariants: a change is sent to raft again only if it was certainly not made; a linearizable member list is requested
after a linearizable read, so it has all changes that were committed when the call came.
"""

from collections.abc import Callable
from typing import Final, Protocol

from actors.gateway.core_interface import CallHandler
from actors.gateway.open_streams import StreamTable
from actors.gateway.request_batcher import Batch, RequestBatcher
from actors.gateway.rpc_table import Route
from actors.gateway.services.cluster_service_encoding import MembershipMessages, RaftRequestKind
from actors.gateway.validation.learner_restrictions import restrict_streams
from actors.runtime.actor_metrics import ActorMetrics
from actors.runtime.effects import Effect, Send
from config.cluster_settings import ClusterConfig
from protocol.errors import WIRE_ERRORS, ErrorCode
from protocol.messages import gateway_raft
from protocol.messages.membership import MemberView
from protocol.node_identity import NodeIdentity
from protocol.types import Index, MemberId, Millis, Term

CALLS_IN_FLIGHT_MAX: Final = 64
FIRST_BATCH_NUMBER: Final = 1 << 62
"""These requests have their own range of numbers, above those of all other batches."""


class Core(CallHandler, Protocol):
    """The part of `GatewayCore` that `MembershipCalls` uses."""

    config: ClusterConfig
    metrics: ActorMetrics
    identity: NodeIdentity
    term: Term
    leader: MemberId
    applied: Index
    streams: StreamTable


def _promotion(code: int) -> str:
    """Return the metric that counts a promotion with this result."""
    if not code:
        return "etcd_server_learner_promote_successes"
    return f'etcd_server_learner_promote_failures{{Reason="{WIRE_ERRORS[ErrorCode(code)].text}"}}'


class MembershipCalls:
    """The member table, and the open requests to raft."""

    def __init__(self, core: Core, is_open: Callable[[int], bool]) -> None:
        self._core = core
        self._is_open = is_open
        self.calls = MembershipMessages(core.identity)
        self.batcher = RequestBatcher("members", inflight_max=CALLS_IN_FLIGHT_MAX, as_user=0)
        self.views: tuple[MemberView, ...] = ()
        """The newest table that raft has sent; it is committed, but can be older than that of other members."""
        self.is_learner = False
        self._last_batch_number = FIRST_BATCH_NUMBER

    def update_members(self, views: tuple[MemberView, ...], *, is_caught_up: bool) -> bool:
        """Use a new member table; return whether this member is a learner that refuses most requests.

        Before the node has caught up, the table may be from before a promotion, so the member counts as a voter.
        """
        self.views = views
        restricts = is_caught_up and not self._core.config.raft.learners_serve_clients
        self.is_learner = restricts and any(
            view.is_learner for view in views if view.member == self._core.identity.member
        )
        restrict_streams(self._core.streams, is_learner=self.is_learner)
        return self.is_learner

    def route(
        self, route: Route, kind: int, reads: RequestBatcher, *, is_caught_up: bool
    ) -> tuple[tuple[ErrorCode, bytes] | None, RequestBatcher]:
        """Return an immediate answer or None, and the batcher for a call without one.

        Before the node has caught up, all member lists are linearizable.
        """
        core = self._core
        if route is Route.RAFT:
            if kind == RaftRequestKind.MOVE_LEADER and core.leader != core.identity.member:
                return (ErrorCode.NOT_LEADER, b""), self.batcher
            return None, self.batcher
        if not kind and is_caught_up and not self.is_learner:
            return (ErrorCode.OK, self.calls.member_list(self.views, core.term)), reads
        return None, reads

    def send(self, now: Millis, effects: list[Effect]) -> None:
        """Add the waiting requests to `effects`, one message each."""
        batcher = self.batcher
        while batcher.queue and batcher.resume(now) and not batcher.full:
            call_id, kind, body = batcher.queue.popleft()
            if self._is_open(call_id):
                self._last_batch_number = batch_number = self._last_batch_number + 1
                batcher.sent(batch_number, Batch([call_id], [kind, body], self._core.applied, now))
                effects.append(Send("raft", self.calls.make_request(batch_number, kind, body)))

    def on_answered(
        self, message: gateway_raft.MembersAnswered | gateway_raft.LeadershipTransferEnded, now: Millis
    ) -> None:
        """Answer a call, or queue it again if there was no leader."""
        members = message.members if isinstance(message, gateway_raft.MembersAnswered) else ()
        self._end(message.batch_number, message.code, members, now)

    def _end(self, batch_number: int, code: int, members: tuple[MemberView, ...], now: Millis) -> None:
        batch = self.batcher.inflight.get(batch_number)
        if batch is None:
            return
        if code == ErrorCode.NO_LEADER:
            self.calls.forget(batch_number)
            self.batcher.requeue(batch_number, self._is_open)
            self.batcher.pause(now)
            return
        self.batcher.done(batch_number)
        kind = batch.kinds_and_bodies[0]
        if kind == RaftRequestKind.PROMOTE:
            self._core.metrics.count(_promotion(code))
        assert isinstance(kind, int), "kinds and bodies alternate"
        body = b""
        if kind == RaftRequestKind.MOVE_LEADER:
            code = ErrorCode.TIMEOUT_LEADER_TRANSFER if code == ErrorCode.TIMEOUT else code
        elif not code:
            try:
                body = self.calls.answer(batch_number, kind, members, self._core.term)
            except Exception as error:  # noqa: BLE001 - only this call fails
                self._core.errors.report(error, "response")
                code = ErrorCode.INTERNAL
        else:
            self.calls.forget(batch_number)
        self._core.answer(batch.ids[0], code, body)

    def on_raft_restarted(self, now: Millis) -> None:
        """Fail the requests to the previous raft process, because their outcome is unknown."""
        for batch_number in list(self.batcher.inflight):
            self._end(batch_number, ErrorCode.TIMEOUT_CONNECTION_LOST, (), now)
