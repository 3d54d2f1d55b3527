"""A model of leases for random tests: for each lease, the promised time and the latest allowed expiry.

`lease_world` has the store, the leadership and the time. Each election extends the latest expiry by at most a
checkpoint interval and two election timeouts. A step raises `AssertionError` if a promise is broken.
"""

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, precondition, rule
from lease_world import ELECTION_TIMEOUT_MS, LeaseWorld

from actors.applier.lessor import REFUSED_PAUSE_MS
from protocol.types import Millis

LEASES = (1, -2, 3)
TTLS_S = (2, 5, 15, 40, 200)
leases = st.sampled_from(LEASES)


class Promise:
    """The promises that clients have received for a lease, and the latest time at which it may still exist."""

    def __init__(self, ttl_ms: int, now: int) -> None:
        self.ttl_ms = ttl_ms
        self.until = now + ttl_ms
        self.at_most = now + ttl_ms


class LeaseModel(RuleBasedStateMachine):
    """Compares the lessor with the model."""

    def __init__(self) -> None:
        super().__init__()
        self.world = LeaseWorld()
        self.promises: dict[int, Promise] = {}

    @rule(lease=leases, ttl_s=st.sampled_from(TTLS_S))
    def grant(self, lease: int, ttl_s: int) -> None:
        """Grant a lease if it does not exist."""
        if lease not in self.promises:
            self.world.grant(lease, ttl_s)
            self.world.attach(lease, b"%d" % lease)
            self.promises[lease] = Promise(ttl_s * 1000, self.world.now)

    @rule(lease=leases)
    def revoke(self, lease: int) -> None:
        if self.promises.pop(lease, None) is not None:
            self.world.revoke(lease)

    @rule(lease=leases, patient=st.booleans())
    def keep_alive(self, lease: int, *, patient: bool) -> None:
        """Send one keep-alive, or retry until there is an answer."""
        ttl_s = self.world.keep_alive(lease) if patient else self.world.ask_keep_alive(lease)
        promise = self.promises.get(lease)
        if ttl_s is None:
            return
        if promise is None:
            assert ttl_s == 0
        elif ttl_s:
            assert ttl_s * 1000 == promise.ttl_ms
            promise.until = self.world.now + promise.ttl_ms
            promise.at_most = max(promise.at_most, promise.until)
        else:
            assert self.world.now >= promise.until, "the lease was reported as expired too early"

    @rule(duration_ms=st.sampled_from([1, 300, 999, 1000, 4000, 18_000, 20_000, 100_000]))
    def time_passes(self, duration_ms: int) -> None:
        """Advance the time under a leader whose proposals are all committed."""
        self.world.run(duration_ms)
        self._compare()

    @rule(duration_ms=st.sampled_from([1, 500, 5000, 30_000]))
    def lessor_stands_still(self, duration_ms: int) -> None:
        """Pause the lessor, so that no lease can be renewed. Afterwards it may propose, but no lease expires yet."""
        before, stopped_at = self.world.leases, self.world.now
        self.world.now = Millis(self.world.now + duration_ms)
        self.world.wake()
        assert self.world.leases == before
        self._allow(ELECTION_TIMEOUT_MS)
        for promise in self.promises.values():
            if duration_ms > ELECTION_TIMEOUT_MS and promise.until > stopped_at:
                promise.until = max(promise.until, self.world.now + ELECTION_TIMEOUT_MS)

    @precondition(lambda self: self.world.pending_upkeep is not None)
    @rule()
    def refuse(self) -> None:
        """Refuse the proposed upkeep, as raft can do."""
        upkeep, self.world.pending_upkeep = self.world.pending_upkeep, None
        assert upkeep is not None
        self.world.lessor.upkeep_refused(upkeep.term, self.world.now)
        self.world.lessor.check()
        self._allow(REFUSED_PAUSE_MS)

    @rule(outage_ms=st.sampled_from([0, 1500, 3000]), upkeep_survives=st.booleans())
    def elect(self, outage_ms: int, *, upkeep_survives: bool) -> None:
        """Elect another leader, which has only the data in the log."""
        # Run what is due first: the model assumes that the old leader made its checkpoints in time.
        self.world.run(0)
        died_at = self.world.now
        self._compare()
        self.world.elect(outage_ms=outage_ms, upkeep_survives=upkeep_survives)
        longer = self.world.config.checkpoint_interval_ms + 2 * ELECTION_TIMEOUT_MS
        for promise in self.promises.values():
            left = max(0, promise.at_most - died_at)
            promise.at_most = self.world.now + left + longer
        self._compare()

    def _allow(self, longer_ms: int) -> None:
        """Allow the leases to exist until `longer_ms` from now: their expiry could not be committed before."""
        for promise in self.promises.values():
            promise.at_most = max(promise.at_most, self.world.now + longer_ms)

    def _compare(self) -> None:
        there = self.world.leases
        keys = [pair.key for pair in self.world.driver.range(b"\x00", b"\x00").response.kvs]
        assert keys == sorted(b"%d" % lease for lease in there), "the keys are those of the existing leases"
        assert set(there) <= set(self.promises), "a revoked lease does not exist"
        for lease, promise in list(self.promises.items()):
            if lease in there:
                assert self.world.now <= promise.at_most, f"lease {lease} expires too late"
            else:
                assert self.world.now >= promise.until, f"lease {lease} expired too early"
                del self.promises[lease]

    def teardown(self) -> None:
        """Check that every lease expires in the end."""
        self.world.run(1_000_000)
        assert self.world.leases == []
