"""When an only voter with `restore_at_start` refuses requests."""

from unittest.mock import Mock

import pytest

from actors.raft.fence import LEASE_MS, UPLOAD_MS, Fence
from actors.raft.lag import Lag
from backup.succession import BEAT_MS, SILENT_BEATS
from protocol.entries import LOG_START, Entry, EntryKind
from protocol.messages import peer
from protocol.types import Index, Millis, Term
from raft.log import Log

DAY_MS = 86_400_000


def voter_of(*voters: int) -> Mock:
    log = Log(LOG_START, [Entry(Term(1), Index(at), EntryKind.COMMANDS, bytes(100)) for at in range(1, 11)])
    core = Mock(member=1, configuration=Mock(all_voters=lambda: voters), log=log, backup_needs_after=10)
    core.config.max_log_bytes = 2000
    return core


def report(
    fence: Fence, core: Mock, now: int, *, has_looked: bool = False, successor: int = 0, noted: tuple[int, ...] = ()
) -> None:
    """Tell of a beat that has begun and ended at `now`."""
    checked = fence.hold(core, Millis(now)) if has_looked else 0
    fence.on_report(Mock(beaten_at=now, checked=checked, successor=successor, noted_voters=noted), core, Millis(now))


def test_lease_ends_before_a_successor_can_begin() -> None:
    assert 2 * BEAT_MS < LEASE_MS < SILENT_BEATS * BEAT_MS


@pytest.mark.parametrize(("silent_ms", "suspended_ms"), [(LEASE_MS, 0), (LEASE_MS + 1, 0), (0, LEASE_MS + 1)])
def test_it_is_open_only_during_the_lease_of_a_beat(silent_ms: int, suspended_ms: int) -> None:
    clock, core = Mock(return_value=DAY_MS), voter_of(1)
    fence = Fence(Mock(), clock, Lag())
    report(fence, core, 1)
    assert fence.is_closed(core, Millis(1))
    report(fence, core, 2, has_looked=True)
    clock.return_value += suspended_ms
    assert fence.is_closed(core, Millis(2 + silent_ms)) == (silent_ms + suspended_ms > LEASE_MS)
    assert not fence.is_closed(voter_of(1, 2, 3), Millis(2 + silent_ms))


def test_only_writes_wait_while_an_upload_is_stuck() -> None:
    """The backup's process says nothing of it, as when it hangs."""
    fence, core = Fence(Mock(), lambda: DAY_MS, uploads := Lag()), voter_of(1)
    report(fence, core, 1, has_looked=True)
    uploads.on_commit(7, Millis(1))
    for now, uploaded, is_held in ((UPLOAD_MS, 6, False), (2 * UPLOAD_MS, 6, True), (3 * UPLOAD_MS, 7, False)):
        uploads.on_reached(uploaded, Millis(now))
        assert fence.holds_writes(core, Millis(now)) == is_held
        assert not fence.is_closed(core, Millis(now)), "that would also restart the timers of all leases"


def test_writes_wait_before_a_cut_of_the_log_could_leave_a_gap() -> None:
    fence, core = Fence(Mock(), lambda: DAY_MS, Lag()), voter_of(1)
    report(fence, core, 1, has_looked=True)
    for core.backup_needs_after, is_held in ((1, True), (9, False)):
        assert fence.refuses(peer.ForwardProposal.model_construct(), core, Millis(1)) == is_held
        assert not fence.holds_writes(core, Millis(1)), "that would stop the leases during each import"


def test_first_tick_counts_no_time_before_the_start() -> None:
    actor, core = Mock(), voter_of(1)
    actor.timer.return_value.due = None
    fence, tick = Fence(actor, lambda: DAY_MS, uploads := Lag()), actor.timer.call_args.args[1]
    report(fence, core, DAY_MS, has_looked=True)
    uploads.on_commit(7, Millis(DAY_MS))
    tick(core, Millis(DAY_MS + 3000))
    assert actor.emit.call_args.args[0].message.held_ms == 3000


def test_applier_is_told_for_how_long_writes_were_held() -> None:
    actor, core = Mock(), voter_of(1)
    fence, tick = Fence(actor, lambda: DAY_MS, uploads := Lag()), actor.timer.call_args.args[1]
    report(fence, core, 1, has_looked=True)
    uploads.on_commit(7, Millis(1))
    for now, uploaded in ((2000, 6), (3000, 6), (4100, 6), (5100, 7)):
        uploads.on_reached(uploaded, Millis(now))
        tick(core, Millis(now))
    assert [call.args[0].message.held_ms for call in actor.emit.call_args_list] == [1000, 1100]


@pytest.mark.parametrize("kind", [peer.ForwardSlowProposal, peer.RequestReadIndex, peer.ForwardLeaseRequests])
def test_no_request_of_a_learner_goes_round_it(kind: type[peer.PeerMessage]) -> None:
    fence, core, request = Fence(Mock(), lambda: DAY_MS, Lag()), voter_of(1), kind.model_construct()
    assert fence.drops(request, core, Millis(1))
    assert not fence.drops(peer.HeartbeatReply.model_construct(), core, Millis(1))
    report(fence, core, 1, has_looked=True)
    assert not fence.drops(request, core, Millis(1))


def test_second_voter_ends_it_only_when_the_bucket_knows_of_that() -> None:
    fence, grown = Fence(Mock(), lambda: DAY_MS, Lag()), voter_of(1, 2)
    report(fence, voter_of(1), 1, has_looked=True, noted=(1,))
    assert fence.is_closed(grown, Millis(2 + LEASE_MS))
    report(fence, grown, 3 + LEASE_MS, noted=(1, 2))
    assert not fence.is_closed(grown, Millis(DAY_MS))


def test_late_beat_opens_it_only_with_a_look_and_a_successor_closes_it_for_good() -> None:
    fence, core = Fence(Mock(), lambda: DAY_MS, Lag()), voter_of(1)
    report(fence, core, 1, has_looked=True)
    report(fence, core, DAY_MS)
    assert fence.is_closed(core, Millis(DAY_MS))
    core.propose_here.reset_mock()
    report(fence, core, DAY_MS + 1, has_looked=True)
    assert not fence.is_closed(core, Millis(DAY_MS + 1))
    core.propose_here.assert_called_once()  # with which the leases begin anew
    report(fence, core, DAY_MS + 2, has_looked=True, successor=7)
    assert fence.is_closed(core, Millis(DAY_MS + 2))
