"""What carries a session's messages to one endpoint at a time: ZeroMQ or gRPC.

A transport decides nothing. Retries, failover, logins and the resumption of streams are the session's.
"""

import importlib
import os
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, Protocol

from actd._diagnosis import diagnose
from actd._session import Session
from actd._socket import DealerSocket
from actd._tls import TlsFiles
from actd.curve import CurveKeys
from protocol.messages.client import ClientMessage

DIAGNOSIS_INTERVAL_S: Final = 2.0
"""Shortest pause between two examinations of one endpoint."""


class Transport(Protocol):
    """A connection. Only the thread that owns the session uses it."""

    def connect(self, endpoint: str) -> None:
        """Close the current connection, if any, and connect to `endpoint`."""

    def send(self, message: ClientMessage) -> None:
        """Send a message without waiting."""

    def deliver(self, session: Session, now: float) -> None:
        """Pass what has arrived to the session."""

    def fileno(self) -> int:
        """Return a descriptor that becomes readable when something arrives while `readable` is false."""

    def readable(self) -> bool:
        """Return whether there is something to deliver."""

    def close(self, last_messages: Sequence[ClientMessage] = ()) -> None:
        """Send the last messages, and release everything."""


@dataclass
class Connector:
    """Makes the transports of one client, and keeps them connected to the endpoint that its session wants."""

    is_zmq: bool
    curve: CurveKeys | None
    tls: TlsFiles
    _diagnosed_at: dict[str, float] = field(default_factory=dict)

    def __post_init__(self) -> None:
        if self.is_zmq:
            return
        if self.curve is not None:
            raise ValueError("curve is for ZeroMQ endpoints (tcp://); gRPC uses ca, cert and key")
        os.environ.setdefault("GRPC_VERBOSITY", "NONE")  # for a refused certificate it prints "Corruption detected"
        try:
            importlib.import_module("actd._grpc")  # now, because the first call has a time limit
        except ModuleNotFoundError:
            raise ImportError("http:// and https:// endpoints need grpcio: pip install grpcio") from None

    def transport(self) -> Transport:
        """Return a transport that is not connected yet."""
        if self.is_zmq:
            return DealerSocket(self.curve)
        from actd._grpc import GrpcTransport

        return GrpcTransport(self.tls)

    def reconnect(self, session: Session, transport: Transport, now: float) -> None:
        """Connect to the session's endpoint, and examine in the background those that it has left."""
        for endpoint in session.endpoints.take_failed():
            if now >= self._diagnosed_at.get(endpoint, -DIAGNOSIS_INTERVAL_S) + DIAGNOSIS_INTERVAL_S:
                self._diagnosed_at[endpoint] = float("inf")
                arguments = (session, endpoint)
                threading.Thread(target=self._diagnose, args=arguments, name="actd diagnosis", daemon=True).start()
        transport.connect(session.endpoint)
        session.connected(now)

    def _diagnose(self, session: Session, endpoint: str) -> None:
        session.endpoints.diagnoses[endpoint] = diagnose(endpoint, self.tls, has_curve=self.curve is not None)
        self._diagnosed_at[endpoint] = time.monotonic()
