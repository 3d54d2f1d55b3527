"""The endpoints of a client: which one it uses, when it leaves it, and which one is next.

The next one is the next in the list: first the endpoints that the user gave, then those that servers have named.
"""

from collections.abc import Callable, Iterable
from typing import Final

from actd.curve import CurveKeys
from actd.errors import ActdError
from protocol.errors import ErrorCode

UNAVAILABLE_TIMEOUT_S: Final = 1.0
"""The client leaves an endpoint that reports itself unavailable for this long, if there is another endpoint."""
_UNAVAILABLE_CODES: Final = frozenset(
    {
        ErrorCode.NO_LEADER,
        ErrorCode.NOT_LEADER,
        ErrorCode.STOPPED,
        ErrorCode.TIMEOUT,
        ErrorCode.TIMEOUT_LEADER_FAILED,
        ErrorCode.TIMEOUT_CONNECTION_LOST,
        ErrorCode.UNHEALTHY,
    }
)
CALL_SILENCE_S: Final = 0.5
"""Time without a frame while calls are open, after which a hello is sent."""
HELLO_TIMEOUT_S: Final = 0.5
"""Time limit for the reply to a hello."""
STREAM_SILENCE_S: Final = 2.0
"""The same as `CALL_SILENCE_S` if only streams are open: they may be idle, but a dead server must be detected."""
IDLE_SILENCE_S: Final = 60.0
"""Time without calls after which a hello precedes the next call: the server may have dropped the connection's state."""
RECONNECT_PAUSE_S: Final = 0.05
"""Pause before the client connects to the next endpoint after a refusal."""
DRAIN_TIMEOUT_S: Final = 1.0
"""Time for answers to open calls from an endpoint that accepts no more calls."""


def endpoint_filter(
    curve: CurveKeys | None, endpoints: Iterable[str], *, discover: bool = True
) -> Callable[[str], bool]:
    """Return a function that tells whether to use an endpoint that a server has named: there must be a key for it.

    Without `discover` none is used.

    Raises:
        ValueError: there is no key for one of `endpoints`.
    """
    has_key: Callable[[str], bool] = bool
    if curve is not None and not isinstance(curve.servers, bytes):
        has_key = curve.servers.__contains__
        missing = [endpoint for endpoint in endpoints if not has_key(endpoint)]
        if missing:
            raise ValueError(f"there is no CURVE key for {', '.join(missing)}")
    return has_key if discover else lambda _endpoint: False


class Endpoints:
    """The known endpoints, and the one in use."""

    def __init__(self, initial: Iterable[str], is_usable: Callable[[str], bool]) -> None:
        """`is_usable` returns whether the client can use an endpoint that a server has named."""
        self.known = list(initial)
        assert self.known, "a client needs an endpoint"
        self.served_at = 0.0
        """When the endpoint in use has last answered a call other than with an error that says it is unavailable."""
        self._is_usable = is_usable
        self._position = 0
        self._refusals: dict[str, ActdError] = {}
        """Endpoints that refused this client since the last accepted hello, and why."""

    @property
    def current(self) -> str:
        """The endpoint in use."""
        return self.known[self._position % len(self.known)]

    def describe(self) -> str:
        """Return the endpoint in use for an error text, with the reason if it has refused this client."""
        refusal = self._refusals.get(self.current)
        return self.current + (f" ({refusal})" if refusal else "")

    def switch(self) -> None:
        """Use the next endpoint."""
        self._position += 1

    def accepted(self, named: Iterable[str]) -> None:
        """Record that the endpoint in use accepts this client and has named the cluster's endpoints."""
        self._refusals = {}
        self.known += [each for each in named if each not in self.known and self._is_usable(each)]

    def refused(self, error: ActdError) -> bool:
        """Record why the endpoint in use refuses this client. Return whether all endpoints have refused it."""
        self._refusals[self.current] = error
        have_all_refused = all(endpoint in self._refusals for endpoint in self.known)
        if have_all_refused:
            self._refusals = {}
        return have_all_refused

    def should_leave_after(self, code: int, now: float) -> bool:
        """Return whether to use another endpoint after this one has refused a call with `code`."""
        if code not in _UNAVAILABLE_CODES:
            self.served_at = now
            return False
        is_over = code == ErrorCode.STOPPED or now - self.served_at >= UNAVAILABLE_TIMEOUT_S
        return is_over and len(self.known) > 1

    def should_leave_after_stream(self, code: int) -> bool:
        """Return whether to use another endpoint after this one has ended a stream with `code`."""
        return code in _UNAVAILABLE_CODES and len(self.known) > 1
