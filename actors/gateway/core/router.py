"""The gateway's core: takes requests, checks who sends them, and routes them to raft, the applier or a service.

A service registers here what it needs: `serve` and `streams.serve` for its methods, `handlers.add` for its messages,
a `Timer` or `TurnHook` of `scheduler`, and the lists `on_restart`, `on_progress`, `on_measure` and `on_check`.
A refusal is a `ClientError`, raised anywhere on the way.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

import msgpack
from google.protobuf.message import DecodeError

from actors.gateway.core.authorization import Authorization, Tokens
from actors.gateway.core.batches import BatchNumbers
from actors.gateway.core.calls import Call, Calls, OnAnswer, Steps
from actors.gateway.core.credentials import NO_CREDENTIALS, Credentials
from actors.gateway.core.early_replies import EarlyReplies
from actors.gateway.core.late_answers import LateAnswers
from actors.gateway.core.lookups import Lookups
from actors.gateway.core.methods import (
    AtLearner,
    Method,
    Queue,
    RequiredAccess,
    Route,
    StreamMethod,
    command,
    internal,
    linearizable,
    serializable,
)
from actors.gateway.core.order import WriteOrder
from actors.gateway.core.quota import Quota
from actors.gateway.core.reads import Reads
from actors.gateway.core.spools import ClientSpools
from actors.gateway.core.streams import Stream, StreamTable
from actors.gateway.core.watermark import Watermark
from actors.gateway.core.writes import Writes
from actors.runtime.actor import ActorMetrics, Source, earlier
from actors.runtime.dispatch import Handlers
from actors.runtime.effects import Effect, Halt
from actors.runtime.scheduler import Scheduler, Timer
from config.cluster import ClusterConfig
from protocol.commands import CommandKind, ReadKind
from protocol.errors import ClientError, ErrorCode
from protocol.message import Message
from protocol.messages.gateway_applier import AuthChanged, CallAnswered, CommandsApplied, ReadsServed, StoreProgressed
from protocol.messages.gateway_raft import (
    BatchCommitted,
    LeadershipChanged,
    ProposalRefused,
    ReadsRefused,
    VolumeNeeded,
)
from protocol.messages.lifecycle import ActorStarted, StopActor
from protocol.messages.membership import MemberView
from protocol.messages.raft_applier import EntriesDelayed
from protocol.node import NodeIdentity
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import NO_MEMBER, MemberId, Millis, Revision, Term
from protocol.versions import OLDEST, Version, too_new
from storage.engine.disk import Disk
from storage.mvcc.encoding import header_bytes
from storage.spool import Body, whole

BARRIER: Final = linearizable(ReadKind.BARRIER)
"""A read of nothing: after its answer, this member has applied all that was committed before."""
_KEY_COMMANDS: Final = (CommandKind.PUT, CommandKind.DELETE_RANGE, CommandKind.TXN, CommandKind.V2)
_AS_NODE: Final = internal("propose", command(CommandKind.AS_NODE), RequiredAccess.NOTHING, AtLearner.ALWAYS)
_HEALTH: Final = rpc.RangeRequest(key=b"health").SerializeToString()
"""The request of `etcdctl endpoint health`, after which a rollout stops the next member."""
_SCAN_READS_MIN: Final = 16
_EXTENT: Final = serializable(ReadKind.EXTENT)
_RANGE: Final = int(ReadKind.RANGE)
_AS_NODE_KIND: Final = int(CommandKind.AS_NODE)


def _answer_read(stream: Stream, on_answer: OnAnswer, code: int, body: bytes) -> None:
    stream.end_read = None
    stream.run(on_answer, code, body)


class Core:
    """The actor "gateway" without its services: `submit` takes requests, `answers` has the results."""

    def __init__(self, identity: NodeIdentity, config: ClusterConfig, disk: Disk, tokens: Tokens) -> None:
        """`disk` is the data directory, for spools."""
        self.name = "gateway"
        self.identity = identity
        self.config = config
        self.metrics = ActorMetrics()
        self.unix_ns: Callable[[], int] = lambda: 0
        """The time of day in nanoseconds; set by the process."""
        self.term = Term(0)
        self.leader: MemberId = NO_MEMBER
        self.leader_since = Millis(0)
        self.members: tuple[MemberView, ...] = ()
        """The newest table that raft has sent; it is committed, but can be older than that of other members."""
        self.is_joining = False
        """Whether this member is to vote, but the change is not complete: the quorum cannot count on it yet."""
        self.has_followed = self.differs = False
        self.is_following: bool | None = None
        """Whether the cluster follows a source; None until the store has said. The store refuses the requests."""
        self.has_added_member = False
        """Whether this gateway has ever tried that. The new member can serve clients before raft's report is read."""
        self._alone_from: int | None = None
        self._version = OLDEST
        """The cluster version in the newest table. It can be too high until this member has caught up."""
        self._new_commands = {int(CommandKind[name]): name for name in too_new("command", OLDEST)}
        self._is_restricted = False
        """Whether this member is a learner that serves only what etcd's learners serve."""
        self._is_doubted = False
        """Whether the store must give clients no pairs. It refuses reads by itself, but cannot refuse an entry."""
        self._is_stopped = False
        self._request_bytes_max, self._txn_operations_max = config.limits.max_request_bytes, config.limits.max_txn_ops

        self.on_restart: list[Callable[[ActorStarted], None]] = []
        self.on_progress: list[Callable[[StoreProgressed], None]] = []
        self.on_measure: list[Callable[[], None]] = []
        self.on_check: list[Callable[[], None]] = []
        self._services: dict[Method, Callable[[Call], None]] = {}

        self.scheduler = Scheduler()
        self.calls = calls = Calls(config, self.scheduler, self.metrics)
        self.errors = calls.errors
        self.access = Authorization(tokens)
        self.watermark = watermark = Watermark()
        self.spools = ClientSpools.of(identity, disk, config.limits.max_spool_bytes)
        election_timeout_ms = config.raft.election_timeout_ms
        self.streams = StreamTable(config.limits.max_open_streams, election_timeout_ms, self.errors, self.scheduler)
        self.streams.bursts_below_bytes = config.limits.max_pending_bytes // 8
        self.streams.identify = self.access.identify
        self.access.on_restricted = self.streams.end_permits
        self.meter = self.streams.meter = calls.meter
        self.batch_numbers = numbers = BatchNumbers(identity, self.scheduler)
        late = LateAnswers(calls, watermark, self.spools)
        self._early = EarlyReplies(identity, watermark, self.access)
        self.quota = Quota(identity.member, config.storage.quota_bytes, calls, self.raise_alarm)
        self.order = WriteOrder(calls, self.ask)
        self._lookups = Lookups(config.limits, calls, self.quota, self.ask)
        self.writes = Writes(
            calls,
            numbers,
            watermark,
            late,
            self._early,
            self.quota,
            self.has_leader,
            lambda: self._alone_from is not None,
        )
        self.reads = Reads(calls, numbers, watermark, late, self.metrics, election_timeout_ms, self.has_leader)
        self._election_timer = Timer(self.scheduler, self._on_cut_off)

        self.handlers: Handlers[[], None] = Handlers()
        self._add_handlers(late)

    def _add_handlers(self, late: LateAnswers) -> None:
        self.handlers.add(EntriesDelayed, self._on_delayed)
        self.handlers.add(BatchCommitted, self.writes.on_committed)
        self.handlers.add(CommandsApplied, self.writes.on_applied)
        self.handlers.add(ProposalRefused, self.writes.on_refused)
        self.handlers.add(VolumeNeeded, self.quota.on_needed)
        self.handlers.add(ReadsServed, self.reads.on_served)
        self.handlers.add(ReadsRefused, self.reads.linearizable.on_refused)
        self.handlers.add(CallAnswered, late.on_answered)
        self.handlers.add(AuthChanged, lambda message: self.access.on_changed(message, self.scheduler.now))
        self.handlers.add(LeadershipChanged, self._on_leadership_changed)
        self.handlers.add(StoreProgressed, self._on_store_progressed)
        self.handlers.add(ActorStarted, self._on_actor_started)

    # --- requests ----------------------------------------------------------------------------------

    def submit(
        self,
        call_id: int,
        method: Method,
        body: bytes,
        now: Millis,
        deadline: Millis | None,
        credentials: Credentials = NO_CREDENTIALS,
    ) -> None:
        """Take a client's request; its answer appears in `answers`, possibly within this call."""
        self.scheduler.now = now
        call = Call(call_id, method, body, deadline, credentials, None, now)
        self.calls.add(call_id, call)
        self.route(call)

    def request(
        self,
        method: Method,
        body: bytes,
        credentials: Credentials,
        on_answer: OnAnswer,
        *,
        is_new_work: bool = False,
    ) -> None:
        """Make a request of the gateway's own, with the credentials of the client that caused it.

        `on_answer` is called exactly once, possibly within this call. Only new work is refused for its delay.
        """
        call = Call(None, method, body, None, credentials, on_answer, self.scheduler.now)
        call.is_new_work = is_new_work
        self.route(call)

    def read(self, stream: Stream, method: Method, body: bytes, on_answer: OnAnswer, *, is_new_work: bool) -> None:
        """As `request`, for the one read of an open stream. It has the stream's deadline, and fails at its end."""
        head, answer = stream.head, partial(_answer_read, stream, on_answer)
        call = Call(None, method, body, head.deadline, head.credentials, answer, self.scheduler.now)
        call.is_new_work, stream.end_read = is_new_work, partial(self.calls.abandon, call)
        self.route(call)

    def cancel(self, call_id: int) -> None:
        """Forget a call whose client is gone; its command may still be applied."""
        self.calls.cancel(call_id)
        self.streams.cancel(call_id)

    @property
    def answers(self) -> list[tuple[int, int, Body]]:
        """Answered calls: id, error code, response. The loop takes them at the end of each turn."""
        return self.calls.answers

    @answers.setter
    def answers(self, answers: list[tuple[int, int, Body]]) -> None:
        self.calls.answers = answers

    def route(self, call: Call) -> None:
        """Begin the first step of a call, or finish it with a refusal."""
        try:
            self._route(call)
        except Exception as error:  # noqa: BLE001 - only this call fails
            self.calls.fail(call, error)

    def _route(self, call: Call) -> None:
        method, credentials = call.method, call.credentials
        if credentials.holder.is_stranger:
            self.access.identify(credentials, self.scheduler.now)
        if self.access.must_authorize or credentials.token:
            identity = self.access.authorize(method.access, credentials, self.watermark.applied, self.scheduler.now)
            if identity is None:
                self._route_after_barrier(call)
                return
            call.identity = identity
        admission, now = self.writes.batcher.admission, self.scheduler.now
        if admission.queue.is_standing and call.can_be_refused and admission.refuses_unchecked(call, now):
            raise ClientError(ErrorCode.TOO_MANY_REQUESTS)
        try:
            route = call.route = call.route or method.check(call.body, self._txn_operations_max)
        except DecodeError:
            raise ClientError(ErrorCode.MALFORMED) from None
        if self._is_restricted and not credentials.is_node and not self._learner_serves(method.at_learner, route):
            raise ClientError(ErrorCode.NOT_SUPPORTED_FOR_LEARNER)
        if self._is_doubted and route is not None and route.queue is Queue.COMMANDS and route.kind in _KEY_COMMANDS:
            raise ClientError(ErrorCode.UNHEALTHY)
        if (self.is_joining or not self.watermark.is_caught_up) and method.name == "Range" and call.body == _HEALTH:
            if self.is_joining:
                raise ClientError(ErrorCode.UNHEALTHY)
            if not credentials.has_caught_up:
                self._route_after_barrier(call)
                return
        if route is not None:
            self.ask(call, route, call.body)
        elif method.access is RequiredAccess.ROOT and not credentials.has_caught_up:
            # No store checks these again. A member that is cut off or has no store can miss even `auth enable`.
            self._route_after_barrier(call)
        else:
            self._services[method](call)

    def _learner_serves(self, rule: AtLearner, route: Route | None) -> bool:
        is_serializable = route is not None and route.queue is Queue.SERIALIZABLE
        return rule is AtLearner.ALWAYS or (rule is AtLearner.SERIALIZABLE and is_serializable)

    def _route_after_barrier(self, call: Call) -> None:
        """Begin a call again after this member has caught up, because its copy of the auth store may be too old."""
        self.ask(call, BARRIER, b"")
        call.begin_again = self._route_again
        self.order.keep_place(call)

    def _route_again(self, call: Call) -> None:
        call.credentials = call.credentials._replace(has_caught_up=True)
        self.order.after_detour(call, self.route)

    # --- for services ------------------------------------------------------------------------------

    def serve(self, method: Method, handler: Callable[[Call], None]) -> None:
        """Let `handler` get the calls for which the check of `method` returns no route."""
        self._services[method] = handler

    def serve_steps(self, method: Method, steps: Callable[[Call], Steps]) -> None:
        """As `serve`, for a handler that is written as a generator."""
        self.serve(method, lambda call: self.calls.run(call, steps(call)))

    def open(self, call: Call, *, is_long: bool = False) -> None:
        """As `Calls.open`; raises also if the gateway has stopped."""
        if self._is_stopped:
            raise ClientError(ErrorCode.STOPPED)
        self.calls.open(call, is_long=is_long)

    def ask(self, call: Call, route: Route, body: bytes) -> None:
        """Open a call, and send `body` to the store as its next step.

        Raises:
            ClientError: the step is refused.
        """
        call.reads = route.reads
        if route.can_scan:  # the headroom grows with the keys, by about 256 KiB for a thousand
            call.reads = max(route.reads, _SCAN_READS_MIN, self.quota.headroom_bytes >> 18)
        if route.queue is Queue.COMMANDS:
            self._ask_log(call, route, body)
            return
        self.open(call, is_long=route.is_long)
        if self._needs_no_index(call, route):
            self.reads.serializable.add(call, route.kind, body)
        else:
            self.reads.linearizable.add(call, route.kind, body)

    def _needs_no_index(self, call: Call, route: Route) -> bool:
        """Whether a read can go directly to the applier.

        All that clients of an only member have seen has passed its `Watermark`, so a serializable range is linearizable
        there. Barriers and health checks ask more than that.
        """
        is_caught_up, is_node = self.watermark.is_caught_up, call.credentials.is_node
        if route.queue is Queue.SERIALIZABLE:
            return is_caught_up or is_node
        is_alone = self._alone_from is not None and self._alone_from <= self.watermark.applied
        return is_alone and not self.has_added_member and is_caught_up and not is_node and route.kind == _RANGE

    def _ask_log(self, call: Call, route: Route, body: bytes) -> None:
        if len(body) > self._request_bytes_max:
            raise ClientError(ErrorCode.REQUEST_TOO_LARGE)
        if self._new_commands and not self._version_allows(call, route.kind, body):
            return
        sent = self.writes.batcher
        is_over_quota = route.grows_store and self.quota.would_exceed(
            sent.unanswered_bytes + len(body) + route.copied_bytes, sent.unanswered + 1
        )
        if is_over_quota and self.is_following:  # the alarm would stop the feeds
            raise ClientError(ErrorCode.FOLLOWING)
        if is_over_quota and self.quota.is_raised:
            raise ClientError(ErrorCode.NO_SPACE)
        if route.needs_user and self.access.enabled and (refusal := self.access.refusal(call.identity, route.kind)):
            if call.credentials.has_caught_up:
                raise ClientError(refusal)
            self._route_after_barrier(call)
            return
        if route.extent is not None and self.quota.headroom_bytes:  # an empty store needs no headroom
            self.calls.run(call, self._count_first(call, route, body))
            return
        self.open(call)
        if is_over_quota:
            self.quota.refuse_after_alarm(call)
        elif self.order.lines and self.order.takes(call, route, body):
            return
        elif self._lookups.takes(call, route, body):
            self.order.keep_place(call)
        else:
            if self.order.lines:
                self.order.leave(call)
            self.writes.add(call, route.kind, body)

    def _count_first(self, call: Call, route: Route, body: bytes) -> Steps:
        """Price a command by its keys. What similar ones have taken says nothing: the next can have a million."""
        self.ask(call, _EXTENT, msgpack.packb(route.extent))
        self.order.keep_place(call)
        answer = yield
        call.possible_reads = int(whole(answer))
        # A price for a branch that is not taken would let cheap txns go one by one.
        reads = call.possible_reads if route.extent and route.extent.is_certain else 0
        self.ask(call, route._replace(extent=None, reads=route.reads + reads), body)
        return (yield)

    def _version_allows(self, call: Call, kind: int, body: bytes) -> bool:
        """Return whether every member can apply a command; if that is not known yet, the call begins again later."""
        name = self._new_commands.get(body[0] if kind == _AS_NODE_KIND else kind)
        if name is None or name not in too_new("command", self.version):
            return True
        if not call.credentials.has_caught_up:
            self._route_after_barrier(call)
            return False
        if name in too_new("command", self._version):
            raise ClientError(ErrorCode.CLUSTER_VERSION_TOO_OLD)
        return True

    def step(self, call: Call, route: Route, body: bytes) -> Steps:
        """`ask` as a part of `Steps`: return the answer, or raise `ClientError`."""
        self.ask(call, route, body)
        return (yield)

    def permit(self, method: Method, body: bytes, credentials: Credentials, on_answer: OnAnswer) -> None:
        """As `request`, for a check of permissions: while authentication is disabled, the answer is OK at once."""
        if self.access.must_authorize:
            self.request(method, body, credentials, on_answer)
        else:
            on_answer(0, b"")

    def propose(self, kind: CommandKind, body: bytes, on_answer: OnAnswer) -> None:
        """Propose a command of the node itself, which needs no permission."""
        self.request(_AS_NODE, bytes((kind,)) + body, NO_CREDENTIALS, on_answer)

    def raise_alarm(self, alarm: rpc.AlarmType.ValueType, member: MemberId, on_answer: OnAnswer) -> None:
        request = rpc.AlarmRequest(action=rpc.AlarmRequest.ACTIVATE, memberID=member, alarm=alarm)
        self.propose(CommandKind.ALARM, request.SerializeToString(), on_answer)

    def header(self, revision: int) -> bytes:
        """Return the encoded field `header` of a response."""
        return header_bytes(self.identity.cluster, self.identity.member, Revision(revision), self.term)

    def has_leader(self) -> bool:
        return self.leader != NO_MEMBER

    @property
    def is_leader(self) -> bool:
        return self.leader == self.identity.member

    @property
    def version(self) -> Version:
        """The cluster version that this member may use."""
        return self._version if self.watermark.is_caught_up else OLDEST

    def on_caught_up(self) -> None:
        """Serve from this member's own state from now on; called after a linearizable read of the member table."""
        self.watermark.is_caught_up = True
        self.access.on_caught_up()
        self._update_role()

    # --- the actor ---------------------------------------------------------------------------------

    @property
    def deadline(self) -> Millis | None:
        return earlier(self.scheduler.deadline, self.streams.deadline)

    def start(self, now: Millis) -> list[Effect]:
        """Do nothing: raft and the applier report their state without a request."""
        self.scheduler.now = now
        return []

    def handle(self, message: Message, source: Source, now: Millis) -> list[Effect]:
        self.scheduler.now = now
        if isinstance(message, StopActor):
            return self._stop()
        self.handlers.of(message)(message)
        return []

    def wake(self, now: Millis) -> list[Effect]:
        self.scheduler.now = now
        self.streams.wake(now)
        self.scheduler.wake()
        return []

    def end_turn(self, now: Millis) -> list[Effect]:
        """Return the batches and other messages that this turn has gathered."""
        self.scheduler.now = now
        effects = self.scheduler.end_turn()
        if self.errors.logs:
            effects += self.errors.take()
        return self.watermark.release(effects)

    def measure(self) -> None:
        commands = self.writes.batcher
        self.metrics.gauge("etcd_server_proposals_pending", commands.unanswered + commands.waiting)
        self.metrics.gauge("etcd_server_quota_backend_bytes", self.config.storage.quota_bytes)
        for measure in self.on_measure:
            measure()

    def check_invariants(self) -> None:
        self.calls.check(self.streams.has)
        self.streams.check()
        for check in self.on_check:
            check()

    def _on_leadership_changed(self, message: LeadershipChanged) -> None:
        self.members, self._version = message.members, message.version
        self.is_joining, self._alone_from = message.is_joining, message.alone_from
        self._update_role()
        now = self.scheduler.now
        # Clients require a leader so that no watch falls silent.
        followed = NO_MEMBER if message.is_stuck else message.leader
        self.streams.require_leader.on_leader_changed(followed, now, is_sudden=message.is_sudden)
        if message.leader != NO_MEMBER:
            self._election_timer.set(None)
        elif self._election_timer.due is None:
            self._election_timer.set(Millis(now + self.config.raft.election_timeout_ms))
        if (message.term, message.leader) != (self.term, self.leader):
            self.term, self.leader, self.leader_since = message.term, message.leader, now
            self.reads.linearizable.leader_changed()
            self.writes.on_leader_changed()

    def _on_cut_off(self) -> None:
        """Let clients try another member, because this one has waited an election timeout for the next leader."""
        self.streams.require_leader.on_leader_changed(NO_MEMBER, self.scheduler.now)
        self.writes.fail_proposed(ErrorCode.LEADER_CHANGED)

    def _update_role(self) -> None:
        # Before the node has caught up, the table may be from before a promotion, so the member counts as a voter.
        own = [view for view in self.members if view.member == self.identity.member]
        is_learner = self.watermark.is_caught_up and bool(own) and own[0].is_learner
        self._is_restricted = is_learner and not self.config.raft.learners_serve_clients
        self.streams.restrict(self._refusal_of_stream)

    def _refusal_of_stream(self, method: StreamMethod) -> ErrorCode | None:
        if self._is_doubted and method.is_permitted_once:  # the others give no pairs, or ask the store for each
            return ErrorCode.UNHEALTHY
        is_refused = self._is_restricted and not self._learner_serves(method.at_learner, None)
        return ErrorCode.NOT_SUPPORTED_FOR_LEARNER if is_refused else None

    def _on_delayed(self, message: EntriesDelayed) -> None:
        self.writes.batcher.note_behind(message.behind_ms)
        self.reads.linearizable.note_behind(message.behind_ms)

    def _on_store_progressed(self, message: StoreProgressed) -> None:
        if message.applied == self.watermark.applied:
            self.watermark.advance(message.applied, message.revision)  # only checks an early reply
        self.is_following, self.has_followed = message.is_following, message.has_followed
        self.differs = message.differs
        if message.is_doubted != self._is_doubted:
            self._is_doubted = message.is_doubted
            self.streams.restrict(self._refusal_of_stream)
        self._early.takes_puts = not message.alarms and not message.is_following
        self.batch_numbers.skip(*message.last_batch)
        voters = [view.member for view in self.members if not view.is_learner]
        self.spools.headroom_bytes = message.headroom_bytes
        self.spools.fit_to_disk()
        self.quota.on_progressed(message, voters)
        for on_progress in self.on_progress:
            on_progress(message)

    def _on_actor_started(self, message: ActorStarted) -> None:
        self.watermark.restart(message.actor)
        if message.actor == "raft":
            self.leader = NO_MEMBER
            self.streams.require_leader.on_leader_changed(NO_MEMBER, self.scheduler.now)
            self.writes.fail_proposed(ErrorCode.TIMEOUT_CONNECTION_LOST)
            self.reads.raft_started(message.incarnation)
        elif message.actor == "applier":
            self._early.applier_started()
            self.reads.applier_started(message.incarnation)
        for on_restart in self.on_restart:
            on_restart(message)

    def _stop(self) -> list[Effect]:
        self._is_stopped = True
        for call in self.calls.all_open():
            self.calls.answer(call, ErrorCode.STOPPED, b"")
        self.streams.end_all(ErrorCode.STOPPED)
        return [Halt("stopped")]
