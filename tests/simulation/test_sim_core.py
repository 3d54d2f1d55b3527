"""Raft alone with membership changes under a random schedule, and bugs that this must detect."""

import pytest
from seeds import first_failure, run_until

from protocol.types import MemberId
from raft import membership
from raft.core import Raft
from raft.membership import MembershipChangeQueue
from testing.simulator.raft_core.random_membership_changes import CoreMembershipRequests
from testing.simulator.raft_core.run import run_core_seed
from testing.simulator.runs.report import Report


def run_with_requests(seed: int) -> Report:
    return run_core_seed(seed, schedule=CoreMembershipRequests(seed))


@pytest.mark.slow
def test_core_seeds_with_every_membership_change_break_no_rule() -> None:
    """Learners, promotions, removals, demotions and exchanges with lost messages, cut links and crashes."""
    shapes = ("added", "promoted", "removed", "demoted", "exchanged", "left")
    changes = {f"membership_{shape}": 2 for shape in shapes}
    run_until(run_core_seed, runs_min=100, leaders=40, fault_power_cut=20, **changes)


def test_core_run_with_same_seed_has_same_digest() -> None:
    first, second = run_core_seed(5), run_core_seed(6)
    assert first.digest == run_core_seed(5).digest
    assert first.digest != second.digest


@pytest.mark.long
def test_membership_requests_get_every_answer_and_break_no_rule() -> None:
    """Each request is answered at most once and correctly, and every promised promotion happens."""
    shapes = ("add", "remove", "update", "promote", "publish", "leader_changed", "not_enough_started_members")
    run_until(run_with_requests, runs_min=40, **{f"membership_{shape}": 2 for shape in shapes})


def test_change_answered_before_commit_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    """A change that is only in the leader's log may be lost with the leader."""
    original = MembershipChangeQueue.process_waiting_changes

    def answer_before_commit(changes: MembershipChangeQueue) -> None:
        original(changes)
        changes._answer_committed_change()

    monkeypatch.setattr(MembershipChangeQueue, "process_waiting_changes", answer_before_commit)
    first_failure(run_with_requests)


def test_missing_automatic_promotion_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    """A learner must be promoted automatically, also after a change of leader."""
    monkeypatch.setattr(MembershipChangeQueue, "tick", lambda changes, _leading: changes.process_waiting_changes())
    first_failure(run_with_requests)


def test_replacement_that_needs_all_members_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    """A replacement must need only a quorum of running members."""
    original = membership._connected

    def require_all_members(raft: Raft, members: list[MemberId]) -> int:
        connected = original(raft, members)
        return connected if connected == len(members) else 0

    monkeypatch.setattr(membership, "_connected", require_all_members)
    first_failure(run_with_requests)
