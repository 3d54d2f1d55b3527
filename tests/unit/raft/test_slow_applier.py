"""A follower whose applier is slower than the others."""

from config.cluster import RaftConfig
from raft.follower import ENTRY_OVERHEAD_BYTES, LAG_FACTOR
from testing.simulator.raft_core.cluster import CoreCluster, CoreMember

BOUND = 3000


def held_bytes(member: CoreMember) -> int:
    """Return the memory of the entries that a member has not applied."""
    core = member.core
    return core.log.bytes_between(core.applied, core.log.last.index) + ENTRY_OVERHEAD_BYTES * (
        core.log.last.index - core.applied
    )


def test_follower_with_slow_applier_keeps_bounded_log_and_catches_up() -> None:
    """The leader sends the refused entries again, and the follower needs no snapshot."""
    cluster = CoreCluster(config=RaftConfig(max_unapplied_bytes=BOUND, lazy_replication_delay_ms=0))
    cluster.elect(1)
    slow = cluster[3]
    slow.apply = lambda: False  # type: ignore[method-assign]
    for number in range(300):
        cluster.propose(1, b"%100d" % number, number)
        cluster.advance(20)
    assert not cluster[1].refused
    assert cluster.core(1).applied == cluster.core(1).log.last.index
    assert 0 < held_bytes(slow) <= (LAG_FACTOR + 1) * BOUND
    del slow.apply  # type: ignore[attr-defined]
    cluster.advance(2 * cluster.config.election_timeout_ms)
    assert cluster.commands(3) == cluster.commands(1)
