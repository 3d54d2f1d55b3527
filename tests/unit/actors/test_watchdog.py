"""The watchdog tells actors that hang from actors that wait, by their progress and their `/proc` state."""

import os
import threading

import pytest

from actors.supervisor import watchdog
from actors.supervisor.link import Progress
from actors.supervisor.watchdog import REPORT_INTERVAL_S, Activity, Watchdog, activity_of

TIMEOUT_S = 10.0
STEP_S = 0.5


class Watched:
    """An actor in virtual time."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.progress = Progress()
        self.watchdog = Watchdog(1, self.progress, TIMEOUT_S)
        self.cpu_s = 100.0
        self._states = ""
        monkeypatch.setattr(watchdog, "activity_of", lambda _pid: Activity(self.cpu_s, self._states))

    def spend(self, seconds: float, states: str, core_share: float = 0.0) -> str:
        """Advance the time without progress; return how the actor hangs, or an empty string."""
        self._states = states
        for _ in range(int(seconds / STEP_S)):
            self.cpu_s += core_share * STEP_S
            if hangs := self.watchdog.look(STEP_S):
                return hangs
        return ""


@pytest.fixture
def actor(monkeypatch: pytest.MonkeyPatch) -> Watched:
    return Watched(monkeypatch)


def test_endless_loop_hangs_after_its_limit_of_cpu_time(actor: Watched) -> None:
    """On a tenth of a core this takes ten times as long."""
    assert actor.spend(TIMEOUT_S, "R", core_share=1) == ""
    assert "10 s of processor time" in actor.spend(TIMEOUT_S, "R", core_share=1)
    actor.progress.step()
    assert actor.spend(9 * TIMEOUT_S, "RS", core_share=0.1) == ""
    assert "10 s of processor time" in actor.spend(2 * TIMEOUT_S, "RS", core_share=0.1)


@pytest.mark.parametrize("states", ["S", "T", ""], ids=["asleep", "stopped", "gone"])
def test_actor_whose_threads_all_sleep_hangs(actor: Watched, states: str) -> None:
    """No thread is runnable, so the state cannot change."""
    assert "slept for 10 s" in actor.spend(TIMEOUT_S + 3, states)


@pytest.mark.parametrize("states", ["R", "D", "DS", "RS"], ids=["no core", "disk", "disk behind", "thread behind"])
def test_actor_that_waits_for_a_core_or_a_disk_does_not_hang(actor: Watched, states: str) -> None:
    """There is no time limit. It is enough that one of its threads waits or works."""
    assert actor.spend(1000, states) == ""
    assert actor.watchdog.no_progress_s == 1000


def test_waiting_for_a_disk_resets_the_time_asleep(actor: Watched) -> None:
    """A slow disk does not make the actor hang."""
    for _ in range(20):
        assert actor.spend(TIMEOUT_S - 3, "S") == ""
        assert actor.spend(STEP_S, "D") == ""


def test_long_work_with_progress_is_reported_and_does_not_hang(actor: Watched) -> None:
    """The log reports it every `REPORT_INTERVAL_S` until the loop turns again."""
    reports = 0
    for _ in range(100):
        actor.progress.step()
        assert actor.spend(STEP_S, "R", core_share=1) == ""
        assert actor.watchdog.no_progress_s == 0
        reports += actor.watchdog.report_due()
    assert reports == 100 * STEP_S / REPORT_INTERVAL_S
    assert actor.watchdog.report()["busy_ms"] == 100 * STEP_S * 1000
    actor.progress.turned()
    actor.watchdog.look(STEP_S)
    assert actor.watchdog.busy_s == 0


def test_activity_has_states_of_all_threads_and_cpu_time_of_the_main_thread() -> None:
    mine = activity_of(os.getpid())
    assert "R" in mine.states
    assert mine.cpu_s > 0
    stop = threading.Event()

    def work() -> None:
        while not stop.is_set():
            pass

    other = threading.Thread(target=work)
    other.start()
    assert "R" in activity_of(os.getpid()).states
    stop.set()
    other.join()
    assert activity_of(2**22 + 1) == Activity(0.0, "")
