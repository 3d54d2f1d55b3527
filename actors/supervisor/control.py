"""The socket through which a command on the same machine reaches a running node, also one without a quorum.

It is in Linux's abstract namespace: a file in the data directory would break programs that copy it, and systemd hides
the node's temporary directory. Such a socket has no permissions, so each side checks the user of the other.
"""

import os
import socket
import struct
from contextlib import suppress
from pathlib import Path
from typing import Final

from actors.supervisor.data_dir import LOCK_FILE, known_loss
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
_CREDENTIALS: Final = struct.Struct("iII")


def address_of(data_dir: Path, name: str = "control") -> str:
    lock = (data_dir / LOCK_FILE).stat()
    return f"\0actd-{name}-{lock.st_dev}-{lock.st_ino}"


def is_owner(connection: socket.socket, data_dir: Path) -> bool:
    _, user, _ = _CREDENTIALS.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))
    return user in (0, os.geteuid(), (data_dir / LOCK_FILE).stat().st_uid)


def connect(data_dir: Path) -> SupervisorLink:
    """Return a link to the node that runs on `data_dir`.

    Raises:
        NodeError: there is none.
    """
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with suppress(ConnectionRefusedError, FileNotFoundError):
        connection.connect(address_of(data_dir))
        if is_owner(connection, data_dir):
            return SupervisorLink(connection, Progress())
    connection.close()
    if (loss := known_loss(data_dir)) is not None:
        raise NodeError(f"{data_dir}: is not the directory that its cluster has last used, or lacks data: {loss}")
    if is_locked(data_dir):
        raise NodeError(
            f"{data_dir}: its node waits for a repair, or runs in another container; run this beside a member with "
            "whole data. If there is none, see docs/operations.md: No member has whole data"
        )
    raise NodeError(f"{data_dir}: no node runs on this directory; start it as usual, and leave it running")


class ControlSocket:
    """The supervisor's end. A new command takes the place of the previous one."""

    def __init__(self, data_dir: Path) -> None:
        self._data_dir = data_dir
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
        self._command: SupervisorLink | None = None

    def descriptors(self) -> list[int]:
        """Return what to poll before `receive`, while the node has the lock of its directory."""
        if not self._listener.getsockname():
            try:
                self._listener.bind(address_of(self._data_dir))
                self._listener.listen()
            except OSError:
                return []  # another user can take the address, and that must not stop the node
        return [each.fileno() for each in (self._listener, self._command) if each is not None]

    def receive(self) -> list[Message]:
        """Accept a command if one connects, and return the requests that have arrived."""
        with suppress(OSError):
            connection, _ = self._listener.accept()
            if is_owner(connection, self._data_dir):
                self._disconnect()
                self._command = SupervisorLink(connection, Progress())
            else:
                connection.close()
        try:
            return [each for each in self._command.receive() if isinstance(each, REQUESTS)] if self._command else []
        except (SupervisorGone, PeerFault):
            self._disconnect()
            return []

    def send(self, message: Message) -> None:
        if self._command is not None:
            self._command.send(message)

    def _disconnect(self) -> None:
        if self._command is not None:
            self._command.close()
            self._command = None

    def close(self) -> None:
        self._disconnect()
        self._listener.close()
