"""Run one seed with spares: members are cut off for long, under load and faults.

After the faults, one voter is cut off until a spare has its place, and must be a spare when it returns.
"""

import random
from dataclasses import replace
from typing import Final

from actors.runtime.actor import Source
from protocol.entries import EntryKind
from protocol.message import Message
from protocol.messages.gateway_raft import LeadershipChanged
from protocol.messages.membership import ChangeKind, MemberChange
from protocol.messages.peer import AppendEntriesReply, HeartbeatReply
from protocol.messages.raft_wal import PersistEntries
from protocol.types import MemberId, Millis, Term
from raft.configuration import Configuration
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

SIZES: Final = ((3, 1, 1), (3, 1, 1), (3, 2, 1), (3, 2, 2), (5, 2, 2))
"""A seed chooses from these its voters, its learners, and how many of them are spares."""
TICKS: Final = 200


class SpareRules:
    """A leader changes the voters only by one swap of a spare with a voter that it has not heard for the set time."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._leads_since: dict[Term, tuple[MemberId, Millis]] = {}
        self._heard: dict[tuple[Term, MemberId], Millis] = {}
        """The last reply of a member, on the clock of that term's leader."""
        world.listeners.append(self._on_send)
        world.receivers.append(self._on_receive)

    def _on_receive(self, process: Process, source: Source, message: Message) -> None:
        if isinstance(message, HeartbeatReply | AppendEntriesReply) and self._leads(process, message.term):
            self._heard[message.term, source.member] = process.node.clock.now_ms()

    def _leads(self, process: Process, term: Term) -> bool:
        return term in self._leads_since and self._leads_since[term][0] == process.node.member

    def _on_send(self, process: Process, message: Message) -> None:
        if isinstance(message, LeadershipChanged) and message.leader == process.node.member:
            self._leads_since.setdefault(message.term, (message.leader, process.node.clock.now_ms()))
        for entry in message.entries if isinstance(message, PersistEntries) else ():
            if entry.kind == EntryKind.CONFIGURATION and self._leads(process, entry.term):
                before = self._world.logs.configurations.before(process.node.name, entry.index).configuration
                self._check(process, entry.term, before, Configuration.decode(entry.data))

    def _check(self, process: Process, term: Term, before: Configuration, after: Configuration) -> None:
        left, came = set(before.voters) - set(after.voters), set(after.voters) - set(before.voters)
        if set(after.members) != set(before.members) or not len(left) == len(came) <= 1:
            raise SimulationFailed("replace, never only remove", f"{process!r} appends {after} after {before}")
        for voter, spare in zip(left, came, strict=True):
            if not before.members[spare].spare or not after.members[voter].spare:
                raise SimulationFailed("spare and voter swap", f"{process!r} appends {after} after {before}")
            silent_ms = process.node.clock.now_ms() - self._heard.get((term, voter), self._leads_since[term][1])
            if silent_ms < self._world.config.raft.spare_after_ms:
                raise SimulationFailed("only the dead are replaced", f"{process!r}: {voter:x} after {silent_ms} ms")


class SpareKeeper:
    """Marks the spares, and cuts members off for longer than the other faults do."""

    def __init__(self, world: World, spares: int) -> None:
        self._world = world
        self._rng = world.rng("spare keeper")
        self._unmarked = [node.member for node in world.nodes[-spares:]]

    def step(self) -> None:
        """Do one thing, and schedule the next."""
        world, rng = self._world, self._rng
        world.at(world.now_us + 1 + int(rng.random() * world.config.raft.election_timeout_ms * 1000), self.step)
        records, learners = self.committed.members, self.committed.learners
        self._unmarked = [each for each in self._unmarked if each in learners and not records[each].spare]
        node = rng.choice(world.nodes)
        if self._unmarked:
            request_change(node, MemberChange(ChangeKind.MARK_SPARE, self._unmarked[0]))
        elif world.faults_active and rng.random() < 0.15:
            self.cut_off(node)
            until_us = world.now_us + int(rng.random() * world.config.raft.spare_after_ms * 3000)
            world.at(until_us, lambda: self.reconnect(node) if world.faults_active else None)

    @property
    def committed(self) -> Configuration:
        return self._world.logs.configurations.committed[-1].configuration

    def cut_off(self, node: SimNode) -> None:
        for sender, receiver, bulk in self._links(node):
            self._world.network.cut(sender, receiver, bulk=bulk)

    def reconnect(self, node: SimNode) -> None:
        for sender, receiver, bulk in self._links(node):
            self._world.network.repair(sender, receiver, bulk=bulk)

    def _links(self, node: SimNode) -> list[tuple[int, int, bool]]:
        pairs = [(node.link, other.link) for other in self._world.nodes if other is not node]
        return [(*ends, bulk) for pair in pairs for ends in (pair, pair[::-1]) for bulk in (False, True)]

    def lose_a_voter(self) -> None:
        """Cut a voter off until it is a spare."""
        world = self._world
        node = self._rng.choice([node for node in world.nodes if node.member in self.committed.voters])
        self.cut_off(node)
        end_us = world.now_us + time_limit_us(world, LIVE_WITHIN_TIMEOUTS)
        if not world.run_until(end_us, lambda: node.member in self.committed.learners):
            raise SimulationFailed("a spare replaces a dead voter", f"{node.name} is dead in {self.committed}")
        self.reconnect(node)


def run_spare_seed(seed: int, options: Options | None = None, *, show: Show | None = None) -> Report:
    """Run one seed with spares and return its report. A broken rule is in the report."""
    options = options or Options()
    options = replace(options, ticks=TICKS if options.ticks == Options().ticks else options.ticks)
    rng = random.Random(f"{seed}/spares")
    voters, learners, spares = rng.choice(SIZES)
    config = draw_config_with_learners(seed, max(options.nodes or voters, 3), learners, options)
    spare_after_ms = rng.choice((1, 2, 3)) * config.raft.election_timeout_ms
    config = config.model_copy(update={"raft": config.raft.model_copy(update={"spare_after_ms": spare_after_ms})})
    fault_plan = choose_faults(seed, config, options, EXCLUDED_FAULTS)
    world = World(seed, config, fault_plan, ProductionActorFactory(config), clients_max=options.clients, show=show)
    SpareRules(world)
    keeper = SpareKeeper(world, spares)
    report = new_report(world, options)
    with reporting(world, report):
        keeper.step()
        run_fault_phase(world, options)
        world.counts["replaced_under_faults"] = world.counts["log_spare_replaces_voter"]
        repair(world)
        keeper.lose_a_voter()
        wait_until_live(world, report)
        converge(world, report)
        check_answers(world)
    return report
