"""Links between the nodes of this machine that can be cut. Only the demo's launcher uses these roles.

A cut link behaves as if the other machine had reset the connection, and refuses new ones.
"""

import dataclasses
import mmap
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from actors.links.sockets import Connect, Connection
from actors.runtime.process import ProcessContext, Role


class LinkSwitches:
    """A switch for each link, in memory that the processes of all nodes share."""

    def __init__(self, names: Sequence[str]) -> None:
        """`names` are those of the nodes. Create the switches before the nodes are forked."""
        self._names = list(names)
        self._shared = mmap.mmap(-1, len(names) ** 2)

    def cut(self, one: str, other: str, *, is_cut: bool) -> None:
        """Cut the link between two nodes, or repair it."""
        for place in (self._place(one, other), self._place(other, one)):
            self._shared[place] = int(is_cut)

    def is_cut(self, one: str, other: str) -> bool:
        return bool(self._shared[self._place(one, other)])

    def all_cut(self) -> list[tuple[str, str]]:
        pairs = [(one, other) for at, one in enumerate(self._names) for other in self._names[at + 1 :]]
        return [pair for pair in pairs if self.is_cut(*pair)]

    def _place(self, one: str, other: str) -> int:
        return self._names.index(one) * len(self._names) + self._names.index(other)


class BreakableConnection:
    """A connection that fails while its link is cut."""

    def __init__(self, connection: Connection, is_cut: Callable[[], bool]) -> None:
        self._connection = connection
        self._is_cut = is_cut

    def fileno(self) -> int:
        return self._connection.fileno()

    def send(self, data: bytes | memoryview, /) -> int:
        """Send, or fail."""
        self._check()
        return self._connection.send(data)

    def recv_into(self, buffer: memoryview, /) -> int:
        """Read, or fail."""
        self._check()
        return self._connection.recv_into(buffer)

    def close(self) -> None:
        self._connection.close()

    def _check(self) -> None:
        if self._is_cut():
            raise ConnectionResetError("this link is cut")


@dataclass(frozen=True, kw_only=True)
class BreakableContext(ProcessContext):
    """A context whose connections to other members can be cut."""

    switches: LinkSwitches

    def connect_to_peers(self, connect: Connect) -> Connect:
        """Return `connect` with connections that fail while their link is cut."""
        names = {self.dial(url): node.name for node in self.config.nodes for url in node.peer_urls}

        def connect_if_possible(address: str) -> Connection:
            if address not in names:
                return connect(address)

            def is_cut() -> bool:
                return self.switches.is_cut(self.node.name, names[address])

            if is_cut():
                raise ConnectionRefusedError("this link is cut")
            return BreakableConnection(connect(address), is_cut)

        return connect_if_possible


def with_breakable_links(role: Role, switches: LinkSwitches) -> Role:
    """Return the entry point `role` with breakable links."""

    def run(context: ProcessContext) -> int:
        fields = {field.name: getattr(context, field.name) for field in dataclasses.fields(context)}
        return role(BreakableContext(**fields, switches=switches))

    return run
