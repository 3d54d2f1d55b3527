"""The endpoints of a client: which one it uses, when it leaves it, and which one is next.

The next one is the next in the list: first the endpoints that the user gave, then those that servers have named.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Final

from actd.curve import CurveKeys
from actd.endpoints import is_zmq, parse_endpoint
from protocol.errors import WIRE_ERRORS, ErrorCode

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
CONNECT_TIMEOUT_S: Final = 2.0
"""The same for the first hello over gRPC, which includes the handshakes of TLS and HTTP/2."""
ONLY_CONNECT_TIMEOUT_S: Final = 20.0
"""The same if there is no other endpoint to try."""
STREAM_SILENCE_S: Final = 2.0
"""The same as `CALL_SILENCE_S` if only streams are open: they may be idle, but a dead server must be detected."""
IDLE_SILENCE_S: Final = 60.0
"""Time without calls after which a hello precedes the next call: the server may have dropped the connection's state."""
RECONNECT_PAUSE_S: Final = 0.05
"""Pause before the client connects to the next endpoint after a refusal."""
RECONNECT_PAUSE_S_MAX: Final = 0.5
"""The pause grows to this while no endpoint can be reached."""
DRAIN_TIMEOUT_S: Final = 1.0
"""Time for answers to open calls from an endpoint that accepts no more calls."""


class WrongScheme(str):
    """The diagnosis of an endpoint that has answered in another protocol."""

    __slots__ = ()


def endpoint_filter(
    curve: CurveKeys | None, endpoints: Sequence[str], *, discover: bool = True
) -> Callable[[str], bool]:
    """Return a function that tells whether to use an endpoint that a server has named.

    It must have the scheme of a given one, so a client with TLS never continues without. With CURVE there must be a key
    for it. Without `discover` none is used.

    Raises:
        ValueError: there is no key for one of `endpoints`.
    """
    has_key: Callable[[str], bool] = bool
    if curve is not None and not isinstance(curve.servers, bytes):
        has_key = curve.servers.__contains__
        missing = [endpoint for endpoint in endpoints if not has_key(endpoint)]
        if missing:
            raise ValueError(f"there is no CURVE key for {', '.join(missing)}")
    schemes = {endpoint.partition(":")[0] for endpoint in endpoints} if discover else set()

    def is_usable(named: str) -> bool:
        try:
            return named.partition(":")[0] in schemes and has_key(parse_endpoint(named))
        except ValueError:
            return False

    return is_usable


class Endpoints:
    """The known endpoints, and the one in use."""

    def __init__(self, initial: Iterable[str], is_usable: Callable[[str], bool]) -> None:
        """`is_usable` returns whether the client can use an endpoint that a server has named."""
        self.known = list(initial)
        assert self.known, "a client needs an endpoint"
        self.served_at = 0.0
        """When the endpoint in use has last answered a call other than with an error that says it is unavailable."""
        self.diagnoses: dict[str, str | None] = {}
        """What an examination has found about an endpoint that has failed. Other threads set the entries."""
        self.cluster = 0
        """The cluster that has named the other endpoints."""
        self._given = len(self.known)
        self._failures = 0
        """Endpoints that have failed in a row."""
        self._failed: set[str] = set()
        self._unreachable: set[str] = set()
        """Those that have failed and not answered since."""
        self._reasons: dict[str, str] = {}
        """The last reason for which the client has left an endpoint."""
        self._is_usable = is_usable
        self._position = 0
        self._refusals: set[str] = set()
        """Endpoints that refused this client since the last accepted hello."""

    @property
    def current(self) -> str:
        """The endpoint in use."""
        return self.known[self._position % len(self.known)]

    @property
    def expected_cluster(self) -> int:
        """The cluster at the endpoint in use, or 0 for any. Members often name `localhost`, where another may run."""
        return self.cluster if self.current not in self.known[: self._given] else 0

    @property
    def connect_timeout_s(self) -> float:
        """Time limit for the reply to the first hello of a connection."""
        if is_zmq(self.current):
            return HELLO_TIMEOUT_S
        return CONNECT_TIMEOUT_S if len(self.known) > 1 else ONLY_CONNECT_TIMEOUT_S

    @property
    def pause_s(self) -> float:
        """The pause after a connection has failed. It grows with each round in which all have failed."""
        return min(RECONNECT_PAUSE_S * (1 + self._failures // len(self.known)), RECONNECT_PAUSE_S_MAX)

    @property
    def are_misspelled(self) -> bool:
        """Whether waiting cannot help. Once a cluster has answered, it may be changing its ports."""
        return not self.cluster and all(isinstance(self.diagnoses.get(each), WrongScheme) for each in self.known)

    def describe(self) -> str:
        """Return the endpoints that were tried, each with its last reason, for an error text."""
        reasons = {self.current: "no answer", **self._reasons}
        reasons |= {each: found for each in tuple(self._unreachable) if (found := self.diagnoses.get(each))}
        return "; ".join(f"{each}: {reasons[each]}" for each in self.known if each in reasons)

    def failed(self, reason: str) -> None:
        """Record that the endpoint in use is silent, or that its connection has failed."""
        self._reasons[self.current] = reason
        self._failed.add(self.current)
        self._unreachable.add(self.current)
        self._failures += 1

    @property
    def has_failed(self) -> bool:
        """Whether `failed` was called for the endpoint in use since the client has connected to it."""
        return self.current in self._failed

    def take_failed(self) -> set[str]:
        """Return the endpoints that have failed since the last call."""
        failed, self._failed = self._failed, set()
        return failed

    def switch(self) -> None:
        """Use the next endpoint."""
        self._position += 1

    def accepted(self, cluster: int, named: Iterable[str]) -> None:
        """Record that the endpoint in use accepts this client and has named the cluster's endpoints."""
        self._refusals, self._failures = set(), 0
        self._reasons.pop(self.current, None)
        self._unreachable.discard(self.current)
        self.cluster = cluster or self.cluster
        self._position %= len(self.known)
        self.known += [each for each in dict.fromkeys(named) if each not in self.known and self._is_usable(each)]

    def refused(self, reason: str) -> bool:
        """Record why the endpoint in use refuses this client. Return whether all endpoints have refused it."""
        self._reasons[self.current] = reason
        self._unreachable.discard(self.current)
        self._refusals.add(self.current)
        have_all_refused = self._refusals.issuperset(self.known)
        if have_all_refused:
            self._refusals = set()
        return have_all_refused

    def should_leave_after(self, code: int, now: float) -> bool:
        """Return whether to use another endpoint after this one has refused a call with `code`."""
        if code not in _UNAVAILABLE_CODES:
            self.served_at = now
            self._reasons.pop(self.current, None)
            return False
        self._reasons[self.current] = WIRE_ERRORS[ErrorCode(code)].text
        is_over = code == ErrorCode.STOPPED or now - self.served_at >= UNAVAILABLE_TIMEOUT_S
        return is_over and len(self.known) > 1

    def should_leave_after_stream(self, code: int) -> bool:
        """Return whether to use another endpoint after this one has ended a stream with `code`."""
        if code in _UNAVAILABLE_CODES:
            self._reasons[self.current] = WIRE_ERRORS[ErrorCode(code)].text
        return code in _UNAVAILABLE_CODES and len(self.known) > 1
