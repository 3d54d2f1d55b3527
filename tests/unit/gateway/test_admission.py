"""Admission control, against an applier that takes as long for a request as its key says."""

import itertools
from collections import Counter, defaultdict, deque

import psutil
import pytest
from core_parts import applied, get, lead, make_core, method, put, served, tell, turn
from google.protobuf.message import Message

from actors.gateway.core.admission import DELAY_MS, STANDING_MS, UNKNOWN_COST_US
from actors.gateway.core.batches import BATCH_STALL_MS
from actors.gateway.core.credentials import Credentials
from actors.gateway.core.methods import Method, StreamMethod
from actors.gateway.core.sharing import Holder
from actors.gateway.core.streams import StreamHead
from actors.gateway.services.auth.service import AUTHENTICATE
from actors.gateway.services.election import CAMPAIGN, LEADER, OBSERVE
from actors.gateway.services.kv.methods import RANGE_STREAM
from actors.gateway.services.lease import KEEP_ALIVE, TIME_TO_LIVE
from actors.gateway.services.lock import LOCK, UNLOCK
from actors.gateway.services.watch.service import WATCH
from protocol.commands import ReadKind, decode_batch
from protocol.errors import ErrorCode
from protocol.messages.gateway_raft import ProposalRefused, ProposeBatch
from protocol.protobuf import lock_pb2 as lock
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import NO_MEMBER, Millis
from storage.dedup import WINDOW_BITS, BatchWindow
from storage.mvcc.key_count import headroom_for

OK, REFUSED = ErrorCode.OK, ErrorCode.TOO_MANY_REQUESTS
STEP_MS = 5


class Client:
    """Makes equal calls on a schedule, and notes their latencies by error code."""

    def __init__(self, name: str, per_s: int, cost_us: int, timeout_ms: int = 3000, call: str = "Put") -> None:
        self.holder = Holder(name)
        self.per_s, self.timeout_ms, self.method = per_s, timeout_ms, method(call)
        self.body = (put if call == "Put" else get)(b"%d" % cost_us)
        self.latencies_ms: defaultdict[int, list[int]] = defaultdict(list)

    @property
    def codes(self) -> Counter[int]:
        return Counter({code: len(each) for code, each in self.latencies_ms.items() if each})


class Member:
    """A gateway in virtual time, whose batches are applied one after the other."""

    def __init__(self, commit_ms: int = 0, **limits: int) -> None:
        self.gateway = make_core(unknown_cost_us=UNKNOWN_COST_US, **limits)
        lead(self.gateway, 1)
        self.now, self.commit_ms, self.busy_until = 0, commit_ms, 0.0
        self.answers: deque = deque()
        self.calls: list[tuple[Client, int]] = []
        self.applied = 0

    def call(self, client: Client, times: int = 1) -> None:
        for _ in range(times):
            times_ms = Millis(self.now), Millis(self.now + client.timeout_ms) if client.timeout_ms else None
            credentials = Credentials(holder=client.holder)
            self.gateway.submit(len(self.calls), client.method, client.body, *times_ms, credentials)
            self.calls.append((client, self.now))

    def run(self, duration_ms: int, *clients: Client) -> None:
        gateway = self.gateway
        for _ in range(duration_ms // STEP_MS):
            now = self.now = Millis(self.now + STEP_MS)
            while self.answers and self.answers[0][0] <= now:
                tell(gateway, "applier", self.answers.popleft()[1], now)
            for client in clients:
                self.call(client, now * client.per_s // 1000 - (now - STEP_MS) * client.per_s // 1000)
            gateway.wake(now)
            for effect in gateway.end_turn(now):
                if hasattr(getattr(effect, "message", None), "data"):
                    self._apply(effect.message)
            for call_id, code, _ in gateway.answers:
                client, began = self.calls[call_id]
                client.latencies_ms[code].append(now - began)
            gateway.answers = []
        gateway.check_invariants()

    def _apply(self, batch: ProposeBatch) -> None:
        costs_us = [int(rpc.PutRequest.FromString(body).key) for _, body in decode_batch(batch.data).commands]
        number, count, arrives = batch.batch_number, len(costs_us), self.now + self.commit_ms
        answer = applied(number, *[0] * count) if type(batch) is ProposeBatch else served(number, *[(0, b"")] * count)
        times = {"took_us": sum(costs_us), "waited_ms": int(max(0, self.busy_until - arrives))}
        self.busy_until = max(self.busy_until, arrives) + sum(costs_us) / 1000
        self.answers.append((self.busy_until, answer.model_copy(update=times)))
        self.applied += count


@pytest.mark.parametrize("call", ["Put", "Range"])
@pytest.mark.parametrize(("cost_us", "factor"), [(2000, 2), (20_000, 10), (100_000, 5)])
@pytest.mark.slow
def test_flood_gets_the_capacity_and_is_refused_at_once_while_a_modest_client_passes(
    call: str, cost_us: int, factor: int
) -> None:
    member, capacity = Member(), 1_000_000 // cost_us
    flood, modest = Client("flood", factor * capacity, cost_us, call=call), Client("modest", 100, 50, call=call)
    member.run(5000, flood, modest)
    assert set(modest.codes) == {OK}
    flood.latencies_ms.clear()
    modest.latencies_ms.clear()
    member.run(3000, flood, modest)
    assert (set(flood.codes), set(modest.codes)) == ({OK, REFUSED}, {OK})
    assert flood.codes[OK] > 0.9 * 3 * capacity
    assert max(flood.latencies_ms[OK]) < 1000
    assert max(flood.latencies_ms[REFUSED]) == 0
    assert max(modest.latencies_ms[OK]) < 2 * DELAY_MS + 2 * cost_us / 1000
    counted = [name for name in member.gateway.metrics.counters if "refused" in name]
    assert counted == ['actd_requests_refused_total{client="flood"}']


@pytest.mark.parametrize("has_one_queue", [False, True])
def test_what_enters_the_log_is_answered_in_time_and_ordered_writes_are_never_refused(*, has_one_queue: bool) -> None:
    member, flood = Member(), Client("flood", 500, 10_000, timeout_ms=1500)
    flood.holder.has_one_queue = has_one_queue
    member.run(5000, flood)
    member.run(2000)
    assert sum(each <= 1500 for each in flood.latencies_ms[OK]) >= member.applied - 1 > 500, "the last one is tried"
    assert (REFUSED in flood.codes) != has_one_queue


def test_small_holder_is_not_refused_however_slowly_the_queue_moves() -> None:
    member, flood, modest = Member(commit_ms=600), Client("flood", 100, 10_000, 6000), Client("modest", 20, 200, 6000)
    member.run(5000, flood, modest)
    assert (REFUSED in flood.codes, set(modest.codes)) == (True, {OK})


def test_queue_leaves_streams_free_so_that_none_hides_in_the_client() -> None:
    member, flood = Member(max_concurrent_streams=200), Client("flood", 1000, 2000)
    member.run(3000, flood)
    assert 100 < len(member.calls) - flood.codes.total() < 200


@pytest.mark.parametrize(("is_stalled", "code"), [(False, OK), (True, ErrorCode.TIMEOUT)])
def test_long_pipeline_times_out_only_if_it_does_not_move(code: ErrorCode, *, is_stalled: bool) -> None:
    member, loader = Member(), Client("loader", 0, 50_000, timeout_ms=0)
    loader.holder.has_one_queue, member.busy_until = True, 60_000 * is_stalled
    member.call(loader, 400)
    member.run(21_000)
    assert loader.codes == {code: 400}


def test_queue_of_a_flood_with_a_long_deadline_is_short_after_its_first_seconds() -> None:
    member, flood = Member(), Client("flood", 500, 20_000, timeout_ms=30_000)
    member.run(5500, flood)
    flood.latencies_ms.clear()
    member.run(3000, flood)
    assert flood.codes[OK] > 140
    assert max(flood.latencies_ms[OK]) < 1000


def test_clients_that_give_up_early_do_not_fill_the_log() -> None:
    member = Member()
    member.run(10_000, Client("hasty", 50, 200_000, timeout_ms=20))
    assert member.busy_until - member.now <= 400


@pytest.mark.parametrize("after_overload", [False, True])
@pytest.mark.slow
def test_burst_on_an_idle_member_is_not_refused(*, after_overload: bool) -> None:
    member, burst = Member(), Client("burst", 20_000, 300, timeout_ms=5000)
    member.run(3000 * after_overload, Client("burst", 500, 10_000))
    member.run(4000)
    member.run(500, burst)
    member.run(4000)
    assert burst.codes == {OK: 10_000}


@pytest.mark.parametrize("is_known", [False, True])
@pytest.mark.slow
def test_calls_that_only_wait_for_a_leader_are_not_refused(*, is_known: bool) -> None:
    member, client = Member(), Client("steady", 500, 700, timeout_ms=5000)
    member.run(1000, client)
    member.run(100)
    if is_known:
        lead(member.gateway, 2, NO_MEMBER, member.now)
    member.busy_until = member.now + 3000
    member.run(3000, client)
    if is_known:
        lead(member.gateway, 3, now=member.now)
    member.run(3000, client)
    assert set(client.codes) == {OK}


@pytest.mark.parametrize("timeout_ms", [0, 30_000])
@pytest.mark.parametrize("hasty_per_s", [0, 100])
def test_patient_loader_can_keep_two_seconds_of_work_open(timeout_ms: int, hasty_per_s: int) -> None:
    """Also while the calls of a client with a short deadline are refused."""
    member, loader = Member(), Client("loader", 50 if hasty_per_s else 100, 10_000, timeout_ms)
    hasty = Client("hasty", hasty_per_s, 10_000, 1500)
    member.call(loader, loader.per_s * 9 // 5)
    member.run(6000, loader, hasty)
    assert (set(loader.codes), REFUSED in hasty.codes) == ({OK}, hasty_per_s > 0)


def test_burst_that_takes_two_seconds_to_arrive_is_not_refused() -> None:
    member, burst = Member(max_concurrent_streams=200), Client("burst", 100, 30_000, timeout_ms=30_000)
    member.run(2000, burst)
    member.run(5000)
    assert burst.codes == {OK: 200}


def test_client_whose_calls_fit_into_one_batch_is_not_refused_when_other_members_fill_the_log() -> None:
    member, modest = Member(), Client("modest", 20, 200)
    member.run(3000, Client("flood", 500, 10_000), modest)
    member.commit_ms = 1100
    member.run(8000, Client("flood", 5, 10_000), modest)
    assert set(modest.codes) == {OK}


def test_tiny_batch_that_takes_long_does_not_widen_the_window() -> None:
    member, flood, modest = Member(), Client("flood", 200, 10_000), Client("modest", 10, 10)
    modest.body = put(b"00010")
    member.run(3000, flood, modest)
    modest.body = put(b"20000")
    for _ in range(10):
        member.run(50, flood, modest)
        assert member.busy_until - member.now < 3 * DELAY_MS


@pytest.mark.parametrize("timeout_ms", [1000, 60_000])
def test_few_refusals_do_not_end_a_burst_of_their_connection(timeout_ms: int) -> None:
    member, burst, probe = Member(), Client("burst", 0, 25_000, 60_000), Client("probe", 2, 25_000, timeout_ms)
    probe.holder = burst.holder
    member.call(burst, 200)
    member.run(6000, probe)
    assert (burst.codes, REFUSED in probe.codes) == ({OK: 200}, True)


def test_cheap_calls_among_costly_ones_that_look_alike_do_not_open_the_window() -> None:
    member, costly, cheap = Member(), Client("mix", 20, 200_000), Client("mix", 20, 0)
    cheap.holder, cheap.body = costly.holder, put(b"000050")
    member.run(3000, costly, cheap)
    for _ in range(50):
        member.run(100, costly, cheap)
        assert member.busy_until - member.now <= 600


def test_ordered_writes_keep_their_order_when_their_user_changes() -> None:
    member, first, last = Member(), Client("app", 0, 10_000), Client("app", 0, 10_000)
    first.holder.has_one_queue, last.holder = True, first.holder
    member.call(first, 100)
    member.run(STEP_MS)
    last.holder.identify("root")
    member.call(last)
    member.run(2000)
    assert last.latencies_ms[OK][0] > max(first.latencies_ms[OK])
    last.holder.identify("root")
    assert last.holder.path[0] == "root"


def test_many_cheap_calls_do_not_wait_for_the_turns_of_costly_holders() -> None:
    member, modest = Member(), Client("modest", 0, 50, 5000)
    floods = [Client(f"flood {number}", 1, 300_000, 0) for number in range(6)]
    member.run(8000, *floods)
    member.call(modest, 300)
    member.run(2000, *floods)
    assert modest.codes == {OK: 300}


@pytest.mark.slow
@pytest.mark.parametrize("patience_ms", [400, 2000])
def test_flood_that_cancels_instead_of_sending_a_deadline_keeps_its_goodput(patience_ms: int) -> None:
    member, flood = Member(), Client("flood", 200, 20_000, timeout_ms=0)
    for step in range(20_000 // STEP_MS):
        member.run(STEP_MS, flood)
        member.gateway.cancel(step - patience_ms // STEP_MS)
    assert flood.codes[OK] > 850


def test_some_cancellations_in_a_short_queue_begin_no_refusals() -> None:
    member, client = Member(), Client("steady", 200, 5000, timeout_ms=0)
    member.call(client, 40)
    for step in range(1000):
        member.run(STEP_MS, client)
        if step % 10 == 0:
            member.gateway.cancel(member.applied - 1)
    assert set(client.codes) == {OK}


def test_client_that_floods_can_still_compact() -> None:
    """An API server compacts through the connection of its writes, and the store must not grow with its load."""
    member, flood, compactor = Member(), Client("flood", 500, 10_000), Client("flood", 10, 10_000, call="Compact")
    compactor.holder = flood.holder
    member.run(4000, flood)
    member.run(3000, compactor, flood)
    assert set(compactor.codes) == {OK}


def test_overload_need_not_be_proven_again_after_a_pause() -> None:
    member, flood = Member(), Client("flood", 200, 10_000, timeout_ms=30_000)
    member.run(9000, flood)
    member.run(2000)
    flood.latencies_ms.clear()
    member.run(5000, flood)
    assert max(flood.latencies_ms[OK]) < 1500


@pytest.mark.parametrize(("stall_us", "commit_ms"), [(60_000, 500), (400_000, 800)])
def test_one_slow_batch_does_not_make_a_modest_client_costly(stall_us: int, commit_ms: int) -> None:
    member, flood, modest = Member(commit_ms), Client("flood", 100, 5000), Client("modest", 20, 0)
    modest.body = put(b"000150")
    unlucky = Client("modest", 0, stall_us)
    member.run(4020, flood, modest)
    member.call(unlucky)
    modest.latencies_ms.clear()
    member.run(5000, flood, modest)
    assert set(modest.codes) == {OK}
    assert max(modest.latencies_ms[OK]) < commit_ms + stall_us // 1000 + 300


def run_fleet(member: Member, duration_ms: int, per_step: int, cost_us: int, *others: Client) -> Counter[int]:
    """Make each call from a new address; return the results."""
    fleet = Client("fleet", 0, cost_us)
    for _ in range(duration_ms // STEP_MS):
        for _ in range(per_step):
            fleet.holder = Holder(f"address {len(member.calls)}")
            member.call(fleet)
        member.run(STEP_MS, *others)
    return fleet.codes


def test_fleet_of_rare_callers_recovers_from_a_pause() -> None:
    member = Member(commit_ms=100)
    run_fleet(member, 1000, 4, 50)
    member.busy_until += 300
    run_fleet(member, 2000, 4, 50)
    assert run_fleet(member, 1000, 4, 50)[OK] > 650


def test_flood_from_many_addresses_keeps_its_goodput() -> None:
    member, modest = Member(), Client("modest", 10, 50)
    run_fleet(member, 6000, 1, 20_000, modest)
    assert run_fleet(member, 6000, 1, 20_000, modest)[OK] > 220
    assert set(modest.codes) == {OK}


def test_keep_alive_does_not_wait_behind_those_of_another_holder() -> None:
    gateway, flood = Member().gateway, Credentials(holder=Holder("flood"))
    for call_id in range(3000):
        gateway.submit(call_id, KEEP_ALIVE, b"", Millis(0), None, flood)
    gateway.submit(3000, KEEP_ALIVE, b"\x08\x07", Millis(0), None, Credentials(holder=Holder("modest")))
    batches = [decode_batch(each.message.data).commands for each in gateway.end_turn(Millis(0))]
    assert batches[0][1].body == b"\x08\x07"
    assert not any(gateway.end_turn(Millis(now)) for now in range(0, 900, 50)), "a slow leader gets no more of them"
    gateway.submit(3001, KEEP_ALIVE, b"\x08\x08", Millis(900), None, Credentials(holder=Holder("later")))
    assert [len(decode_batch(each.message.data).commands) for each in gateway.end_turn(Millis(900))] == [1]


def test_lease_requests_go_to_the_leader_without_their_padding() -> None:
    gateway = Member().gateway
    for call_id, asked in enumerate([KEEP_ALIVE, TIME_TO_LIVE]):
        gateway.submit(call_id, asked, b"\x08\x07\x10\x01\x78\x01" * 1000, Millis(0), None)
    [effect] = gateway.end_turn(Millis(0))
    assert [body for _, body in decode_batch(effect.message.data).commands] == [b"\x08\x07", b"\x08\x07\x10\x01"]


def test_stall_under_overload_ends_with_its_cause() -> None:
    member, flood, modest = Member(), Client("flood", 400, 10_000, 2000), Client("modest", 10, 50, 1000)
    member.run(4000, flood)
    member.busy_until += 1800
    member.run(2000, flood)
    before = flood.codes[OK]
    member.run(1000, flood, modest)
    assert set(modest.codes) == {OK}
    assert flood.codes[OK] - before > 80


@pytest.mark.slow
def test_long_link_does_not_limit_the_rate() -> None:
    member, client = Member(commit_ms=200), Client("steady", 800, 1000)
    member.run(6000, client)
    assert set(client.codes) == {OK}
    assert max(client.latencies_ms[OK][-800:]) < 400


def test_full_window_that_is_lost_opens_again() -> None:
    member, client = Member(), Client("burst", 0, 1000, timeout_ms=5000)
    member.call(client, 300)
    assert sum(len(decode_batch(batch.data).commands) for batch in turn(member.gateway)) == DELAY_MS
    member.run(STANDING_MS)
    assert not member.applied
    member.run(STANDING_MS)
    assert client.codes == {OK: 300 - DELAY_MS}


@pytest.mark.parametrize("fields", [{"value": bytes(90_000)}, {"ignore_value": True}], ids=["check", "lookup"])
def test_call_whose_turn_before_the_batcher_comes_after_half_of_its_time_is_refused(fields: dict) -> None:
    gateway = make_core(quota_bytes=1 << 20)
    lead(gateway, 1)
    txn = rpc.TxnRequest(success=[rpc.RequestOp(request_put=rpc.PutRequest(key=b"k", **fields))])
    gateway.submit(1, method("Txn"), txn.SerializeToString(), Millis(0), Millis(2000))
    assert turn(gateway, 1001) + turn(gateway, 1001) == []
    assert gateway.answers == [(1, REFUSED, b"")]


@pytest.mark.parametrize(
    ("compares", "keys", "window"),
    [([{"range_end": b"b"}], 0, 50), ([{"range_end": b"b"}], 10**6, 5), ([{"target": "VALUE"}] * 7, 0, 200)],
)
def test_cheap_txns_that_can_read_much_do_not_widen_the_window(compares: list[dict], keys: int, window: int) -> None:
    gateway = Member().gateway
    gateway.quota.headroom_bytes = headroom_for(keys, 0)
    operation = rpc.RequestOp(request_put=rpc.PutRequest(key=b"k"))
    body = rpc.TxnRequest(compare=[{"key": b"a"} | each for each in compares], success=[operation]).SerializeToString()
    for call_id in range(900):
        gateway.submit(call_id, method("Txn"), body, Millis(0), None)
    for _ in range(3):
        counts = {batch.batch_number: len(decode_batch(batch.data).commands) for batch in turn(gateway)}
        assert 0 < sum(counts.values()) <= window * 1.2
        for number, count in counts.items():
            tell(gateway, "applier", applied(number, *[0] * count))


def test_largest_holder_cannot_join_a_lock_or_an_election_but_can_unlock() -> None:
    member, flood = Member(), Client("flood", 500, 10_000, timeout_ms=0)
    member.run(5000, flood)
    gateway, now, who = member.gateway, Millis(member.now), Credentials(holder=flood.holder)
    gateway.writes.batcher.admission.unknown_cost_us = 20_000
    for call_id, (asked, lease) in enumerate([(LOCK, 0), (LOCK, 7), (CAMPAIGN, 7), (UNLOCK, 0)], 10_000):
        gateway.submit(call_id, asked, lock.LockRequest(name=b"x", lease=lease).SerializeToString(), now, None, who)
    turn(gateway, now)
    assert gateway.answers == [(call_id, REFUSED, b"") for call_id in range(10_000, 10_003)]
    assert gateway.metrics.counters['actd_requests_refused_total{client="flood"}'] == flood.codes[REFUSED] + 3


@pytest.mark.parametrize("asked", [WATCH, OBSERVE, RANGE_STREAM, AUTHENTICATE], ids=lambda asked: asked.name)
def test_requests_that_wait_take_no_more_memory_than_is_counted(asked: Method | StreamMethod) -> None:
    """Each change of a oneof makes a new message, and each unknown field a new block."""
    gateway, body = Member().gateway, (b"\x12\0\x0a\0" if asked is WATCH else b"\x78\0\x0a\1a") * 100_000
    before = psutil.Process().memory_info().rss
    for call_id in range(20):
        if isinstance(asked, Method):
            gateway.submit(call_id, asked, body, Millis(0), None)
        else:
            gateway.streams.open(call_id, asked, StreamHead(), Millis(0))
            gateway.streams.message(call_id, body, Millis(0))
    assert psutil.Process().memory_info().rss - before < 50e6


def test_reads_of_streams_and_flows_can_be_refused_and_end_at_their_deadline() -> None:
    gateway, who = Member().gateway, Credentials(holder=Holder("reader"))
    gateway.submit(1, LEADER, get(), Millis(0), Millis(300), who)
    gateway.streams.open(2, RANGE_STREAM, StreamHead(deadline=Millis(300), credentials=who), Millis(0))
    gateway.streams.message(2, get(), Millis(0))
    assert [(call.due, call.can_be_refused) for call in gateway.calls.all_open()] == [(300, True)] * 2


def test_denied_puts_do_not_add_up_to_the_quota() -> None:
    gateway = make_core(quota_bytes=100_000)
    lead(gateway, 1)
    for call_id in range(10):
        gateway.submit(call_id, method("Put"), put(b"k", bytes(30_000)), Millis(0), None)
        tell(gateway, "applier", applied(turn(gateway)[0].batch_number, int(ErrorCode.PERMISSION_DENIED)))
    assert [code for _, code, _ in gateway.answers] == [ErrorCode.PERMISSION_DENIED] * 10


@pytest.mark.parametrize(("other_batches", "passes"), [(0, True), (WINDOW_BITS, False)])
def test_small_write_passes_a_slow_one_unless_that_would_then_count_as_a_duplicate(
    other_batches: int, passes: bool
) -> None:
    member, slow = Member(), Client("slow", 0, 500_000)
    for duration_ms in (2000, 50):
        member.call(slow)
        member.run(duration_ms)
    for _ in range(other_batches):
        member.gateway.batch_numbers.new_batch([], Millis(0))
    member.call(modest := Client("modest", 0, 10))
    member.run(50)
    assert [batch.is_slow for batch in member.gateway.writes.batcher.inflight.values()] == [True] + [False] * passes
    member.run(1000)
    assert modest.codes == {OK: 1}


def test_modest_call_of_over_a_turn_does_not_wait_for_a_round_of_far_costlier_ones() -> None:
    member, modest = Member(), Client("modest", 1, 20_000)
    floods = [Client(f"flood {number}", 4, 400_000) for number in range(5)]
    for client in (modest, *floods):  # so that the costs are known
        member.call(client)
        member.run(2000)
    member.run(10_000, *floods, modest)
    assert set(modest.codes) == {OK}
    assert max(modest.latencies_ms[OK]) < 500


def test_ordered_connection_has_one_batch_on_its_way_and_the_next_one_grows() -> None:
    member, client = Member(commit_ms=150), Client("pipeline", 200, 10)
    client.holder.has_one_queue = True
    for _ in range(300):
        member.run(2 * STEP_MS, client)
        assert len(member.answers) <= 1
    assert set(client.codes) == {OK}
    assert max(client.latencies_ms[OK][-100:]) < 500


@pytest.mark.parametrize(("range_end", "sent"), [(b"", 30), (b"z", 1)])
def test_first_deletion_of_a_range_is_tried_alone(range_end: bytes, sent: int) -> None:
    member, client = Member(commit_ms=100), Client("clean-up", 0, 0, call="DeleteRange")
    client.body = rpc.DeleteRangeRequest(key=b"10", range_end=range_end).SerializeToString()
    member.call(client, 30)
    member.run(20)
    assert member.applied == sent
    member.run(500)
    assert client.codes == {OK: 30}


RANGE = {"key": b"a", "range_end": b"b"}


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("DeleteRange", rpc.DeleteRangeRequest(**RANGE)),
        ("LeaseRevoke", rpc.LeaseRevokeRequest(ID=7)),
        ("Txn", rpc.TxnRequest(success=[{"request_delete_range": RANGE}])),
        ("Txn", rpc.TxnRequest(compare=[{"key": b"a"}], failure=[{"request_delete_range": RANGE}])),
    ],
)
def test_commands_over_many_keys_enter_the_log_one_by_one_also_after_cheap_ones(name: str, message: Message) -> None:
    member = Member()
    member.gateway.quota.headroom_bytes = headroom_for(10**6, 0)
    gateway, ids = member.gateway, itertools.count()
    rounds = [(b"0", 1, 1), (b"0", 30, 30), (b"2000", 30, 1)]
    if getattr(message, "compare", None):  # the first has shown that the branch is not taken
        rounds.append((b"", 0, 29))
    for reads, calls, sent in rounds:
        for _ in range(calls):
            gateway.submit(
                next(ids),
                method(name, "Lease" if "Lease" in name else "KV"),
                message.SerializeToString(),
                Millis(0),
                None,
            )
        for batch in turn(gateway) if calls else ():
            questions = decode_batch(batch.data).commands
            assert {each.kind for each in questions} == {ReadKind.EXTENT}
            tell(gateway, "applier", served(batch.batch_number, *[(0, reads)] * len(questions)))
        sizes = {batch.batch_number: len(decode_batch(batch.data).commands) for batch in turn(gateway)}
        assert sum(sizes.values()) == sent
        for number, size in sizes.items():
            tell(gateway, "applier", applied(number, *[0] * size))


def test_fleet_learns_from_the_first_deletion_that_is_tried() -> None:
    member, fleet = Member(commit_ms=100), [Client(f"10.0.0.{host}:1", 0, 0, call="DeleteRange") for host in range(200)]
    for client in fleet:
        client.body = rpc.DeleteRangeRequest(key=b"10", range_end=b"z").SerializeToString()
        member.call(client)
    member.run(1000)
    assert all(client.codes == {OK: 1} for client in fleet)


def test_modest_client_passes_a_batch_that_waits_for_its_connection() -> None:
    member, pipeline, modest = Member(commit_ms=150), Client("pipeline", 200, 10), Client("modest", 7, 10)
    pipeline.holder.has_one_queue = True
    member.run(5000, pipeline, modest)
    assert set(pipeline.codes) == set(modest.codes) == {OK}
    assert sorted(modest.latencies_ms[OK])[-5] <= 150 + BATCH_STALL_MS


def test_slow_write_of_an_ordered_connection_waits_at_the_leader_and_is_not_refused_there() -> None:
    member, client = Member(), Client("pipeline", 0, 500_000)
    client.holder.has_one_queue = True
    member.call(client)
    member.run(1000)
    member.call(client, 2)
    (batch,) = turn(member.gateway, member.now)
    assert batch.wait_ms
    tell(member.gateway, "raft", ProposalRefused(batch_number=batch.batch_number, code=REFUSED), member.now)
    member.run(2000)
    assert client.codes == {OK: 3}


def test_ordered_connection_that_waits_for_its_batch_leaves_the_others_their_rate() -> None:
    member, pipeline, busy = Member(commit_ms=60), Client("pipeline", 50, 10), Client("busy", 350, 2000)
    pipeline.holder.has_one_queue = True
    member.run(5000, pipeline, busy)
    assert set(pipeline.codes) == set(busy.codes) == {OK}
    assert max(busy.latencies_ms[OK][-500:] + pipeline.latencies_ms[OK][-50:]) < 250


@pytest.mark.parametrize("is_overtaken", [False, True])
def test_ordered_write_that_has_timed_out_cannot_follow_the_next_one(*, is_overtaken: bool) -> None:
    member, client, window = Member(), Client("pipeline", 0, 10, timeout_ms=300), BatchWindow()
    client.holder.has_one_queue = True
    member.call(client)
    (lost,) = turn(member.gateway)
    member.run(1000, Client("other", 10 * is_overtaken, 10))
    member.call(client)
    (following,) = turn(member.gateway, member.now + 100)
    assert lost.timeout_ms == 300
    assert [window.admit(1, each.batch_number) for each in (following, lost)] == [True, False]


def test_fence_outdates_no_batch_for_which_another_client_waits() -> None:
    member, pipeline, patient = Member(), Client("pipeline", 0, 10, timeout_ms=300), Client("patient", 0, 10)
    pipeline.holder.has_one_queue = True
    member.call(patient)
    (delayed,) = turn(member.gateway)
    member.call(pipeline)
    assert turn(member.gateway)
    member.run(1100)
    member.call(pipeline)
    assert not turn(member.gateway, member.now)
    tell(member.gateway, "applier", applied(delayed.batch_number, 0), member.now)
    assert turn(member.gateway, member.now)
