"""What the dispatcher and the loop need of the core. The tests of transports use one that has no store behind it."""

from typing import Protocol

from actors.gateway.auth.credentials_from_headers import NO_CREDENTIALS, Credentials
from actors.gateway.core.methods import Method
from actors.gateway.open_streams import StreamTable
from actors.gateway.sharing.spools import ClientSpools
from actors.runtime.actor_interface import Actor
from protocol.types import Millis
from storage.spool import Body


class CoreInterface(Actor, Protocol):
    """See `actors.gateway.core.router.Core`."""

    answers: list[tuple[int, int, Body]]
    streams: StreamTable
    spools: ClientSpools

    def submit(
        self,
        call_id: int,
        method: Method,
        body: bytes,
        now: Millis,
        deadline: Millis | None,
        credentials: Credentials = NO_CREDENTIALS,
    ) -> None: ...

    def cancel(self, call_id: int) -> None: ...
