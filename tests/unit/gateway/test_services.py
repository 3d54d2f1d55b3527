"""etcd's lock and election services in a node."""

import ctypes
import gc
import random
import tracemalloc

import pytest
from service_world import ServiceWorld

from actors.runtime.actor import Source
from protocol.errors import ErrorCode
from protocol.messages import gateway_applier, gateway_raft, lifecycle
from protocol.protobuf import election_pb2 as election
from protocol.protobuf import lock_pb2 as lock
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import Incarnation, Millis

pytestmark = pytest.mark.sources


def wants(lease: int = 0, name: bytes = b"x") -> lock.LockRequest:
    return lock.LockRequest(name=name, lease=lease)


def campaign(lease: int = 0, value: bytes = b"v") -> election.CampaignRequest:
    return election.CampaignRequest(name=b"e", lease=lease, value=value)


@pytest.fixture
def world() -> ServiceWorld:
    return ServiceWorld()


# --- locks -----------------------------------------------------------------------------------------


def test_lock_is_granted_in_the_order_of_requests(world: ServiceWorld) -> None:
    leases = [world.grant() for _ in range(20)]
    calls = [world.start(wants(lease)) for lease in leases]
    for place, (call, lease) in enumerate(zip(calls, leases, strict=True)):
        code, response = world.answers.pop(call)
        assert (code, response.key) == (ErrorCode.OK, b"x/%x" % lease)
        assert [world.waits(other) for other in calls[place + 1 :]] == [True] * (len(calls) - place - 1)
        assert world.core.watch.hub.watchers == len(calls) - place - 1
        world.do(lock.UnlockRequest(key=response.key))
    assert (world.keys(b"x/"), world.core.flows.open_flows) == ([], 0)


def test_lock_with_the_same_lease_returns_the_same_key(world: ServiceWorld) -> None:
    """A client can repeat a call after a lost response."""
    lease = world.grant()
    first, again = world.do(wants(lease)), world.do(wants(lease))
    assert (first.key, world.keys(b"x/")) == (again.key, [again.key])


def test_lock_without_lease_gets_a_lease_of_the_node(world: ServiceWorld) -> None:
    held = world.do(wants())
    assert held.key == b"x/%x" % world.do(rpc.LeaseLeasesRequest()).leases[0].ID
    waiting = world.start(wants())
    assert len(world.do(rpc.LeaseLeasesRequest()).leases) == 2
    world.cancel(waiting)
    assert (len(world.do(rpc.LeaseLeasesRequest()).leases), world.keys(b"x/")) == (1, [held.key])


def test_lock_with_unknown_lease_is_refused(world: ServiceWorld) -> None:
    assert world.call(wants(99)) == (ErrorCode.LEASE_NOT_FOUND, None)


def test_cancelled_and_expired_locks_delete_their_keys(world: ServiceWorld) -> None:
    leases = [world.grant() for _ in range(4)]
    held = world.do(wants(leases[0]))
    gone, late = world.start(wants(leases[1])), world.start(wants(leases[2]), timeout_ms=300)
    last = world.start(wants(leases[3]))
    world.cancel(gone)
    world.pass_time(299)
    assert world.waits(late)
    world.pass_time(200)
    assert world.answers[late] == (ErrorCode.DEADLINE_EXCEEDED, None)
    assert world.keys(b"x/") == [held.key, b"x/%x" % leases[3]]
    assert world.waits(last)
    world.do(lock.UnlockRequest(key=held.key))
    assert world.answers[last][0] is ErrorCode.OK
    assert gone not in world.answers


def test_lock_cancelled_during_a_request_deletes_its_key(world: ServiceWorld) -> None:
    """The flow waits for the response and then deletes the key."""
    lease = world.grant()
    world.core.holding = True
    call = world.start(wants(lease))
    world.cancel(call)
    world.core.holding = False
    world.core.carry_out(world.now)
    world.run()
    assert (world.keys(b"x/"), world.core.flows.open_flows) == ([], 0)


def test_waiter_with_expired_lease_gets_an_error(world: ServiceWorld) -> None:
    leases = [world.grant() for _ in range(3)]
    calls = [world.start(wants(lease)) for lease in leases]
    world.revoke(leases[1])
    assert world.answers.pop(calls[0])[0] is ErrorCode.OK
    world.revoke(leases[0])
    assert world.answers[calls[1]] == (ErrorCode.SESSION_EXPIRED, None)
    assert world.answers[calls[2]][0] is ErrorCode.OK
    assert world.keys(b"x/") == [b"x/%x" % leases[2]]


def test_waiter_does_not_use_a_key_that_was_created_again(world: ServiceWorld) -> None:
    """A new lease with the same id has locked again; the create revision differs."""
    first = world.grant()
    world.do(wants(first))
    world.do(rpc.LeaseGrantRequest(ID=7, TTL=60))
    old = world.start(wants(7))
    world.revoke(7)
    world.do(rpc.LeaseGrantRequest(ID=7, TTL=60))
    new = world.start(wants(7))
    world.revoke(first)
    assert world.answers[old] == (ErrorCode.SESSION_EXPIRED, None)
    assert world.answers[new][0] is ErrorCode.OK
    assert world.keys(b"x/") == [b"x/7"]


def test_lock_survives_a_change_of_leader(world: ServiceWorld) -> None:
    """A repeated request finds the key that the first one created."""
    leases = [world.grant() for _ in range(3)]
    held = world.do(wants(leases[0]))
    waiting = world.start(wants(leases[1]))
    world.core.holding = True
    asking = world.start(wants(leases[2]))
    world.lead(2, 0)
    world.now = Millis(world.now + world.core.config.raft.election_timeout_ms)
    world.core.wake(world.now)  # the outcome of the first request is unknown from now on
    world.core.holding = False
    world.core.carry_out(world.now)
    world.run()
    world.lead(3, world.core.identity.member)
    assert world.keys(b"x/") == [b"x/%x" % lease for lease in leases]
    assert world.waits(waiting)
    assert world.waits(asking)
    world.do(lock.UnlockRequest(key=held.key))
    assert world.answers[waiting][0] is ErrorCode.OK
    world.revoke(leases[1])
    assert world.answers[asking][0] is ErrorCode.OK


def test_waiter_survives_compaction_of_the_unlock(world: ServiceWorld) -> None:
    """After a restart of the applier the deletion is compacted, so the flow reads the current state."""
    leases = [world.grant() for _ in range(2)]
    held = world.do(wants(leases[0]))
    call = world.start(wants(leases[1]))
    core = world.core
    core.holding = True
    core.handle(lifecycle.ActorStarted(actor="applier", incarnation=Incarnation(2)), Source("supervisor"), world.now)
    world.run()
    compact = rpc.CompactionRequest(revision=core.watermark.revision + 2)
    world.start(lock.UnlockRequest(key=held.key), rpc.PutRequest(key=b"other"), compact)
    assert any(isinstance(message, gateway_raft.ProposeBatch) for message in core.held)
    assert not any(isinstance(message, gateway_applier.SubscribeEvents) for message in core.held)
    core.holding = False
    core.carry_out(world.now)
    world.run()
    assert world.answers[call][0] is ErrorCode.OK


def test_waiting_locks_are_limited_by_watchers_and_streams() -> None:
    for world in (ServiceWorld(max_watchers=2), ServiceWorld(max_open_streams=2)):
        held = world.do(wants(world.grant()))
        leases = [world.grant() for _ in range(3)]
        calls = [world.start(wants(lease)) for lease in leases]
        assert [world.waits(call) for call in calls] == [True, True, False]
        assert world.answers[calls[2]] == (ErrorCode.TOO_MANY_REQUESTS, None)
        assert world.keys(b"x/") == [held.key, *(b"x/%x" % lease for lease in leases[:2])]


def test_stopped_node_fails_waiting_locks(world: ServiceWorld) -> None:
    """Clients can use the same lease at another node."""
    world.do(wants(world.grant()))
    call = world.start(wants(world.grant()))
    world.core.handle(lifecycle.StopActor(), Source("supervisor"), world.now)
    world.run()
    assert world.answers[call] == (ErrorCode.STOPPED, None)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_only_the_oldest_key_holds_the_lock(seed: int) -> None:
    """Clients lock, cancel, unlock and lose leases in random order."""
    world, rng = ServiceWorld(), random.Random(seed)
    leases = [world.grant() for _ in range(6)]
    waiting: dict[int, int] = {}
    for _ in range(150):
        lease = rng.choice(leases)
        roll = rng.random()
        if roll < 0.5 and lease not in waiting:
            waiting[lease] = world.start(wants(lease))
        elif roll < 0.6 and lease in waiting and world.waits(waiting[lease]):
            world.cancel(waiting.pop(lease))
        elif roll < 0.85 and lease in waiting and not world.waits(waiting[lease]):
            world.do(lock.UnlockRequest(key=b"x/%x" % lease))
            del waiting[lease]
        elif roll < 0.95:
            world.revoke(lease)
            world.do(rpc.LeaseGrantRequest(ID=lease, TTL=60))
            if lease in waiting and not world.waits(waiting[lease]):
                del waiting[lease]
        for each in [each for each, call in waiting.items() if world.answers.get(call, (0,))[0]]:
            assert world.answers[waiting.pop(each)][0] is ErrorCode.SESSION_EXPIRED
        holders = [each for each, call in waiting.items() if not world.waits(call)]
        assert world.keys(b"x/")[:1] == [b"x/%x" % each for each in holders], "the oldest key holds the lock"


# --- elections -------------------------------------------------------------------------------------


def test_observer_gets_each_leader_and_value_in_order(world: ServiceWorld) -> None:
    observer = world.observe(b"e")
    first, second = world.grant(), world.grant()
    leader = world.do(campaign(first, b"one")).leader
    waiting = world.start(campaign(second, b"two"))
    assert (leader.name, leader.key, leader.lease) == (b"e", b"e/%x" % first, first)
    world.do(election.ProclaimRequest(leader=leader, value=b"one again"))
    assert world.do(election.LeaderRequest(name=b"e")).kv.value == b"one again"
    world.do(election.ResignRequest(leader=leader))
    assert world.answers[waiting][1].leader.key == b"e/%x" % second
    assert world.call(election.ProclaimRequest(leader=leader, value=b"mine")) == (ErrorCode.NOT_ELECTED, None)
    world.do(election.ResignRequest(leader=leader))
    world.revoke(second)
    assert world.call(election.LeaderRequest(name=b"e")) == (ErrorCode.NOBODY_ELECTED, None)
    third = world.grant()
    world.do(campaign(third, b"three"))
    observed = world.observed[observer]
    assert [response.kv.value for response in observed] == [b"one", b"one again", b"two", b"three"]
    revisions = [response.header.revision for response in observed]
    assert revisions == sorted(revisions)
    assert observer not in world.ended
    world.cancel(observer)
    assert (world.core.watch.hub.watchers, world.core.flows.open_flows) == (0, 0)


def test_observers_share_one_copy_of_a_large_value(world: ServiceWorld) -> None:
    """A copy for each of them would exist before the memory of any client is checked."""
    leader = world.do(campaign(world.grant(), b"one")).leader
    observers = [world.observe(b"e") for _ in range(100)]
    tracemalloc.start()
    try:
        world.do(election.ProclaimRequest(leader=leader, value=bytes(500_000)))
        assert tracemalloc.get_traced_memory()[1] < 25 * 500_000
    finally:
        tracemalloc.stop()
    assert {len(world.observed[observer][-1].kv.value) for observer in observers} == {500_000}


class _MallocInfo(ctypes.Structure):
    _fields_ = (("_", ctypes.c_size_t * 4), ("mapped", ctypes.c_size_t), ("__", ctypes.c_size_t * 2),
                ("in_use", ctypes.c_size_t), ("___", ctypes.c_size_t * 2))  # fmt: skip


def allocated_bytes() -> int:
    """Return what glibc's malloc has handed out. tracemalloc does not see the arenas of parsed protobuf messages."""
    mallinfo = getattr(ctypes.CDLL(None), "mallinfo2", None) or pytest.skip("needs glibc 2.33")
    mallinfo.restype = _MallocInfo
    gc.collect()
    info = mallinfo()
    return int(info.mapped + info.in_use)


def test_waiting_observers_keep_no_parsed_value(world: ServiceWorld) -> None:
    """Neither the value that they find at their start, nor a later one."""
    leader = world.do(campaign(world.grant(), bytes(500_000))).leader
    before = allocated_bytes()
    observers = [world.observe(b"e") for _ in range(40)]
    for size in (500_000, 500_001):
        assert {len(world.observed[observer].pop().kv.value) for observer in observers} == {size}
        assert allocated_bytes() - before < 20 * size
        world.do(election.ProclaimRequest(leader=leader, value=bytes(size + 1)))


def test_second_campaign_changes_the_value(world: ServiceWorld) -> None:
    lease = world.grant()
    first = world.do(campaign(lease, b"one"))
    again = world.do(campaign(lease, b"two"))
    assert again.leader == first.leader
    assert world.do(election.LeaderRequest(name=b"e")).kv.value == b"two"


def test_candidate_with_expired_lease_gets_an_error(world: ServiceWorld) -> None:
    first, second = world.grant(), world.grant()
    world.do(campaign(first))
    waiting = world.start(campaign(second))
    world.revoke(second)
    world.revoke(first)
    assert world.answers[waiting] == (ErrorCode.NOT_ELECTED, None)


def test_cancelled_candidate_is_not_elected(world: ServiceWorld) -> None:
    first, second, third = (world.grant() for _ in range(3))
    leader = world.do(campaign(first)).leader
    gone, waiting = world.start(campaign(second)), world.start(campaign(third))
    world.cancel(gone)
    world.do(election.ResignRequest(leader=leader))
    assert world.answers[waiting][1].leader.lease == third


@pytest.mark.parametrize("request_type", [election.ProclaimRequest, election.ResignRequest])
def test_proclaim_and_resign_need_a_leader_key(
    world: ServiceWorld, request_type: type[election.ProclaimRequest]
) -> None:
    """Otherwise they return etcd's error."""
    assert world.call(request_type()) == (ErrorCode.LEADER_KEY_MISSING, None)
