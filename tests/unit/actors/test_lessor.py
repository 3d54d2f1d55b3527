"""The lessor: expiry, keep-alives, checkpoints and the start of a new leader."""

from unittest import mock

import pytest
from lease_world import ELECTION_TIMEOUT_MS, LeaseWorld

from actors.applier.lessor import ENTRIES_PER_SECOND, HEAP_SLACK, _RightsChecks
from config.cluster import LeasesConfig
from protocol.caller import Identity
from protocol.entries import UPKEEP_ITEMS_MAX
from protocol.protobuf.rpc_pb2 import LeaseGrantRequest
from protocol.types import Millis, Term
from storage.engine.engine import SLICE_ROWS


@pytest.fixture
def world() -> LeaseWorld:
    """A store without leases, and a lessor of a leader."""
    return LeaseWorld()


def test_lease_expires_exactly_after_its_ttl(world: LeaseWorld) -> None:
    world.grant(7, 10)
    world.attach(7, b"a", b"b")
    world.run(9_999)
    assert world.leases == [7]
    assert world.remaining(7) == 0
    world.run(1)
    assert world.leases == []
    assert world.driver.range(b"a", b"c").response.count == 0
    assert world.remaining(7) == -1


def test_keep_alive_resets_the_ttl_without_a_log_entry(world: LeaseWorld) -> None:
    """This holds for leases that are renewed more often than they are checkpointed."""
    world.grant(7, 60)
    before = len(world.driver.entries)
    for _ in range(20):
        world.run(10_000)
        assert world.ask_keep_alive(7) == 60
    assert len(world.driver.entries) == before
    assert world.lessor.renewed == 20
    world.run(59_999)
    assert world.leases == [7]


def test_keep_alive_of_an_unknown_lease_returns_0(world: LeaseWorld) -> None:
    assert world.ask_keep_alive(7) == 0
    world.grant(7, 5)
    world.revoke(7)
    assert world.ask_keep_alive(7) == 0
    assert world.remaining(7) == -1


def test_keep_alive_returns_0_after_the_expiry_is_proposed(world: LeaseWorld) -> None:
    """The lease still exists at that time."""
    world.grant(7, 5)
    world.run(4_999)
    world.now = Millis(world.now + 1)
    assert world.wake()
    assert world.pending_upkeep is not None
    assert world.ask_keep_alive(7) == 0
    world.commit()
    assert world.leases == []


def test_late_keep_alive_succeeds_before_the_expiry_is_proposed(world: LeaseWorld) -> None:
    """The client sent the request before the lease expired."""
    world.grant(7, 5)
    world.run(4_900)
    world.now = Millis(world.now + 200)
    assert world.ask_keep_alive(7, confirmed_ms_ago=200) == 5
    world.run(4_999)
    assert world.leases == [7]


@pytest.mark.parametrize("late_ms", [0, 1, 200, 60_000])
def test_leases_expire_an_election_timeout_after_a_pause_of_the_process(world: LeaseWorld, late_ms: int) -> None:
    """Clients can renew their leases during that time."""
    world.grant(7, 5)
    world.grant(8, 5)
    world.run(3_000)
    world.now = Millis(world.now + 1_999 + late_ms)
    world.settle()
    world.run(ELECTION_TIMEOUT_MS - 1)
    assert world.leases == [7, 8]
    assert world.keep_alive(7) == 5
    world.run(1)
    assert world.leases == [7]
    world.run(4_999)
    assert world.leases == []


def test_leases_expire_when_the_lessor_runs_once_per_election_timeout(world: LeaseWorld) -> None:
    """Such short pauses do not postpone the expiry."""
    world.grant(7, 5)
    for _ in range(6):
        world.now = Millis(world.now + ELECTION_TIMEOUT_MS)
        world.settle()
    assert world.leases == []


def test_keep_alive_must_be_retried_without_recent_confirmation_of_leadership(world: LeaseWorld) -> None:
    """There may be a new leader that does not know of the keep-alive."""
    world.grant(7, 60)
    assert world.ask_keep_alive(7, confirmed_ms_ago=ELECTION_TIMEOUT_MS) == 60
    assert world.ask_keep_alive(7, confirmed_ms_ago=ELECTION_TIMEOUT_MS + 1) is None


def test_follower_neither_renews_nor_expires_leases(world: LeaseWorld) -> None:
    """Its lessor has no timers."""
    world.grant(7, 5)
    world.lessor.stepped_down()
    world.run(60_000)
    assert world.leases == [7]
    assert world.ask_keep_alive(7) is None
    assert world.remaining(7) is None
    assert world.lessor.deadline is None


def test_new_leader_waits_for_the_first_entry_of_its_term(world: LeaseWorld) -> None:
    """Before that, leases of earlier leaders may be missing in the store."""
    world.grant(7, 5)
    world.lessor.became_leader(Term(9))
    assert world.ask_keep_alive(7) is None
    assert world.lessor.deadline is None
    world.lessor.start_timers(world.now)
    assert world.ask_keep_alive(7) == 5


def test_new_leader_gives_the_full_ttl_plus_an_election_timeout(world: LeaseWorld) -> None:
    """A short lease has no checkpoint."""
    world.grant(7, 10)
    world.run(9_000)
    world.elect()
    world.run(10_000 + ELECTION_TIMEOUT_MS - 1)
    assert world.leases == [7]
    world.run(1)
    assert world.leases == []


def test_new_leader_gives_the_checkpointed_ttl_plus_an_election_timeout(world: LeaseWorld) -> None:
    """Long leases are checkpointed at least every `checkpoint_interval_ms`, here 20 s."""
    world.grant(7, 100)
    world.run(50_000)
    recorded = world.recorded_ms(7)
    assert 50_000 <= recorded <= 50_000 + 20_000 - 2 * ELECTION_TIMEOUT_MS
    world.elect()
    world.run(recorded + ELECTION_TIMEOUT_MS - 1)
    assert world.leases == [7]
    world.run(1)
    assert world.leases == []


def test_keep_alive_clears_the_checkpoint_before_it_is_answered(world: LeaseWorld) -> None:
    """Otherwise the next leader would end the lease too early."""
    world.grant(7, 100)
    world.run(50_000)
    assert world.recorded_ms(7) > 0
    assert world.ask_keep_alive(7) is None
    assert world.wake()
    assert world.ask_keep_alive(7) is None
    world.commit()
    assert world.recorded_ms(7) == -1
    assert world.ask_keep_alive(7) == 100
    world.elect()
    world.run(100_000)
    assert world.leases == [7]


def test_keep_alive_waits_for_a_proposed_checkpoint(world: LeaseWorld) -> None:
    """The checkpoint would be wrong when it is applied."""
    world.grant(7, 100)
    while world.pending_upkeep is None:
        due = world.lessor.deadline
        assert due is not None
        world.now = due
        world.wake()
    assert world.pending_upkeep.recorded
    assert world.ask_keep_alive(7) is None
    world.commit()
    assert world.keep_alive(7) == 100
    assert world.recorded_ms(7) == -1


def test_refused_upkeep_is_proposed_again(world: LeaseWorld) -> None:
    world.grant(7, 100)
    world.grant(8, 30)
    world.grant(9, 100)
    world.run(29_999)
    assert world.recorded_ms(9) > 0
    assert world.ask_keep_alive(9) is None
    world.now = Millis(world.now + 1)
    assert world.wake()
    upkeep_refused, world.pending_upkeep = world.pending_upkeep, None
    assert upkeep_refused is not None
    assert [name.lease for name in upkeep_refused.expired] == [8]
    assert {left.lease: left.remaining_ms < 0 for left in upkeep_refused.recorded}[9]
    world.lessor.upkeep_refused(upkeep_refused.term, world.now)
    world.lessor.check()
    assert not world.wake() or world.pending_upkeep is not None
    world.run(1000)
    assert world.leases == [7, 9]
    assert world.recorded_ms(9) == -1
    assert world.ask_keep_alive(9) == 100


def test_refusal_of_another_term_is_ignored(world: LeaseWorld) -> None:
    world.grant(7, 5)
    world.run(4_999)
    world.now = Millis(world.now + 1)
    world.wake()
    due = world.lessor.deadline
    world.lessor.upkeep_refused(Term(world.driver.term - 1), world.now)
    assert world.lessor.deadline == due, "no second attempt is planned"
    world.commit()
    assert world.leases == []


def test_upkeep_of_a_former_leader_is_applied_after_an_election(world: LeaseWorld) -> None:
    """The next leader has it in its log."""
    world.grant(7, 5)
    world.run(4_999)
    world.now = Millis(world.now + 1)
    world.wake()
    world.elect(upkeep_survives=True)
    assert world.leases == []
    world.run(20_000)
    assert world.ask_keep_alive(7) == 0


def test_new_lease_with_a_reused_id_has_its_own_timer(world: LeaseWorld) -> None:
    world.grant(7, 5)
    world.run(4000)
    world.revoke(7)
    world.grant(7, 50)
    world.run(49_999)
    assert world.leases == [7]
    world.run(1)
    assert world.leases == []


@pytest.mark.slow
def test_mass_expiry_is_split_into_small_entries(world: LeaseWorld) -> None:
    """The rate is 3,000 leases per second, 60 per entry."""
    world.driver.do(*(LeaseGrantRequest(ID=lease, TTL=5) for lease in range(1, 9000)))  # each entry checks all leases
    world.grant(9000, 5)
    world.run(5000)
    expired_first = 9000 - len(world.leases)
    assert 0 < expired_first <= world.config.max_expiries_per_second // ENTRIES_PER_SECOND
    world.run(1000)
    assert 5500 <= len(world.leases) <= 6500
    world.run(2100)
    assert world.leases == []
    assert max(len(upkeep.expired) for upkeep in world.upkeeps) <= UPKEEP_ITEMS_MAX


@pytest.mark.slow
def test_leases_with_many_keys_expire_at_a_lower_rate(world: LeaseWorld) -> None:
    """The cost of an expiry is its number of keys."""
    for lease in range(1, 11):
        world.grant(lease, 5)
        world.attach(lease, *(b"%d/%d" % (lease, number) for number in range(50)))
    world.run(5000)
    assert [len(upkeep.expired) for upkeep in world.upkeeps] == [2]
    world.run(1000)
    assert world.leases == []


def test_new_leader_loads_leases_in_slices(world: LeaseWorld) -> None:
    """Requests for leases that are not loaded yet are answered correctly."""
    count = 2 * SLICE_ROWS + 1
    for lease in range(1, count + 1):
        world.grant(lease, 10)
    world.elect()
    assert world.wake()
    assert world.ask_keep_alive(count) == 10
    assert world.remaining(count) == 10
    world.grant(count + 1, 100)
    world.run(10_000 + ELECTION_TIMEOUT_MS - 1)
    assert len(world.leases) == count + 1
    assert world.keep_alive(count) == 10
    world.run(9000)
    assert world.leases == [count, count + 1]


def test_heaps_stay_small_when_leases_are_granted_and_revoked(world: LeaseWorld) -> None:
    """`check` asserts the limit after every step."""
    for lease in range(1, HEAP_SLACK + 10):
        world.grant(lease, 1000)
        world.revoke(lease)
    assert world.leases == []


def test_leases_sort_by_expiry_time(world: LeaseWorld) -> None:
    world.grant(1, 10)
    world.grant(2, 20)
    assert sorted([2, 1], key=world.lessor.expires_at) == [1, 2]  # type: ignore[arg-type]
    world.run(9000)
    world.grant(3, 5)
    world.keep_alive(1)
    assert sorted([2, 1, 3], key=world.lessor.expires_at) == [3, 1, 2]  # type: ignore[arg-type]


@pytest.mark.slow
def test_checkpoints_are_spread_after_an_election() -> None:
    """A new leader does not checkpoint all leases at the same time."""
    world = LeaseWorld(LeasesConfig(checkpoint_interval_ms=20_000))
    for lease in range(1, 401):
        world.grant(lease, 1000)
    world.elect()
    world.upkeeps.clear()
    world.run(9_000)
    checkpointed = sum(len(upkeep.recorded) for upkeep in world.upkeeps)
    assert 100 <= checkpointed <= 300
    world.run(9_000)
    assert all(world.recorded_ms(lease) > 0 for lease in range(1, 401))


@pytest.mark.sources
def test_user_with_costly_checks_takes_a_bounded_time_of_a_batch_and_others_pass() -> None:
    store = mock.Mock()
    store.clock = lambda: 0.02 * store.permissions.check_read.call_count
    checks = _RightsChecks(store, {})
    calls = [("app", b"1"), ("app", b"1"), ("app", b"2"), ("app", b"3"), ("app", b"1"), ("root", b"3")]
    assert [checks.has_passed(Identity(user, 1), 0, lease) for user, lease in calls] == [1, 1, 1, 0, 1, 1]
