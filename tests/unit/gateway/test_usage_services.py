"""`top`, `du`, the slow log and the audit log of one gateway on a real store, in virtual time."""

import json
from random import Random
from typing import Any

import msgpack
import pytest
from core_parts import get, lead, make_core, method, put, served, tell

from actors.gateway.core.credentials import Credentials
from actors.gateway.core.meter import Activity
from actors.gateway.core.sharing import Holder
from actors.gateway.core.streams import Stream, StreamHead
from actors.gateway.services.kv.methods import RANGE_STREAM
from actors.gateway.services.table import METHODS, STREAM_METHODS_BY_NUMBER
from actors.gateway.services.usage import audit, top
from actors.gateway.services.usage.slow_log import LINES_PER_INTERVAL_MAX
from actors.gateway.services.usage.subject import keys_of
from actors.gateway.services.usage.viewer import Viewer
from actors.runtime.effects import Log, Send
from protocol.documents.cluster import MARK_SPARE, Spare
from protocol.documents.rpc import Document, Rpc, decode, encode
from protocol.documents.usage import (
    DISK_USAGE,
    OTHERS,
    TOP,
    TOP_ROWS_MAX,
    TOP_TABLES,
    DiskUsage,
    DiskUsageRequest,
    Top,
    TopRequest,
    key_bytes,
    key_text,
)
from protocol.errors import ErrorCode
from protocol.messages.gateway_applier import CallAnswered
from protocol.messages.gateway_raft import ProposeBatch, RequestReads
from protocol.messages.raft_applier import ServeReads
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import ClusterId, Index, MemberId, Millis, Revision
from storage.mvcc import sizes
from storage.mvcc.store import MvccStore
from testing.simulator.cluster.fake_backend import apply_batch, serve_reads
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.power_cut_disk import SimDisk


def client(host: str = "10.0.0.1", port: int = 1, user: str = "") -> Credentials:
    return Credentials(common_name=user, holder=Holder(host, peer=f"{host}:{port}"))


class Node:
    """A gateway whose batches a store answers at the end of each turn."""

    def __init__(self) -> None:
        self.core = make_core()
        lead(self.core, 1)
        self.rows_read = 0
        self.store = MvccStore(SimEngine(SimDisk(Random(1)), "store", self._on_read), ClusterId(1), MemberId(2))
        self.now = 10_000
        self.logs: list[Log] = []
        self._call_id = 0

    def _on_read(self, _key: bytes) -> None:
        self.rows_read += 1

    def submit(self, name: str, body: bytes, credentials: Credentials | None = None, service: str = "KV") -> int:
        self._call_id += 1
        self.core.submit(self._call_id, method(name, service), body, Millis(self.now), None, credentials or client())
        return self._call_id

    def batches(self) -> list[Any]:
        """End a turn; return its batches without answering them."""
        if self.core.deadline is not None and self.core.deadline <= self.now:
            self.core.wake(Millis(self.now))
        effects = self.core.end_turn(Millis(self.now))
        self.logs += [effect for effect in effects if isinstance(effect, Log)]
        assert not [log for log in self.logs if log.level == "error"]
        sent = [effect.message for effect in effects if isinstance(effect, Send)]
        return [message for message in sent if isinstance(message, ProposeBatch | RequestReads | ServeReads)]

    def turn(self, after_ms: int = 0) -> None:
        self.now += after_ms
        while batches := self.batches():
            for batch in batches:
                answer = (apply_batch if isinstance(batch, ProposeBatch) else serve_reads)(self.store, batch)
                tell(self.core, "applier", answer, self.now)

    def open[D: Document](self, call: Rpc[D], request: Document, credentials: Credentials | None = None) -> Stream:
        self._call_id += 1
        streams, now = self.core.streams, Millis(self.now)
        head = StreamHead(credentials=credentials or client("10.9.9.9"))
        streams.open(self._call_id, STREAM_METHODS_BY_NUMBER[call.number], head, now)
        stream = streams._streams[self._call_id]
        streams.message(self._call_id, encode(request), now)
        return stream

    def result[D: Document](self, stream: Stream, model: type[D]) -> D:
        """Let time pass until a stream ends; return its last document."""
        self.turn()
        while stream.outcome is None:
            self.turn(50)
        assert stream.outcome is ErrorCode.OK
        return decode(model, b"".join(stream.outbox[-1]))

    def du(self, prefix: bytes = b"", **options: Any) -> DiskUsage:
        return self.result(self.open(DISK_USAGE, DiskUsageRequest(prefix=key_text(prefix), **options)), DiskUsage)


def guarded_put(key: bytes, value: bytes, revision: int = 0) -> bytes:
    """Return the txn with which Kubernetes writes."""
    return rpc.TxnRequest(
        compare=[rpc.Compare(key=key, target=rpc.Compare.MOD, mod_revision=revision)],
        success=[rpc.RequestOp(request_put=rpc.PutRequest(key=key, value=value))],
    ).SerializeToString()


def rates(table: Any) -> dict[str, float]:
    return {load.name: load.requests_per_s for load in table}


# --- top -----------------------------------------------------------------------------------------


def test_top_counts_few_requests_exactly_and_only_while_somebody_looks() -> None:
    node = Node()
    node.submit("Put", put(b"before"))
    node.turn()
    stream = node.open(TOP, TopRequest(seconds=2))
    pod = guarded_put(b"/registry/pods/default/web", b"x" * 5000)
    for _ in range(4):
        node.submit("Txn", pod, client("10.0.0.1", 7, "apiserver"))
    for key in (b"user:17", b"user:18", b"app/config/color", b"flag", b"", b"\xff/\x1b"):
        node.submit("Range", get(key), client("10.0.0.2"))
    result = node.result(stream, Top)
    assert not result.is_sampled
    assert rates(result.users) == {"apiserver": 2, "": 3}
    assert rates(result.addresses) == {"10.0.0.1": 2, "10.0.0.2": 3}
    assert rates(result.methods) == {"KV.Txn": 2, "KV.Range": 3}
    single = dict.fromkeys(("app/config/", "flag", "", r"\xff/"), 0.5)
    assert rates(result.prefixes) == {"/registry/pods/": 2, "user:": 1} | single
    heaviest = result.connections[0]
    assert (heaviest.name, heaviest.in_bytes_per_s) == ("10.0.0.1:7", 2 * len(pod))
    assert result.total.errors_per_s == 0.5, "the empty key"
    assert node.core.meter.weight_to_skip is None


def test_top_with_prefix_counts_only_its_keys_by_their_next_segments() -> None:
    node = Node()
    stream = node.open(TOP, TopRequest(seconds=1, prefix="/registry/pods/"))
    for key in (b"/registry/pods/a/1", b"/registry/pods/a/2", b"/registry/pods/b/1", b"/registry/leases/a/1"):
        node.submit("Put", put(key))
    assert rates(node.result(stream, Top).prefixes) == {"/registry/pods/a/": 2, "/registry/pods/b/": 1}


@pytest.mark.slow
def test_top_of_flood_with_random_keys_and_addresses_takes_few_samples_and_finds_the_heavy(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    node, random, samples = Node(), Random(1), []
    monkeypatch.setattr(top, "keys_of", lambda activity, of=top.keys_of: samples.append(0) or of(activity))
    stream = node.open(TOP, TopRequest(seconds=2))
    for step in range(40):
        for number in range(400):
            node.submit("Range", get(b"/users/%d/x" % random.getrandbits(40)), client(f"10.1.{step}.{number}"))
            if number % 4 == 0:
                node.submit("Range", get(b"hot/key"), client("10.0.0.7"))
        node.submit("Range", get(random.randbytes(20_000).replace(b"/", b"")), client("10.0.0.8"))
        node.turn()
        node.now += 50
    result = node.result(stream, Top)
    assert result.is_sampled
    assert len(samples) < 2000, "of 20,040"
    assert result.total.requests_per_s == pytest.approx(10_020, rel=0.15)
    assert [load.name for load in result.addresses[:2]] == ["10.0.0.7", "10.0.0.8"]
    assert [load.name for load in result.prefixes[:2]] == ["/users/", "hot/"]
    assert result.prefixes[1].requests_per_s == pytest.approx(2000, rel=0.45), "three standard deviations"
    for name in TOP_TABLES:
        table = getattr(result, name)
        assert len(table) <= TOP_ROWS_MAX + 1
        assert sum(rates(table).values()) == pytest.approx(result.total.requests_per_s)
    assert len(stream.outbox[-1][0]) < 50_000


def test_client_with_many_top_calls_loses_one_to_another_client() -> None:
    node, greedy = Node(), client()
    streams = [node.open(TOP, TopRequest(), greedy) for _ in range(top.VIEWERS_MAX + 1)]
    assert streams[-1].outcome is ErrorCode.TOO_MANY_REQUESTS
    assert node.result(node.open(TOP, TopRequest(), client("10.0.0.2")), Top).seconds == 2


@pytest.mark.sources
def test_bug_in_an_observer_fails_no_request() -> None:
    node = Node()
    node.core.meter.weight_min = 0
    node.core.meter.observers.append(lambda _activity: 1 // 0)
    reported: list[str] = []
    node.core.errors.report = lambda _error, during: reported.append(during)
    node.submit("Put", put())
    node.turn()
    assert ([code for _, code, _ in node.core.answers], reported) == ([0], ["usage"])


# --- du ------------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(4))
def test_du_in_tiny_pages_agrees_with_the_quota_for_each_child(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Pages end within children and within the history of one key."""
    monkeypatch.setattr(sizes, "SLICE_ROWS", 4)
    node, random = Node(), Random(seed)
    children = [b"p/a", b"p/a/", b"p/a\0", b"p/a\0/", b"p//b/", b"p/\xff/", b"p/"]
    written = dict.fromkeys(children, 0)
    live: dict[bytes, dict[bytes, int]] = {child: {} for child in children}
    for _ in range(400):
        child = random.choice(children)
        key = child + (b"%d" % random.randrange(12) if child.endswith(b"/") and child != b"p/" else b"")
        before, is_put = node.store.size_in_use, random.random() < 0.8
        node.submit(*(("Put", put(key, bytes(random.randrange(300)))) if is_put else ("DeleteRange", get(key))))
        node.turn()
        written[child] += node.store.size_in_use - before
        live[child][key] = (node.store.size_in_use - before) * is_put
    for outside in (b"p", b"p0", b"p0"):
        node.submit("Put", put(outside))
    node.turn()
    usage = node.du(b"p/")
    expected = {
        child: (sum(map(bool, keys.values())), sum(keys.values()), written[child] - sum(keys.values()))
        for child, keys in live.items()
    }
    assert {key_bytes(row.name): (row.keys, row.live_bytes, row.history_bytes) for row in usage.children} == expected
    assert [key_bytes(row.name) for row in usage.children] == sorted(children, key=lambda child: -written[child])
    assert {key_bytes(row.name) for row in usage.children if row.is_prefix} == {
        b"p/a/",
        b"p/a\0/",
        b"p//b/",
        b"p/\xff/",
    }
    assert (usage.is_complete, usage.keys_expected) == (True, usage.total.keys)
    everything = node.du().total
    assert everything.live_bytes + everything.history_bytes == node.store.size_in_use
    node.submit("Compact", rpc.CompactionRequest(revision=node.store.revision).SerializeToString())
    node.turn()
    assert node.du().total == everything.model_copy(update={"history_bytes": 0})


def test_du_of_many_children_reads_small_pages_reports_progress_and_lists_the_largest() -> None:
    node = Node()
    for number in range(5000):
        node.submit("Put", put(b"n:%d:x" % number, bytes(900 if number == 2500 else 10)))
    node.submit("Put", put(b"n:" + b"long" * 1000))
    node.turn()
    stream = node.open(DISK_USAGE, DiskUsageRequest(prefix="n:", separator=":", limit=2))
    reports: list[DiskUsage] = []
    while stream.outcome is None:
        (batch,), node.rows_read = node.batches(), 0
        node.now += 300
        tell(node.core, "applier", serve_reads(node.store, batch), node.now)
        assert node.rows_read < 2100
        reports += [decode(DiskUsage, message) for (message,) in node.core.streams.take(stream)[0]]
    assert [report.total.keys for report in reports] == [0, 2000, 4000, 5001]
    last = reports[-1]
    assert [row.name for row in last.children] == ["n:" + "long" * 64, "n:2500:"]
    assert (last.other_children, last.others.keys, last.others.name) == (4999, 4999, OTHERS)


def test_du_whose_client_is_gone_asks_for_no_further_page() -> None:
    node = Node()
    stream = node.open(DISK_USAGE, DiskUsageRequest())
    (count,) = node.batches()
    node.core.streams.cancel(stream.call_id)
    tell(node.core, "applier", serve_reads(node.store, count), node.now)
    assert node.batches() == []


def test_du_of_long_prefix_lists_fewer_children() -> None:
    node, prefix = Node(), b"\x01" * 10_000
    for number in range(100):
        node.submit("Put", put(prefix + b"%d" % number))
        node.turn()
    usage = node.du(prefix, limit=1000)
    assert len(encode(usage)) < 2_000_000
    assert (usage.total.keys, len(usage.children) + usage.other_children) == (100, 100)


def reading(*keys: bytes) -> list[rpc.RequestOp]:
    return [rpc.RequestOp(request_range=rpc.RangeRequest(key=key)) for key in keys]


@pytest.mark.parametrize(
    ("txn", "is_seen"),
    [
        (
            rpc.TxnRequest(compare=[rpc.Compare(key=b"app/c")], success=reading(b"app/a"), failure=reading(b"app/b")),
            True,
        ),
        (rpc.TxnRequest(success=reading(b"app/a", b"secret")), False),
        (rpc.TxnRequest(success=reading(b"app/a"), failure=reading(b"a")), False),
        (rpc.TxnRequest(compare=[rpc.Compare(key=b"app/", range_end=b"\0")], success=reading(b"app/a")), False),
        (
            rpc.TxnRequest(success=[*reading(b"app/a"), rpc.RequestOp(request_txn={"success": reading(b"secret")})]),
            False,
        ),
        (rpc.TxnRequest(success=reading(*[b"app/a"] * 5000, b"secret")), False),
    ],
)
def test_txn_and_its_sizes_are_shown_to_others_only_if_they_may_read_all_its_keys(txn: Any, is_seen: bool) -> None:
    activity = Activity(Holder("host"), "owner", "etcdserverpb.KV", "Txn", "OK")
    activity.request = txn.SerializeToString()
    other, owner = (Viewer(msgpack.packb((user, [(b"app/", b"app0")]))) for user in ("other", "owner"))
    assert other.may_see("owner", keys_of(activity)) == is_seen
    assert owner.may_see("owner", keys_of(activity))


@pytest.mark.parametrize("key", [b"", b"a\\x41", b"\\", b"\x1b[2J\n", "ü\u200b".encode(), b"\xc3", bytes(range(256))])
def test_key_text_is_printable_and_reversible(key: bytes) -> None:
    assert key_text(key).isprintable()
    assert key_bytes(key_text(key)) == key


# --- the slow log --------------------------------------------------------------------------------


def test_slow_log_tells_where_the_time_went() -> None:
    node = Node()
    node.submit("Range", rpc.RangeRequest(key=b"a/", range_end=b"a0").SerializeToString(), client(user="alice"))
    node.now += 20
    (batch,) = node.batches()
    pending = served(batch.batch_number, (ErrorCode.PENDING, b"")).model_copy(update={"took_us": 5000})
    tell(node.core, "applier", pending, node.now + 45)
    ticket, at = (node.core.identity.incarnation, batch.batch_number, 0), {"applied": Index(9), "revision": Revision(9)}
    tell(node.core, "applier", CallAnswered(ticket=ticket, code=0, body=b"secret", spool=None, **at), node.now + 145)
    node.turn(2000)
    assert [(log.event, log.fields) for log in node.logs] == [
        ("slow_request", {
            "reason": "slow", "user": "alice", "address": "10.0.0.1:1", "method": "KV.Range", "key": "a/",
            "range_end": "a0", "request_bytes": 8, "response_bytes": 6, "result": "OK", "total_ms": 165,
            "gateway_ms": 20, "raft_ms": 40, "store_ms": 105, "similar": 0,
        })
    ]  # fmt: skip


def test_slow_log_of_many_victims_is_bounded_and_has_the_heaviest_request_without_its_value() -> None:
    node = Node()
    for number in range(500):
        node.submit("Put", put(), client(f"10.0.1.{number % 50}"))
    for size in (1_100_000, 1_300_000, 1_200_000):
        node.submit("Put", put(b"big", b"secret".ljust(size)), client("10.0.0.7"))
    node.turn(400)
    node.turn(1000)
    assert len(node.logs) == LINES_PER_INTERVAL_MAX
    (big,) = [log.fields for log in node.logs if log.fields["key"] == "big"]
    assert (big["request_bytes"], big["similar"]) == (1_300_009, 2)
    assert "secret" not in repr(node.logs)
    assert node.core.metrics.counters["actd_slow_requests_total"] == 503


@pytest.mark.parametrize("level", ["warning", "info"])
def test_request_that_has_waited_for_a_leader_is_no_warning(level: str) -> None:
    node = Node()
    node.submit("Put", put())
    if level == "info":
        node.core.leader_since = Millis(node.now + 300)
    node.turn(400)
    node.turn(1000)
    assert [(log.event, log.level) for log in node.logs] == [("slow_request", level)]


def test_slow_log_has_write_that_its_client_gave_up_but_no_wait_for_a_lock() -> None:
    node = Node()
    write = node.submit("Put", put())
    node.core.submit(99, METHODS[b"/v3lockpb.Lock/Lock"], b"\n\x01l", Millis(node.now), None, client())
    node.batches()
    node.now += 500
    node.batches()
    node.core.cancel(write)
    node.core.cancel(99)
    node.turn(1000)
    assert [(log.fields["method"], log.fields["result"], log.fields["raft_ms"]) for log in node.logs] == [
        ("KV.Put", "CANCELED", 500)
    ]


@pytest.mark.parametrize("result", ["OK", "CANCELED"])
def test_slow_log_has_range_stream_whose_pages_are_large_only_together(result: str) -> None:
    node = Node()
    for number in range(4):
        node.submit("Put", put(b"a/%d" % number, bytes(600_000)))
        node.turn()
    streams, now = node.core.streams, Millis(node.now)
    streams.open(99, RANGE_STREAM, StreamHead(credentials=client()), now)
    streams.message(99, rpc.RangeRequest(key=b"a/", range_end=b"a0").SerializeToString(), now)
    pages = 4 if result == "OK" else 2
    for _ in range(pages):
        node.turn()
        streams.take(streams.dirty.pop())
        streams.held(99, 0, now)
    streams.cancel(99)
    node.turn()
    node.turn(1000)
    assert [(log.fields["method"], log.fields["key"], log.fields["result"]) for log in node.logs] == [
        ("KV.RangeStream", "a/", result)
    ]
    assert node.logs[0].fields["response_bytes"] == pytest.approx(pages * 600_000, rel=0.01)


# --- the audit log -------------------------------------------------------------------------------


def audited(node: Node) -> list[dict[str, Any]]:
    lines: list[dict[str, Any]] = []
    audit.register(node.core, lambda line: lines.append(json.loads(line)))
    return lines


def test_audit_has_writes_and_refusals_with_their_results_but_no_reads_or_values() -> None:
    node = Node()
    lines = audited(node)
    for name, body in (
        ("Txn", guarded_put(b"a", b"secret")),
        ("Txn", guarded_put(b"a", b"secret")),
        ("Txn", rpc.TxnRequest(compare=[rpc.Compare(key=b"a", value=b"secret")]).SerializeToString()),
        ("Range", get(b"a")),
        ("Range", rpc.RangeRequest(key=b"a", revision=9).SerializeToString()),
        ("Put", b"\xff"),
    ):
        node.submit(name, body)
        node.turn()
    gone = node.submit("DeleteRange", get(b"a"))
    node.batches()
    node.core.cancel(gone)
    txn = {"compare": [{"target": "MOD", "key": "a", "mod_revision": 0}], "success": [{"request_put": {"key": "a"}}]}
    assert [{name: line[name] for name in list(line)[4:]} for line in lines] == [
        {"method": "KV.Txn", "request": txn, "result": "OK", "revision": 2, "succeeded": True},
        {"method": "KV.Txn", "request": txn, "result": "OK", "revision": 2, "succeeded": False},
        {"method": "KV.Range", "request": {"key": "a", "revision": 9}, "result": "FUTURE_REVISION"},
        {"method": "KV.Put", "request": {}, "result": "MALFORMED"},
        {"method": "KV.DeleteRange", "request": {"key": "a"}, "result": "CANCELED", "outcome_unknown": True},
    ]


def test_flood_of_refusals_is_counted_and_displaces_no_write() -> None:
    node = Node()
    lines = audited(node)
    for _ in range(audit.REFUSALS_AT_ONCE + 7):
        node.submit("Put", b"\xff")
    node.submit("Put", put(b"a"))
    node.turn()
    assert (len(lines), lines[-1]["result"], lines[-1]["omitted_refusals"]) == (audit.REFUSALS_AT_ONCE + 1, "OK", 7)


def test_audit_line_of_huge_request_is_bounded() -> None:
    node = Node()
    lines = audited(node)
    operation = rpc.RequestOp(request_put=rpc.PutRequest(key=b"k"))
    node.submit("Txn", rpc.TxnRequest(success=[operation] * 100_000).SerializeToString())
    node.submit("Put", put(bytes(1_000_000)))
    for _ in range(5):
        node.turn(1)
    assert sorted(line["result"] for line in lines) == ["REQUEST_TOO_LARGE", "TOO_MANY_OPERATIONS"]
    assert all(len(json.dumps(line)) < 30_000 and "..." in json.dumps(line) for line in lines)


@pytest.mark.parametrize(
    ("operations", "result", "bytes_max"), [(128, "OK", 700_000), (1000, "TOO_MANY_OPERATIONS", 16_000)]
)
def test_audit_line_of_long_binary_keys_cannot_displace_many_others(
    operations: int, result: str, bytes_max: int
) -> None:
    node = Node()
    lines = audited(node)
    keys = [b"%d" % number + bytes(1024) for number in range(operations)]
    deletes = [rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=key, range_end=key[:400])) for key in keys]
    node.submit("Txn", rpc.TxnRequest(success=deletes, failure=deletes[:50]).SerializeToString())
    for _ in range(20):
        node.turn(1)
    assert (lines[0]["result"], len(json.dumps(lines[0])) < bytes_max) == (result, True)


def test_audit_has_the_request_of_an_rpc_that_only_actd_has() -> None:
    node = Node()
    lines = audited(node)
    node.open(MARK_SPARE, Spare(member=0, is_spare=True))
    node.turn()
    assert [lines[-1][name] for name in ("method", "request", "result")] == [
        "Cluster.MarkSpare", {"member": 0, "is_spare": True}, "MEMBER_NOT_FOUND"
    ]  # fmt: skip
