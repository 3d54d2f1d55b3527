"""An actor's time: timers, work at the end of a turn, and the effects of the turn.

A part with nothing to do has no timer set and no hook planned, so it costs a request nothing.
"""

from collections.abc import Callable

from actors.runtime.actor import earlier
from actors.runtime.effects import Effect, Send
from protocol.message import LocalMessage
from protocol.types import Millis


class Scheduler:
    """Runs the timers and hooks of one actor."""

    def __init__(self) -> None:
        self.now = Millis(0)
        """The time of the request, message or timer that is being handled."""
        self.deadline: Millis | None = None
        """When the first timer causes a `wake`. It is stored, because the loop reads it twice in every turn."""
        self.effects: list[Effect] = []
        self.timers: list[Timer] = []
        self.planned: list[TurnHook] = []

    def send(self, actor: str, message: LocalMessage) -> None:
        """Send a message at the end of the turn."""
        self.effects.append(Send(actor, message))

    def wake(self) -> None:
        for timer in self.timers:
            due = timer.due
            if due is not None and due <= self.now:
                timer.set(None)
                timer.run()

    def end_turn(self) -> list[Effect]:
        """Run the planned hooks, also those that they plan; return the effects of the turn."""
        again: list[TurnHook] = []
        while self.planned:
            hooks, self.planned = self.planned, []
            for hook in hooks:
                hook.is_planned = hook.run()
                if hook.is_planned:
                    again.append(hook)
        self.planned = again
        effects, self.effects = self.effects, []
        return effects


class Timer:
    """Runs a function once at the time that was set last. Without a function it only causes a turn."""

    def __init__(self, scheduler: Scheduler, run: Callable[[], None] = lambda: None, *, rank: int = 0) -> None:
        """Timers that are due together run by rising `rank`, and then in the order of their creation."""
        self.run = run
        self.rank = rank
        self.due: Millis | None = None
        self._wakes_at: Millis | None = None
        self._scheduler = scheduler
        scheduler.timers.append(self)
        scheduler.timers.sort(key=lambda timer: timer.rank)

    def set(self, due: Millis | None, *, deferrable: bool = False) -> None:
        """Replace the time; None stops the timer. A `deferrable` one waits for a `wake` that has another cause."""
        self.due = due
        wakes_at = None if deferrable else due
        if wakes_at != self._wakes_at:
            self._wakes_at = wakes_at
            deadline: Millis | None = None
            for timer in self._scheduler.timers:
                deadline = earlier(deadline, timer._wakes_at)
            self._scheduler.deadline = deadline


class TurnHook:
    """Runs a function at the end of this turn, and of the following ones for as long as it returns True.

    So a part that waits for something, such as a leader, needs no notice when that arrives. A hook causes no turn.
    """

    def __init__(
        self, scheduler: Scheduler, run: Callable[[], bool], *, adds_calls: bool = False, rank: int = 0
    ) -> None:
        """A hook that `adds_calls` runs before the others, so that they travel in the same batch as the turn's.

        The others run by rising `rank`, and then in the order in which they were planned.
        """
        self._rank = rank
        self._adds_calls = adds_calls
        self.run = run
        self.is_planned = False
        self._scheduler = scheduler

    def plan(self) -> None:
        """Have the function run, unless it is planned already."""
        if not self.is_planned:
            self.is_planned = True
            planned = self._scheduler.planned
            at = 0 if self._adds_calls else len(planned)
            while at and planned[at - 1]._rank > self._rank:
                at -= 1
            planned.insert(at, self)
