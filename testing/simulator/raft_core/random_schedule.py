"""A random schedule for a cluster of raft cores, with faults and membership changes.

Faults are lost, duplicated and reordered messages, power cuts and cut links. Other steps are client requests, log cuts,
snapshots, and changes of voters and learners. Invariant: one seed is one schedule.
"""

import random
from typing import Final

from config.cluster import RaftConfig
from protocol.errors import ErrorCode
from protocol.types import MemberId, Millis, StoreId
from raft import membership
from raft.configuration import Configuration, MemberRecord
from raft.roles import Role
from testing.simulator.raft_core.cluster import CoreCluster, CoreMember

MEMBERS_MAX: Final = 7
"""Maximum number of members that a schedule ever has."""
CONVERGED_WITHIN_ROUNDS: Final = 200
"""Rounds of 50 ms after the end of all faults, within which all members must have the same state."""


def draw_core_config(rng: random.Random) -> RaftConfig:
    """Return a configuration with limits that are small enough to be reached."""
    return RaftConfig(
        heartbeat_interval_ms=10,
        election_timeout_ms=100,
        lazy_replication_delay_ms=rng.choice((0, 10, 100)),
        snapshot_count=rng.choice((3, 20, 1000)),
        snapshot_catchup_entries=rng.choice((0, 2, 10)),
        max_append_entries=rng.choice((1, 3, 128)),
        max_append_bytes=rng.choice((8, 1 << 20)),
        max_inflight_appends=rng.choice((1, 2, 64)),
        max_unapplied_entries=rng.choice((2, 5000)),
        max_uncommitted_bytes=rng.choice((64, 1 << 20)),
    )


class RandomSchedule:
    """Does random steps with a cluster."""

    def __init__(self, seed: int, *, changes: bool = False) -> None:
        self.rng = rng = random.Random(seed)
        size = rng.choice((1, 2, 3, 3, 3, 4, 5))
        config = draw_core_config(rng)
        learners = (size,) if changes and size > 2 and rng.random() < 0.3 else ()
        self.cluster = CoreCluster(size, seed=seed, config=config, learners=learners)
        self.changes = rng.choice((0.02, 0.1)) if changes else 0.0
        self.changed: dict[str, int] = {}
        """Number of changes by shape, and of refused ones."""
        self.loss = rng.choice((0.0, 0.05, 0.3))
        self.copies = rng.choice((0.0, 0.1))
        self.shuffle = rng.choice((0.0, 0.2, 1.0))
        self.crashes = rng.choice((0.0, 0.001, 0.005))
        self.partitions = rng.choice((0.0, 0.002, 0.01))
        self.batch_number = 0
        self.proposed: set[bytes] = set()

    def run(self, steps: int) -> None:
        for _ in range(steps):
            self._do_random_step()

    def _do_random_step(self) -> None:
        rng, cluster = self.rng, self.cluster
        if self.changes and rng.random() < self.changes:
            self._change()
        if rng.random() < self.crashes:
            self._crash(rng.choice(list(cluster.members.values())))
        down = [member for member in cluster.members.values() if not member.up]
        if down and rng.random() < 0.03:
            rng.choice(down).start()
        if cluster.links_cut:
            if rng.random() < 0.02:
                cluster.heal()
        elif rng.random() < self.partitions:
            cluster.isolate(*rng.sample(sorted(cluster.members), rng.randrange(len(cluster.members) + 1)))
        alive = [member for member in cluster.members.values() if member.up]
        if not alive:
            return
        member = rng.choice(alive)
        action = rng.random()
        if action < 0.55:
            for _ in cluster.members:
                self._deliver()
        elif action < 0.70:
            member.persist()
        elif action < 0.78:
            member.apply()
        elif action < 0.86:
            self._pass_time()
        elif action < 0.95:
            self._client(member)
        else:
            self._cut_log_or_install(member)

    def _deliver(self) -> None:
        cluster, rng = self.cluster, self.rng
        if not cluster.wire:
            return
        position = rng.randrange(len(cluster.wire)) if rng.random() < self.shuffle else 0
        if rng.random() < self.loss:
            cluster.wire.pop(position)
        else:
            cluster.deliver(position, keep=rng.random() < self.copies)

    def _pass_time(self) -> None:
        cluster = self.cluster
        cluster.now = Millis(cluster.now + (self.rng.choice((1, 1, 2, 5)) if self.rng.random() < 0.95 else 60))
        for member in cluster.members.values():
            if member.up and member.core.deadline <= cluster.now and self.rng.random() < 0.8:
                member.core.tick(cluster.now)
                member.turn()

    def _client(self, member: CoreMember) -> None:
        self.batch_number += 1
        if self.rng.random() < 0.4:
            self.cluster.read(member.member, self.batch_number)
            return
        data = f"{self.batch_number}".encode()
        self.proposed.add(data)
        self.cluster.propose(member.member, data, self.batch_number, 0 if self.batch_number % 8 else 300)

    def _cut_log_or_install(self, member: CoreMember) -> None:
        rng, cluster = self.rng, self.cluster
        if rng.random() < 0.5:
            member.cut_log()
            return
        donor = rng.choice(list(cluster.members.values()))
        if donor is not member and donor.up:
            member.install_from(donor)

    # --- membership ------------------------------------------------------------------------------

    def _change(self) -> None:
        """Request a random membership change at a member that believes it is the leader."""
        leaders = [each for each in self.cluster.members.values() if each.up and each.core.role is Role.LEADER]
        if not leaders:
            return
        leader = self.rng.choice(leaders)
        current = leader.core.configuration
        if current.joint:
            shape, code = "left", membership.leave_joint(leader.core)
        else:
            shape, voters, learners = self._random_membership(current)
            code = membership.change_members(
                leader.core,
                tuple(voters),
                tuple(learners),
                {each: _record(each) for each in (*voters, *learners)},
                auto_leave=self.rng.random() < 0.7,
            )
            if code is ErrorCode.OK:
                self._start_joining_members()
        leader.turn()
        shape = shape if code is ErrorCode.OK else "refused"
        self.changed[shape] = self.changed.get(shape, 0) + 1

    def _random_membership(self, current: Configuration) -> tuple[str, list[MemberId], list[MemberId]]:
        """Return a random change of the current membership: its name, the new voters and the new learners."""
        rng = self.rng
        voters, learners = list(current.voters), list(current.learners)
        outside = [MemberId(each) for each in range(1, MEMBERS_MAX + 1) if each not in (*voters, *learners)]
        shape = rng.choice(("added", "promoted", "promoted", "removed", "demoted", "exchanged"))
        if shape == "added" and outside:
            learners.append(rng.choice(outside))
        elif shape == "promoted" and learners:
            chosen = rng.sample(learners, rng.randint(1, len(learners)))
            voters, learners = [*voters, *chosen], [each for each in learners if each not in chosen]
        elif shape == "removed" and len(voters) > 1:
            voters.remove(rng.choice(voters))
        elif shape == "demoted" and len(voters) > 1:
            demoted = rng.choice(voters)
            voters.remove(demoted)
            learners.append(demoted)
        elif shape == "exchanged":
            all_members = [*voters, *learners]
            voters = rng.sample(all_members, rng.randint(1, len(all_members)))
            learners = [each for each in all_members if each not in voters and rng.random() < 0.5]
        return shape, voters, learners

    def _start_joining_members(self) -> None:
        for member in self._configured_members():
            if member not in self.cluster.members:
                self.cluster.add_member(member)

    def _configured_members(self) -> list[MemberId]:
        named = {each for one in self.cluster.members.values() for each in one.core.configuration.all_members()}
        return sorted(named)

    # --- faults and time -------------------------------------------------------------------------

    def _crash(self, member: CoreMember) -> None:
        if not member.up:
            return
        for _ in range(self.rng.randrange(len(member.writes) + 1)):
            # The disk finished some writes, but the core was not notified.
            member.disk.write(member.writes.popleft())
        self.cluster.crash(member.member)

    def heal_and_converge(self) -> CoreMember:
        """End all faults; return the leader when all members of its configuration have the same state.

        Raises:
            AssertionError: this takes longer than `CONVERGED_WITHIN_ROUNDS`.
        """
        cluster = self.cluster
        cluster.heal()
        for member in cluster.members.values():
            if not member.up:
                member.start()
        for _ in range(CONVERGED_WITHIN_ROUNDS):
            cluster.advance(50)
            leaders = [each for each in cluster.members.values() if each.core.leading]
            for member in list(cluster.members.values()) if leaders else []:
                self._install_leader_snapshot(member)
            leaders = [each for each in cluster.members.values() if each.core.role is Role.LEADER]
            if len(leaders) == 1 and self._settled(leaders[0]):
                return leaders[0]
        raise AssertionError(
            {number: (each.core.term, each.core.role, each.applied_index) for number, each in cluster.members.items()}
        )

    def _settled(self, leader: CoreMember) -> bool:
        """Return whether all members have the same state. Leaves a joint configuration without auto-leave."""
        core, members = leader.core, self.cluster.members
        if core.configuration.joint:
            if not core.configuration.auto_leave and membership.can_change(core):
                membership.leave_joint(core)
                leader.turn()
            return False
        configured = [members[each] for each in core.configuration.all_members()]
        same = len({each.applied_index for each in configured}) == 1
        return same and core.commit == core.log.last.index and core.configuration.is_voter(leader.member)

    def _install_leader_snapshot(self, member: CoreMember) -> None:
        """Install the leader's snapshot if the leader would send one to `member`."""
        leader = self.cluster.leader
        progress = leader.core.leading.progress.get(member.member) if leader.core.leading else None
        if progress is not None and progress.state.value == "snapshot":
            member.install_from(leader)


def _record(member: MemberId) -> MemberRecord:
    return MemberRecord(f"n{member}", (f"http://n{member}:2380",), (f"http://n{member}:2379",), StoreId(0))
