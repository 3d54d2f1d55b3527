"""A cluster of `raft.core.Raft` objects in one process, with a simulated network and disks.

For tests of consensus alone. Messages and writes wait until the test delivers or persists them. Each member reports to
the simulator's rules what its raft actor would send; a broken rule raises `SimulationFailed`. After every turn the
invariants of the core, its configuration and its reads are asserted.
"""

import random
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from config.cluster import RaftConfig
from protocol.entries import Entry, LogMark, LogPosition
from protocol.message import Message
from protocol.messages.gateway_raft import LeadershipChanged
from protocol.messages.peer import PeerMessage
from protocol.messages.raft_applier import ApplyEntries, StoreOpened
from protocol.messages.raft_wal import CutLog, EntriesPersisted, LogCut, LogRecovered, PersistEntries
from protocol.node import InitialMember
from protocol.types import NO_MEMBER, Incarnation, Index, MemberId, Millis, Revision, Term
from raft import invariants, snapshot
from raft.configuration import Configuration, founding_configuration
from raft.core import Raft
from raft.pending_writes import PersistBatch
from raft.read_index import ReleasedRead
from raft.roles import Role
from raft.state import RecoveredState
from testing.simulator.checks.raft_safety_rules import Checkers
from testing.simulator.raft_core.disk import DiskImage


class WireMessage(NamedTuple):
    """A message that was sent and not yet delivered."""

    sender: MemberId
    to: MemberId
    message: PeerMessage


class CoreMember:
    """One raft core with its disk and its store."""

    def __init__(self, cluster: CoreCluster, member: MemberId) -> None:
        self.cluster = cluster
        self.member = member
        self.name = f"n{member}"
        self.disk = DiskImage()
        self.writes: deque[PersistBatch | LogMark] = deque()
        self.applied: list[Entry] = []
        """The entries in the store. They are durable immediately, which makes recovery only harder."""
        self.snapshot_index = Index(0)
        self.unapplied: deque[tuple[Entry, ...]] = deque()
        self.reads: list[ReleasedRead] = []
        self.refused_reads: list[tuple[int, int]] = []
        self.refused: list[tuple[int, int]] = []
        self.events: list[tuple[str, dict[str, object]]] = []
        self.incarnation = Incarnation(0)
        self.up = False
        self.core: Raft = None  # type: ignore[assignment]  # set by `start`
        self._leadership = (Term(0), NO_MEMBER)
        self.read_floors: dict[int, int] = {}
        """By the number of a read: what was committed at its begin."""

    def __repr__(self) -> str:
        return self.name

    @property
    def node(self) -> CoreMember:
        """For the rules, a member is both a process and its node."""
        return self

    @property
    def applied_index(self) -> Index:
        return self.applied[-1].index if self.applied else self.snapshot_index

    def start(self) -> None:
        cluster, disk = self.cluster, self.disk
        self.incarnation = Incarnation(self.incarnation + 1)
        self.up = True
        self.unapplied.clear()
        self.writes.clear()
        cluster.safety.on_group(self.name)
        self._report(LogRecovered(mark=disk.mark, hard_state=disk.hard_state, entries=tuple(disk.entries), final=True))
        self._report(StoreOpened(applied=self.applied_index, revision=Revision(1)))
        recovered = RecoveredState(disk.mark, disk.hard_state, tuple(disk.entries), self.applied_index)
        rng = random.Random(f"{cluster.seed}/{self.member}/{self.incarnation}")
        self.core = Raft(self.member, cluster.config, cluster.founding, recovered, rng, cluster.now, self.incarnation)
        self.core.log_event = lambda event, fields: self.events.append((event, fields))

    def crash(self) -> None:
        """Lose everything except the disk."""
        self.up = False
        self.writes.clear()
        self.unapplied.clear()

    def turn(self) -> None:
        """End the core's turn: take its messages, writes and committed entries."""
        core, cluster = self.core, self.cluster
        ready = core.end_turn(cluster.now)
        for outbound in ready.messages:
            cluster.send(self.member, outbound.to, outbound.message)
        if self._leadership != (core.term, core.leader):
            self._leadership = (core.term, core.leader)
            self._report(LeadershipChanged(term=core.term, leader=core.leader, members=()))
        for write in ready.writes:
            self._write(write)
        entries = core.take_committed()
        if entries:
            self._report(ApplyEntries(entries=entries, commit=core.commit))
            self.unapplied.append(entries)
        for read in core.take_reads():
            floor = self.read_floors.pop(read.batch_number, 0)
            assert read.index >= floor, f"read {read.batch_number} at {read.index} misses {floor}"
            self.reads.append(read)
        self.refused_reads.extend(core.reads.take_refused())
        self.refused.extend(core.proposals.take_refused())
        invariants.check(core)
        mine = core.configurations.at(core.commit)
        first = cluster.configurations.setdefault(core.commit, mine)
        assert first == mine, f"{self} has {mine} at {core.commit}, others had {first}"

    def _report(self, message: Message) -> None:
        self.cluster.safety.on_send(self, "raft", message)

    def _write(self, item: PersistBatch | LogMark) -> None:
        self.writes.append(item)
        if isinstance(item, LogMark):
            self._report(CutLog(ticket=item.index, mark=item))
        else:
            self._report(
                PersistEntries(
                    ticket=item.ticket, hard_state=item.hard_state, entries=item.entries, last=item.last, outbound=()
                )
            )

    def persist(self) -> bool:
        """Finish one write; return False if there is none."""
        if not self.writes:
            return False
        item = self.writes.popleft()
        self.disk.write(item)
        if isinstance(item, LogMark):
            self._report(LogCut(ticket=item.index))
            if item.stage:
                snapshot.mark_durable(self.core)
            return True
        self._report(EntriesPersisted(ticket=item.ticket, last=item.last))
        for outbound in item.held:
            self.cluster.send(self.member, outbound.to, outbound.message)
        self.core.persisted(item.ticket, item.last, self.cluster.now)
        self.turn()
        return True

    def apply(self) -> bool:
        """Apply one batch of committed entries; return False if there is none."""
        if not self.unapplied:
            return False
        self.applied.extend(self.unapplied.popleft())
        self.core.applied_to(self.applied_index, self.cluster.now)
        self.turn()
        return True

    def cut_log(self) -> None:
        """Cut the log up to the applied index, if the core allows it."""
        mark = snapshot.cut(self.core, self.applied_index)
        if mark is not None:
            self._write(mark)

    def install_from(self, donor: CoreMember) -> bool:
        """Install the donor's store as a snapshot; return False if this member does not need it."""
        index = donor.applied_index
        entry_term = donor.core.log.term_at(index)
        configuration = snapshot.configuration_for(donor.core, index, entry_term) if entry_term is not None else None
        if entry_term is None or configuration is None:
            return False
        mark = snapshot.install(self.core, "stage", LogPosition(entry_term, index), configuration)
        if mark is None:
            snapshot.report_position(self.core)
            self.turn()
            return False
        self._write(mark)
        self.unapplied.clear()
        # The mark and the new store become durable together, or not at all.
        while self.writes:
            self.persist()
        self.applied = list(donor.applied)
        self.snapshot_index = donor.snapshot_index
        self._report(StoreOpened(applied=index, revision=Revision(1)))
        snapshot.report_position(self.core)
        self.turn()
        return True


class CoreCluster:
    """Members 1 to `size` with a network and one clock."""

    def __init__(
        self, size: int = 3, *, seed: int = 0, config: RaftConfig | None = None, learners: Sequence[int] = ()
    ) -> None:
        self.seed = seed
        self.config = config or RaftConfig(lazy_replication_delay_ms=0)
        self.now = Millis(1000)
        self.wire: list[WireMessage] = []
        self.on_send: Callable[[WireMessage], object] = lambda _wire: None
        """Called with every message that is sent, for tests that count."""
        self.links_cut: set[frozenset[MemberId]] = set()
        ids = [MemberId(number) for number in range(1, size + 1)]
        initial_members = tuple(
            InitialMember(each, f"n{each}", (f"http://n{each}:2380",), (f"http://n{each}:2379",)) for each in ids
        )
        all_members = founding_configuration(initial_members)
        learner_ids = tuple(MemberId(each) for each in learners)
        voters = tuple(each for each in ids if each not in learner_ids)
        self.founding = Configuration(voters, learners=learner_ids, members=all_members.members)
        self.members = {each: CoreMember(self, each) for each in ids}
        names = {member.name: each for each, member in self.members.items()}
        self.safety = Checkers(names, self.founding, any_change=True)
        self.configurations: dict[Index, Configuration] = {}
        """The configuration at each commit index, which all members must have, from the log or from a snapshot."""
        for member in self.members.values():
            member.start()

    def __getitem__(self, number: int) -> CoreMember:
        return self.members[MemberId(number)]

    def core(self, number: int) -> Raft:
        return self.members[MemberId(number)].core

    def add_member(self, number: int) -> CoreMember:
        """Start an empty member that is not in a configuration yet."""
        member = self.members[MemberId(number)] = CoreMember(self, MemberId(number))
        self.safety.add_log(member.name)
        self.safety.join(member.name, member.member, self.founding)
        member.start()
        return member

    @property
    def leader(self) -> CoreMember:
        """The running leader with the highest term."""
        leaders = [each for each in self.members.values() if each.up and each.core.role is Role.LEADER]
        assert leaders, "there is no leader"
        return max(leaders, key=lambda each: each.core.term)

    # --- network ---------------------------------------------------------------------------------

    def send(self, sender: MemberId, to: MemberId, message: PeerMessage) -> None:
        """Send a message; it is lost if the link is cut."""
        if frozenset((sender, to)) not in self.links_cut and to in self.members:
            wire = WireMessage(sender, to, message)
            self.on_send(wire)
            self.wire.append(wire)

    def deliver(self, position: int = 0, *, keep: bool = False) -> bool:
        """Deliver one message (with `keep`, a copy of it); return False if there is none."""
        if not self.wire:
            return False
        wire = self.wire[position] if keep else self.wire.pop(position)
        member = self.members[wire.to]
        if member.up:
            self.step(member, wire.sender, wire.message)
        return True

    def step(self, member: CoreMember, sender: MemberId, message: PeerMessage) -> None:
        """Deliver a message to a member, and end its turn."""
        self.safety.on_peer(member, sender, message)
        member.core.step(sender, message, self.now)
        member.turn()

    def deliver_to(self, number: int) -> int:
        """Deliver all waiting messages to one member; return their number."""
        mine = [wire for wire in self.wire if wire.to == number]
        self.wire = [wire for wire in self.wire if wire.to != number]
        for wire in mine:
            if self[number].up:
                self.step(self[number], wire.sender, wire.message)
        return len(mine)

    def isolate(self, *numbers: int) -> None:
        """Cut all links between these members and the others."""
        inside = {MemberId(number) for number in numbers}
        for one in self.members:
            for other in self.members:
                if (one in inside) != (other in inside):
                    self.links_cut.add(frozenset((one, other)))
        self.wire = [wire for wire in self.wire if frozenset((wire.sender, wire.to)) not in self.links_cut]

    def heal(self) -> None:
        self.links_cut.clear()

    # --- time ------------------------------------------------------------------------------------

    def settle(self, rounds_max: int = 10_000) -> None:
        """Deliver, persist and apply until nothing is left to do at the current time."""
        for _ in range(rounds_max):
            busy = self.deliver()
            for member in self._alive():
                busy = member.persist() or busy
                busy = member.apply() or busy
            if not busy and not self._wake():
                return
        raise AssertionError(f"the cluster does not settle in {rounds_max} rounds")

    def advance(self, elapsed_ms: int) -> None:
        """Advance the clock from one deadline to the next, and settle at each."""
        end = self.now + elapsed_ms
        self.settle()
        while True:
            due = min((member.core.deadline for member in self._alive()), default=Millis(end))
            if due > end:
                break
            self.now = Millis(max(due, self.now))
            self._wake()
            self.settle()
        self.now = Millis(end)

    def _wake(self) -> bool:
        woken = False
        for member in self._alive():
            if member.core.deadline <= self.now:
                member.core.tick(self.now)
                member.turn()
                woken = True
        return woken

    def _alive(self) -> Iterable[CoreMember]:
        return [member for member in self.members.values() if member.up]

    # --- requests --------------------------------------------------------------------------------

    def elect(self, number: int) -> CoreMember:
        """Make member `number` the leader through an election."""
        return self.elect_among(number, *(each for each in self.members if each != number))

    def elect_among(self, number: int, *others: int) -> CoreMember:
        """Make member `number` the leader with the votes of `others` only."""
        member = self[number]
        for each in (number, *others):
            # No other member starts an election, and none refuses its vote because of the last leader.
            if self[each].up:
                self.core(each).elections.due = Millis(self.now + 10 * self.config.election_timeout_ms)
                self.core(each).elections.last_leader_message_at = None
        member.core.elections.due = self.now
        member.core.tick(self.now)
        member.turn()
        self.settle()
        assert member.core.role is Role.LEADER, f"{number} was not elected"
        return member

    def propose(self, number: int, data: bytes, batch_number: int = 1, wait_ms: int = 0) -> None:
        member = self[number]
        member.core.submit(batch_number, data, self.now, wait_ms)
        member.turn()

    def read(self, number: int, batch_number: int) -> None:
        member = self[number]
        member.read_floors[batch_number] = self.safety.committed.last
        member.core.read(batch_number, b"", self.now)
        member.turn()

    def crash(self, number: int) -> None:
        """Switch a member off. Messages to it are lost."""
        self[number].crash()
        self.wire = [wire for wire in self.wire if wire.to != number]

    def restart(self, number: int) -> CoreMember:
        member = self[number]
        member.start()
        return member

    def commands(self, number: int) -> list[bytes]:
        """Return the commands that member `number` has applied, in order."""
        return [entry.data for entry in self[number].applied if entry.kind == 1]
