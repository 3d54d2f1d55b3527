"""The gateway's state machine without sockets: batches requests for raft and the applier, and returns their answers.

Invariants: each call is answered once or cancelled; reads never go backwards.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from actors.gateway.auth.credentials_from_headers import NO_CREDENTIALS, Credentials
from actors.gateway.auth.identity_from_credentials import Authorization
from actors.gateway.auth.login_and_password_calls import Authentication, Authenticator
from actors.gateway.auth.root_only_streams import root_only
from actors.gateway.core_interface import PendingCall
from actors.gateway.early_replies import EarlyReplies
from actors.gateway.internal_requests import InternalRequests, OnAnswer
from actors.gateway.late_answers import PENDING, QUEUED, LateAnswers
from actors.gateway.lazy_replication_opt_out import ServingClients
from actors.gateway.maintenance.periodic_tasks import PeriodicTasks
from actors.gateway.maintenance.snapshot_save_service import SnapshotService
from actors.gateway.open_calls import OpenCalls, ResponseStep
from actors.gateway.open_streams import StreamTable
from actors.gateway.proposed_batches import ProposedBatches
from actors.gateway.read_answers_and_slow_reads import ReadBatches
from actors.gateway.reads_after_restart import CatchUp
from actors.gateway.request_batcher import (
    Batch,
    Request,
    RequestBatcher,
    check_no_call_is_lost,
    command_batcher,
    lease_request_batcher,
    linearizable_read_batcher,
    serializable_read_batcher,
)
from actors.gateway.request_timeouts import LONG_TIMEOUTS_MS, request_timeout_ms
from actors.gateway.rpc_table import (
    KEEP_ALIVE_STREAM,
    LIST_CLIENTS,
    PUT,
    RAFT_TRACE,
    SNAPSHOT,
    WATCH,
    Method,
    Route,
)
from actors.gateway.services.client_list_service import ClientListService
from actors.gateway.services.cluster_service import MembershipCalls
from actors.gateway.services.cluster_service_encoding import RaftRequestKind
from actors.gateway.services.lease_grants import LeaseGrants
from actors.gateway.services.lease_keep_alives import KeepAlives, answer_lease_requests
from actors.gateway.services.raft_trace_service import RaftTraceService
from actors.gateway.services.service_sessions import ServiceSessions
from actors.gateway.services.service_table import serve_services
from actors.gateway.services.v2_wait_service import V2_WAIT, V2WaitService
from actors.gateway.sharing.spools import ClientSpools
from actors.gateway.validation.large_txns import LargeTxns
from actors.gateway.validation.learner_restrictions import learner_refusal
from actors.gateway.watch.delivery_and_catch_up import Watcher, WatchHub
from actors.gateway.watch.watch_service import FRAGMENT_OVERHEAD_BYTES, WatchService
from actors.runtime.actor_interface import Source
from actors.runtime.actor_metrics import ActorMetrics
from actors.runtime.effects import Effect, Halt, Send
from actors.runtime.internal_errors import InternalErrors
from config.cluster_settings import ClusterConfig
from protocol.errors import ErrorCode, InvariantViolation
from protocol.log_entries.caller_identity import NO_IDENTITY, encode_with_identity
from protocol.log_entries.command_batch import CommandKind, Origin, ReadKind, encode_batch
from protocol.log_entries.plain_put_parser import plain_put
from protocol.message import LocalMessage, Message
from protocol.messages import actor_lifecycle, applier_gateway, gateway_raft, membership, raft_applier
from protocol.messages.gateway_raft import RequestReads, SendLeaseRequests
from protocol.node_identity import NodeIdentity
from protocol.types import NO_MEMBER, Incarnation, Index, MemberId, Millis, Revision, Term
from storage.engine.disk_interface import Disk
from storage.mvcc.reads.status_response import complete_status
from storage.mvcc.response_encoding import header_bytes
from storage.spool import Body, whole

FORGET_CLOSED_MS: Final = 100
"""The queues drop a call within this time after it was cancelled or has expired."""
_PENDING: Final = (PENDING, b"")
_QUEUED: Final = (QUEUED, b"")


def _earlier(first: Millis | None, second: Millis | None) -> Millis | None:
    return first if second is None or (first is not None and first < second) else second


class GatewayCore:
    """The actor "gateway": `submit` takes requests, `answers` has the results for `GatewayLoop`."""

    name = "gateway"

    def __init__(
        self, identity: NodeIdentity, config: ClusterConfig, disk: Disk, authenticator: Authenticator | None = None
    ) -> None:
        """`disk` is the data directory, for spools. `authenticator` is by default the one of `config.auth`."""
        self.identity = identity
        self.config = config
        self.metrics = ActorMetrics()
        self.errors = InternalErrors(self.metrics)
        self.answers: list[tuple[int, int, Body]] = []
        self.now = Millis(0)
        self.term = Term(0)
        self.leader: MemberId = NO_MEMBER
        self.leader_since = Millis(0)
        self.applied = Index(0)
        self.revision = Revision(0)
        self._timeout_ms = request_timeout_ms(config.raft)
        self._request_bytes_max, self._txn_operations_max = config.limits.max_request_bytes, config.limits.max_txn_ops
        self._calls = OpenCalls(config.limits.max_pending_requests, config.limits.max_pending_bytes, self._evicted_code)
        self._forget_closed_at: Millis | None = None
        self._commands = command_batcher()
        self._reads = linearizable_read_batcher()
        self._local_reads = serializable_read_batcher()
        self._lease_requests = lease_request_batcher()
        self.members = MembershipCalls(self, self._calls.is_open)
        self._batchers = [self._commands, self._reads, self._local_reads, self._lease_requests, self.members.batcher]
        self._serving_clients = ServingClients(config.raft.election_timeout_ms)
        self._early_replies = EarlyReplies(identity, self._commands, self._on_commands_applied)
        self._proposed = ProposedBatches(self, identity, self._commands, self._calls.is_open)
        self._response_steps: dict[int, ResponseStep] = {}
        self._last_batch_number = 0
        self._restart = Incarnation(0)
        self._open_at_restart: set[int] = set()
        self.spools = ClientSpools.of(identity, disk, config.limits.max_spool_bytes)
        self._late = LateAnswers(self._calls, self.spools, self.answer)
        self._stopped = False
        self._restricted = False
        """Whether this node is stopping or a learner, and refuses some requests."""
        self._large_txns = LargeTxns(self, self._calls, config.limits.max_txn_ops, self._timeout_ms)
        self._internal_requests = InternalRequests(self)
        authenticator = authenticator or Authenticator.of(config.auth)
        self.access = Authorization(authenticator.tokens)
        self._authentication = Authentication(self, authenticator, self._internal_requests, self._commands, self._reads)
        self.streams = StreamTable(config.limits.max_open_streams, config.raft.election_timeout_ms, self.errors)
        self.watches = WatchHub(identity.incarnation, lambda: self.revision, config.watch.max_watchers, self.spools)
        self._watch_service = WatchService(
            self.watches,
            self._header,
            config.watch.progress_notify_interval_ms,
            config.limits.max_request_bytes + FRAGMENT_OVERHEAD_BYTES,
            self._authentication.permit_watch,
        )
        self._grants = LeaseGrants(identity, config.raft)
        self.unix_ns: Callable[[], int] = lambda: 0
        """The time of day in nanoseconds; set by the process."""
        self._periodic_tasks = PeriodicTasks(
            identity.member, config, self._propose, self.answer, lambda: self.unix_ns()
        )
        self._quota = self._periodic_tasks.quota
        self.service_sessions = ServiceSessions(self._internal_requests.submit, self.watches, lambda: self.now)
        self._multi_step_calls = serve_services(self.streams, self.service_sessions, self._internal_requests.submit)
        self._snapshots = SnapshotService(identity.incarnation, self.spools.directory)
        self._raft_traces = RaftTraceService()
        self.client_list = ClientListService(self.watches)
        self._v2_waits = V2WaitService()
        self.catch_up = CatchUp(self, self._internal_requests, self._reads, self._response_steps)
        self._handlers = self._make_handlers()
        self._serve_streams()

    def _serve_streams(self) -> None:
        self.streams.identify = self.access.identify
        self.streams.serve(WATCH, self._watch_service.open)
        self.streams.serve(KEEP_ALIVE_STREAM, KeepAlives(self._internal_requests.submit).open)
        self.streams.serve(SNAPSHOT, root_only(self._snapshots.open, self._authentication.permit_root))
        self.streams.serve(RAFT_TRACE, root_only(self._raft_traces.open, self._authentication.permit_root))
        self.streams.serve(LIST_CLIENTS, root_only(self.client_list.open, self._authentication.permit_root))
        self.streams.serve(V2_WAIT, self._v2_waits.open)

    def _make_handlers(self) -> dict[str, Callable[[Any, Millis], None]]:
        incarnation = self.identity.incarnation
        reads = ReadBatches(
            incarnation, self._reads, self._local_reads, self._late, self.answer, self._publish, self.metrics
        )
        return {
            "CommandsApplied": self._on_commands_applied,
            "BatchCommitted": self._early_replies.on_committed,
            "ReadsServed": reads.on_served,
            "LeadershipChanged": self._on_leadership_changed,
            "ProposalRefused": self._proposed.on_refused,
            "ReadsRefused": partial(self._on_refused, self._reads),
            "LeaseRequestsRefused": partial(self._on_refused, self._lease_requests),
            "LeaseRequestsAnswered": partial(
                answer_lease_requests, self._lease_requests, self.answer, self._read_lease_keys
            ),
            "MembersAnswered": self.members.on_answered,
            "LeadershipTransferEnded": self.members.on_answered,
            "StoreProgressed": self._on_store_progressed,
            "CallAnswered": reads.on_late_answer,
            "ActorStarted": self._on_actor_started,
            "RaftTraced": self._raft_traces.on_traced,
            "AuthChanged": self.access.on_changed,
            "PasswordHashFinished": lambda message, _now: self._authentication.on_password_hash_finished(message),
            "SnapshotExported": lambda message, _now: self._snapshots.on_exported(message),
            "HashComputed": lambda message, now: self._periodic_tasks.on_local(message, now, self.members.views),
            "MemberHashLogged": lambda message, now: self._periodic_tasks.on_local(message, now, self.members.views),
            "V2WaitAnswered": lambda message, _now: self._v2_waits.on_answered(message),
            "EventsApplied": partial(self._serve_watchers, self.watches.on_applied),
            "EventsRead": partial(self._serve_watchers, self.watches.on_read),
            "EventsUnreadable": partial(self._serve_watchers, self.watches.on_unreadable),
            "EventsSubscribed": partial(self._serve_watchers, self.watches.on_subscribed),
        }

    def submit(
        self,
        call_id: int,
        method: Method,
        body: bytes,
        now: Millis,
        deadline: Millis | None,
        credentials: Credentials = NO_CREDENTIALS,
    ) -> None:
        """Take a request; its answer appears in `answers`, possibly within this call."""
        try:
            self._submit(call_id, method, body, now, deadline, credentials)
        except Exception as error:  # noqa: BLE001 - only this call fails
            self._fail(call_id, error)

    def _fail(self, call_id: int, error: Exception) -> None:
        self.errors.report(error, "request")
        self._calls.close(call_id)
        if call_id >= 0 or self._internal_requests.is_open(call_id):
            self._refuse(call_id, ErrorCode.INTERNAL)
        else:
            raise error  # from the callback of a periodic task, which only a restart begins again

    def _submit(
        self, call_id: int, method: Method, body: bytes, now: Millis, deadline: Millis | None, credentials: Credentials
    ) -> None:
        identity, holder = NO_IDENTITY, credentials.holder
        if holder.is_stranger:
            self.access.identify(credentials, now)
        if self.access.must_authorize or credentials.token:
            refusal, identity = self.access.authorize(method.required_access, credentials, self.applied, now)
            if refusal:
                self._authentication.refused(refusal, call_id, method, body, now, deadline, credentials)
                return
        size, over_quota, timeout_ms = len(body), False, self._timeout_ms
        if method is PUT and plain_put(body) is not None:
            batcher, kind, quota, needs_user = self._commands, 1, True, True
        else:
            code, route, kind, quota, needs_user = method.route_request(body, self._txn_operations_max)
            if code:
                self._refuse(call_id, code)
                return
            if route is Route.COMMAND:
                batcher = self._commands
            elif route is Route.LINEARIZABLE:
                batcher = self._reads
            elif route is Route.LOCAL:
                batcher, timeout_ms = self._local_reads, LONG_TIMEOUTS_MS.get(kind, timeout_ms)
                if kind == ReadKind.STATUS:
                    self._response_steps[call_id] = ResponseStep.COMPLETE_STATUS
            elif route is Route.GRANT:
                batcher, body = self._commands, self._grants.complete(body)
            elif route is Route.AUTHENTICATION and not self._restricted:
                self._authentication.begin(PendingCall(call_id, deadline, holder, identity), kind, body, now)
                return
            elif route is Route.MULTI_STEP or route is Route.LARGE_TXN:
                steps = self._multi_step_calls if route is Route.MULTI_STEP else self._large_txns
                steps.open(call_id, method, body, now, deadline, credentials)
                return
            else:
                if (wanted := self._choose_batcher(call_id, route, kind)) is None:
                    return
                batcher, kind = wanted
        if refusal := self._refusal(method, kind, batcher, size):
            self._refuse(call_id, refusal)
            return
        if quota and self._quota.would_exceed(size):
            over_quota = True
            if self._quota.is_raised:
                self._refuse(call_id, ErrorCode.NO_SPACE)
                return
        if needs_user and self.access.enabled and not identity.revision:
            self._authentication.refuse_anonymous(call_id, method, body, now, deadline, credentials)
        elif not self._calls.open(call_id, holder, size, now, deadline, timeout_ms):
            self._refuse(call_id, ErrorCode.TOO_MANY_REQUESTS)
        elif over_quota:
            self._quota.refuse_after_alarm(call_id, now)
        else:
            if identity.revision and batcher.as_user:
                kind, body = batcher.as_user, encode_with_identity(identity, kind, body)
            if batcher is self._local_reads and not self.catch_up.done and not credentials.is_node:
                batcher = self._reads
            elif batcher is self._commands:
                self._proposed.unapplied.add(call_id)
            batcher.queue.append((call_id, kind, body))

    def _read_lease_keys(self, request: Request) -> None:
        self._response_steps.pop(request[0], None)
        self._reads.queue.append(request)

    def _evicted_code(self, call_id: int) -> ErrorCode:
        """Return the error for a call that loses its place: no definite one if it can still take effect."""
        batches = [*self._commands.inflight.values(), *self.members.batcher.inflight.values()]
        is_sent = any(call_id in batch.ids for batch in batches) or call_id in self._late.calls(reads=False)
        return ErrorCode.TIMEOUT if is_sent else ErrorCode.TOO_MANY_REQUESTS

    def _refusal(self, method: Method, kind: int, batcher: RequestBatcher, size: int) -> ErrorCode:
        """Return why a call must not enter the queue of `batcher`, or OK."""
        if size > self._request_bytes_max and batcher is self._commands:
            return ErrorCode.REQUEST_TOO_LARGE
        if self._restricted:
            own_state = batcher is self._local_reads
            return ErrorCode.STOPPED if self._stopped else learner_refusal(method, kind, own_state=own_state)
        return ErrorCode.OK

    def _choose_batcher(self, call_id: int, route: Route, kind: int) -> tuple[RequestBatcher, int] | None:
        """Return the batcher and kind for a lease or membership request; None if it is already answered."""
        if route is Route.LESSOR:
            self._response_steps[call_id] = ResponseStep.ADD_HEADER
            return self._lease_requests, kind
        answer, batcher = self.members.route(route, kind, self._reads, is_caught_up=self.catch_up.done)
        if answer is not None:
            self.finish(call_id, *answer)
            return None
        if batcher is self._reads:
            kind, self._response_steps[call_id] = int(ReadKind.BARRIER), ResponseStep.LIST_MEMBERS
        return batcher, kind

    def ask(self, batcher: RequestBatcher | None, call: PendingCall, kind: int, body: bytes) -> bool:
        """Open a call again for its next step, and queue that in `batcher` if there is one; False if refused."""
        now, size = self.now, len(body) + call.kept_bytes
        refusal = ErrorCode.STOPPED if self._stopped else ErrorCode.OK
        if size > self._request_bytes_max:
            refusal = ErrorCode.REQUEST_TOO_LARGE
        elif not refusal and not self._calls.open(
            call.call_id, call.holder, size, now, call.deadline, self._timeout_ms
        ):
            refusal = ErrorCode.TOO_MANY_REQUESTS
        if refusal:
            self._refuse(call.call_id, refusal)
        elif batcher is not None:
            if call.identity.revision:
                kind, body = batcher.as_user, encode_with_identity(call.identity, kind, body)
            if batcher is self._commands:
                self._proposed.unapplied.add(call.call_id)
            batcher.queue.append((call.call_id, kind, body))
        return not refusal

    def cancel(self, call_id: int) -> None:
        """Forget a call whose client is gone; its command may still be applied."""
        if not self._calls.close(call_id):
            self.streams.cancel(call_id)
        elif self._forget_closed_at is None:
            self._forget_closed_at = Millis(self.now + FORGET_CLOSED_MS)
        self._proposed.call_ended(call_id)
        self._response_steps.pop(call_id, None)
        self._authentication.forget(call_id)

    def _refuse(self, call_id: int, code: ErrorCode) -> None:
        self._authentication.forget(call_id)
        self.finish(call_id, code, b"")

    def finish(self, call_id: int, code: int, body: Body) -> None:
        """Pass on the answer of a call that is already closed."""
        self._proposed.call_ended(call_id)
        self._response_steps.pop(call_id, None)
        if call_id < 0:
            self._internal_requests.answer(call_id, code, whole(body))
        else:
            self.answers.append((call_id, code, body))

    def _propose(self, kind: CommandKind, body: bytes, now: Millis, on_answer: OnAnswer) -> None:
        self.now = now
        call = PendingCall(self._internal_requests.begin(on_answer, command=True), None)
        self.ask(self._commands, call, int(CommandKind.AS_NODE), bytes((kind,)) + body)

    @property
    def deadline(self) -> Millis | None:
        """When `wake` or `end_turn` has something to do."""
        due = _earlier(self._calls.deadline, self.streams.deadline)
        due = _earlier(due, _earlier(self._watch_service.deadline, self._periodic_tasks.deadline))
        due = _earlier(due, _earlier(self._serving_clients.deadline, self._large_txns.deadline))
        due = _earlier(due, Millis(0) if self.watches.tasks else self._forget_closed_at)
        for batcher in self._batchers:
            due = _earlier(due, _earlier(batcher.paused_until, batcher.due))
        return due

    def start(self, now: Millis) -> list[Effect]:
        """Start the maintenance timers; raft and the applier report their state without a request."""
        self._periodic_tasks.start(now)
        return []

    def handle(self, message: Message, source: Source, now: Millis) -> list[Effect]:
        """Handle a message of another actor of this node."""
        self.now = now
        if isinstance(message, actor_lifecycle.StopActor):
            return self._stop()
        handler = self._handlers.get(message.kind)
        if handler is not None:
            handler(message, now)
        return []

    def wake(self, now: Millis) -> list[Effect]:
        """Fail the calls whose deadline has passed, and do what else is due."""
        self.now = now
        expired = self._calls.expire(now)
        for call_id, code in expired:
            self._refuse(call_id, code)
        if expired:
            self._commands.forget_abandoned(self._calls.is_open)
            self._forget_closed_at = _earlier(self._forget_closed_at, Millis(now + FORGET_CLOSED_MS))
        if self._forget_closed_at is not None and self._forget_closed_at <= now:
            self._forget_closed_at = None
            self._large_txns.forget_closed()
            self._late.forget_closed()
            for batcher in self._batchers:
                batcher.forget_closed(self._calls.is_open)
        self.streams.wake(now)
        if self.watches.tasks:
            self._continue_watch_tasks()
        self._watch_service.wake(now)
        for batcher in self._batchers:
            batcher.wake(now)
        is_leader = self.leader == self.identity.member
        return self._periodic_tasks.wake(now, is_leader=is_leader)

    def end_turn(self, now: Millis) -> list[Effect]:
        """Return the batches and other messages that this turn has gathered."""
        effects: list[Effect] = []
        if self.catch_up.active:
            self.catch_up.end_turn()
        if self._large_txns.deadline is not None:
            self._large_txns.work(now)
        if self.leader != NO_MEMBER:
            commands = self._commands
            if (commands.waiting or self._proposed.refused) and commands.resume(now):
                if self._proposed.refused:
                    effects += self._proposed.propose_again()
                self._send(commands, "raft", gateway_raft.ProposeBatch, now, effects)
            if self._reads.waiting and self._reads.resume(now):
                self._send(self._reads, "raft", RequestReads, now, effects)
            if self._lease_requests.waiting and self.catch_up.done and self._lease_requests.resume(now):
                self._send(self._lease_requests, "raft", SendLeaseRequests, now, effects)
            self.members.send(now, effects)
        local_reads = self._local_reads
        effects += self._serving_clients.end_turn(
            now, has_watchers=self.watches.watchers > 0, has_local_reads=bool(local_reads.waiting)
        )
        if local_reads.waiting and local_reads.resume(now):
            self._send(local_reads, "applier", raft_applier.ServeReads, now, effects)
        if self.catch_up.done:
            effects += [Send("applier", request) for request in self.watches.take()]
            if self._snapshots.effects:
                effects += self._snapshots.take()
            if self._v2_waits.effects:
                effects += self._v2_waits.take()
        if self._raft_traces.effects:
            effects += self._raft_traces.take()
        if self._authentication.workers.waiting:
            effects += self._authentication.workers.start()
        if self._late.has_work:
            effects += self._late.take()
        if self.streams.dirty_unary:
            self.answers += self._multi_step_calls.collect()
        if self.errors.logs:
            effects += self.errors.take()
        return self._early_replies.wait_for_replied_entry(effects) if effects else effects

    def check_invariants(self) -> None:
        """Assert that each open call will be answered, and that all counters are right."""
        self._calls.check()
        self.streams.check()
        self.watches.check()
        in_steps = *self._authentication.workers.calls(), *self._large_txns.waiting()
        held = *self._quota.waiting, *self._late.calls(reads=True), *self._late.calls(reads=False), *in_steps
        check_no_call_is_lost(self._calls.all(), self._batchers, held)
        unfinished = [*self._calls.all(), *dict(self._calls.evicted)]
        self._internal_requests.check(unfinished)
        assert self._proposed.unapplied.issubset(unfinished), "a failed proposal was not counted"

    def _send(
        self,
        batcher: RequestBatcher,
        to: str,
        form: type[LocalMessage],
        now: Millis,
        effects: list[Effect],
    ) -> None:
        batcher.due = None
        if batcher is self._commands and (batcher.full or batcher.is_delaying):
            self._commands.forget_abandoned(self._calls.is_open)
        if batcher.is_delaying and not batcher.is_stalled(now):
            batcher.due = batcher.stalls_at(now)
            return
        while batcher.waiting and batcher.can_send(now):
            ids, kinds_and_bodies, size = batcher.take(self._calls)
            if not ids:
                return
            self._last_batch_number = number = self._last_batch_number + 1
            batch = Batch(ids, kinds_and_bodies, self.applied, now)
            if batcher is self._commands:
                self._quota.proposed(size, len(ids))
                alone = not batcher.inflight and not self.access.must_authorize
                after = self._early_replies.begin(batch, size, self.revision) if alone else Index(0)
                effects.append(self._proposed.proposal(number, kinds_and_bodies, after))
            else:
                data = encode_batch(Origin(self.identity.member, self.identity.incarnation, number), kinds_and_bodies)
                effects.append(Send(to, form.make(batch_number=number, data=data)))
            batcher.sent(number, batch)
        if batcher.waiting:
            batcher.due = batcher.stalls_at(now)

    def answer(self, call_id: int, code: int, body: Body) -> None:
        """Answer a call if it is still open, or start its next step."""
        step = self._response_steps.pop(call_id, None) if self._response_steps else None
        if step is ResponseStep.LIST_MEMBERS and not code:
            self.members.batcher.queue.append((call_id, int(RaftRequestKind.LIST), b""))
        elif self._calls.close(call_id):
            try:
                self._complete(call_id, step, code, body)
            except Exception as error:  # noqa: BLE001 - only this call fails
                self._fail(call_id, error)

    def _complete(self, call_id: int, step: ResponseStep | None, code: int, body: Body) -> None:
        if not (self._authentication.steps and self._authentication.continue_call(call_id, code, body)):
            if step is ResponseStep.ADD_HEADER and not code:
                body = self._header(self.revision) + whole(body)
            elif step is ResponseStep.COMPLETE_STATUS and not code:
                leader, members = self.leader, self.members.views
                body = complete_status(whole(body), self.identity.member, leader, self.term, members)
            self.finish(call_id, code, body)

    def _on_commands_applied(self, message: applier_gateway.CommandsApplied, now: Millis) -> None:
        self._publish(message.applied, message.revision)
        results = message.results
        # A restarted applier replays batches of an earlier gateway, with the same numbers.
        is_ours = message.incarnation == self.identity.incarnation
        batch = self._commands.answered(message.batch_number, now) if is_ours else None
        if batch is None:
            self._answer_one_by_one(None, message, now)
            return
        self._proposed.refused.pop(message.batch_number, None)
        self._proposed.unapplied.difference_update(batch.ids)
        if self._internal_requests.commands or self._authentication.steps or _PENDING in results or _QUEUED in results:
            self._answer_one_by_one(batch, message, now)
            return
        for call_id, (code, body) in zip(batch.ids, results, strict=True):
            if self._calls.close(call_id):
                self.answers.append((call_id, code, body))

    def _answer_one_by_one(self, batch: Batch | None, message: applier_gateway.CommandsApplied, now: Millis) -> None:
        """Answer a batch that can have late answers or calls with further steps; None: nobody waits for it."""
        for position, (code, body) in enumerate(message.results):
            ticket = (message.incarnation, message.batch_number, position)
            if code not in (PENDING, QUEUED):
                if batch is not None:
                    self.answer(batch.ids[position], code, body)
            elif batch is None:
                self._late.drop(ticket)
            else:
                self._late.add(ticket, batch, code, now, is_read=False)

    def _serve_watchers(self, step: Callable[[Any], None], message: Message, _now: Millis) -> None:
        """After a bug nobody knows which watchers have got the events, so all streams that it concerns end."""
        reading = self.watches.reading if message.kind == "EventsRead" else None
        try:
            step(message)
        except Exception as error:  # noqa: BLE001 - their clients continue after the last event that they have
            self._abort_watches(error, reading)

    def _continue_watch_tasks(self) -> None:
        try:
            self.watches.work()
        except Exception as error:  # noqa: BLE001 - as in `_serve_watchers`
            self._abort_watches(error, None)

    def _abort_watches(self, error: Exception, watchers: list[Watcher] | None) -> None:
        self.errors.report(error, "watch")
        for stream in self.watches.streams_of(watchers):
            self.streams.abort(stream, ErrorCode.INTERNAL)

    def _publish(self, applied: Index, revision: Revision) -> None:
        """Make this the state that clients see, unless they have seen a newer one; early replies build on it."""
        if applied > self.applied:
            self.applied = applied
            self.revision = revision
        elif applied == self.applied and revision != self.revision and applied:
            raise InvariantViolation(f"entry {applied} made revision {revision}, clients have seen {self.revision}")

    def _header(self, revision: int) -> bytes:
        return header_bytes(self.identity.cluster, self.identity.member, Revision(revision), self.term)

    def _on_leadership_changed(self, message: gateway_raft.LeadershipChanged, now: Millis) -> None:
        self.update_members(message.members)
        self.streams.require_leader.on_leader_changed(message.leader, now)
        if (message.term, message.leader) == (self.term, self.leader):
            return
        self.term = message.term
        self.leader = message.leader
        self.leader_since = now
        self._commands.paused_until = self._reads.paused_until = self._lease_requests.paused_until = None
        self._proposed.fail_all(ErrorCode.LEADER_CHANGED)

    def update_members(self, members: tuple[membership.MemberView, ...]) -> None:
        """Use the member table that raft has sent."""
        self._restricted = self.members.update_members(members, is_caught_up=self.catch_up.done) or self._stopped

    def _on_refused(self, batcher: RequestBatcher, message: gateway_raft.BatchRefused, now: Millis) -> None:
        """Send refused reads or lease requests again after a pause; fail their calls if the node is too busy."""
        if message.code == ErrorCode.TOO_MANY_REQUESTS:
            batch = batcher.done(message.batch_number)
            for call_id in batch.ids if batch is not None else ():
                self.answer(call_id, message.code, b"")
        elif message.batch_number in batcher.inflight:
            batcher.requeue(message.batch_number, self._calls.is_open)
            batcher.pause(now)

    def _on_store_progressed(self, message: applier_gateway.StoreProgressed, _now: Millis) -> None:
        if message.applied == self.applied:
            self._publish(message.applied, message.revision)
        self._early_replies.has_no_alarms = not message.alarms
        self._periodic_tasks.progressed(message)
        self.spools.fit_to_disk()

    def _on_actor_started(self, message: actor_lifecycle.ActorStarted, now: Millis) -> None:
        self._answer_twice_lost_reads(message.incarnation)
        self.catch_up.restart()
        if message.actor == "raft":
            self.leader = NO_MEMBER
            self.streams.require_leader.on_leader_changed(NO_MEMBER, now)
            self._proposed.fail_all(ErrorCode.TIMEOUT_CONNECTION_LOST)
            for batcher in (self._reads, self._lease_requests):
                batcher.requeue_all(self._calls.is_open)
            self.members.on_raft_restarted(now)
            self._raft_traces.raft_started()
        elif message.actor == "applier":
            for service in (self._early_replies, self.watches, self._snapshots, self._v2_waits):
                service.applier_started()
            self._local_reads.requeue_all(self._calls.is_open)
            self._local_reads.hand_over(self._reads)
            self._reads.queue += self._late.applier_started()

    def _answer_twice_lost_reads(self, incarnation: Incarnation) -> None:
        """Answer the reads and lease requests that were open at the last restart too: one may be its cause."""
        if incarnation == self._restart:
            return  # raft, wal and applier start together, and each is announced
        codes = {
            each: ErrorCode.LOST_TWICE if each >= 0 else ErrorCode.UNHEALTHY for each in self._late.calls(reads=True)
        }
        for batcher in (self._reads, self._local_reads, self._lease_requests):
            codes.update([(call_id, ErrorCode.UNHEALTHY) for call_id, _, _ in batcher.queue])
            for batch in batcher.inflight.values():
                for call_id in batch.ids:
                    # Clients repeat a read after `Unavailable`, at the next member. A keep-alive must be repeated.
                    is_suspect = call_id >= 0 and batcher is not self._lease_requests
                    codes[call_id] = ErrorCode.LOST_TWICE if is_suspect else ErrorCode.UNHEALTHY
        twice = [call_id for call_id in codes if call_id in self._open_at_restart]
        self._restart, self._open_at_restart = incarnation, set(codes)
        for call_id in twice:
            self.answer(call_id, codes[call_id], b"")

    def _stop(self) -> list[Effect]:
        self._stopped = self._restricted = True
        for call_id in self._calls.all():
            self.answer(call_id, ErrorCode.STOPPED, b"")
        self.streams.end_all(ErrorCode.STOPPED)
        self.answers += self._multi_step_calls.collect()
        return [Halt("stopped")]

    def measure(self) -> None:
        """Refresh the gauges; called before a metrics page is made."""
        pending = sum(len(batch.ids) for batch in self._commands.inflight.values())
        self.metrics.gauge("etcd_server_proposals_pending", pending + self._commands.waiting)
        self.metrics.gauge("etcd_server_quota_backend_bytes", self.config.storage.quota_bytes)
        self.metrics.gauge("etcd_debugging_mvcc_watch_stream_total", self._watch_service.streams)
        self.metrics.gauge("etcd_debugging_mvcc_watcher_total", self.watches.watchers)
        self.metrics.counters["etcd_debugging_mvcc_events_total"] = self.watches.delivered
        self.metrics.gauge("etcd_debugging_mvcc_slow_watcher_total", self.watches.slow)
        self.metrics.gauge("etcd_debugging_store_watchers", self._v2_waits.waiting)
        self.metrics.counters["etcd_debugging_store_watch_requests_total"] = self._v2_waits.opened
