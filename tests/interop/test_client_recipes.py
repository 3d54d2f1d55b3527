"""Recipes of both clients on both transports and with etcd: contention, lost leases, and remaining keys."""

import asyncio
import random
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from itertools import islice
from typing import Any
from unittest.mock import patch

import pytest
from client_servers import GRPC, TIMEOUT_S, ZMQ, Servers, kinds, running
from clusters import ROOT, wait_until

from actd import ActdError, AsyncClient, CallTimedOut, Client, LeaseLost, PermissionDenied, Put, calls
from actd.calls import Call
from actd.recipes import (
    AsyncBarrier,
    AsyncDoubleBarrier,
    AsyncElection,
    AsyncLock,
    AsyncMemory,
    AsyncPriorityQueue,
    AsyncQueue,
    AsyncSemaphore,
    Barrier,
    DoubleBarrier,
    Election,
    Lock,
    Memory,
    NotHeld,
    PriorityQueue,
    Queue,
    Semaphore,
    transact,
    transact_async,
)
from actd.results import KeyValue
from protocol import rpcs

pytestmark = pytest.mark.processes
TTL_S = 60
LOSING_TTL_S = 6
"""For leases that are revoked: the client notices after a third of it. No machine pauses for the whole time."""


@pytest.fixture(scope="module", params=kinds(ZMQ, GRPC))
def node(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Servers]:
    """A running node. Each test uses its own names."""
    with running(request.param, tmp_path_factory.mktemp("node")) as made:
        yield made


@pytest.fixture
def client(node: Servers) -> Iterator[Client]:
    with Client(node.endpoint, timeout_s=TIMEOUT_S) as made:
        yield made


def run_in_threads(node: Servers, count: int, work: Callable[[Client, int], object]) -> list[object]:
    """Run `work` in `count` threads, each with its own client. Return the results."""

    def one(number: int) -> object:
        with Client(node.endpoint, timeout_s=TIMEOUT_S) as own:
            return work(own, number)

    with ThreadPoolExecutor(count) as pool:
        return list(pool.map(one, range(count)))


def queue_has_length(client: Client, name: str, count: int) -> bool:
    return client.get_prefix(f"{name}/").count == count


# --- locks -----------------------------------------------------------------------------------------


def test_lock_has_one_holder_and_increasing_tokens(node: Servers, client: Client) -> None:
    """The clients increment a number in two steps, which needs the lock."""
    client.put("sum", "0")

    def add(own: Client, _number: int) -> list[int]:
        tokens = []
        for _ in range(4):
            with Lock(own, "adding", ttl_s=TTL_S) as lock:
                found = own.get("sum")
                assert found is not None
                own.put("sum", str(int(found.value) + 1))
                last = own.get("last token")
                assert last is None or int(last.value) < lock.token
                own.put("last token", str(lock.token))
                tokens.append(lock.token)
        return tokens

    tokens = [token for mine in run_in_threads(node, 6, add) if isinstance(mine, list) for token in mine]
    found = client.get("sum")
    assert found is not None
    assert int(found.value) == len(tokens) == len(set(tokens)) == 24
    assert queue_has_length(client, "adding", 0)


def test_lost_lock_fences_its_former_holder(client: Client) -> None:
    former, next_one = Lock(client, "lost", ttl_s=LOSING_TTL_S), Lock(client, "lost", ttl_s=TTL_S)
    former.acquire()
    assert not former.lost
    assert client.txn().if_(former.held()).then(Put("guarded", "former")).commit().succeeded
    client.lease_revoke(former.lease.id)
    next_one.acquire()
    assert next_one.token > former.token
    assert not client.txn().if_(former.held()).then(Put("guarded", "too late")).commit().succeeded
    assert client.txn().if_(next_one.held()).then(Put("guarded", "next")).commit().succeeded
    assert former.lease.lost.wait(TIMEOUT_S)
    assert former.lost
    with pytest.raises(LeaseLost):
        former.check()
    assert former.release() is False
    assert next_one.release() is True


def test_abandoned_wait_for_lock_leaves_no_key(client: Client) -> None:
    """The wait ends by a timeout, or because the lease is lost."""
    with Lock(client, "kept", ttl_s=TTL_S):
        late = Lock(client, "kept", ttl_s=TTL_S)
        with pytest.raises(CallTimedOut):
            late.acquire(timeout_s=0.2)
        assert queue_has_length(client, "kept", 1)
        losing = Lock(client, "kept", ttl_s=LOSING_TTL_S)
        with ThreadPoolExecutor(1) as pool:
            waiting = pool.submit(losing.acquire)
            wait_until(lambda: queue_has_length(client, "kept", 2), TIMEOUT_S)
            with pytest.raises(LeaseLost, match="nothing is held"):
                losing.check()
            client.lease_revoke(losing.lease.id)
            with pytest.raises(LeaseLost):
                waiting.result(TIMEOUT_S)
        assert (late.lost, late.token, losing.token) == (True, 0, 0)
    late.acquire(timeout_s=TIMEOUT_S)
    late.release()
    with pytest.raises(NotHeld):
        late.held()


def test_ctrl_c_ends_wait_for_lock_and_leaves_no_key(node: Servers, client: Client) -> None:
    program = f"""
import signal
from actd import Client, recipes
signal.signal(signal.SIGINT, signal.default_int_handler)
client = Client({node.endpoint!r}, timeout_s={TIMEOUT_S})
try:
    recipes.Lock(client, "interrupted", ttl_s={TTL_S}).acquire()
except KeyboardInterrupt:
    print(client.get_prefix("interrupted/").count)
"""
    command = [sys.executable, "-c", program]
    with Lock(client, "interrupted", ttl_s=TTL_S), subprocess.Popen(command, stdout=subprocess.PIPE) as waiting:
        try:
            wait_until(lambda: queue_has_length(client, "interrupted", 2), TIMEOUT_S)
            waiting.send_signal(signal.SIGINT)
            assert waiting.communicate(timeout=TIMEOUT_S)[0] == b"1\n"
        finally:
            waiting.kill()


def test_cancelled_wait_for_lock_leaves_no_key(node: Servers) -> None:
    async def scenario() -> None:
        async with (
            AsyncClient(node.endpoint, timeout_s=TIMEOUT_S) as client,
            AsyncLock(client, "cancelled", ttl_s=TTL_S),
        ):
            waiting = asyncio.create_task(AsyncLock(client, "cancelled", ttl_s=TTL_S).acquire())
            while (await client.get_prefix("cancelled/")).count < 2:
                assert not waiting.done()
            waiting.cancel()
            with pytest.raises(asyncio.CancelledError):
                await waiting
            assert (await client.get_prefix("cancelled/")).count == 1

    asyncio.run(asyncio.wait_for(scenario(), TIMEOUT_S))


def test_semaphore_never_exceeds_its_limit(node: Servers) -> None:
    """Eight clients compete for three places. At some time three hold one."""
    inside: list[int] = []
    most = [0]
    guard = threading.Lock()
    three = threading.Barrier(3)

    def enter(own: Client, number: int) -> None:
        with Semaphore(own, "places", 3, ttl_s=TTL_S):
            with guard:
                inside.append(number)
                most[0] = max(most[0], len(inside))
            if number < 3:
                three.wait(TIMEOUT_S)
            with guard:
                inside.remove(number)

    run_in_threads(node, 8, enter)
    assert most[0] == 3


# --- elections -------------------------------------------------------------------------------------


def test_observer_gets_all_leaders_and_values_in_order(client: Client) -> None:
    observed: list[KeyValue] = []
    watching = Election(client, "election")
    observer = threading.Thread(target=lambda: observed.extend(islice(watching.observe(timeout_s=TIMEOUT_S), 3)))
    observer.start()
    first, second = (Election(client, "election", ttl_s=TTL_S) for _ in range(2))
    first.campaign("one")
    wait_until(lambda: len(observed) == 1, TIMEOUT_S)
    first.proclaim("one again")
    with ThreadPoolExecutor(1) as pool:
        elected = pool.submit(second.campaign, "two")
        wait_until(lambda: queue_has_length(client, "election", 2), TIMEOUT_S)
        leader = watching.leader()
        assert leader is not None
        assert (leader.value, leader.create_revision) == (b"one again", first.token)
        wait_until(lambda: len(observed) == 2, TIMEOUT_S)
        client.lease_revoke(first.lease.id)
        assert elected.result(TIMEOUT_S) > first.token
    with pytest.raises(NotHeld):
        first.proclaim("mine")
    assert first.resign() is False
    wait_until(lambda: len(observed) == 3, TIMEOUT_S)
    assert second.resign() is True
    assert watching.leader() is None
    observer.join(TIMEOUT_S)
    assert [pair.value for pair in observed] == [b"one", b"one again", b"two"]
    assert list(watching.observe(timeout_s=0.1)) == [], "there is no leader, and the iterator ends after the timeout"


# --- barriers --------------------------------------------------------------------------------------


def test_barrier_blocks_until_release_or_end_of_lease(node: Servers, client: Client) -> None:
    """The lease of the barrier is revoked in the second case."""
    barrier = Barrier(client, "gate")
    for open_it in (lambda _lease: barrier.release(), client.lease_revoke):
        lease = client.lease_grant(TTL_S).lease
        assert barrier.hold(lease) is True
        assert barrier.hold() is False
        with pytest.raises(CallTimedOut):
            barrier.wait(timeout_s=0.1)
        with ThreadPoolExecutor(1) as pool:
            passed = pool.submit(
                run_in_threads, node, 3, lambda own, _n: Barrier(own, "gate").wait(timeout_s=TIMEOUT_S)
            )
            open_it(lease)
            assert len(passed.result(TIMEOUT_S)) == 3
    assert barrier.release() is False


def test_double_barrier_starts_and_ends_rounds_together(node: Servers) -> None:
    """Four clients run five rounds. No client enters a round before all have left the previous one."""
    guard = threading.Lock()
    inside = [0] * 5
    left = [0] * 5

    def take_part(own: Client, _number: int) -> None:
        barrier = DoubleBarrier(own, "rounds", 4, ttl_s=TTL_S)
        for number in range(5):
            barrier.enter(timeout_s=TIMEOUT_S)
            with guard:
                inside[number] += 1
                assert number == 0 or left[number - 1] == 4
            barrier.leave(timeout_s=TIMEOUT_S)
            with guard:
                assert inside[number] == 4, "all clients entered before one left"
                left[number] += 1

    run_in_threads(node, 4, take_part)
    assert inside == left == [4] * 5


def test_client_that_left_double_barrier_does_not_count(node: Servers, client: Client) -> None:
    """Two clients are needed. One that left and a later one do not complete the round."""
    early = DoubleBarrier(client, "pair", 2, ttl_s=TTL_S)
    with pytest.raises(CallTimedOut):
        early.enter(timeout_s=0.2)
    with pytest.raises(CallTimedOut):
        DoubleBarrier(client, "pair", 2, ttl_s=TTL_S).enter(timeout_s=0.2)
    run_in_threads(node, 2, lambda own, _n: DoubleBarrier(own, "pair", 2, ttl_s=TTL_S).enter(timeout_s=TIMEOUT_S))


# --- queues ----------------------------------------------------------------------------------------


def test_queue_gives_each_element_to_one_consumer_in_order(node: Servers, client: Client) -> None:
    count = 40

    def consume(own: Client, _number: int) -> list[tuple[int, bytes]]:
        taken = []
        while True:
            element = Queue(own, "work").dequeue(timeout_s=TIMEOUT_S)
            if element.value == b"end":
                return taken
            taken.append((element.enqueued_at, element.value))

    with ThreadPoolExecutor(1) as pool:
        consuming = pool.submit(run_in_threads, node, 4, consume)
        queue = Queue(client, "work")
        revisions = [queue.enqueue(str(number)) for number in range(count)]
        for _ in range(4):
            queue.enqueue("end")
        taken = [mine for mine in consuming.result(60) if isinstance(mine, list)]
    assert revisions == sorted(revisions)
    assert all(mine == sorted(mine) for mine in taken)
    assert sorted(int(value) for mine in taken for _, value in mine) == list(range(count))
    assert queue.try_dequeue() is None


def test_claim_that_an_undo_has_restored_hides_no_element(client: Client) -> None:
    queue = Queue(client, "undone")
    queue.enqueue("order")
    with client.lease(60) as lease:
        queue.claim(lease)
        pairs = client.get_prefix("undone/").pairs
        client.delete_prefix("undone/")
        for pair in pairs:
            client.put(pair.key, pair.value, lease=pair.lease)
        assert queue.claim(lease, timeout_s=5).value == b"order"


def test_element_whose_deletion_times_out_does_not_look_like_an_empty_queue(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue, send = Queue(client, "late reply"), client._driver.call
    queue.enqueue("lost")

    async def time_out(call: Call) -> object:
        result = await send(call)
        if not call.repeatable:
            raise CallTimedOut("no reply", outcome_unknown=True)
        return result

    monkeypatch.setattr(client._driver, "call", time_out)
    with pytest.raises(ActdError, match="no reply") as raised:
        queue.dequeue()
    assert (isinstance(raised.value, CallTimedOut), raised.value.outcome_unknown) == (False, True)


@pytest.mark.parametrize("is_taken", [False, True])
def test_element_is_added_once_if_its_reply_is_lost(
    client: Client, monkeypatch: pytest.MonkeyPatch, is_taken: bool
) -> None:
    queue, send = PriorityQueue(client, "lost reply"), client._driver.call

    async def lose_reply(call: Call) -> object:
        monkeypatch.undo()
        await send(call)
        if is_taken:
            queue.dequeue()
        if not call.repeatable:
            raise ActdError("no reply", outcome_unknown=True)
        return await send(call)

    monkeypatch.setattr(client._driver, "call", lose_reply)
    with pytest.raises(ActdError, match="no reply") if is_taken else nullcontext():
        assert queue.enqueue("once") == queue.dequeue().enqueued_at
    assert queue.try_dequeue() is None


def test_queue_takes_no_element_of_one_below_its_name(client: Client) -> None:
    PriorityQueue(client, "nested/dead").enqueue("kept")
    with pytest.raises(ActdError, match="no element of this queue"):
        PriorityQueue(client, "nested").try_dequeue()
    assert PriorityQueue(client, "nested/dead").dequeue().value == b"kept"


def test_claimed_element_returns_to_its_place_and_is_acknowledged_once(client: Client) -> None:
    queue, dying, living = PriorityQueue(client, "claimed"), client.lease_grant(TTL_S), client.lease_grant(TTL_S)
    for value, priority in (("c", 2), ("a", 1), ("b", 1)):
        queue.enqueue(value, priority)
    queue.release(queue.claim(dying))
    first, second = queue.claim(dying), queue.claim(living)
    assert [first.value, second.value, queue.dequeue().value, queue.try_dequeue()] == [b"a", b"b", b"c", None]
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(queue.claim, living, timeout_s=TIMEOUT_S)
        client.lease_revoke(dying)
    again = waiting.result()
    assert (again.value, again.token > first.token) == (b"a", True)
    queue.release(first)
    queue.acknowledge(second)
    for ended in (first, second):
        with pytest.raises(NotHeld):
            queue.acknowledge(ended, Put("claimed result", "late"))
    queue.acknowledge(again, Put("claimed result", "done"))
    assert [(each.value, each.version) for each in client.get_prefix("claimed")] == [(b"done", 1)]
    queue.enqueue("cancelled")
    client.delete((cancelled := queue.claim(living)).key)
    with pytest.raises(NotHeld):
        queue.acknowledge(cancelled)


def test_each_result_is_written_once_although_consumers_die(node: Servers, client: Client) -> None:
    def consume(own: Client, seed: int) -> None:
        queue, rng = Queue(own, "dying"), random.Random(seed)
        while own.get_prefix("dying/", limit=1):
            with suppress(CallTimedOut, NotHeld), own.lease(TTL_S) as lease:
                claim = queue.claim(lease, timeout_s=0.1)
                if rng.random() < 0.4:
                    own.lease_revoke(lease)
                queue.acknowledge(claim, Put(b"results/" + claim.value))

    for number in range(20):
        Queue(client, "dying").enqueue(str(number))
    run_in_threads(node, 4, consume)
    assert [each.version for each in client.get_prefix("results/")] == [1] * 20


def test_examples_of_the_page_run(node: Servers, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ACTD_ENDPOINTS", node.endpoint)
    examples = re.findall(r"^```python\n(.*?)^```", (ROOT / "docs/recipes.md").read_text(), re.MULTILINE | re.DOTALL)
    names: dict[str, Any] = {}
    exec("\n".join(examples), names)  # noqa: S102 - it is ours
    with names["client"] as client:
        assert all(client.delete(key).deleted for key in ("last-job", "invoices/17", "plan", "visits"))


def test_priority_queue_orders_by_priority_and_age(client: Client) -> None:
    queue = PriorityQueue(client, "urgent")
    elements = [(priority, place) for place, priority in enumerate((3, 1, 2, 1, 65535, 0, 3, 1))]
    for priority, place in elements:
        queue.enqueue(str(place), priority)
    taken = []
    while (element := queue.try_dequeue()) is not None:
        taken.append((element.priority, int(element.value)))
    assert taken == sorted(elements)
    with pytest.raises(ValueError, match="65535"):
        queue.enqueue("x", 65536)


# --- transactional memory --------------------------------------------------------------------------


def test_concurrent_transfers_keep_total_balance(node: Servers, client: Client) -> None:
    """Four clients transfer between five accounts. The total is constant in every transaction."""
    accounts = [f"account {number}" for number in range(5)]
    for account in accounts:
        client.put(account, "100")

    def move(own: Client, seed: int) -> None:
        rng = random.Random(seed)
        for _ in range(12):
            source, target = rng.sample(accounts, 2)

            def transfer(memory: Memory, source: str = source, target: str = target) -> None:
                memory.put(source, str(int(memory.get(source) or b"0") - 7))
                memory.put(target, str(int(memory.get(target) or b"0") + 7))

            transact(own, transfer)
            total = transact(own, lambda memory: sum(int(memory.get(account) or b"0") for account in accounts))
            assert total == 500

    run_in_threads(node, 4, move)
    assert sum(pair.version for pair in client.get_prefix("account ").pairs) == 5 + 2 * 4 * 12


def test_transaction_reads_its_writes_and_one_revision(client: Client) -> None:
    """A concurrent write causes a second run."""
    client.put("a", "1")
    client.delete("c")
    runs: list[object] = []

    def function(memory: Memory) -> None:
        runs.append(memory.get("a"))
        if len(runs) == 1:
            client.put("a", "2")
            client.put("b", "2")
        runs.append(memory.get("b"))
        memory.put("c", "3")
        assert memory.get("c") == b"3"
        memory.delete("a")
        assert memory.get("a") is None

    client.delete("b")
    transact(client, function)
    assert runs == [b"1", None, b"2", b"2"]
    assert (client.get("a"), client.get("c") is not None) == (None, True)


def test_isolation_decides_whether_unread_writes_conflict(client: Client) -> None:
    """`serializable_snapshot` detects them, `serializable` does not."""
    for isolation, expected in (("serializable_snapshot", 2), ("serializable", 1)):
        runs = [0]

        def function(memory: Memory, runs: list[int] = runs) -> None:
            memory.get("other")
            memory.put("blind", "mine")
            runs[0] += 1
            if runs[0] == 1:
                client.put("blind", "theirs")

        transact(client, function, isolation=isolation)  # type: ignore[arg-type]
        assert runs == [expected]


# --- asyncio ---------------------------------------------------------------------------------------


def test_asyncio_recipes_work_under_contention(node: Servers) -> None:
    async def everything() -> None:
        async with AsyncClient(node.endpoint, timeout_s=TIMEOUT_S) as client:
            await asyncio.gather(_locks(client), _elections(client), _barriers(client), _queues(client), _stm(client))

    asyncio.run(asyncio.wait_for(everything(), 60))


async def _locks(client: AsyncClient) -> None:
    inside, most = [0, 0], [0, 0]

    async def enter(place: int, lock: AsyncLock) -> int:
        async with lock:
            inside[place] += 1
            most[place] = max(most[place], inside[place])
            await client.put(f"async {place}")
            inside[place] -= 1
            return lock.token

    tokens = await asyncio.gather(
        *(enter(0, AsyncLock(client, "async lock", ttl_s=TTL_S)) for _ in range(6)),
        *(enter(1, AsyncSemaphore(client, "async places", 2, ttl_s=TTL_S)) for _ in range(6)),
    )
    assert most[0] == 1
    assert 1 <= most[1] <= 2
    assert len(set(tokens)) == 12
    async with AsyncLock(client, "async lost", ttl_s=LOSING_TTL_S) as held:
        late = AsyncLock(client, "async lost", ttl_s=TTL_S)
        with pytest.raises(CallTimedOut):
            await late.acquire(timeout_s=0.1)
        waiting = asyncio.ensure_future(late.acquire())
        await client.lease_revoke(held.lease.id)
        assert await waiting > held.token
        await held.lease.lost.wait()
        assert held.lost
    await late.release()


async def _elections(client: AsyncClient) -> None:
    election = AsyncElection(client, "async election", ttl_s=TTL_S)
    await election.campaign("one")
    observed = election.observe()
    assert (await anext(observed)).value == b"one"
    await election.proclaim("two")
    assert (await anext(observed)).value == b"two"
    assert await election.resign()
    assert await election.leader() is None


async def _barriers(client: AsyncClient) -> None:
    gate = AsyncBarrier(client, "async gate")
    assert await gate.hold()
    waiting = asyncio.ensure_future(gate.wait())
    assert await gate.release()
    await waiting

    async def take_part() -> None:
        barrier = AsyncDoubleBarrier(client, "async rounds", 3, ttl_s=TTL_S)
        for _ in range(3):
            await barrier.enter(timeout_s=TIMEOUT_S)
            await barrier.leave(timeout_s=TIMEOUT_S)

    await asyncio.gather(*(take_part() for _ in range(3)))


async def _queues(client: AsyncClient) -> None:
    queue, urgent = AsyncQueue(client, "async work"), AsyncPriorityQueue(client, "async urgent")
    waiting = asyncio.ensure_future(queue.dequeue(timeout_s=TIMEOUT_S))
    await queue.enqueue("one")
    assert (await waiting).value == b"one"
    assert await queue.try_dequeue() is None
    for priority in (2, 1):
        await urgent.enqueue(str(priority), priority)
    assert [(await urgent.dequeue()).priority for _ in range(2)] == [1, 2]


async def _stm(client: AsyncClient) -> None:
    async def add(memory: AsyncMemory) -> None:
        memory.put("async sum", str(int(await memory.get("async sum") or b"0") + 1))

    await asyncio.gather(*(transact_async(client, add) for _ in range(8)))
    found = await client.get("async sum")
    assert found is not None
    assert found.value == b"8"


def test_busy_observer_skips_no_leader_and_repeats_none_after_a_compaction(client: Client) -> None:
    election = Election(client, "busy observer", ttl_s=TTL_S)
    election.campaign("a")
    observed = election.observe(timeout_s=TIMEOUT_S)
    assert next(observed).value == b"a"
    for value in "bc":
        election.resign()
        election.campaign(value)
        election.proclaim(2 * value)
    assert [each.value for each in islice(observed, 4)] == [b"b", b"bb", b"c", b"cc"]
    observed = election.observe(timeout_s=0.3)
    next(observed)
    client.compact(max(client.put("later").revision for _ in range(3)))
    assert next(observed, None) is None
    election.resign()


def test_late_copies_of_repeatable_requests_change_nothing(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """A member that was cut off can propose its copy at any later time."""
    sent: list[Call[Any]] = []
    call = client._driver.call
    monkeypatch.setattr(client._driver, "call", lambda each: sent.append(each) or call(each))
    with Election(client, "late election", ttl_s=TTL_S) as election:
        for value in "ab":
            election.proclaim(value)
        queue = Queue(client, "late queue")
        queue.enqueue("a")
        queue.release(queue.claim(election.lease))
        before = client.get_prefix("late ").pairs
        for each in [each for each in sent if each.repeatable and each.method == rpcs.TXN]:
            client._send(each)
            assert client.get_prefix("late ").pairs == before


def test_concurrent_first_reads_of_a_transaction_are_of_one_revision(node: Servers) -> None:
    async def main() -> None:
        async with AsyncClient(node.endpoint, timeout_s=TIMEOUT_S) as client:
            memory, call, turn = AsyncMemory(client, "serializable"), client._driver.call, asyncio.Lock()

            async def after_a_write(each: Call[Any]) -> Any:
                async with turn:
                    await call(calls.put("gathered", str(random.random())))
                    return await call(each)

            with patch.object(client._driver, "call", after_a_write):
                assert len(set(await asyncio.gather(memory.get("gathered"), memory.get("gathered")))) == 1

    asyncio.run(main())


def test_cache_whose_watch_was_refused_answers_no_read(client: Client) -> None:
    with client.cache("refused/") as cache:
        cache._state.error = PermissionDenied("revoked")
        for read in (len, dict, lambda each: each.get("refused/a")):
            with pytest.raises(PermissionDenied):
                read(cache)
