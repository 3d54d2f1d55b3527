"""Run one seed with two releases: an operator upgrades members and takes them back, under load and faults.

The next release is planted: during the run, the table of versions lists a command and a message between members as
its additions. So an old member could handle them, and the rule decides by the table that it must never get one.
"""

import random
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Final

from actors.runtime.actor import Source
from protocol.commands import CommandKind, decode_batch
from protocol.entries import Entry, EntryKind
from protocol.message import Message
from protocol.messages.membership import ChangeKind, MemberChange
from protocol.messages.peer import AppendEntries, ForwardProposal, OfferSnapshot, TimeoutNow
from protocol.messages.raft_wal import CutLog, LogRecovered, PersistEntries
from protocol.versions import ADDED, NEWEST, Version, cluster_version_of
from testing.simulator.clients.operator import draw_config_with_learners, request_change
from testing.simulator.cluster.actor_factory import ProductionActorFactory
from testing.simulator.cluster.actor_process import Process
from testing.simulator.cluster.node import SimNode
from testing.simulator.cluster.world import World
from testing.simulator.runs.failures import SimulationFailed
from testing.simulator.runs.membership import EXCLUDED_FAULTS
from testing.simulator.runs.options import Options
from testing.simulator.runs.phases import (
    LIVE_WITHIN_TIMEOUTS,
    check_answers,
    choose_faults,
    converge,
    repair,
    run_fault_phase,
    time_limit_us,
    wait_until_live,
)
from testing.simulator.runs.report import Report, new_report, reporting
from testing.simulator.runs.status_lines import Show

NEXT: Final = Version(NEWEST + 1)
NEW_COMMAND: Final = CommandKind.DELETE_RANGE
NEW_MESSAGE: Final = TimeoutNow
SIZES: Final = ((1, 0), (1, 1), (3, 0), (3, 0), (3, 1), (3, 1), (5, 0))
"""A seed chooses its voters and learners from these."""
TICKS: Final = 200


@contextmanager
def next_version_planted() -> Iterator[None]:
    ADDED[NEXT] = {"command": NEW_COMMAND.name, "message": NEW_MESSAGE.kind}
    try:
        yield
    finally:
        del ADDED[NEXT]


def check_readable(process: Process, _source: Source, message: Message) -> None:
    """The rule: no actor of an old member gets something of the next version, from a peer or from its disk."""
    if process.node.newest_version < NEXT and _is_new(message):
        raise SimulationFailed("nobody gets what it cannot read", f"{process!r} is old, and gets {message!r:.300}")


def _is_new(message: Message) -> bool:
    if isinstance(message, AppendEntries | PersistEntries | LogRecovered) and any(map(_is_new_entry, message.entries)):
        return True
    if isinstance(message, CutLog | LogRecovered):
        return _is_new_configuration(message.mark.configuration)
    if isinstance(message, OfferSnapshot):
        return _is_new_configuration(message.configuration)
    if isinstance(message, ForwardProposal):
        return _has_new_command(message.data)
    return isinstance(message, NEW_MESSAGE)


def _is_new_entry(entry: Entry) -> bool:
    if entry.kind == EntryKind.COMMANDS:
        return _has_new_command(entry.data)
    return entry.kind == EntryKind.CONFIGURATION and _is_new_configuration(entry.data)


def _is_new_configuration(data: bytes) -> bool:
    return bool(data) and cluster_version_of(data).number == NEXT


def _has_new_command(batch: bytes) -> bool:
    return any(command.kind == NEW_COMMAND for command in decode_batch(batch).commands)


class Upgrader:
    """Restarts members with the other release. It takes one back only when docs/upgrades.md allows that."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = world.rng("upgrader")
        self._wants_hold = self._rng.random() < 0.5
        self._has_resumed = False
        self.is_done = False

    def step(self) -> None:
        """Do one thing, and schedule the next."""
        world, rng = self._world, self._rng
        world.at(world.now_us + 1 + int(rng.random() * world.config.raft.election_timeout_ms * 1500), self.step)
        first, latest = world.logs.configurations.committed[0], world.logs.configurations.committed[-1]
        if latest is first:
            return  # a cluster is founded with one release
        configuration, node = latest.configuration, rng.choice(world.nodes)
        old = [each for each in world.nodes if each.newest_version < NEXT]
        is_held = configuration.is_held and not self._has_resumed
        self.is_done = configuration.version == NEXT
        if not world.faults_active:
            for each in old:
                self._restart(each, NEXT)
            if configuration.is_held:
                self._resume(node)
        elif self._wants_hold and not configuration.is_held and not self._has_resumed:
            request_change(node, MemberChange(ChangeKind.HOLD_VERSION, node.member))
        elif configuration.is_held and rng.random() < 0.1:
            self._resume(node)
        elif node not in old and (old or is_held) and rng.random() < 0.3:
            world.counts["went_back_held" if not old else "went_back"] += 1
            self._restart(node, NEWEST)
        elif old:
            self._restart(rng.choice(old), NEXT)

    def _resume(self, node: SimNode) -> None:
        self._has_resumed = True
        request_change(node, MemberChange(ChangeKind.RESUME_VERSION, node.member))

    def _restart(self, node: SimNode, version: Version) -> None:
        if node.powered:
            node.lose_power("release")
        node.newest_version = version
        self._world.note(node.name, "supervisor", f"release:{version}")
        self._world.at(self._world.now_us + self._rng.randrange(1000, 300_000), node.boot_if_off)


def run_upgrade_seed(seed: int, options: Options | None = None, *, show: Show | None = None) -> Report:
    """Run one seed with two releases and return its report. A broken rule is in the report."""
    options = options or Options()
    options = replace(options, ticks=TICKS if options.ticks == Options().ticks else options.ticks)
    voters, learners = random.Random(f"{seed}/upgrades").choice(SIZES)
    config = draw_config_with_learners(seed, options.nodes or voters, learners, options)
    fault_plan = choose_faults(seed, config, options, EXCLUDED_FAULTS)
    world = World(seed, config, fault_plan, ProductionActorFactory(config), clients_max=options.clients, show=show)
    world.receivers.append(check_readable)
    upgrader = Upgrader(world)
    report = new_report(world, options)
    with next_version_planted(), reporting(world, report):
        upgrader.step()
        run_fault_phase(world, options)
        world.counts["raised_under_faults"] += upgrader.is_done
        repair(world)
        if not world.run_until(world.now_us + time_limit_us(world, LIVE_WITHIN_TIMEOUTS), lambda: upgrader.is_done):
            raise SimulationFailed("version rises", "all members are new and nothing holds the version")
        wait_until_live(world, report)
        converge(world, report)
        check_answers(world)
        world.counts["new_commands"] = sum(map(_is_new_entry, world.logs.committed.entries.values())) - 1
    return report
