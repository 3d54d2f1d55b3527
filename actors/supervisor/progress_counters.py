"""Progress counters of an actor in memory that it shares with its supervisor.

During long work an actor does not use its sockets, but it can increment a counter. Only the actor writes.
"""

import mmap
from typing import Final

from protocol.message import LABEL_BYTES

_TURNS, _STEPS, _STARTED = range(3)
_LABEL_AT: Final = 64


class Progress:
    """The counters of one incarnation of an actor. They start at 0."""

    def __init__(self) -> None:
        page = memoryview(mmap.mmap(-1, mmap.PAGESIZE))
        self._counts = page[:_LABEL_AT].cast("Q")
        self.handled = page[_LABEL_AT : _LABEL_AT + LABEL_BYTES]
        """The `label` of the message that is being handled, or was handled last."""

    def turned(self) -> None:
        """Count a turn of the actor's loop; called about once a second."""
        self._counts[_TURNS] += 1

    def step(self) -> None:
        """Count a step of long work; fast enough for a thousand calls a second."""
        self._counts[_STEPS] += 1

    def started(self) -> None:
        self._counts[_STARTED] = 1

    @property
    def turns(self) -> int:
        return self._counts[_TURNS]

    @property
    def steps(self) -> int:
        return self._counts[_STEPS]

    @property
    def has_started(self) -> bool:
        return bool(self._counts[_STARTED])

    @property
    def last_message(self) -> str:
        """The kind of the message in `handled`; empty before the first message."""
        return bytes(self.handled).rstrip(b"\0").decode()
