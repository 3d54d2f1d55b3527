"""Decides when a gateway can answer from its own member's state after a start.

After a restart, a member does not know which entries of its log are committed, so its state can be older than what
clients have seen from it. Therefore the gateway makes one linearizable request after each start of raft or the applier.
Until that is answered, serializable reads are linearizable, and watches, snapshots and keep-alives wait.
"""

from collections.abc import Callable
from functools import partial
from typing import Protocol

from actors.gateway.auth.identity_from_credentials import Authorization
from actors.gateway.core_interface import CallHandler, PendingCall
from actors.gateway.internal_requests import InternalRequests
from actors.gateway.open_calls import ResponseStep
from actors.gateway.open_streams import StreamTable
from actors.gateway.request_batcher import RequestBatcher
from actors.gateway.services.cluster_service import MembershipCalls
from protocol.errors import ErrorCode
from protocol.log_entries.command_batch import ReadKind
from protocol.messages.membership import MemberView
from protocol.node_identity import NodeIdentity
from protocol.types import NO_MEMBER, MemberId


class Core(CallHandler, Protocol):
    """The part of `GatewayCore` that this module uses."""

    identity: NodeIdentity
    leader: MemberId
    access: Authorization
    members: MembershipCalls
    streams: StreamTable

    def update_members(self, members: tuple[MemberView, ...]) -> None:
        """Use a new member table."""
        ...


class CatchUp:
    """Tracks whether this gateway's member has caught up."""

    def __init__(
        self,
        core: Core,
        internal_requests: InternalRequests,
        reads: RequestBatcher,
        response_steps: dict[int, ResponseStep],
    ) -> None:
        self.done = False
        """Whether the member has applied everything that was committed when raft started."""
        self.active = True
        """Whether `end_turn` has something to do."""
        self.on_serving: Callable[[], None] = lambda: None
        """Called once, when `done` is set and the member table has this member's client URLs."""
        self._core = core
        self._internal_requests = internal_requests
        self._reads = reads
        self._response_steps = response_steps
        self._attempts = 0
        self._is_asking = False
        self._announced = False

    def restart(self) -> None:
        """Start again after a restart of raft or the applier; ignore the answer to an earlier request."""
        self.done = self._is_asking = False
        self.active = True

    def end_turn(self) -> None:
        """Make the request if none is open; after its answer, wait for the member table."""
        if not self.done:
            if not self._is_asking:
                self._ask()
        elif self._announced or self._is_published():
            self.active = False
            if not self._announced:
                self._announced = True
                self.on_serving()

    def _ask(self) -> None:
        """Request a linearizable member list."""
        self._is_asking = True
        self._attempts += 1
        call = PendingCall(self._internal_requests.begin(partial(self._on_answer, self._attempts), command=False), None)
        self._response_steps[call.call_id] = ResponseStep.LIST_MEMBERS
        self._core.ask(self._reads, call, int(ReadKind.BARRIER), b"")

    def _on_answer(self, attempt: int, code: int, _body: bytes) -> None:
        if attempt != self._attempts or not self._is_asking:
            return
        self._is_asking = False
        core = self._core
        if not code:
            self.done = True
            core.access.on_caught_up()
            core.update_members(core.members.views)
        elif code == ErrorCode.TIMEOUT:
            # There may be no quorum. Streams end instead of waiting, so that clients can try another member.
            core.streams.end_all(ErrorCode.TIMEOUT)

    def _is_published(self) -> bool:
        """Return whether there is a leader, and the member table has this node's name and client URLs."""
        core, identity = self._core, self._core.identity
        wanted = (identity.member, identity.name, identity.client_urls)
        published = any((view.member, view.name, view.client_urls) == wanted for view in core.members.views)
        return core.leader != NO_MEMBER and (published or not identity.client_urls)
