"""Run one seed of raft alone: a random schedule with membership changes, then convergence.

Invariant: digest and result depend only on the seed and the number of steps.
"""

import hashlib
from typing import Final

from protocol.errors import InvariantViolation, PeerFault
from testing.simulator.raft_core.random_schedule import RandomSchedule
from testing.simulator.runs.failures import SimulationFailed
from testing.simulator.runs.report import Report

STEPS: Final = 1500
"""Steps of the schedule before all faults end."""


def run_core_seed(seed: int, *, steps: int = STEPS, schedule: RandomSchedule | None = None) -> Report:
    """Run one seed and return its report. A broken rule does not raise: it is in the report.

    Args:
        seed: the seed of the schedule.
        steps: the number of steps before all faults end.
        schedule: a schedule to run instead, for planted bugs.
    """
    schedule = schedule or RandomSchedule(seed, changes=True)
    cluster = schedule.cluster
    began = cluster.now
    report = Report(seed, nodes=len(cluster.founding.all_members()), events=steps)
    try:
        schedule.run(steps)
        _check_histories(schedule)
    except SimulationFailed as failure:
        report.failure = failure
    except (AssertionError, InvariantViolation, PeerFault) as error:
        report.failure = SimulationFailed("core safety", str(error))
    members = cluster.members.values()
    report.virtual_us = (cluster.now - began) * 1000
    report.calls = schedule.batch_number
    report.entries = cluster.safety.committed.last
    report.acknowledged = len(cluster.commands(max(members, key=lambda each: each.applied_index).member))
    report.counts = {f"membership_{shape}": count for shape, count in sorted(schedule.changed.items())}
    report.counts["leaders"] = len(cluster.safety.elections.leaders)
    report.counts["fault_power_cut"] = sum(each.incarnation - 1 for each in members)
    outcome = [(each.member, each.core.term, each.core.log.last, each.applied) for each in members]
    report.digest = hashlib.sha256(repr(outcome).encode()).hexdigest()
    return report


def _check_histories(schedule: RandomSchedule) -> None:
    """End all faults; all members must then have applied the same commands, each requested and none twice."""
    leader = schedule.heal_and_converge()
    cluster = schedule.cluster
    members = leader.core.configuration.all_members()
    histories = {tuple(cluster.commands(number)) for number in members}
    assert len(histories) == 1, f"members {members} applied different commands"
    applied = cluster.commands(leader.member)
    assert len(set(applied)) == len(applied), "a command was applied twice"
    assert set(applied) <= schedule.proposed, "a command was never requested"
    refused = {b"%d" % batch_number for member in cluster.members.values() for batch_number, _ in member.refused}
    assert not refused & set(applied), "a refused command is in the log"
