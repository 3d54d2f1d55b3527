"""An actor's time: timers, tasks that share it, work at the end of a turn, and the effects of the turn.

A part with nothing to do has no timer set and no task or hook planned, so it costs a request nothing.

Tasks share the time by start-time fair queueing (Goyal, Vin and Cheng, 1996). Each has a virtual clock that advances by
the time of its steps divided by its weight, and the earliest runs next. One that was idle saves nothing, but comes
first. No fixed share suits every load, because writes make the work of compactions and watchers. So the weight of a
task rises while it is behind, which slows the others down until it keeps up.
Invariant: a task waits at most as long as its last step took, and `WAIT_S_MAX`, and a step of each other task.
"""

from collections.abc import Callable
from typing import Final

from actors.runtime.actor import earlier
from actors.runtime.effects import Effect, Send
from protocol.message import LocalMessage
from protocol.types import Millis

TURN_S: Final = 0.01
"""The longest work between two looks at the sockets, unless one step takes longer."""
WAIT_S_MAX: Final = 0.1
"""A task that is behind gains 1 of weight in this time, and holds up the others for no longer."""
WEIGHT_MAX: Final = 8.0


class Scheduler:
    """Runs the timers, tasks and hooks of one actor."""

    def __init__(self) -> None:
        self.now = Millis(0)
        """The time of the request, message or timer that is being handled."""
        self.clock: Callable[[], float] = lambda: 0.0
        """Seconds that advance within a turn, which `now` does not; set by the process."""
        self.timers_due: Millis | None = None
        """When the first timer causes a `wake`. It is stored, because the loop reads it twice in every turn."""
        self.tasks: list[Task] = []
        """Those with work."""
        self.virtual_s = 0.0
        """The virtual time at which the last step began."""
        self._spent_s: float | None = None
        """What the steps of this turn have taken; None before the first."""
        self._is_working = False
        self.effects: list[Effect] = []
        self.timers: list[Timer] = []
        self.planned: list[TurnHook] = []

    @property
    def deadline(self) -> Millis | None:
        return Millis(0) if self.tasks else self.timers_due

    def send(self, actor: str, message: LocalMessage) -> None:
        """Send a message at the end of the turn."""
        self.effects.append(Send(actor, message))

    def wake(self) -> None:
        for timer in self.timers:
            due = timer.due
            if due is not None and due <= self.now:
                timer.set(None)
                timer.run()
        self.work(with_bulk=True)

    def work(self, *, with_bulk: bool = False) -> None:
        """Run the steps that fit into this turn. Its answers leave at its end, so bulk work has turns of its own."""
        while self.tasks and not self._is_working:
            began, spent_s = self.clock(), self._spent_s
            task = self._earliest(began)
            expected_s = TURN_S if task.is_bulk else task.took_s
            if (task.is_bulk and not with_bulk) or (spent_s is not None and spent_s + expected_s >= TURN_S):
                return
            self.tasks.remove(task)
            self.virtual_s = task.virtual_s
            self._is_working = True
            try:
                has_more = task.step()
            finally:
                self._is_working = False
            task.charge(began, self.clock())
            self._spent_s = TURN_S if task.is_bulk else (spent_s or 0.0) + task.took_s
            if has_more:
                task.plan(is_new=False)

    def use_up_turn(self) -> None:
        """Run no further step in this turn, because other work has taken its time."""
        self._spent_s = TURN_S

    def _earliest(self, now_s: float) -> Task:
        earliest = self.tasks[0]
        for task in self.tasks:
            if now_s >= task.starves_at_s or task.virtual_s < self.virtual_s:
                task.virtual_s = self.virtual_s
            if task.virtual_s < earliest.virtual_s:
                earliest = task
        return earliest

    def end_turn(self) -> list[Effect]:
        """Run the planned hooks, also those that they plan; return the effects of the turn."""
        again: list[TurnHook] = []
        while self.planned:
            hooks, self.planned = self.planned, []
            for hook in hooks:
                hook.is_planned = hook.run()
                if hook.is_planned:
                    again.append(hook)
        self.planned, self._spent_s = again, None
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
            self._scheduler.timers_due = deadline


class Share:
    """The part of an actor's time that one class of work gets."""

    def __init__(self, scheduler: Scheduler) -> None:
        self.behind_since: Millis | None = None
        """Since when it has a backlog."""
        self.virtual_s = 0.0
        self._scheduler = scheduler

    @property
    def behind_ms(self) -> int:
        return 0 if self.behind_since is None else self._scheduler.now - self.behind_since

    @property
    def weight(self) -> float:
        return min(1 + self.behind_ms / 1000 / WAIT_S_MAX, WEIGHT_MAX)

    def note(self, *, is_behind: bool) -> None:
        """Keep `behind_since`, for work whose backlog has no age."""
        if not is_behind:
            self.behind_since = None
        elif self.behind_since is None:
            self.behind_since = self._scheduler.now

    def take_s(self) -> float:
        """Return the time that is due since the last call, for a reader in another process that is behind.

        It asks for one read after the other, so with reads of a fixed size it would never catch up with busy writers.
        """
        passed_s, self.virtual_s = self._scheduler.virtual_s - self.virtual_s, self._scheduler.virtual_s
        return 0.0 if self.behind_since is None else min(passed_s * self.weight, WAIT_S_MAX)


class Task(Share):
    """Runs a function in its share of the time, for as long as that returns True."""

    def __init__(self, scheduler: Scheduler, step: Callable[[], bool], *, is_bulk: bool = False) -> None:
        """The steps of bulk work are slices of something long, for which no answer should wait."""
        super().__init__(scheduler)
        self.step = step
        self.is_bulk = is_bulk
        self.took_s = 0.0
        """The duration of the last step."""
        self.starves_at_s = 0.0
        self._is_paused = self._is_held = False

    def plan(self, *, is_new: bool = True) -> None:
        """Have the function run, unless it is planned already."""
        tasks = self._scheduler.tasks
        if self._is_paused:
            self._is_held = True
        elif self not in tasks:
            tasks.insert(0 if is_new and not self.is_bulk else len(tasks), self)

    def pause(self) -> None:
        """Run no step until `resume`."""
        self._is_paused = True
        if self in self._scheduler.tasks:
            self._scheduler.tasks.remove(self)
            self._is_held = True

    def resume(self) -> None:
        is_held, self._is_held, self._is_paused = self._is_held, False, False
        if is_held:
            self.plan()

    def charge(self, began_s: float, ended_s: float) -> None:
        self.took_s = ended_s - began_s
        self.virtual_s += self.took_s / self.weight
        self.starves_at_s = ended_s + self.took_s + WAIT_S_MAX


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
