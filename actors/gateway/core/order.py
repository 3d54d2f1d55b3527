"""The order of a ZeroMQ client's writes.

A call can take a detour before its batch: a barrier, the check of a large txn, a lookup. It keeps its place in the line
of its connection meanwhile, and later commands wait behind it. Reads and keep-alives pass.
Invariant: the commands of a holder with one queue reach the batcher in the order of their arrival.
"""

from collections import OrderedDict
from collections.abc import Callable

from actors.gateway.core.calls import Call, Calls
from actors.gateway.core.methods import Route
from actors.gateway.core.sharing import Holder
from actors.runtime.scheduler import TurnHook


class WriteOrder:
    """The lines of the connections that have a call on a detour."""

    def __init__(self, calls: Calls, ask: Callable[[Call, Route, bytes], None]) -> None:
        """`ask` is `Core.ask`."""
        self.lines: dict[Holder, OrderedDict[Call, tuple[Route, bytes] | None]] = {}
        """Each call with the command that waits, or with None during its detour."""
        self._moved: list[Holder] = []
        self._calls = calls
        self._ask = ask
        self._hook = TurnHook(calls.scheduler, self._let_first_go, adds_calls=True)
        calls.rooms.append(self)

    def keep_place(self, call: Call, command: tuple[Route, bytes] | None = None) -> None:
        """Hold back the later commands of a call's connection, until it ends or `leave` is called."""
        holder = call.credentials.holder
        if holder.has_one_queue:
            self.lines.setdefault(holder, OrderedDict())[call] = command
            call.leave_line = self.leave

    def takes(self, call: Call, route: Route, body: bytes) -> bool:
        """Return whether the command of an open call must wait; if so, it is asked again later."""
        line = self.lines.get(call.credentials.holder)
        if line is None or next(iter(line)) is call:
            return False
        self.keep_place(call, (route, body))
        return True

    def after_detour(self, call: Call, route: Callable[[Call], None]) -> None:
        """Route a call again. It leaves its line, unless it asks for its place anew."""
        call.leave_line = None
        route(call)
        if not _keeps_place(call):
            self.leave(call)

    def leave(self, call: Call) -> None:
        holder = call.credentials.holder
        line = self.lines.get(holder)
        if line is not None and call in line:
            del line[call]
            if line:
                self._moved.append(holder)
                self._hook.plan()
            else:
                del self.lines[holder]

    def _let_first_go(self) -> bool:
        while self._moved:
            line = self.lines.get(self._moved.pop())
            if line is None:
                continue
            call, command = next(iter(line.items()))
            if command is not None and call.is_open:
                line[call] = None
                self._calls.close(call)
                try:
                    self._ask(call, command[0], command[1])
                except Exception as error:  # noqa: BLE001 - only this call fails
                    self._calls.fail(call, error)
        return False

    def waiting_calls(self) -> list[Call]:
        return [call for line in self.lines.values() for call, command in line.items() if command is not None]

    def drop_closed(self) -> None:
        """Do nothing: a call leaves when it ends."""


def _keeps_place(call: Call) -> bool:
    """Read the field anew, which compiled code would not do after it has assigned None."""
    return call.leave_line is not None
