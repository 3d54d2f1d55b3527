"""The v2 API on the keys of v3: what each API sees of the other's changes."""

import json
from random import Random
from typing import Any

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from test_etcd_file import restored, saved

from protocol.commands import CommandKind, Origin, ReadKind, encode_batch
from protocol.entries import EntryKind, GrantedLease
from protocol.errors import ClientError, ErrorCode
from protocol.protobuf.rpc_pb2 import (
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    PutRequest,
    RequestOp,
    TxnRequest,
)
from protocol.types import Incarnation, Index, LeaseId, MemberId
from protocol.v2 import (
    PATH_PARTS_MAX,
    V2_FORMAT_VERSION,
    V2Action,
    V2Command,
    V2Read,
    decode_v2_command,
    encode_v2_read,
    is_v2_path,
    parent_of,
)
from storage.engine.engine import Engine
from storage.mvcc.reads import ReadJob, advance_read, begin_read
from storage.mvcc.records import KV, LOG, LOG_END, log_key
from storage.mvcc.status import StatusFields
from storage.mvcc.writer import LOG_KEY_BYTES
from storage.v2 import reads
from storage.v2.apply import unpack_v2_response
from storage.v2.history import concerns, read_events
from storage.v2.json import event_json
from storage.v2.nodes import find_node
from storage.v2.records import (
    DIRECTORY,
    EVENT,
    EVENT_END,
    EXPIRY,
    EXPIRY_END,
    INDEXES_PER_REVISION,
    LEASE_EXPIRY,
    directory_key,
    event_key,
    expiry_key,
    parse_event_key,
    unpack_directory,
    unpack_event,
)
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.power_cut_disk import SimDisk
from testing.simulator.storage.store_driver import MEMBER, StoreDriver

NOW_NS = 1_800_000_000_000_000_000
SECOND_NS = 1_000_000_000
RUNS_ON_FEW_KEYS = 150
SET, CREATE, UPDATE, DELETE = V2Action.SET, V2Action.CREATE, V2Action.UPDATE, V2Action.DELETE


class V2Driver(StoreDriver):
    """A store with short calls of the v2 API, which return JSON."""

    def __init__(self, **limits: int) -> None:
        disk = SimDisk(Random(1))
        super().__init__(lambda: SimEngine(disk, "store"), **limits)

    def change(self, action: V2Action, path: str, value: str = "", **fields: Any) -> Any:
        return json.loads(self.v2(V2Command(action, path.encode(), value.encode(), now_ns=NOW_NS, **fields)).text)

    def get(self, path: str, *, recursive: bool = False) -> Any:
        return json.loads(self.v2_read(V2Read(path.encode(), recursive, NOW_NS)).text)

    def listed(self, path: str, *, recursive: bool = False) -> dict[str, str | None]:
        """Return the paths below a directory with their values; None for a directory."""
        found: dict[str, str | None] = {}
        nodes = list(self.get(path, recursive=recursive)["node"].get("nodes", ()))
        while nodes:
            node = nodes.pop()
            found[node["key"]] = node.get("value")
            nodes += node.get("nodes", ())
        return found

    def events(self, path: str = "/", first_index: int = 0) -> list[Any]:
        store = self.store
        changes = read_events(store.engine, *divmod(first_index, INDEXES_PER_REVISION), store.revision)
        found = [event for _, _, event in changes if event and concerns(event, path.encode(), recursive=True)]
        return [json.loads(event_json(event)) for event in found]


@pytest.fixture
def driver() -> V2Driver:
    return V2Driver()


def test_each_api_reads_what_the_other_writes(driver: V2Driver) -> None:
    driver.put(b"/a/b", b"1")
    node = driver.get("/a/b")["node"]
    assert node == {"key": "/a/b", "value": "1", "modifiedIndex": 2000, "createdIndex": 2000}
    driver.change(SET, "/a/c", "2")
    pair = driver.range(b"/a/c").response.kvs[0]
    assert (pair.value, pair.mod_revision, pair.lease) == (b"2", 3, 0)
    driver.change(DELETE, "/a/b")
    assert not driver.range(b"/a/b").response.kvs


def test_changes_of_one_txn_have_their_own_indexes(driver: V2Driver) -> None:
    """A client that waits for one event after the other gets all of them."""
    puts = [RequestOp(request_put=PutRequest(key=key, value=b"1")) for key in (b"/a", b"/b", b"/c")]
    driver.one(TxnRequest(success=puts))
    assert [event["node"]["modifiedIndex"] for event in driver.events()] == [2000, 2001, 2002]
    assert [event["node"]["key"] for event in driver.events(first_index=2001)] == ["/b", "/c"]
    assert driver.v2_read(V2Read(b"/a", recursive=False, now_ns=0)).etcd_index == 2002


def test_put_by_v3_ends_time_to_live_and_created_index(driver: V2Driver) -> None:
    """It is a new `set` for v2. The expiry of the old value removes nothing."""
    driver.change(CREATE, "/a", "1", expires_ns=NOW_NS + SECOND_NS)
    driver.change(UPDATE, "/a", "2", expires_ns=NOW_NS + SECOND_NS)
    assert driver.get("/a")["node"]["createdIndex"] == 2000
    driver.put(b"/a", b"3")
    assert driver.get("/a")["node"] == {"key": "/a", "value": "3", "modifiedIndex": 4000, "createdIndex": 4000}
    expire(driver, NOW_NS + 2 * SECOND_NS)
    assert driver.get("/a")["node"]["value"] == "3"


def expire(driver: V2Driver, now_ns: int) -> None:
    """Apply the leader's command that removes expired nodes."""
    driver.apply_v2(V2Command(V2Action.EXPIRE, now_ns=now_ns))


def test_expired_directory_takes_keys_of_v3_along(driver: V2Driver) -> None:
    """It is one event for v2, and one for each key for v3."""
    driver.change(SET, "/d", directory=True, expires_ns=NOW_NS + SECOND_NS)
    driver.put(b"/d/x/y")
    driver.put(b"/d/z")
    driver.put(b"/d-")
    expire(driver, NOW_NS + SECOND_NS - 1)
    assert driver.store.revision == 5
    expire(driver, NOW_NS + SECOND_NS)
    assert driver.store.revision == 6
    assert [pair.key for pair in driver.range(b"/", b"0").response.kvs] == [b"/d-"]
    event = driver.events(first_index=6000)
    assert [(each["action"], each["node"]["key"]) for each in event] == [("expire", "/d")]


def test_end_of_a_lease_is_an_expiry_unless_a_client_revokes_it(driver: V2Driver) -> None:
    """Each key has its own event. Compaction deletes the row that says so."""
    for lease in (1, 2):
        driver.one(LeaseGrantRequest(ID=lease, TTL=10))
        driver.put(b"/%d/a" % lease, lease=lease)
        driver.put(b"/%d/b" % lease, lease=lease)
    driver.upkeep([GrantedLease(LeaseId(1), Index(1))])
    driver.one(LeaseRevokeRequest(ID=2))
    found = [(each["action"], each["node"]["key"], each["node"]["modifiedIndex"]) for each in driver.events()[4:]]
    assert found == [
        ("expire", "/1/a", 6000),
        ("expire", "/1/b", 6001),
        ("delete", "/2/a", 7000),
        ("delete", "/2/b", 7001),
    ]
    driver.compact(7)
    driver.finish_compaction()
    assert not [*driver.store.engine.scan_keys(LEASE_EXPIRY, b"y")]


def test_directories_of_v3_keys_stay_after_a_write_by_v2(driver: V2Driver) -> None:
    """Without one they exist as long as their keys."""
    driver.put(b"/a/b/c")
    driver.delete(b"/a/b/c")
    assert driver.get("/a")["errorCode"] == 100
    driver.put(b"/a/b/c")
    driver.change(DELETE, "/a/b/c")
    assert driver.listed("/a", recursive=True) == {"/a/b": None}


def test_key_above_other_keys_is_a_file(driver: V2Driver) -> None:
    """The lower key has only its own path."""
    driver.put(b"/a", b"1")
    driver.put(b"/a/b", b"2")
    assert driver.listed("/", recursive=True) == driver.listed("/") == {"/a": "1"}
    assert driver.get("/a/b")["node"]["value"] == "2"
    assert driver.change(SET, "/a/c", "3")["errorCode"] == 104
    assert driver.change(SET, "/a/b", "3")["node"]["value"] == "3"
    assert driver.listed("/", recursive=True) == {"/a": "1"}


def test_no_directory_is_made_below_a_file(driver: V2Driver) -> None:
    """Neither in place of a key, nor by a time to live for a directory that only keys imply."""
    for key in (b"/a", b"/a/b", b"/a/c/d"):
        driver.put(key, b"1")
    assert driver.change(SET, "/a/b", directory=True)["errorCode"] == 104
    assert driver.change(UPDATE, "/a/c", expires_ns=NOW_NS + SECOND_NS)["errorCode"] == 104
    assert driver.get("/a/b")["node"]["value"] == "1"
    assert not [*driver.store.engine.scan(DIRECTORY, EVENT)]


def test_directory_that_an_old_log_made_below_a_file_appears_with_the_end_of_the_file(driver: V2Driver) -> None:
    """The entry is applied as it was acknowledged. The directory above can then be listed and deleted."""
    for key in (b"/d/other", b"/d/a", b"/d/a/b"):
        driver.put(key, b"1")
    old = msgpack.packb((1, SET, b"/d/a/b", b"", True, False, b"", 0, 0, False, NOW_NS))
    driver.apply(EntryKind.COMMANDS, encode_batch(Origin(MemberId(9), Incarnation(1), 1), [int(CommandKind.V2), old]))
    assert driver.get("/d/a/b")["node"]["dir"]
    assert driver.listed("/d", recursive=True) == {"/d/other": "1", "/d/a": "1"}
    driver.one(DeleteRangeRequest(key=b"/d/a"))
    assert driver.listed("/d", recursive=True) == {"/d/other": "1", "/d/a": None, "/d/a/b": None}
    check_listings_agree(driver)
    assert driver.change(DELETE, "/d/a", recursive=True)["action"] == "delete"
    assert driver.listed("/d", recursive=True) == {"/d/other": "1"}
    check_v2_tables(driver.store.engine)


@pytest.mark.slow
@pytest.mark.parametrize("has_old_commands", [False, True])
def test_both_apis_on_few_nested_keys_keep_one_tree(has_old_commands: bool) -> None:
    """Short random runs, because the first writes of v2 make the directories permanent."""
    for seed in range(RUNS_ON_FEW_KEYS):
        rng, driver = Random(seed), V2Driver()
        for number in range(12):
            path = rng.choice((b"/a", b"/a", b"/a/b", b"/a/b", b"/a/b/c", b"/a/_h", b"/a/_h/c", b"/a-"))
            chance = rng.random()
            if number < 4 or chance < 0.15:
                driver.put(path + rng.choice((b"", b"", b"", b"", b"/")), b"3")
            elif chance < 0.4:
                driver.one(DeleteRangeRequest(key=path))
            elif chance < 0.45:
                driver.apply_v2(V2Command(V2Action.EXPIRE, now_ns=NOW_NS + SECOND_NS))
            else:
                action = rng.choice((SET, SET, SET, UPDATE, UPDATE, CREATE, DELETE, V2Action.CREATE_IN_ORDER))
                directory, recursive, refresh = (rng.random() < share for share in (0.6, 0.3, 0.15))
                expires_ns, is_old = rng.choice((0, NOW_NS + SECOND_NS)), has_old_commands and number < 9
                fields = (directory, recursive, b"", 0, expires_ns, refresh, NOW_NS, is_old)
                driver.apply_v2(V2Command(action, path, rng.choice((b"", b"1")), *fields))
            if number >= 4:
                check_listings_agree(driver)
        driver.events()
        assert driver.store.size_in_use == logical_bytes(driver.store.engine)
        if not has_old_commands:
            check_v2_tables(driver.store.engine)


def check_listings_agree(driver: V2Driver) -> None:
    """Assert that a recursive listing shows the same tree as reads of one node after the other."""

    def tree(path: str) -> Any:
        node = driver.get(path)["node"]
        assert node.get("dir") or "nodes" not in node, f"the file {path} has nodes"
        for position, child in enumerate(node.get("nodes", ())):
            below = node["nodes"][position] = tree(child["key"])
            assert child == {name: value for name, value in below.items() if name != "nodes"}
        return node

    assert driver.get("/", recursive=True)["node"] == tree("/")


@pytest.mark.parametrize("pending_bytes_max", [0, 1 << 20])
def test_directory_of_v2_hides_key_of_v3_with_its_path(pending_bytes_max: int) -> None:
    """A recursive deletion deletes that key too, so that the path is free; also if the store writes parts early."""
    driver = V2Driver(pending_bytes_max=pending_bytes_max)
    driver.change(SET, "/a/b", "1")
    driver.put(b"/a", b"2")
    assert driver.listed("/", recursive=True) == {"/a": None, "/a/b": "1"}
    driver.change(DELETE, "/a", recursive=True)
    assert driver.get("/a")["errorCode"] == 100


def test_keys_that_v2_cannot_name_are_not_shown(driver: V2Driver) -> None:
    """Their directories are."""
    for key in (b"a", b"/b/", b"/c//d", b"/e/../f", b"/_g", b"//"):
        driver.put(key)
    assert driver.listed("/") == {"/b": None, "/c": None, "/e": None}
    assert driver.listed("/c") == driver.listed("/b") == {}


def test_one_level_is_listed_without_reading_lower_levels(driver: V2Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    """The number of rows that are read depends on the number of names."""
    keys = [b"/%d/%04d" % (name, number) for name in range(3) for number in range(300)]
    for at in range(0, len(keys), 100):
        puts = [RequestOp(request_put=PutRequest(key=key)) for key in keys[at : at + 100]]
        driver.one(TxnRequest(success=puts))
    rows = 0
    seeker = SimEngine.seeker

    def counting_seeker(engine: SimEngine, end: bytes) -> Any:
        first_from = seeker(engine, end)

        def count(key: bytes) -> Any:
            nonlocal rows
            rows += 1
            return first_from(key)

        return count

    monkeypatch.setattr(SimEngine, "seeker", counting_seeker)
    assert driver.listed("/") == {"/0": None, "/1": None, "/2": None}
    assert 0 < rows < 10


@pytest.mark.sources
@pytest.mark.parametrize("recursive", [False, True])
def test_listing_shows_one_state_while_entries_are_applied(
    driver: V2Driver, monkeypatch: pytest.MonkeyPatch, recursive: bool
) -> None:
    """A long read runs in slices. Its response is that of its first slice."""
    monkeypatch.setattr(reads, "SLICE_ROWS", 1)
    monkeypatch.setattr(reads, "KEPT_VALUE_BYTES_MAX", 2)
    for number in range(5):
        driver.change(SET, f"/d/file{number}", "1")
        driver.change(SET, f"/d/directory{number}", directory=True)
        driver.put(b"/d/implied%d/x" % number)
    read = V2Read(b"/d", recursive, NOW_NS)
    expected = driver.v2_read(read)
    job = begin_read(driver.store, ReadKind.V2, encode_v2_read(read), b"", StatusFields(0, 0))
    assert isinstance(job, ReadJob)
    pieces = []
    for step in range(100):
        result = advance_read(job)
        if isinstance(result, tuple):
            break
        pieces.append(result or b"")
        driver.change(DELETE, f"/d/file{4 - step % 5}")
        driver.change(DELETE, f"/d/directory{4 - step % 5}", directory=True)
        driver.delete(b"/d/implied%d/x" % (4 - step % 5))
        driver.change(SET, f"/d/new{step}", "2")
    assert step > 10, "the read must take several slices"
    assert unpack_v2_response(b"".join([*pieces, result[1]])) == expected


def test_path_has_at_most_128_parts(driver: V2Driver) -> None:
    """Creating a node writes all directories above it, and every member must survive a request with 30,000 of them."""
    for action, parts in ((SET, PATH_PARTS_MAX), (V2Action.CREATE_IN_ORDER, PATH_PARTS_MAX - 1)):
        path = b"/a" * parts
        assert driver.v2(V2Command(action, path, b"1")).http_status == 201
        assert driver.apply_v2(V2Command(action, path + b"/a")) == (ErrorCode.MALFORMED, b"")
        driver.change(DELETE, "/a", recursive=True)


@pytest.mark.parametrize("key", [b"/a" * 500_000, b"/" * 500_000])
def test_key_of_v3_with_many_parts_does_not_delay_listings(driver: V2Driver, key: bytes) -> None:
    """Only the directories that v2 can name are shown. All of them together would have 250 GB."""
    driver.put(key)
    levels = min(PATH_PARTS_MAX, key.count(b"a"))
    expected = {"/a" * level: None for level in range(1, levels + 1)}
    assert driver.listed("/", recursive=True) == expected
    assert driver.listed("/a" * PATH_PARTS_MAX) == {} if expected else not driver.listed("/")
    assert driver.events() == []


@pytest.mark.sources
def test_listing_is_limited_by_its_paths_and_not_by_its_values(monkeypatch: pytest.MonkeyPatch) -> None:
    """It sorts its nodes in memory, and reads large values a second time."""
    monkeypatch.setattr(reads, "KEPT_VALUE_BYTES_MAX", 1000)
    driver = V2Driver()
    driver.store.sorted_bytes_max = 1000
    for number in range(10):
        driver.put(b"/%d" % number, b"%d" % number * 900)
    assert [node["value"] for node in driver.get("/")["node"]["nodes"]] == [str(each) * 900 for each in range(10)]
    for number in range(10, 20):
        driver.put(b"/%d" % number, b"")
    assert driver.begin_v2_read(V2Read(b"/", recursive=True, now_ns=0)) == (ErrorCode.RESPONSE_TOO_LARGE, b"")


def test_postponed_responses_equal_those_that_are_made_at_once() -> None:
    """They have the old and the new value, or the value that a comparison has found."""
    at_once, postponing = V2Driver(), V2Driver()
    postponing.store.room_bytes = 0
    for action, value, fields in (
        (SET, "one", {}),
        (SET, "two", {}),
        (UPDATE, "", {"refresh": True, "expires_ns": NOW_NS + SECOND_NS}),
        (V2Action.COMPARE_AND_SWAP, "three", {"previous_value": b"other"}),
        (DELETE, "", {}),
    ):
        assert postponing.change(action, "/a", value, **fields) == at_once.change(action, "/a", value, **fields)


def test_compaction_deletes_events_with_their_versions(driver: V2Driver) -> None:
    """A live version keeps its `createdIndex` and its expiry."""
    driver.change(CREATE, "/a", "1")
    driver.change(UPDATE, "/a", "2", expires_ns=NOW_NS + SECOND_NS)
    driver.change(CREATE, "/b", "1")
    driver.change(SET, "/d", directory=True)
    driver.change(DELETE, "/d", directory=True)
    driver.put(b"/b", b"2")
    driver.put(b"/c")
    node = driver.get("/a")
    driver.compact(driver.store.revision)
    driver.finish_compaction()
    assert driver.get("/a") == node
    assert [parse_event_key(key) for key in driver.store.engine.scan_keys(EVENT, EVENT_END)] == [3]


@pytest.mark.parametrize("pending_bytes_max", [0, 1 << 20])
def test_directories_and_times_to_live_count_towards_the_quota(pending_bytes_max: int) -> None:
    """A recursive deletion and a compaction free all of it, long before the times to live end."""
    driver = V2Driver(pending_bytes_max=pending_bytes_max)
    name, later = "/" + "n" * 1000, NOW_NS + 10**8 * SECOND_NS
    driver.change(SET, name * 10, directory=True, expires_ns=later)
    assert driver.store.size_in_use > 1000 * sum(range(11))
    driver.change(SET, name * 11, "1", expires_ns=later)
    driver.change(DELETE, name, recursive=True)
    driver.put(b"last")
    driver.compact(driver.store.revision)
    driver.finish_compaction()
    assert driver.store.size_in_use < 100


def test_restored_snapshot_has_directories_and_times_to_live(driver: V2Driver) -> None:
    """Also with a path that is too long for a key of bbolt, and during a compaction."""
    driver.change(SET, "/" + "n" * 40_000, directory=True)
    for value in "12":
        driver.change(SET, "/a", value, expires_ns=NOW_NS + SECOND_NS)
    driver.compact(driver.store.revision)
    copy, _ = restored(saved(driver.store.engine))
    read = V2Read(b"/", recursive=True, now_ns=NOW_NS)
    assert copy.v2_read(read).text == driver.v2_read(read).text
    check_v2_tables(copy.store.engine)
    copy.apply_v2(V2Command(V2Action.EXPIRE, now_ns=NOW_NS + SECOND_NS))
    assert not copy.range(b"/a").response.kvs


@pytest.mark.parametrize(
    "command",
    [
        V2Command(SET, b""),
        V2Command(SET, b"/a/"),
        V2Command(SET, b"/a/../b"),
        V2Command(SET, b"/a", expires_ns=1 << 63),
        V2Command(SET, b"/a", value="text"),  # type: ignore[arg-type]
        V2Command(99, b"/a"),  # type: ignore[arg-type]
    ],
)
def test_invalid_command_is_refused_without_a_halt(driver: V2Driver, command: V2Command) -> None:
    """A faulty member can forward one."""
    body = msgpack.packb((V2_FORMAT_VERSION, *command[:-1]))  # the compiled encoder refuses wrong types
    with pytest.raises(ClientError):
        decode_v2_command(body)
    batch = encode_batch(Origin(MEMBER, Incarnation(1), 1), [int(CommandKind.V2), body])
    assert driver.apply(EntryKind.COMMANDS, batch).results[0] == (ErrorCode.MALFORMED, b"")


NAMES = st.lists(st.sampled_from(["a", "b", "_h"]), min_size=1, max_size=3).map(lambda parts: "/" + "/".join(parts))
EXPIRES = st.sampled_from([0, 0, NOW_NS + SECOND_NS, NOW_NS + 2 * SECOND_NS])
V2_COMMANDS = st.builds(
    V2Command,
    st.sampled_from([action for action in V2Action if action != V2Action.EXPIRE]),
    NAMES.map(str.encode),
    st.sampled_from([b"", b"1"]),
    directory=st.booleans(),
    recursive=st.booleans(),
    previous_value=st.sampled_from([b"", b"", b"1"]),
    previous_index=st.sampled_from([0, 0, 2000]),
    expires_ns=EXPIRES,
    refresh=st.booleans(),
    now_ns=st.just(NOW_NS),
)
EXPIRIES = EXPIRES.map(lambda time: V2Command(V2Action.EXPIRE, now_ns=time or NOW_NS))
PUTS = st.builds(PutRequest, key=NAMES.map(str.encode), value=st.just(b"3"))
DELETIONS = st.builds(DeleteRangeRequest, key=NAMES.map(str.encode), range_end=st.sampled_from([b"", b"/b", b"0"]))


@settings(max_examples=40, deadline=None)
@given(st.lists(st.one_of(V2_COMMANDS, V2_COMMANDS, V2_COMMANDS, EXPIRIES, PUTS, DELETIONS, st.none()), max_size=25))
def test_any_mix_of_both_apis_keeps_the_tables_consistent(steps: list[Any]) -> None:
    """The store is also compacted (None), opened again and restored. One that writes early has the same rows."""
    driver, early = V2Driver(), V2Driver(pending_bytes_max=0)
    for step in steps:
        for each in (driver, early):
            if step is None:
                each.compact(each.store.revision)
                each.finish_compaction()
            elif isinstance(step, V2Command):
                each.apply_v2(step)
            else:
                each.one(step)
        check_v2_tables(driver.store.engine)
        assert driver.store.size_in_use == logical_bytes(driver.store.engine)
        check_listings_agree(driver)
    assert [*early.store.engine.scan(b"", b"\xff")] == [*driver.store.engine.scan(b"", b"\xff")]
    before = driver.get("/", recursive=True)
    driver.restart()
    assert driver.get("/", recursive=True) == before
    copy, _ = restored(saved(driver.store.engine))
    assert json.loads(copy.v2_read(V2Read(b"/", recursive=True, now_ns=NOW_NS)).text) == before
    check_v2_tables(copy.store.engine)
    assert copy.store.size_in_use == logical_bytes(copy.store.engine)


def logical_bytes(engine: Engine) -> int:
    """Return what all versions and all rows of v2 count towards the quota."""
    rows = [*engine.scan(DIRECTORY, EVENT_END), *engine.scan(EXPIRY, EXPIRY_END)]
    versions = sum(LOG_KEY_BYTES + len(record) for _, record in engine.scan(LOG, LOG_END))
    return versions + sum(len(key) + len(value) for key, value in rows)


def check_v2_tables(engine: Engine) -> None:
    """Assert the invariants of `storage.v2.writes` and `storage.v2.history`."""
    expiries = []
    for key, data in engine.scan(DIRECTORY, EVENT):
        path = key[1:]
        above = parent_of(path)
        assert above == b"/" or engine.get(directory_key(above)) is not None, f"{path!r} is in no directory"
        expiries.append((unpack_directory(data).expires_ns, path))
    for key, data in engine.scan(event_key(1), EVENT_END):
        is_described = engine.get(log_key(parse_event_key(key), 0)) is not None
        assert unpack_event(data).directory or is_described, "an event is older than its version"
    for key in engine.scan_keys(KV + b"/", KV + b"0"):
        node = find_node(engine, key[1:]) if is_v2_path(key[1:]) else None
        if node is not None and node.value is not None:
            expiries.append((node.expires_ns, node.path))
    for expires_ns, path in expiries:
        assert not expires_ns or engine.get(expiry_key(expires_ns, path)) is not None, f"{path!r} never expires"


ROOT_COMMANDS = V2_COMMANDS.map(lambda command: command._replace(path=b"/"))


@settings(max_examples=40, deadline=None)
@given(st.lists(st.one_of(V2_COMMANDS, V2_COMMANDS, V2_COMMANDS, EXPIRIES, ROOT_COMMANDS), max_size=15))
def test_key_space_has_the_same_responses_and_events(commands: list[V2Command]) -> None:
    """Only the keys of v3 begin with its name."""
    shared, separate = V2Driver(), V2Driver()
    for command in commands:
        in_space = command if command.action == V2Action.EXPIRE else command._replace(path=b"own" + command.path)
        assert separate.apply_v2(in_space) == shared.apply_v2(command)
    for recursive in (False, True):
        assert separate.get("own/", recursive=recursive) == shared.get("/", recursive=recursive)
    assert separate.events("own/") == shared.events("/")
    assert not separate.listed("/")
