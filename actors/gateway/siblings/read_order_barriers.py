"""Barriers: a gateway shows nothing older than what another gateway of its node has shown (decision 0033).

The applier answers reads from the one store. But a gateway answers some requests from its own copy of the revision, the
term, the leader or the members, and the messages that update this copy can still be on their way. So these requests
wait for one round trip to the actor that sends the updates. Links keep their order, so the copy is current then.

Invariant: a request continues only after a barrier that was sent after its arrival.
"""

from collections.abc import Callable
from functools import partial
from typing import Final, Protocol

from actors.gateway.auth.credentials_from_headers import Credentials
from actors.gateway.core_interface import CallHandler, PendingCall
from actors.gateway.open_calls import OpenCalls
from actors.gateway.open_streams import Opener, Stream, StreamHandler
from actors.gateway.rpc_table import Method
from actors.gateway.sharing.holder import NODE, Holder
from actors.gateway.sharing.queue import FairQueue
from actors.runtime.effects import Effect, Send
from protocol.gateway_numbers import number_base
from protocol.messages.gateway_raft import SendLeaseRequests
from protocol.messages.several_gateways import BarrierPassed, RequestBarrier
from protocol.node_identity import NodeIdentity
from protocol.types import Index, Millis, Revision

REQUEST_OVERHEAD_BYTES: Final = 300
"""Added to the size of each waiting request, which counts as memory of its client."""
CONTINUED_PER_TURN_MAX: Final = 256

Continuation = Callable[[Millis], None]


class Core(CallHandler, Protocol):
    """The part of `GatewayCore` that `Barriers` uses."""

    identity: NodeIdentity
    now: Millis


class _Waiting:
    """A request that waits for a barrier."""

    def __init__(self, holder: Holder, size: int, continuation: Continuation) -> None:
        self.holder = holder
        self.size = size
        self.continuation = continuation


class Barrier:
    """The requests that wait for a round trip to one actor. One round trip at a time serves all of them."""

    def __init__(self, actor: str, last_number: int) -> None:
        self.number = last_number
        """That of the newest `RequestBarrier`."""
        self.passed: FairQueue[_Waiting] = FairQueue()
        """The requests that can continue."""
        self._actor = actor
        self._unsent: list[_Waiting] = []
        self._sent: list[_Waiting] = []

    def after(self, holder: Holder, size: int, continuation: Continuation) -> None:
        """Call `continuation` after the next barrier; those of one holder in the order of these calls."""
        holder.kept_bytes += size + REQUEST_OVERHEAD_BYTES
        self._unsent.append(_Waiting(holder, size + REQUEST_OVERHEAD_BYTES, continuation))

    def send(self, effects: list[Effect]) -> None:
        """Add a `RequestBarrier` to `effects` if requests wait and none is in flight."""
        if self._unsent and not self._sent:
            self._sent, self._unsent = self._unsent, []
            self.number += 1
            effects.append(Send(self._actor, RequestBarrier.make(number=self.number)))

    def on_passed(self) -> None:
        """Let the requests of the barrier in flight continue."""
        for waiting in self._sent:
            # Without the user, which can change: the messages of a stream must keep their order.
            self.passed.append(waiting.holder.path[1:], waiting)
        self._sent = []

    def restart(self) -> None:
        """Send the barrier in flight again, because its actor has restarted."""
        self._unsent, self._sent = self._sent + self._unsent, []

    def continue_some(self, now: Millis) -> None:
        """Continue up to `CONTINUED_PER_TURN_MAX` requests."""
        for _ in range(min(CONTINUED_PER_TURN_MAX, len(self.passed))):
            waiting = self.passed.popleft()
            waiting.holder.kept_bytes -= waiting.size
            waiting.continuation(now)


class Barriers:
    """The barriers of one gateway. If it is the only gateway of its node, nothing waits."""

    def __init__(self, core: Core, calls: OpenCalls, publish: Callable[[Index, Revision], None]) -> None:
        """`publish` receives the state of the store at each barrier."""
        self.are_needed = len(core.identity.gateways) > 1
        self.deadline: Millis | None = None
        """0 while `wake` has requests to continue."""
        self.deferred: dict[int, None] = {}
        """The unary calls that wait."""
        self._core = core
        self._calls = calls
        self._publish = publish
        base = number_base(core.identity.gateway)
        self._applier = Barrier("applier", base)
        self._raft = Barrier("raft", base + number_base(1) // 2)
        self._is_continuing = False
        self._lease_requests: list[Effect] = []
        """Messages to raft that have passed their barrier."""

    def before_messages(self, opener: Opener) -> Opener:
        """Return an opener whose service gets each message when the gateway knows the store's revision."""
        if not self.are_needed:
            return opener
        return lambda stream, now: _StreamBehindBarrier(self._applier, stream, opener(stream, now))

    def defers(
        self, call_id: int, method: Method, body: bytes, now: Millis, deadline: Millis | None, credentials: Credentials
    ) -> bool:
        """Submit a call again when the gateway knows raft's state; return False if it can be served now."""
        if not self.are_needed or self._is_continuing:
            return False
        core, call = self._core, PendingCall(call_id, deadline, credentials.holder)
        core.now = now
        if core.ask(None, call, 0, body):
            self.deferred[call.call_id] = None
            self._raft.after(call.holder, len(body), partial(self._submit_again, call, method, body, credentials))
        return True

    def _submit_again(
        self, call: PendingCall, method: Method, body: bytes, credentials: Credentials, now: Millis
    ) -> None:
        self.deferred.pop(call.call_id, None)
        if self._calls.close(call.call_id):
            self._is_continuing = True
            self._core.submit(call.call_id, method, body, now, call.deadline, credentials)
            self._is_continuing = False

    def end_turn(self, effects: list[Effect], *, is_caught_up: bool) -> list[Effect]:
        """Return `effects` with the barriers of this turn. Lease requests wait: the gateway makes their headers."""
        sent, self._lease_requests = self._lease_requests, []
        for effect in effects:
            if isinstance(effect, Send) and type(effect.message) is SendLeaseRequests:
                self._applier.after(NODE, 0, partial(self._send_lease_requests, effect))
            else:
                sent.append(effect)
        self._raft.send(sent)
        if is_caught_up:  # before that, the store can be older than what clients have seen
            self._applier.send(sent)
        return sent

    def _send_lease_requests(self, effect: Effect, _now: Millis) -> None:
        self._lease_requests.append(effect)

    def on_passed(self, message: BarrierPassed, now: Millis) -> None:
        """Continue the requests that have waited for this barrier."""
        self._publish(message.applied, message.revision)
        for barrier in self._applier, self._raft:
            if message.number == barrier.number:
                barrier.on_passed()
        self.wake(now)

    def wake(self, now: Millis) -> None:
        """Continue some requests that have passed their barrier."""
        self._applier.continue_some(now)
        self._raft.continue_some(now)
        self.deadline = Millis(0) if self._applier.passed or self._raft.passed else None

    def actor_started(self, actor: str) -> None:
        """Repeat the barrier that a restarted actor has lost."""
        if actor in ("applier", "raft"):
            (self._applier if actor == "applier" else self._raft).restart()


class _StreamBehindBarrier:
    """Passes the messages of one stream to its service, each after a barrier."""

    def __init__(self, barrier: Barrier, stream: Stream, service: StreamHandler) -> None:
        self._barrier = barrier
        self._stream = stream
        self._holder = stream.head.credentials.holder
        self._service = service

    def on_message(self, body: bytes, now: Millis) -> None:
        """Queue the message."""
        self._barrier.after(self._holder, len(body), partial(self._continue, partial(self._service.on_message, body)))

    def on_half_close(self, now: Millis) -> None:
        """Queue it behind the messages."""
        self._barrier.after(self._holder, 0, partial(self._continue, self._service.on_half_close))

    def _continue(self, step: Continuation, now: Millis) -> None:
        if self._stream.outcome is None:
            self._stream.run(step, now)

    def on_writable(self, now: Millis) -> None:
        """Pass it on."""
        self._service.on_writable(now)

    def on_cancel(self) -> None:
        """Pass it on."""
        self._service.on_cancel()
