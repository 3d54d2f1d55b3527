"""The socket through which a command on the same machine reaches a running node, also one without a quorum.

It is in Linux's abstract namespace: a file in the data directory would break programs that copy it, and a container
hides the node's temporary directory. Such a socket has no permissions, and every container on the host's network
reaches it, often as root. So each side proves that it can read the data directory, by a hash of its
`local_secret`.
"""

import hmac
import os
import secrets
import socket
import struct
from contextlib import suppress
from pathlib import Path
from typing import Final

from actors.supervisor.data_dir import LOCK_FILE, known_loss, local_secret
from actors.supervisor.link import Progress, SupervisorGone, SupervisorLink
from actors.supervisor.ports import is_locked
from protocol.errors import NodeError, PeerFault
from protocol.message import Message
from protocol.messages import recovery

REQUESTS: Final = (
    recovery.SurveyMembers,
    recovery.UseAddresses,
    recovery.ChooseTimeline,
    recovery.RecoverCluster,
    recovery.MoveMember,
)
NONCE_BYTES: Final = 16
PROOF_BYTES: Final = 32
PROOF_TIMEOUT_S: Final = 10.0
_CREDENTIALS: Final = struct.Struct("iII")


def address_of(data_dir: Path, name: str = "control") -> str:
    """Return an address that no other user can know before the node has it, and that a copy does not share."""
    lock = (data_dir / LOCK_FILE).stat()
    return f"\0actd-{name}-{_proof(data_dir, f'{name} at {lock.st_dev} {lock.st_ino}', b'')[:16].hex()}"


def _proof(data_dir: Path, purpose: str, nonce: bytes) -> bytes:
    """Without a secret it is one that nobody can repeat."""
    return hmac.digest(local_secret(data_dir) or secrets.token_bytes(), purpose.encode() + nonce, "sha256")


class Challenge:
    """The node's part in the first three messages of a connection: its nonce, the caller's response, and its proof."""

    def __init__(self, connection: socket.socket, data_dir: Path, name: str = "control") -> None:
        """Raise `OSError` for a caller whose user cannot be right, so that it takes no other caller's turn."""
        packed = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
        if _CREDENTIALS.unpack(packed)[1] not in (0, os.geteuid(), (data_dir / LOCK_FILE).stat().st_uid):
            raise PermissionError("another user")
        self.nonce = secrets.token_bytes(NONCE_BYTES)
        self._data_dir, self._name = data_dir, name
        self._caller = bytes(connection.getpeername() or b"")
        """No other socket has its address meanwhile, so nobody can pass the nonce on to one that has the secret."""

    def answer(self, response: bytes) -> bytes:
        """Return the node's proof; raise `OSError` unless `response` has that of the caller."""
        expected = _proof(self._data_dir, f"{self._name} caller", self.nonce + self._caller)
        if not hmac.compare_digest(response[NONCE_BYTES:], expected):
            raise PermissionError("no proof")
        return _proof(self._data_dir, f"{self._name} node", response[:NONCE_BYTES])


def introduce(connection: socket.socket, data_dir: Path, name: str = "control") -> None:
    """Connect to the node that runs on `data_dir`; raise `ConnectionError` if none does, or something else answers."""
    nonce = secrets.token_bytes(NONCE_BYTES)
    try:
        connection.settimeout(PROOF_TIMEOUT_S)
        connection.bind("")
        connection.connect(address_of(data_dir, name))
        challenge = connection.recv(NONCE_BYTES).ljust(NONCE_BYTES) + connection.getsockname()
        connection.sendall(nonce + _proof(data_dir, f"{name} caller", challenge))
        proof = connection.recv(PROOF_BYTES)
    except (TimeoutError, BlockingIOError, FileNotFoundError) as error:
        raise ConnectionError from error
    if not hmac.compare_digest(proof, _proof(data_dir, f"{name} node", nonce)):
        raise ConnectionError
    connection.settimeout(None)


def connect(data_dir: Path) -> SupervisorLink:
    """Return a link to the node that runs on `data_dir`.

    Raises:
        NodeError: there is none.
    """
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with suppress(ConnectionError):
        introduce(connection, data_dir)
        return SupervisorLink(connection, Progress())
    connection.close()
    if (loss := known_loss(data_dir)) is not None:
        raise NodeError(f"{data_dir}: is not the directory that its cluster has last used, or lacks data: {loss}")
    if is_locked(data_dir):
        raise NodeError(
            f"{data_dir}: its node waits for a repair, or runs in another container or release; run this beside a "
            "member with whole data. If there is none, see docs/operations.md: No member has whole data"
        )
    raise NodeError(f"{data_dir}: no node runs on this directory; start it as usual, and leave it running")


class ControlSocket:
    """The supervisor's end. A new command takes the place of the previous one."""

    def __init__(self, data_dir: Path) -> None:
        self._data_dir = data_dir
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
        self._command: SupervisorLink | None = None
        self._caller: socket.socket | None = None
        """The last one that has connected, until it has answered its `_challenge`."""
        self._challenge: Challenge | None = None

    def descriptors(self) -> list[int]:
        """Return what to poll before `receive`, while the node has the lock of its directory."""
        if not self._listener.getsockname():
            try:
                self._listener.bind(address_of(self._data_dir))
                self._listener.listen()
            except OSError:
                return []  # another user can take the address, and that must not stop the node
        return [each.fileno() for each in (self._listener, self._caller, self._command) if each is not None]

    def receive(self) -> list[Message]:
        """Accept a command if one connects, and return the requests that have arrived."""
        self._admit()
        with suppress(OSError):
            self._greet(self._listener.accept()[0])
        try:
            return [each for each in self._command.receive() if isinstance(each, REQUESTS)] if self._command else []
        except SupervisorGone, PeerFault:
            self._disconnect()
            return []

    def _greet(self, connection: socket.socket) -> None:
        with connection:
            challenge = Challenge(connection, self._data_dir)
            connection.setblocking(False)
            connection.send(challenge.nonce)
            self._forget_caller()
            self._caller, self._challenge = connection.dup(), challenge

    def _admit(self) -> None:
        if self._caller is None or self._challenge is None:
            return
        try:
            self._caller.send(self._challenge.answer(self._caller.recv(NONCE_BYTES + PROOF_BYTES)))
        except BlockingIOError:
            return
        except OSError:
            self._forget_caller()
            return
        self._disconnect()
        self._command, self._caller = SupervisorLink(self._caller, Progress()), None

    def _forget_caller(self) -> None:
        if self._caller is not None:
            self._caller.close()
            self._caller = None

    def send(self, message: Message) -> None:
        if self._command is not None:
            self._command.send(message)

    def _disconnect(self) -> None:
        if self._command is not None:
            self._command.close()
            self._command = None

    def close(self) -> None:
        self._disconnect()
        self._forget_caller()
        self._listener.close()
