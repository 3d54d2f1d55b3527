"""The simulated network, the faulty disk and the trace."""

import random

import pytest

from actors.links.peers import PEER_QUEUE_MESSAGES_MAX
from protocol.errors import DiskFailed
from testing.simulator.cluster.network import NO_NETWORK_FAULTS, NetworkFaults, PeerNetwork
from testing.simulator.runs.failures import PowerCut
from testing.simulator.runs.trace import Trace
from testing.simulator.storage.faulty_disk import FaultyDisk
from testing.simulator.storage.power_cut_disk import SimDisk


def _network(faults: NetworkFaults, seed: int = 1) -> PeerNetwork:
    return PeerNetwork(random.Random(seed), faults)


def test_link_without_faults_delivers_in_order() -> None:
    network = _network(NO_NETWORK_FAULTS)
    arrivals = [network.arrivals(now * 10_000, 1, 2, bulk=False) for now in range(200)]
    assert all(len(times) == 1 for times in arrivals)
    times = [times[0] for times in arrivals]
    assert times == sorted(times)
    assert all(at > sent * 10_000 for sent, at in enumerate(times))


def test_link_with_faults_loses_duplicates_and_reorders() -> None:
    network = _network(NetworkFaults(loss=0.2, duplicate=0.2, late=0.2, late_us_max=500_000, reorder=True))
    arrivals = [network.arrivals(now * 10_000, 1, 2, bulk=True) for now in range(300)]
    firsts = [times[0] for times in arrivals if times]
    assert {len(times) for times in arrivals} == {0, 1, 2}
    assert firsts != sorted(firsts)
    assert network.counts["fault_loss"] > 20
    assert network.counts["fault_late"] > 20


def test_cut_affects_one_direction_and_kind_and_nests() -> None:
    network = _network(NO_NETWORK_FAULTS)
    network.cut(1, 2, bulk=True)
    network.cut(1, 2, bulk=True)
    network.repair(1, 2, bulk=True)
    assert network.arrivals(0, 1, 2, bulk=True) == []
    assert len(network.arrivals(0, 2, 1, bulk=True)) == 1
    assert len(network.arrivals(0, 1, 2, bulk=False)) == 1
    network.repair(1, 2, bulk=True)
    assert len(network.arrivals(0, 1, 2, bulk=True)) == 1


def test_full_link_drops_frames() -> None:
    network = _network(NO_NETWORK_FAULTS)
    sent = sum(len(network.arrivals(0, 1, 2, bulk=False)) for _ in range(PEER_QUEUE_MESSAGES_MAX + 50))
    assert sent == PEER_QUEUE_MESSAGES_MAX
    assert network.counts["frame_overfull"] == 50


def test_power_is_cut_after_given_operations() -> None:
    disk = FaultyDisk(SimDisk(random.Random(1)), lambda: 100)
    disk.cut_power_after(3)
    disk.make_dir("d")
    file = disk.open("d/f", create=True)
    file.write_at(0, b"abc")
    with pytest.raises(PowerCut):
        file.sync()
    assert disk.disk.exists("d/f")


def test_sync_failure_is_raised_once_and_recorded() -> None:
    disk = FaultyDisk(SimDisk(random.Random(1)), lambda: 100)
    file = disk.open("f", create=True)
    disk.fail_next_sync()
    with pytest.raises(DiskFailed):
        file.sync()
    assert disk.failed
    file.sync()
    assert disk.take_waited_us() == 200
    assert disk.take_waited_us() == 0


def test_digest_depends_on_every_event_and_its_order() -> None:
    def digest(*events: tuple[int, bytes]) -> str:
        trace = Trace()
        for at_us, detail in events:
            trace.note(at_us, "n1", "raft", "Heartbeat", detail)
        return trace.digest

    plain = digest((1, b"a"), (2, b"b"))
    assert plain == digest((1, b"a"), (2, b"b"))
    assert len({plain, digest((2, b"b"), (1, b"a")), digest((1, b"a"), (2, b"c")), digest((1, b"a"))}) == 4
