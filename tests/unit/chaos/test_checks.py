"""The checks of chaos runs accept a correct history and reject one with the fault that they look for."""

from collections.abc import Callable

import pytest
from google.protobuf.message import Message
from histories import MadeUpHistory, listing, pair, put_answer, txn_answer

from protocol.protobuf import mvcc_pb2 as mvcc
from protocol.protobuf import rpc_pb2 as rpc
from testing.chaos.clients.requests import delete, get, if_revision, if_value, put, scan, txn
from testing.chaos.verdict.linearizability_checks import linearizability
from testing.chaos.verdict.revision_checks import RevisionChecker
from testing.chaos.workloads.leases import record_clock_jump
from testing.chaos.workloads.table import WORKLOADS


def faults(workload: str, made: MadeUpHistory) -> str:
    return "\n".join(WORKLOADS[workload]().check(made.records))


def revision_faults(made: MadeUpHistory) -> str:
    return "\n".join(RevisionChecker(made.records).check())


# --- revisions -------------------------------------------------------------------------------------


def test_correct_revisions_pass() -> None:
    """The history has puts, a delete, current and historical reads, and an unknown write that a read returns."""
    made = MadeUpHistory("x")
    made.call(put("a", "1"), put_answer(2))
    made.call(get("a"), listing(2, pair("a", "1", 2)))
    made.call(put("b", "2"), None, "unknown")
    made.call(scan("b"), listing(3, pair("b", "2", 3)))
    made.call(delete("a"), rpc.DeleteRangeResponse(header={"revision": 4}, deleted=1))
    made.call(get("a"), listing(4))
    made.call(scan("a", revision=2), listing(4, pair("a", "1", 2)))
    assert revision_faults(made) == ""


def test_two_writes_at_one_revision_are_a_fault() -> None:
    made = MadeUpHistory("x")
    made.call(put("a", "1"), put_answer(2))
    made.call(put("b", "1"), put_answer(2))
    assert "two writes at revision 2" in revision_faults(made)


def test_read_with_lower_revision_than_earlier_response_is_a_fault() -> None:
    made = MadeUpHistory("x")
    made.call(put("a", "1"), put_answer(5))
    made.call(get("b"), listing(4))
    assert "revision 4 after 5" in revision_faults(made)


def test_serializable_read_may_be_stale_but_not_wrong() -> None:
    """It may return an older revision, but the pairs must be those of this revision."""
    made = MadeUpHistory("x")
    made.call(put("a", "1"), put_answer(5))
    old = get("a")
    old.serializable = True
    made.call(old, listing(4))
    assert revision_faults(made) == ""
    made.call(old, listing(5))
    assert "is missing" in revision_faults(made)


def test_lower_revision_from_same_member_is_a_fault() -> None:
    """A member never returns a lower revision than before; another member may be behind."""
    made = MadeUpHistory("x")
    old = get("b")
    old.serializable = True
    for revision, member in ((5, 1), (4, 2), (5, 2)):
        made.call(old, rpc.RangeResponse(header={"revision": revision, "member_id": member}))
    assert revision_faults(made) == ""
    made.call(old, rpc.RangeResponse(header={"revision": 4, "member_id": 1}))
    assert "a member went back from 5 to 4" in revision_faults(made)


def test_read_without_acknowledged_write_is_a_fault() -> None:
    made = MadeUpHistory("x")
    made.call(put("a", "1"), put_answer(2))
    made.call(put("a", "2"), put_answer(3))
    made.call(get("a"), listing(3, pair("a", "1", 2)))
    assert "of revision 2, although" in revision_faults(made)


def test_two_values_at_one_revision_are_a_fault() -> None:
    made = MadeUpHistory("x")
    made.call(get("a"), listing(3, pair("a", "1", 2)))
    made.call(get("a"), listing(3, pair("a", "2", 2)))
    assert "another pair at the same revision" in revision_faults(made)


def test_pair_newer_than_its_listing_is_a_fault() -> None:
    made = MadeUpHistory("x")
    made.call(get("a"), listing(3, pair("a", "1", 4)))
    assert "of revision 4 in a listing of revision 3" in revision_faults(made)


def test_read_of_value_that_was_not_written_is_a_fault() -> None:
    made = MadeUpHistory("x")
    made.call(put("a", "1"), put_answer(2))
    made.call(get("a"), listing(2, pair("a", "other", 2)))
    assert "was acknowledged, but read was" in revision_faults(made)


def test_search_finds_swap_that_compared_with_a_replaced_value() -> None:
    """The checks of revisions cannot find this fault."""
    made = MadeUpHistory("x")
    made.call(put("a", "1"), put_answer(2))
    made.call(txn([if_value("a", "1")], [put("a", "2")]), txn_answer(3, put_answer(3)))
    assert linearizability(made.history).passed
    made.call(txn([if_value("a", "1")], [put("a", "3")]), txn_answer(4, put_answer(4)))
    assert revision_faults(made) == ""
    check_result = linearizability(made.history)
    assert not check_result.passed
    assert check_result.contradiction is not None
    assert len(check_result.contradiction.numbers) <= 3, "the contradiction is reduced to the shortest one"
    assert "not linearizable" in check_result.text()


# --- workloads -------------------------------------------------------------------------------------


def swap(old: str, new: str) -> rpc.TxnRequest:
    return txn([if_value("register/0", old)], [put("register/0", new)], [get("register/0")])


def register(*, between: bool) -> MadeUpHistory:
    """Return a history with a swap, with or without another write between it and the write it compared with."""
    made = MadeUpHistory("register")
    made.call(put("register/0", "a"), put_answer(2))
    if between:
        made.call(put("register/0", "b"), put_answer(3))
    made.call(swap("a", "c"), txn_answer(4, put_answer(4)), old="a")
    return made


def appended(*states: str) -> MadeUpHistory:
    """Return reads of a list in these states, at successive revisions."""
    made = MadeUpHistory("append")
    for revision, state in enumerate(states, 2):
        made.call(get("append/0"), listing(revision, pair("append/0", state, revision)))
    return made


def added(*listed: str) -> MadeUpHistory:
    """Return a history where x is added, y is refused and z is unknown, followed by a listing."""
    made = MadeUpHistory("set")
    for revision, (element, outcome) in enumerate((("x", "ok"), ("y", "failed"), ("z", "unknown")), 2):
        answer = put_answer(revision) if outcome == "ok" else None
        made.call(put(f"set/0/{element}", element), answer, outcome, set="set/0/", element=element)  # type: ignore[arg-type]
    pairs = [pair(f"set/0/{element}", element, 2) for element in listed]
    made.call(scan("set/0/"), listing(4, *pairs), set="set/0/")
    return made


def ring(*following: int) -> MadeUpHistory:
    """Return a read of a ring with these successors."""
    made = MadeUpHistory("ring")
    pairs = [pair(f"ring/{at}", str(to), 2) for at, to in enumerate(following)]
    made.call(scan("ring/"), listing(2, *pairs))
    return made


def bank(*balances: int) -> MadeUpHistory:
    """Return a read of accounts with these balances."""
    made = MadeUpHistory("bank")
    made.call(scan("bank/"), listing(2, *(pair(f"bank/{at}", str(held), 2) for at, held in enumerate(balances))))
    return made


def pages(second: str, count: int = 2) -> MadeUpHistory:
    """Return a listing in two pages, followed by the whole listing."""
    made = MadeUpHistory("pages")
    first = pair("pages/1", "v", 2)
    made.call(scan("pages/", limit=1), listing(5, first, more=True, count=2), listing="l")
    made.call(scan("pages/", revision=5, limit=1), listing(5, pair(second, "v", 3), count=1), listing="l")
    whole = listing(5, first, pair("pages/2", "v", 3), count=count)
    made.call(scan("pages/", revision=5), whole, listing="l", whole=True)
    return made


def objects(*expected: int, delete_second: bool = False) -> MadeUpHistory:
    """Return changes of one object at revisions 2, 3, …, each with the revision that it expected."""
    made = MadeUpHistory("objects")
    key = "registry/pods/default/0"
    for revision, before in enumerate(expected, 2):
        deletes = delete_second and revision == 3
        change = delete(key) if deletes else put(key, str(revision))
        done = rpc.DeleteRangeResponse(header={"revision": revision}, deleted=1) if deletes else put_answer(revision)
        request = txn([if_revision(key, before)], [change], [get(key)])
        made.call(request, txn_answer(revision, done), key=key, expected=before)
    return made


GOOD: dict[str, Callable[[], MadeUpHistory]] = {
    "register": lambda: register(between=False),
    "append": lambda: appended("a", "a b", "a b c"),
    "set": lambda: added("x", "z"),
    "ring": lambda: ring(1, 2, 3, 4, 5, 6, 7, 0),
    "bank": lambda: bank(100, 100, 100, 100, 100, 100),
    "pages": lambda: pages("pages/2"),
    "objects": lambda: objects(0, 2, 0, delete_second=True),
    "watch": lambda: watched(RESPONSES, RESPONSES[:1], ()),
    "leases": lambda: held(kept_at_s=4, read_at_s=8),
    "v2": lambda: watched(RESPONSES, RESPONSES[:1], ()),
}
BAD: list[tuple[str, Callable[[], MadeUpHistory], str]] = [
    ("register", lambda: register(between=True), "swapped a value that was already replaced"),
    ("append", lambda: appended("a", "b a"), "was ['a'] before"),
    ("append", lambda: appended("a b", "a"), "was ['a', 'b'] before"),
    ("append", lambda: appended("a", "a a"), "twice"),
    ("set", lambda: added("z"), "lacks [b'x']"),
    ("set", lambda: added("x", "y"), "has [b'y']"),
    ("set", lambda: added("x", "never"), "has [b'never']"),
    ("ring", lambda: ring(1, 0, 3, 4, 5, 6, 7, 2), "leads back to 0"),
    ("ring", lambda: ring(1, 2, 3), "3 members instead of 8"),
    ("bank", lambda: bank(100, 100, 100, 100, 100, 99), "add up to 599"),
    ("bank", lambda: bank(-1, 201, 100, 100, 100, 100), "-1"),
    ("pages", lambda: pages("pages/3"), "one request"),
    ("pages", lambda: pages("pages/2", count=3), "but the count is 3"),
    ("objects", lambda: objects(0, 2, 2), "overwritten unnoticed"),
    ("objects", lambda: objects(0, 0), "overwritten unnoticed"),
    ("leases", lambda: held(read_at_s=4, gone=True), "at least 9"),
    ("leases", lambda: held(kept_at_s=4, read_at_s=8, gone=True), "at least 9"),
    ("leases", lambda: held(kept_at_s=4, kept_ttl_s=0), "at least 9"),
    ("leases", lambda: held(read_at_s=6, gone=True, kept_at_s=7), "existed again"),
    ("leases", lambda: held(read_at_s=3, gone=True, jumped_at_s=2, by_ms=1000), "at least 9"),
    ("leases", lambda: held(kept_at_s=3, read_at_s=5, gone=True, jumped_at_s=2, by_ms=60_000), "at least 29"),
    ("leases", lambda: held(read_at_s=4, gone=True, jumped_at_s=6, by_ms=60_000), "at least 9"),
    ("leases", lambda: held(left=1), "1 leases still existed"),
    ("leases", lambda: held(outlived=True), "outlived their leases"),
    ("v2", lambda: watched(RESPONSES[1:]), "missed"),
]


@pytest.mark.parametrize("workload", sorted(WORKLOADS))
def test_correct_history_passes(workload: str) -> None:
    assert faults(workload, GOOD[workload]()) == ""


def test_leases_may_end_earlier_by_the_jump_of_the_leaders_clock() -> None:
    """Only jumps during the lease's time count."""
    assert faults("leases", held(read_at_s=3, gone=True, jumped_at_s=2, by_ms=2000)) == ""
    assert faults("leases", held(kept_at_s=1, read_at_s=3, gone=True, jumped_at_s=2, by_ms=60_000)) == ""


@pytest.mark.parametrize(("workload", "make", "expected_fault"), BAD)
def test_faulty_history_is_reported(workload: str, make: Callable[[], MadeUpHistory], expected_fault: str) -> None:
    assert expected_fault in faults(workload, make())


def test_list_with_element_of_failed_write_is_a_fault() -> None:
    made = appended("a b")
    made.call(put("append/0", "a b"), None, "failed", element="b")
    assert "has elements of failed writes" in faults("append", made)


def test_register_with_value_that_nobody_wrote_is_a_fault() -> None:
    made = MadeUpHistory("register")
    made.call(get("register/0"), listing(2, pair("register/0", "ghost", 2)))
    assert "which no client wrote" in faults("register", made)


def test_final_read_without_last_element_is_a_fault() -> None:
    made = appended("a", "a b")
    made.call(get("append/0"), listing(9, pair("append/0", "a", 2)), final=True)
    assert "ends at revision 2" in faults("append", made)


# --- watchers --------------------------------------------------------------------------------------


def event(key: str, value: str | None, revision: int, previous: mvcc.KeyValue | None = None) -> mvcc.Event:
    """Return a put of a key that was written at most once before, or its deletion."""
    if value is None:
        return mvcc.Event(
            type=mvcc.Event.DELETE, kv=mvcc.KeyValue(key=key.encode(), mod_revision=revision), prev_kv=previous
        )
    put_event = mvcc.Event(kv=pair(key, value, revision), prev_kv=previous)
    if previous is not None:
        put_event.kv.create_revision = previous.create_revision
    return put_event


def watch_response(*events: mvcc.Event, revision: int = 9) -> rpc.WatchResponse:
    return rpc.WatchResponse(header=rpc.ResponseHeader(revision=revision), events=events)


A2, B3, A4 = pair("watch/a", "1", 2), pair("watch/b", "1", 3), pair("watch/a", "2", 4)
PUT_A2, PUT_B3 = event("watch/a", "1", 2), event("watch/b", "1", 3)
PUT_A4, DELETE_B4 = event("watch/a", "2", 4, A2), event("watch/b", None, 4, B3)
RESPONSES = (watch_response(PUT_A2), watch_response(PUT_B3), watch_response(PUT_A4, DELETE_B4))


def watched(*listeners: tuple[rpc.WatchResponse, ...], behind: tuple[str, ...] = ()) -> MadeUpHistory:
    """Return two puts, a txn of unknown outcome, and the responses of watchers that begin at revision 2."""
    made = MadeUpHistory("watch")
    made.call(put("watch/a", "1"), put_answer(2))
    made.call(put("watch/b", "1"), put_answer(3))
    made.call(txn([], [put("watch/a", "2"), delete("watch/b")]), None, "unknown")
    for number, responses in enumerate(listeners):
        request = rpc.WatchCreateRequest(key=b"watch/", range_end=b"watch0", start_revision=2, prev_kv=True)
        note = {"listener": f"w{number}", "whole": True, "responses": [rpc.WatchResponse(created=True), *responses]}
        made.call(request, rpc.WatchResponse(), "ok", **note)
    made.call(put("watch/end", "x"), put_answer(5), final=True, behind=list(behind))
    return made


@pytest.mark.parametrize(
    ("fault", "responses"),
    [
        ("missed [(2, b'watch/a')]", RESPONSES[1:]),
        ("missed [(3, b'watch/b')]", (RESPONSES[0], RESPONSES[2])),
        ("missed [(4, b'watch/b')]", (*RESPONSES[:2], watch_response(PUT_A4))),
        ("twice", (RESPONSES[0], *RESPONSES)),
        ("after revision 3", (RESPONSES[1], RESPONSES[0])),
        ("in two responses", (*RESPONSES[:2], watch_response(PUT_A4), watch_response(DELETE_B4))),
        ("after progress to 3", (RESPONSES[0], watch_response(revision=3), *RESPONSES[1:])),
        ("which no client wrote", (watch_response(event("watch/a", "9", 6)),)),
        ("events match the store", (watch_response(event("watch/a", "9", 2)),)),
        ("prev_kv", (*RESPONSES[:2], watch_response(event("watch/a", "2", 4), DELETE_B4))),
        ("prev_kv", (*RESPONSES[:2], watch_response(event("watch/a", "2", 4, B3), DELETE_B4))),
    ],
)
def test_watcher_with_wrong_events_is_a_fault(fault: str, responses: tuple[rpc.WatchResponse, ...]) -> None:
    assert fault in faults("watch", watched(RESPONSES, responses))


def test_event_that_differs_from_the_acknowledged_write_is_a_fault() -> None:
    assert "acknowledged was b'1'" in faults("watch", watched((watch_response(event("watch/a", "9", 2)),)))


def test_watcher_that_misses_the_last_write_is_a_fault() -> None:
    assert "had not received" in faults("watch", watched(RESPONSES, behind=("w0",)))


# --- leases ----------------------------------------------------------------------------------------


def held(
    *,
    kept_at_s: int = 0,
    kept_ttl_s: int = 5,
    read_at_s: int = 0,
    gone: bool = False,
    left: int = 0,
    outlived: bool = False,
    jumped_at_s: int = 0,
    by_ms: int = 0,
) -> MadeUpHistory:
    """Return the history of a 5 s lease with one key, with at most one keep-alive and one read of the key."""
    made = MadeUpHistory("leases")
    key = pair("leases/a", "held", 2)

    def call(at_s: int, request: Message, response: Message) -> None:
        record = made.call(request, response, "ok", lease=1)
        record.invoked_us, record.returned_us = at_s * 1_000_000, at_s * 1_000_000 + 1000

    call(0, rpc.LeaseGrantRequest(ID=1, TTL=5), rpc.LeaseGrantResponse(ID=1, TTL=5))
    call(0, rpc.PutRequest(key=key.key, value=key.value, lease=1), put_answer(2))
    keep = (rpc.LeaseKeepAliveRequest(ID=1), rpc.LeaseKeepAliveResponse(ID=1, TTL=kept_ttl_s))
    if kept_at_s and kept_at_s < (read_at_s or 99):
        call(kept_at_s, *keep)
    if read_at_s:
        call(read_at_s, get("leases/a"), listing(3) if gone else listing(2, key))
    if read_at_s and kept_at_s > read_at_s:
        call(kept_at_s, *keep)
    record_clock_jump(made.history, by_ms, 0)
    for record in made.history.records[-1:] if by_ms else ():
        record.invoked_us, record.returned_us = jumped_at_s * 1_000_000, jumped_at_s * 1_000_000 + 1000
    made.call(scan("leases/"), listing(3, key) if outlived else listing(3), "ok", final=True, left=left)
    return made
