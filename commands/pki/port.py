"""The keeper's port: its messages, and how both ends exchange them.

A connection has one request and one reply, each a line of JSON inside TLS 1.3. The server name in the handshake selects
the side: with `MEMBERS_NAME` both ends use the members' authority, otherwise the one for clients.
"""

import socket
import ssl
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Annotated, Final, Literal

from pydantic import BaseModel, Field, TypeAdapter

from actd import Member
from actors.tls.contexts import reason_of
from commands.pki.authorities import Authorities, Side
from protocol.certificate import load_certificate
from protocol.errors import ConfigError
from protocol.urls import Address, parse_url

MEMBERS_NAME: Final = "members.actd.invalid"
ABOVE_PEER_PORT: Final = 3
ABOVE_CLIENT_PORT: Final = 4
MESSAGE_BYTES_MAX: Final = 1 << 20
"""Enough for 300 rotations of both authorities."""
EXCHANGE_S_MAX: Final = 30.0
HANDSHAKE_S_MAX: Final = 5.0
TICKET_POLL_S: Final = 0.02


class Hello(BaseModel):
    """Anybody asks for the certificates of the members' authorities, the generations, and the time."""

    kind: Literal["hello"] = "hello"
    holds: bool = False
    """Of a member that begins a rotation: until this connection ends, no other one may."""


class Join(BaseModel):
    """A machine with a token asks for the authorities and the members."""

    kind: Literal["join"] = "join"
    token: str = Field(repr=False)
    peer_url: str | None
    """Where it waits to be added as a member; None if it has the data of one."""


class Merge(BaseModel):
    """`actd rotate` passes on the authorities of its member."""

    kind: Literal["merge"] = "merge"
    authorities: Authorities
    recipients: list[str] = []
    """For the log: the peer URLs of all members that get new keys."""
    users: list[str] | None = None
    """Those that exist, for a keeper that cannot ask the cluster."""


class Renew(BaseModel):
    """A user asks for a certificate for a new key."""

    kind: Literal["renew"] = "renew"
    signing_request: bytes


Request = Hello | Join | Merge | Renew
REQUEST: Final[TypeAdapter[Request]] = TypeAdapter(Annotated[Request, Field(discriminator="kind")])


class Reply(BaseModel):
    """The reply to any request."""

    refusal: str = ""
    is_temporary: bool = False
    certificates: list[bytes] = []
    """To `Hello`: of the members' authorities. To `Merge`: of both signers. To `Renew`: the CAs, and the new chain."""
    authorities: Authorities | None = None
    members: list[Member] = []
    shared_flags: dict[str, str] = {}
    generations: dict[Side, int] = {}
    """To `Hello` and `Merge`: of both signers. Release 0.3 sends neither this nor the time."""
    time_s: float | None = None
    """To `Hello`: the keeper's Unix time."""
    is_rotating: bool = False
    """To `Hello` of a member: whether a rotation has not finished there."""
    obstacle: str = ""
    """To `Hello`: why a rotation would have no effect there."""


def keeper_address(url: str, above: int = ABOVE_PEER_PORT) -> Address:
    """Return the address of a member's keeper, by its peer URL or, with `ABOVE_CLIENT_PORT`, its client URL."""
    address = parse_url(url)
    return address._replace(port=address.port + above)


def tls_context(protocol: int, cas: bytes, certificate: Path | None = None) -> ssl.SSLContext:
    """Return a context that trusts `cas`; if they are empty, it verifies nothing."""
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    if cas:
        context.load_verify_locations(cadata=cas.decode())
    else:
        context.verify_mode = ssl.CERT_NONE
    if certificate is not None:
        load_certificate(context, certificate)
    return context


def send(connection: socket.socket, message: BaseModel) -> None:
    connection.sendall(message.model_dump_json().encode() + b"\n")


def receive(connection: socket.socket, bytes_max: int, timeout_s: float) -> bytes:
    """Return a line. Raise `OSError` if it is too long, too slow or incomplete."""
    line, give_up_at = bytearray(), time.monotonic() + timeout_s
    while not line.endswith(b"\n"):
        connection.settimeout(max(give_up_at - time.monotonic(), 1e-6))
        part = connection.recv(16_384)
        line += part
        if not part or len(line) > bytes_max or time.monotonic() > give_up_at:
            raise ConnectionAbortedError("the message is incomplete or too long")
    return bytes(line)


def ask(keeper: Address, context: ssl.SSLContext, request: Request) -> Reply:
    """Return a keeper's reply.

    Raises:
        ConfigError: it refuses, or TLS does.
        ConnectionError: it does not answer, or cannot do it now; a later attempt can succeed.
    """
    with asking(keeper, context, request) as reply:
        return reply


@contextmanager
def asking(keeper: Address, context: ssl.SSLContext, request: Request) -> Iterator[Reply]:
    """Return a context with the result of `ask`, within which the connection stays open."""
    with ExitStack() as stack:
        yield _exchange(stack, keeper, context, request)


def _exchange(stack: ExitStack, keeper: Address, context: ssl.SSLContext, request: Request) -> Reply:
    # Every certificate of the members' authority is that of a member, so its host does not matter.
    context.check_hostname = isinstance(request, Renew)
    name = keeper.host if context.check_hostname else MEMBERS_NAME
    try:
        plain = stack.enter_context(socket.create_connection((keeper.host, keeper.port), EXCHANGE_S_MAX))
        connection = stack.enter_context(context.wrap_socket(plain, server_hostname=name))
        send(connection, request)
        reply = Reply.model_validate_json(receive(connection, MESSAGE_BYTES_MAX, EXCHANGE_S_MAX))
    except ssl.SSLCertVerificationError as error:
        remedy = "it is not a member of this cluster, has missed a rotation, or one of the clocks is wrong"
        raise ConfigError(f"{keeper.host_port}: {error.verify_message}: {remedy}") from error
    except OSError as error:
        reason = reason_of(error, "member")[1] if isinstance(error, ssl.SSLError) else error.strerror or error
        raise ConnectionError(f"{keeper.host_port}: {reason}") from error
    except ValueError:
        raise ConfigError(f"{keeper.host_port}: is not the keeper of a node of actd") from None
    if reply.refusal:
        raise (ConnectionError if reply.is_temporary else ConfigError)(f"{keeper.host_port}: {reply.refusal}")
    return reply


def is_accepted(server: Address, context: ssl.SSLContext) -> bool:
    """Return whether a TLS port accepts the certificate of `context`. Raise `OSError` if it shows neither.

    In TLS 1.3 the client finishes its handshake first. Then the server sends a session ticket, or closes.
    """
    context.minimum_version = ssl.TLSVersion.TLSv1_2  # the node's ports can be limited to it
    give_up_at = time.monotonic() + HANDSHAKE_S_MAX
    with (
        socket.create_connection((server.host, server.port), HANDSHAKE_S_MAX) as plain,
        context.wrap_socket(plain, do_handshake_on_connect=False) as connection,
    ):

        def has_ticket() -> bool:
            return connection.session is not None and connection.session.has_ticket

        with suppress(ssl.SSLError, ConnectionError):
            connection.do_handshake()
            connection.settimeout(TICKET_POLL_S)
            while not has_ticket():
                if time.monotonic() > give_up_at:
                    raise TimeoutError("no answer")
                with suppress(TimeoutError):
                    if not connection.recv(1):
                        break
        return has_ticket()
