"""The interface of the gateway's core for its loop, and for the parts of the core that handle calls in steps."""

from typing import NamedTuple, Protocol

from actors.gateway.auth.credentials_from_headers import NO_CREDENTIALS, Credentials
from actors.gateway.open_streams import StreamTable
from actors.gateway.request_batcher import RequestBatcher
from actors.gateway.rpc_table import Method
from actors.gateway.sharing.holder import NODE, Holder
from actors.gateway.sharing.spools import ClientSpools
from actors.runtime.actor_interface import Actor
from actors.runtime.internal_errors import InternalErrors
from protocol.log_entries.caller_identity import NO_IDENTITY, Identity
from protocol.types import Millis
from storage.spool import Body


class PendingCall(NamedTuple):
    """A call with further steps."""

    call_id: int
    deadline: Millis | None
    holder: Holder = NODE
    identity: Identity = NO_IDENTITY
    kept_bytes: int = 0
    """Size of the part of the request that is kept until the next step."""


class RequestHandler(Protocol):
    """Takes requests."""

    def submit(
        self,
        call_id: int,
        method: Method,
        body: bytes,
        now: Millis,
        deadline: Millis | None,
        credentials: Credentials = NO_CREDENTIALS,
    ) -> None:
        """Take a request; the call is answered later, or within this method."""
        ...


class CallHandler(RequestHandler, Protocol):
    """Continues and answers calls: the part of `GatewayCore` that its own parts use."""

    errors: InternalErrors

    def ask(self, batcher: RequestBatcher | None, call: PendingCall, kind: int, body: bytes) -> bool:
        """Open a call again for its next step, and queue that in `batcher` if there is one; False if refused."""
        ...

    def answer(self, call_id: int, code: int, body: Body) -> None:
        """Answer a call if it is still open, or start its next step."""
        ...

    def finish(self, call_id: int, code: int, body: Body) -> None:
        """Pass on the answer of a call that is already closed."""
        ...


class Core(Actor, RequestHandler, Protocol):
    """The part of `GatewayCore` that its loop uses."""

    answers: list[tuple[int, int, Body]]
    """Answered calls: id, error code, response. The loop takes them at the end of each turn."""
    streams: StreamTable
    spools: ClientSpools

    def cancel(self, call_id: int) -> None:
        """Forget a call whose client is gone."""
        ...
