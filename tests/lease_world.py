"""One store and the leader's lessor in virtual time, for tests of leases.

The store represents the equal stores of all members. A proposed upkeep is in progress until a test commits it; an
election can lose it.
"""

import random

from actors.applier.lessor import Lessor
from config.cluster import LeasesConfig
from protocol.entries import EntryKind, LeaseUpkeep, encode_upkeep
from protocol.types import Millis, Term
from storage.leases import leases_from
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.power_cut_disk import SimDisk
from testing.simulator.storage.store_driver import StoreDriver

ELECTION_TIMEOUT_MS = 1000


class LeaseWorld:
    """The time, the store and the leader's lessor."""

    def __init__(self, config: LeasesConfig | None = None) -> None:
        self.config = config or LeasesConfig(checkpoint_interval_ms=20_000, max_expiries_per_second=3000)
        disk = SimDisk(random.Random(0))
        self.driver = StoreDriver(lambda: SimEngine(disk, "store"))
        self.now = Millis(1000)
        self.lessor = Lessor(self.config, ELECTION_TIMEOUT_MS)
        self.pending_upkeep: LeaseUpkeep | None = None
        self.upkeeps: list[LeaseUpkeep] = []
        self.driver.term = Term(0)
        self.elect()

    @property
    def leases(self) -> list[int]:
        return sorted(lease for lease, _ in self._rows())

    def _rows(self) -> list[tuple[int, int]]:
        found, _ = leases_from(self.driver.store.engine, b"", 1 << 30)
        return [(lease, record.remaining_ms) for lease, record in found]

    def recorded_ms(self, lease: int) -> int:
        """Return the checkpointed remaining time of a lease; -1 if there is none."""
        return dict(self._rows())[lease]

    # --- leadership ------------------------------------------------------------------------------

    def elect(self, *, outage_ms: int = 0, upkeep_survives: bool = False) -> None:
        """Elect another leader after `outage_ms` without one. The upkeep in progress is committed or lost."""
        if self.pending_upkeep is not None and upkeep_survives:
            self._apply(self.pending_upkeep)
        self.pending_upkeep = None
        self.now = Millis(self.now + outage_ms)
        self.driver.term = Term(self.driver.term + 1)
        self.lessor.stepped_down()
        self.driver.store.leases.followed = False
        self.driver.store.leases.take_changes()
        self.lessor = Lessor(self.config, ELECTION_TIMEOUT_MS)
        self.lessor.became_leader(self.driver.term)
        self.driver.apply(EntryKind.NOOP, b"")
        self.lessor.start_timers(self.now)
        self.driver.store.leases.followed = True

    def _follow(self) -> None:
        for lease, record in self.driver.store.leases.take_changes():
            self.lessor.lease_changed(lease, record, self.now)
        self.lessor.check()

    def _apply(self, upkeep: LeaseUpkeep) -> None:
        self.driver.apply(EntryKind.LEASE_UPKEEP, encode_upkeep(upkeep))

    def commit(self) -> None:
        """Commit and apply the upkeep in progress."""
        assert self.pending_upkeep is not None, "an upkeep is in progress"
        upkeep, self.pending_upkeep = self.pending_upkeep, None
        self._apply(upkeep)
        self._follow()
        self.lessor.upkeep_applied()
        self.lessor.check()

    # --- clients ---------------------------------------------------------------------------------

    def grant(self, lease: int, ttl_s: int) -> None:
        assert not self.driver.grant(lease, ttl_s).code
        self._follow()

    def revoke(self, lease: int) -> None:
        assert not self.driver.revoke(lease).code
        self._follow()

    def attach(self, lease: int, *keys: bytes) -> None:
        for key in keys:
            assert not self.driver.put(key, lease=lease).code

    def ask_keep_alive(self, lease: int, *, confirmed_ms_ago: int = 0) -> int | None:
        """Send one keep-alive; return the lessor's answer."""
        confirmed_at = Millis(self.now - confirmed_ms_ago)
        return self.lessor.keep_alive(lease, self.driver.store.engine, confirmed_at, self.now)

    def keep_alive(self, lease: int) -> int:
        """Retry the keep-alive until there is an answer, as a gateway does."""
        for _ in range(5):
            ttl_s = self.ask_keep_alive(lease)
            if ttl_s is not None:
                return ttl_s
            self.settle()
        raise AssertionError("the lessor has no answer")

    def remaining(self, lease: int) -> int | None:
        """Return the remaining TTL in seconds; -1 if the lease does not exist."""
        left = self.lessor.remaining(lease, self.driver.store.engine, self.now, self.now)
        return None if left is None else left[0]

    # --- timers ----------------------------------------------------------------------------------

    def wake(self) -> bool:
        """Run what is due now; return False if nothing was due."""
        due = self.lessor.deadline
        if due is None or due > self.now:
            return False
        upkeep = self.lessor.advance(self.driver.store.engine, self.now)
        if upkeep is not None:
            assert self.pending_upkeep is None, "one upkeep at a time"
            self.pending_upkeep = upkeep
            self.upkeeps.append(upkeep)
        self.lessor.check()
        return True

    def settle(self) -> None:
        """Run and commit until nothing is due at the current time."""
        for _ in range(10_000):
            if self.pending_upkeep is not None:
                self.commit()
            elif not self.wake():
                return
        raise AssertionError("the lessor always has work")

    def run(self, duration_ms: int) -> None:
        """Advance the time. Proposals are committed immediately."""
        until = Millis(self.now + duration_ms)
        while True:
            self.settle()
            due = self.lessor.deadline
            if due is None or due > until:
                break
            self.now = max(self.now, due)
        self.now = until
        self.settle()
