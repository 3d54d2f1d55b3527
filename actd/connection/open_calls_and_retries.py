"""The calls of a client that have not ended: when they are sent, sent again, and given up.

Invariants:
- A call ends exactly once.
- A call that was sent and not answered is repeated only if it is repeatable. Otherwise it ends with `outcome_unknown`.
- A call that the server has certainly not started is always sent again.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, Final

from actd.calls import Call
from actd.errors import ActdError, CallTimedOut, RequestRefused, Unavailable, error_of
from protocol.errors import WIRE_ERRORS, ErrorCode
from protocol.messages.zmq_client import CALLS_PER_BATCH_MAX, CLIENT_MESSAGE_BYTES_MAX

RETRY_DELAY_S: Final = 0.05
OPEN_BYTES_SENT_MAX: Final = 32 * 1024 * 1024
BATCH_BYTES_MAX: Final = CLIENT_MESSAGE_BYTES_MAX // 2

DoneCallback = Callable[[Any, ActdError | None], None]
"""Ends a call: `done(result, None)` or `done(None, error)`."""
OPEN_CALLS_SENT_MAX: Final = 8000
"""Maximum number of calls sent and not answered. More wait here, so that the server's own limit is not reached."""


@dataclass(slots=True, eq=False)
class OpenCall:
    """A call that has not ended.

    `sent`: a server may have started it. `number`: its place in the order of submission.
    """

    number: int
    call: Call[Any]
    until: float
    done: DoneCallback
    sent: bool = False
    token: str = ""
    """The token it was sent with."""
    logins: int = 0
    """How often it was refused because of the token."""


class OpenCalls:
    """All calls that have not ended: queued, sent, or delayed until they are queued again."""

    def __init__(self) -> None:
        self.queued: list[OpenCall] = []
        self.sent: dict[int, OpenCall] = {}
        """By call id."""
        self.pieces: dict[int, list[bytes]] = {}
        """Received parts of large responses, by call id."""
        self._sent_bytes = 0
        self._delayed: list[tuple[float, OpenCall]] = []
        self._next_timeout = float("inf")
        """No open call times out earlier than this."""
        self._last_number = 0
        self._last_id = 0

    def __len__(self) -> int:
        return len(self.queued) + len(self.sent) + len(self._delayed)

    def _all(self) -> list[OpenCall]:
        return [*self.sent.values(), *self.queued, *(open_call for _, open_call in self._delayed)]

    def new_id(self) -> int:
        """Return an id for a call or a stream."""
        self._last_id += 1
        return self._last_id

    # --- sending -----------------------------------------------------------------------------------

    def add(self, call: Call[Any], until: float, done: DoneCallback) -> None:
        """Queue a call. It ends at `until` at the latest."""
        if until < self._next_timeout:
            self._next_timeout = until
        self._last_number += 1
        self.queued.append(OpenCall(self._last_number, call, until, done))

    def add_sent(self, open_call: OpenCall) -> int:
        """Add a call that is sent now, before the queued ones. Return its id."""
        call_id = self.new_id()
        self._next_timeout = min(self._next_timeout, open_call.until)
        self.sent[call_id] = open_call
        self._sent_bytes += len(open_call.call.body)
        return call_id

    def can_send(self, sent_max: int) -> bool:
        """Return whether a queued call can be sent now, with at most `sent_max` calls without an answer."""
        return bool(self.queued) and len(self.sent) < sent_max and self._sent_bytes < OPEN_BYTES_SENT_MAX

    def take_batch(
        self, now: float, *, sent_max: int, body_bytes_max: int, token: str
    ) -> list[tuple[int, int, int, bytes]]:
        """Return the next queued calls to send now, in the form of `CallBatch`. Calls that are too large end."""
        body_bytes_max = min(body_bytes_max, BATCH_BYTES_MAX)
        calls: list[tuple[int, int, int, bytes]] = []
        too_large: list[OpenCall] = []
        size = taken = 0
        sent = self.sent
        for open_call in self.queued[: min(CALLS_PER_BATCH_MAX, sent_max - len(sent))]:
            body = open_call.call.body
            if len(body) > body_bytes_max:
                too_large.append(open_call)
                taken += 1
                continue
            if calls and size + len(body) > BATCH_BYTES_MAX:
                break
            taken += 1
            size += len(body)
            self._last_id = call_id = self._last_id + 1
            open_call.sent = True
            open_call.token = token
            sent[call_id] = open_call
            calls.append((call_id, open_call.call.method, max(1, int((open_call.until - now) * 1000)), body))
        del self.queued[:taken]
        self._sent_bytes += size
        for open_call in too_large:
            # The server would answer the same, or drop the frame because of its size.
            code = ErrorCode.REQUEST_TOO_LARGE
            open_call.done(None, error_of(code, WIRE_ERRORS[code].text))
        return calls

    # --- answers -----------------------------------------------------------------------------------

    def add_piece(self, call_id: int, piece: bytes) -> None:
        """Keep a part of a large response."""
        if call_id in self.sent:
            self.pieces.setdefault(call_id, []).append(piece)

    def pop_sent(self, call_id: int) -> OpenCall | None:
        """Return a call that the server has answered or refused, or None if it has ended."""
        open_call = self.sent.pop(call_id, None)
        if self.pieces:
            self.pieces.pop(call_id, None)
        if open_call is not None:
            self._sent_bytes -= len(open_call.call.body)
        return open_call

    def retry_or_end(self, open_call: OpenCall, error: ActdError, now: float) -> None:
        """Send a call again after `RETRY_DELAY_S` if its error allows that; otherwise end it."""
        error.outcome_unknown = error.outcome_unknown and not open_call.call.repeatable
        again = error.retryable and not error.outcome_unknown and not isinstance(error, RequestRefused)
        if again and now + RETRY_DELAY_S < open_call.until:
            open_call.sent = False
            self._delayed.append((now + RETRY_DELAY_S, open_call))
        else:
            open_call.done(None, error)

    def retry_with_new_token(self, open_call: OpenCall) -> None:
        """Send a call again that was refused because of its token: the server checks that first."""
        open_call.logins += 1
        self._requeue([open_call])

    def retry_unstarted(self, call_ids: Iterable[int]) -> None:
        """Send calls again that the server reports as not started."""
        self._requeue([open_call for call_id in call_ids if (open_call := self.pop_sent(call_id)) is not None])

    def retry_unanswered(self) -> None:
        """Send the repeatable calls again that the server will not answer. End the others with an unknown outcome."""
        lost, self.sent, self._sent_bytes = self.sent, {}, 0
        self.pieces = {}
        for open_call in lost.values():
            if not open_call.call.repeatable:
                text = "the connection was lost before an answer came"
                open_call.done(None, Unavailable(text, retryable=True, outcome_unknown=True))
        self._requeue([open_call for open_call in lost.values() if open_call.call.repeatable])

    def _requeue(self, again: list[OpenCall]) -> None:
        """Queue calls again, in the order of submission."""
        for open_call in again:
            open_call.sent = False
        if again:
            self.queued = sorted([*again, *self.queued], key=lambda open_call: open_call.number)

    def fail_all(self, make_error: Callable[[bool], ActdError]) -> None:
        """End every call with its own error, which says whether the outcome is unknown."""
        everything = self._all()
        self.sent, self.queued, self._delayed = {}, [], []
        self.pieces = {}
        self._sent_bytes = 0
        for open_call in everything:
            open_call.done(None, make_error(open_call.sent and not open_call.call.repeatable))

    # --- time --------------------------------------------------------------------------------------

    @property
    def deadline(self) -> float:
        """The latest time for the next call of `tick`."""
        return min([self._next_timeout, *(retry_at for retry_at, _ in self._delayed)])

    def tick(self, now: float, describe_endpoint: Callable[[], str]) -> None:
        """Queue delayed calls, and end calls that timed out; their error text describes the endpoint in use."""
        if self._delayed:
            self.queued += [open_call for retry_at, open_call in self._delayed if retry_at <= now]
            self._delayed = [(retry_at, open_call) for retry_at, open_call in self._delayed if retry_at > now]
        if now < self._next_timeout:
            return
        endpoint = describe_endpoint()
        for call_id in [call_id for call_id, open_call in self.sent.items() if open_call.until <= now]:
            open_call = self.pop_sent(call_id)
            assert open_call is not None, "the call id comes from this dict"
            _time_out(open_call, endpoint)
        late = [open_call for open_call in self._all() if open_call.until <= now]
        self.queued = [open_call for open_call in self.queued if open_call.until > now]
        self._delayed = [(retry_at, open_call) for retry_at, open_call in self._delayed if open_call.until > now]
        for open_call in late:
            _time_out(open_call, endpoint)
        self._next_timeout = min((open_call.until for open_call in self._all()), default=float("inf"))


def _time_out(open_call: OpenCall, endpoint: str) -> None:
    unknown = open_call.sent and not open_call.call.repeatable
    where = "no answer from" if open_call.sent else "no endpoint accepted it, last tried"
    open_call.done(None, CallTimedOut(f"call timed out: {where} {endpoint}", retryable=True, outcome_unknown=unknown))
