"""Raft alone with membership changes under a random schedule, and bugs that this must detect."""

from collections import Counter

import pytest

from protocol.types import MemberId
from raft import membership
from raft.core import Raft
from raft.membership import MembershipChangeQueue
from testing.simulator.raft_core.random_membership_changes import CoreMembershipRequests
from testing.simulator.raft_core.run import run_core_seed

SEEDS_PER_TEST = 10


@pytest.mark.parametrize("first", range(1, 101, SEEDS_PER_TEST))
def test_core_seeds_with_membership_changes_break_no_rule(first: int) -> None:
    """Learners, promotions, removals, demotions and exchanges with lost messages, cut links and crashes."""
    for seed in range(first, first + SEEDS_PER_TEST):
        report = run_core_seed(seed)
        assert report.failure is None, f"{report.failure}\npython -m tools.simulate --core --seed {seed}"


def test_core_seeds_include_every_membership_change() -> None:
    """The seeds include every kind of change, joint configurations without auto-leave, and changes of leader."""
    counts: Counter[str] = Counter()
    for seed in range(1, 21):
        counts.update(run_core_seed(seed).counts)
    for shape in ("added", "promoted", "removed", "demoted", "exchanged", "left"):
        assert counts[f"membership_{shape}"] > 1, f"{shape}: {counts}"
    assert counts["leaders"] > 40
    assert counts["fault_power_cut"] > 20


def test_core_run_with_same_seed_has_same_digest() -> None:
    first, second = run_core_seed(5), run_core_seed(6)
    assert first.digest == run_core_seed(5).digest
    assert first.digest != second.digest


def test_entry_committed_by_replaced_configuration_is_accepted() -> None:
    """An entry may be applied after the configuration that committed it was replaced (seed 232)."""
    report = run_core_seed(232)
    assert report.failure is None, str(report.failure)


@pytest.mark.parametrize("first", range(1, 41, SEEDS_PER_TEST))
def test_membership_requests_are_applied_or_refused(first: int) -> None:
    """Each request is answered at most once and correctly, and every promised promotion happens."""
    for seed in range(first, first + SEEDS_PER_TEST):
        report = run_core_seed(seed, schedule=CoreMembershipRequests(seed))
        assert report.failure is None, f"{report.failure}\npython -m tools.simulate --member-requests --seed {seed}"


def test_membership_requests_get_every_answer() -> None:
    """The seeds include every kind of change, refusals, and leaders that are lost during a request."""
    counts: Counter[str] = Counter()
    for seed in range(1, 16):
        counts.update(run_core_seed(seed, schedule=CoreMembershipRequests(seed)).counts)
    for shape in ("add", "remove", "update", "promote", "publish", "leader_changed", "not_enough_started_members"):
        assert counts[f"membership_{shape}"] > 1, f"{shape}: {counts}"


def _first_seed_that_fails(first: int, last: int) -> int | None:
    return next(
        (seed for seed in range(first, last + 1) if run_core_seed(seed, schedule=CoreMembershipRequests(seed)).failure),
        None,
    )


def test_change_answered_before_commit_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    """A change that is only in the leader's log may be lost with the leader."""
    original = MembershipChangeQueue.process_waiting_changes

    def answer_before_commit(changes: MembershipChangeQueue) -> None:
        original(changes)
        changes._answer_committed_change()

    monkeypatch.setattr(MembershipChangeQueue, "process_waiting_changes", answer_before_commit)
    assert _first_seed_that_fails(31, 80) is not None


def test_missing_automatic_promotion_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    """A learner must be promoted automatically, also after a change of leader."""
    monkeypatch.setattr(MembershipChangeQueue, "tick", lambda changes, _leading: changes.process_waiting_changes())
    assert _first_seed_that_fails(1, 10) is not None


def test_replacement_that_needs_all_members_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    """A replacement must need only a quorum of running members."""
    original = membership._connected

    def require_all_members(raft: Raft, members: list[MemberId]) -> int:
        connected = original(raft, members)
        return connected if connected == len(members) else 0

    monkeypatch.setattr(membership, "_connected", require_all_members)
    assert _first_seed_that_fails(24, 80) is not None
