"""The switch under kills: at most one side takes writes, actd gets all that etcd has, and repeating finishes it."""

from collections import Counter
from collections.abc import Iterator
from contextlib import suppress

import pytest
from etcd_model import LEARNER, MEMBERS
from migration_world import PARTIES, Killed, MigrationWorld, ModelledEtcd
from seeds import seeds

from actors.feeder import learner
from actors.feeder.etcd import EtcdFeeds
from commands.migrate.switch import Switch
from protocol.errors import NodeError
from protocol.protobuf import rpc_pb2 as rpc

STEPS = ("Source", "Report", "compare", "fence", "read", "LeaseLeases", "stop", "probe", "Feed", "lift")
ATTEMPTS_WITH_FAULTS, ATTEMPTS_MAX = 3, 12


@pytest.fixture(autouse=True)
def simulated_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(learner, "SEGMENT_BYTES", 8192)
    monkeypatch.setattr("commands.follower.is_open", bool)  # its members have no real ports


def attempts(world: MigrationWorld) -> Iterator[Switch]:
    chance = world.chance
    for number in range(ATTEMPTS_MAX):
        has_faults = number < ATTEMPTS_WITH_FAULTS
        world.kills = {step: chance.choice(PARTIES) for step in chance.sample(STEPS, 2 * has_faults)}
        # Nothing can stop a person who starts etcd after the switch and disarms its alarm.
        world.meddles = has_faults and chance.random() < 0.5 and not world.has_written
        switch = Switch(world.node, ModelledEtcd(world), lambda _line: None)
        switch.now, switch.pause = world.now, world.pause
        yield switch
        world.meddles = False
        world.etcd.running |= {each.id for each in MEMBERS}
        world.pause(1)
    pytest.fail(f"seed {world.seed}: repeating does not finish the switch")


def migrate(seed: int) -> Counter[str]:
    world = MigrationWorld(seed)
    node, etcd = world.node, world.etcd
    world.pause(1)
    for switch in attempts(world):
        with suppress(NodeError, Killed, KeyboardInterrupt):
            if world.kills and world.chance.random() < 0.4:
                world.meddles = False
                switch.undo()
            if (state := node.state()).is_following:
                if switch.needs_fence(state):
                    switch.check(state)
                    switch.fence(state)
                switch.finish(world.stop_etcd, (), 1, force=False)
            world.kills, world.meddles = {}, False
            node.call("Put", rpc.PutRequest(key=b"a").SerializeToString())
            found = node.call("Range", rpc.RangeRequest(key=b"e", range_end=b"f").SerializeToString())
            leases = rpc.LeaseLeasesResponse.FromString(node.call("LeaseLeases")).leases
            roles = rpc.AuthRoleListResponse.FromString(node.call("RoleList")).roles
            ours = list(rpc.RangeResponse.FromString(found).kvs), {each.ID for each in leases}, set(roles)
            assert ours == (etcd.versions, etcd.leases, etcd.roles), f"seed {seed}: actd lacks changes of etcd"
            break
    etcd.running |= {each.id for each in MEMBERS}
    world.pause(1)
    with suppress(NodeError):
        switch.undo()
    world.pause(0.1)
    return world.counts


@pytest.mark.long
def test_switch_survives_kills() -> None:
    for seed in seeds(10):
        migrate(seed)


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_switch_survives_a_kill_of_each_party_at_each_step() -> None:
    counts = sum(map(migrate, seeds(1000)), Counter[str]())
    assert counts.keys() >= {"snapshots", *(f"{party} at {step}" for party in PARTIES for step in STEPS)}


@pytest.mark.long
@pytest.mark.parametrize("plant", ["no witness", "blind undo"])
def test_planted_bug_is_found(monkeypatch: pytest.MonkeyPatch, plant: str) -> None:
    if plant == "no witness":
        monkeypatch.setattr(EtcdFeeds, "has_seen_end", lambda *_: True)
    else:
        monkeypatch.setattr(Switch, "undo", lambda self: self._lift(LEARNER))
    with pytest.raises(AssertionError, match=r"actd lacks changes|both sides take writes"):
        list(map(migrate, seeds()))
