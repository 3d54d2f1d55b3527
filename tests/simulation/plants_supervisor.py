"""Planted bugs of the watchdog, and of the transfer of leadership from a busy node."""

import pytest
from plants import Nodes, planted

from actors.raft.actor import RaftActor
from actors.runtime.effects import Effect
from actors.supervisor.watchdog import Watchdog
from protocol.types import Millis

LONG_ENTRIES = Nodes("nodes with slow entries", rates={"slow_entry": 0.5})
HANGS = Nodes("nodes with hung actors", rates={"hang": 0.5})
KILLS_ONLY_HUNG = "watchdog kills only hung actors"


@planted("a watchdog that kills every actor without a finished turn", LONG_ENTRIES, KILLS_ONLY_HUNG)
def watchdog_kills_busy_actors(monkeypatch: pytest.MonkeyPatch) -> None:
    """The applier starts the same slow entry again, and is killed again."""

    def look(watchdog: Watchdog, elapsed_s: float) -> str:
        watchdog.no_progress_s += elapsed_s
        return "stalled" if watchdog.no_progress_s >= watchdog._timeout_s else ""

    monkeypatch.setattr(Watchdog, "look", look)


@planted("a watchdog that ignores endless loops", HANGS, KILLS_ONLY_HUNG)
def watchdog_ignores_endless_loops(monkeypatch: pytest.MonkeyPatch) -> None:
    """A hung actor is never killed."""
    monkeypatch.setattr(Watchdog, "look", lambda _watchdog, _elapsed_s: "")


@planted("leadership transferred because of a slow entry", LONG_ENTRIES, "leadership transfer has a cause")
def transfers_leadership_for_long_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    """The next leader must apply the same entry, and transfers its leadership as well."""
    original = RaftActor.wake
    waits_since: dict[int, Millis] = {}

    def wake(actor: RaftActor, now: Millis) -> list[Effect]:
        effects, core = original(actor, now), actor.core
        assert core is not None
        if core.applied == core.applying:
            waits_since.pop(id(core), None)
        elif now - waits_since.setdefault(id(core), now) >= core.config.election_timeout_ms:
            actor.health._transfer_leadership(core, now, "applier")
        return effects

    monkeypatch.setattr(RaftActor, "wake", wake)
