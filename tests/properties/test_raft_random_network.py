"""Clusters of Raft cores with a random schedule of messages, crashes and partitions keep all invariants of Raft.

The cluster checks the invariants after every step. A seed determines the schedule.
"""

import pytest

from testing.simulator.raft_core.random_schedule import RandomSchedule

STEPS = 2000


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(60))
def test_random_schedule_keeps_all_invariants(seed: int) -> None:
    """The schedule loses, duplicates and reorders messages, and has crashes, partitions and snapshots."""
    scheduler = RandomSchedule(seed)
    scheduler.run(STEPS)
    leader = scheduler.heal_and_converge()

    histories = {tuple(scheduler.cluster.commands(number)) for number in scheduler.cluster.members}
    assert len(histories) == 1, "all members must apply the same commands in the same order"
    applied = scheduler.cluster.commands(leader.member)
    assert len(set(applied)) == len(applied), "no command is applied twice"
    assert set(applied) <= scheduler.proposed, "every applied command was proposed"
    refused = {
        str(batch_number).encode()
        for member in scheduler.cluster.members.values()
        for batch_number, _ in member.refused
    }
    assert not refused & set(applied), "no refused command is applied"


def test_same_seed_gives_same_history() -> None:
    def outcome() -> tuple[object, ...]:
        scheduler = RandomSchedule(7)
        scheduler.run(800)
        return tuple(
            (each.core.term, each.core.log.last, each.applied_index) for each in scheduler.cluster.members.values()
        )

    assert outcome() == outcome()


def test_schedules_contain_commits_crashes_snapshots_and_elections() -> None:
    """The counts are for several seeds together."""
    commits = crashes = snapshots = terms = 0
    for seed in range(12):
        scheduler = RandomSchedule(seed)
        scheduler.run(STEPS)
        members = scheduler.cluster.members.values()
        commits += scheduler.cluster.safety.committed.last
        crashes += sum(each.incarnation - 1 for each in members)
        snapshots += sum(each.disk.mark.index > 0 for each in members)
        terms += max(each.core.term for each in members)
    assert commits > 150, commits
    assert crashes > 5, crashes
    assert snapshots > 1, snapshots
    assert terms > 10, terms
