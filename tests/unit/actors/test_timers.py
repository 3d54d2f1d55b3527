"""Timers and hooks: their order, deferrable timers, and which of them an idle raft actor has."""

from functools import partial

from test_peer_admission import bound_driver

from actors.runtime.scheduler import Scheduler, Timer, TurnHook
from protocol.messages import gateway_raft, lifecycle
from protocol.types import Millis


def test_deferrable_timer_causes_no_wake_and_runs_in_the_first_one_after_its_time() -> None:
    scheduler, ran = Scheduler(), list[int]()
    timer = Timer(scheduler, lambda: ran.append(scheduler.now))
    timer.set(Millis(5))
    timer.set(Millis(5), deferrable=True)
    Timer(scheduler).set(Millis(9))
    assert scheduler.deadline == 9
    for now in (4, 9, 10):
        scheduler.now = Millis(now)
        scheduler.wake()
    assert ran == [9]


def test_timers_and_hooks_run_by_rank_and_then_in_their_own_order() -> None:
    scheduler, ran = Scheduler(), list[str]()

    def run_once(name: str) -> bool:
        ran.append(name)
        return False

    for name, rank in (("d", 2), ("b", 1), ("c", 1), ("a", 0)):
        Timer(scheduler, partial(ran.append, name), rank=rank).set(Millis(0))
        TurnHook(scheduler, partial(run_once, name.upper()), rank=rank).plan()
    scheduler.wake()
    scheduler.end_turn()
    assert "".join(ran) == "abcdABCD"


def test_parts_of_the_raft_actor_leave_the_scheduler_when_their_work_is_done() -> None:
    driver = bound_driver()
    scheduler = driver.actor.scheduler
    driver.wait()
    idle = [timer for timer in scheduler.timers if timer.due is not None]
    for is_busy in (True, False):
        driver.turn(gateway_raft.TraceRaft(enabled=is_busy), lifecycle.ActorStalled(actor="wal", stalled=is_busy))
        assert bool(scheduler.planned) == is_busy
        assert ([timer for timer in scheduler.timers if timer.due is not None] != idle) == is_busy
    assert scheduler.deadline is None
