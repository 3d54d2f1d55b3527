"""Hash checks of the members' stores, and how corrupt members are found."""

from collections.abc import Callable
from random import Random
from typing import Any
from unittest.mock import patch

import pytest
from core_parts import ME, MEMBERS, OTHER, lead, make_core, only_turn, progress, tell, turn, view
from hypothesis import given
from hypothesis import strategies as st

from actors.gateway.actor import Gateway
from actors.gateway.core.streams import StreamHead
from actors.gateway.services.maintenance.corruption import (
    FIRST_REVISIONS,
    LEARNER_WAIT_MS,
    HashCheckSize,
    HashComparison,
)
from actors.gateway.services.watch.service import WATCH
from actors.runtime.actor import Source
from actors.runtime.effects import Log, Send
from actors.store_verdict import judge_store
from backup.replay import finish
from protocol.commands import CommandKind, Origin, decode_batch, encode_batch
from protocol.entries import (
    INCONSISTENT_STORE,
    Entry,
    EntryKind,
    MemberHash,
    decode_hash_check,
    decode_member_hash,
    encode_hash_check,
    encode_member_hash,
)
from protocol.errors import ErrorCode
from protocol.messages.gateway_applier import (
    EventsSubscribed,
    HashComputed,
    HashFailed,
    MemberHashLogged,
    StoreCompared,
    StoreWasWrong,
)
from protocol.messages.gateway_raft import ProposalRefused, ProposeBatch
from protocol.protobuf import rpc_pb2 as rpc
from protocol.protobuf.auth_pb2 import User
from protocol.types import NO_MEMBER, Incarnation, Index, MemberId, Millis, Revision, Term
from protocol.versions import V0_4
from storage.hash import LAST_HASH_CHECK_KEY, CheckWalk, HashCheck, next_hash_check
from storage.mvcc.records import ROLE, USER, attachment_key, lease_key
from storage.mvcc.store import MvccStore
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.power_cut_disk import SimDisk
from testing.simulator.storage.store_driver import StoreDriver

A, B, C = (MemberId(number) for number in (1, 2, 3))
MINUTE_MS = 60_000


def verdicts(hashes: dict[MemberId, tuple[int, MemberId]], voters: list[MemberId]) -> list[str]:
    """Return what each member does after these hashes, each with the origin of its store."""
    found = [compared(hashes).evidence(member, voters, may_repair=True) for member in hashes]
    return ["keep" if evidence is None else judge_store(evidence).value for evidence in found]


def compared(hashes: dict[MemberId, tuple[int, MemberId]]) -> HashComparison:
    comparison = HashComparison(Index(5))
    comparison.found = {member: MemberHash(Index(5), member, *each) for member, each in hashes.items()}
    return comparison


@pytest.mark.parametrize(
    ("hashes", "voters", "expected"),
    [
        ({A: (7, A), B: (7, B), C: (7, C)}, [A, B, C], "keep keep keep"),
        ({A: (7, A), B: (8, B)}, [A, B, C], "keep keep"),
        ({A: (7, A), B: (8, B), C: (7, C)}, [A, B, C], "keep replace keep"),
        ({A: (7, NO_MEMBER), B: (8, NO_MEMBER), C: (7, NO_MEMBER)}, [A, B, C], "keep dispute keep"),  # version 0.3
        ({A: (7, A), B: (7, A), C: (8, C)}, [A, B, C], "dispute dispute dispute"),
        ({A: (7, A), B: (8, A), C: (8, C)}, [A, B, C], "replace keep keep"),
        ({A: (7, A), B: (8, B)}, [A], "keep keep"),
        ({A: (7, A, True, 5), B: (7, B, True, 5), C: (8, C, True, 6)}, [A, B, C], "dispute dispute dispute"),
        ({A: (7, A, True, 5), B: (7, B, True, 4), C: (8, C, True, 6)}, [A, B, C], "keep keep replace"),
        ({A: (7, A), B: (7, A, True, 5), C: (8, C)}, [A, B, C], "dispute dispute dispute"),
        ({A: (INCONSISTENT_STORE, A)}, [A], "quarantine"),
        ({A: (INCONSISTENT_STORE, A), B: (INCONSISTENT_STORE, A), C: (4, C)}, [A, B, C], "replace replace keep"),
    ],
)
def test_copies_count_with_their_source(
    hashes: dict[MemberId, tuple[int, MemberId]], voters: list[MemberId], expected: str
) -> None:
    assert verdicts(hashes, voters) == expected.split()


def test_copy_is_verified_by_another_witness_or_by_all_voters() -> None:
    assert not compared({A: (7, A), B: (7, A)}).verifies(B, [A, B, C])
    assert not compared({A: (7, A), B: (7, A), C: (8, C)}).verifies(B, [A, B, C])
    assert compared({B: (7, A), C: (7, C)}).verifies(B, [A, B, C])
    assert compared({A: (7, A), B: (7, A)}).verifies(B, [A, B])


@given(st.dictionaries(st.integers(1, 5), st.tuples(st.integers(-1, 2), st.integers(1, 5)), min_size=1))
def test_some_member_always_keeps_its_store(hashes: dict[MemberId, tuple[int, MemberId]]) -> None:
    assert set(verdicts(hashes, [MemberId(number) for number in range(1, 6)])) != {"replace"}


def log(gateway: Gateway, number: int, member: MemberId, crc: int) -> None:
    tell(gateway, "applier", MemberHashLogged(hash=MemberHash(Index(number), member, crc, member)))


def proposed(message: object) -> list[tuple[int, bytes]]:
    """Return the commands of the node itself in a batch."""
    assert isinstance(message, ProposeBatch)
    return [(body[0], body[1:]) for kind, body in decode_batch(message.data).commands if kind == CommandKind.AS_NODE]


def test_leader_starts_hash_checks_and_each_member_proposes_its_hash() -> None:
    gateway = make_core()
    progress(gateway, 1)
    lead(gateway, 1, OTHER)
    assert turn(gateway, MINUTE_MS) == []
    lead(gateway, 2)
    ((kind, body),) = proposed(only_turn(gateway, 2 * MINUTE_MS))
    assert (kind, decode_hash_check(body)) == (CommandKind.HASH_CHECK, 2000)
    tell(gateway, "applier", HashComputed(hash=MemberHash(Index(4), ME, 77)), 2 * MINUTE_MS)
    ((kind, body),) = proposed(only_turn(gateway, 2 * MINUTE_MS + 100))
    assert (kind, decode_member_hash(body)) == (CommandKind.MEMBER_HASH, MemberHash(Index(4), ME, 77))


def test_refused_hash_of_a_complete_check_is_proposed_again() -> None:
    """A copy waited for ever longer pauses, and was not promoted, because a busy leader refused one hash each time."""
    gateway = make_core()
    progress(gateway, 1)
    lead(gateway, 1, OTHER)
    tell(gateway, "applier", HashComputed(hash=MemberHash(Index(4), ME, 77, ME, is_complete=True)))
    batch = only_turn(gateway)
    tell(gateway, "raft", ProposalRefused(batch_number=batch.batch_number, code=ErrorCode.TOO_MANY_REQUESTS))
    assert proposed(only_turn(gateway, 1000)) == proposed(batch)


def test_copy_whose_hash_has_failed_asks_for_another_check_soon() -> None:
    gateway = make_core()
    progress(gateway, 1, copied_at=Index(1))
    lead(gateway, 1, OTHER)
    asked = proposed(only_turn(gateway))
    tell(gateway, "applier", HashFailed())
    assert proposed(only_turn(gateway, 2000)) == asked


@pytest.mark.parametrize(("revision_ms", "expected"), [(0.001, 50_000), (1, 500), (100, 5), (5000, 1)])
def test_hash_checks_take_half_a_second_whatever_a_revision_costs(revision_ms: float, expected: int) -> None:
    """50,000 large txns took longer than the interval: no check ended."""
    gateway = make_core()
    progress(gateway, 1)
    lead(gateway, 1)
    for minute in range(1, 6):
        ((_, body),) = proposed(only_turn(gateway, minute * MINUTE_MS))
        took_ms = int((decode_hash_check(body) or 0) * revision_ms)
        if took_ms < MINUTE_MS:
            tell(gateway, "applier", HashComputed(hash=MemberHash(Index(minute), ME, 7)), minute * MINUTE_MS + took_ms)
            turn(gateway, minute * MINUTE_MS + took_ms)
        turn(gateway, (minute + 1) * MINUTE_MS - 1)
    assert decode_hash_check(body) == expected


def test_alarm_is_raised_once_and_only_for_hashes_of_the_same_check() -> None:
    gateway = make_core()
    lead(gateway, 1)
    progress(gateway, 5)
    assert len(MEMBERS) == 2
    log(gateway, 4, ME, 1)
    log(gateway, 3, OTHER, 2)
    log(gateway, 5, OTHER, 2)
    assert turn(gateway) == []
    log(gateway, 4, OTHER, 2)
    ((kind, body),) = proposed(only_turn(gateway))
    alarm = rpc.AlarmRequest.FromString(body)
    assert (kind, alarm.memberID, alarm.alarm) == (CommandKind.ALARM, NO_MEMBER, rpc.CORRUPT)
    log(gateway, 4, OTHER, 2)
    assert turn(gateway) == []


@pytest.mark.sources
def test_restart_during_a_dispute_and_a_disarm_each_compare_the_whole_stores() -> None:
    gateway = make_core()
    lead(gateway, 1)
    for alarms in (((rpc.CORRUPT, NO_MEMBER),), ()):
        with patch.object(gateway, "propose") as propose:
            progress(gateway, 5, alarms=alarms)
        assert [each.args[:2] for each in propose.mock_calls] == [(CommandKind.HASH_CHECK, encode_hash_check(None))]


@pytest.mark.parametrize(
    ("crcs", "is_complete", "results"),
    [
        ((1, 1), True, ["agreed"]),
        ((1, 1), False, []),
        ((1, 2), False, ["doubted"]),
        ((1, 2, 1), True, ["doubted", "decided", "agreed"]),
        ((1, 2, 2), True, ["doubted", "differs"]),
    ],
)
def test_only_a_whole_agreement_ends_a_doubt(crcs: tuple[int, ...], is_complete: bool, results: list[str]) -> None:
    gateway = make_core()
    lead(gateway, 1)
    gateway.members = (*MEMBERS, view(third := MemberId(77), "third"))
    effects = []
    for member, crc in zip((ME, OTHER, third), crcs, strict=False):
        logged = MemberHashLogged(hash=MemberHash(Index(4), member, crc, member, is_complete))
        effects += gateway.handle(logged, Source("applier"), Millis(0)) + gateway.end_turn(Millis(0))
    sent = [each.message for each in effects if isinstance(each, Send)]
    assert [each.result for each in sent if isinstance(each, StoreCompared)] == results


def test_copy_and_its_source_stay_one_witness_until_a_learner_has_answered() -> None:
    gateway, learner = make_core(), MemberId(77)
    progress(gateway, 1, copied_at=Index(1))
    lead(gateway, 1, OTHER)
    gateway.members = (*MEMBERS, view(learner, "learner")._replace(is_learner=True))
    verified = []
    for member in (ME, OTHER, learner):
        logged = MemberHashLogged(hash=MemberHash(Index(4), member, 7, OTHER, is_complete=True))
        effects = gateway.handle(logged, Source("applier"), Millis(0)) + gateway.end_turn(Millis(0))
        sent = [each.message for each in effects if isinstance(each, Send)]
        verified.append(any(isinstance(each, StoreCompared) and each.result == "verified" for each in sent))
    assert verified == [False, False, True]


@pytest.mark.parametrize("has_learner_decided", [False, True])
def test_dispute_waits_only_seconds_for_a_learner(has_learner_decided: bool) -> None:
    gateway, learner = make_core(), MemberId(77)
    progress(gateway, 1)
    lead(gateway, 1, OTHER)
    gateway.members = (view(ME, "me"), view(OTHER, "other"), view(learner, "learner")._replace(is_learner=True))
    log(gateway, 4, ME, 7)
    log(gateway, 4, OTHER, 8)
    if has_learner_decided:
        log(gateway, 4, learner, 7)
    for now, is_raised in ((LEARNER_WAIT_MS - 1, False), (LEARNER_WAIT_MS, not has_learner_decided)):
        effects = gateway.wake(Millis(now)) + gateway.end_turn(Millis(now))
        assert any(isinstance(each, Log) and each.event == "store_corrupt" for each in effects) == is_raised


def test_compaction_during_a_check_does_not_change_its_hash() -> None:
    driver = StoreDriver(lambda: SimEngine(SimDisk(Random(1)), "store"))
    for number in range(20):
        driver.put(b"%d" % (number % 3), bytes(1000 * number))
    store = driver.store
    check = HashCheck(Index(1), 1, store.revision, store.revision, store.compacted, is_complete=True)
    expected, slices = finish(CheckWalk().slices(store.engine, check)), CheckWalk().slices(store.engine, check)
    driver.compact(driver.put(b"1").response.header.revision)
    while store.compacting:
        store.compact_step(100)
    assert finish(slices) == expected != INCONSISTENT_STORE


def test_hash_check_entries_have_their_documented_bytes() -> None:
    """They are part of the log's format."""
    assert encode_hash_check(7) == bytes.fromhex("92 01 07")
    assert encode_member_hash(MemberHash(Index(9), MemberId(3), -1)) == bytes.fromhex("94 01 09 03 ff")
    assert encode_hash_check(None) == bytes.fromhex("91 02")
    assert encode_member_hash(MemberHash(Index(9), C, 5, A, True)) == bytes.fromhex("97 02 09 03 05 01 c3 00")


def test_checks_cross_a_sparse_history_by_its_rows() -> None:
    """A restore skips a billion revisions, which would take two weeks."""
    driver, size, walk = StoreDriver(lambda: SimEngine(SimDisk(Random(1)), "store")), HashCheckSize(), CheckWalk()
    engine = driver.store.engine
    for skipped in (0, 10**9, 10**9):
        driver.store.revision += skipped
        driver.put(b"%d" % driver.store.revision, b"value")
    revision, lasts = driver.store.revision, []
    for _ in range(2):
        check, cursor = next_hash_check(engine, Index(1), size.begin(Millis(0)), revision, -1)
        engine.write([(LAST_HASH_CHECK_KEY, cursor)])
        list(walk.slices(engine, check))
        size.spans_ahead = walk.spans_ahead
        lasts.append(check.last)
    assert lasts == [FIRST_REVISIONS, revision]


def test_difference_is_shown_until_a_silent_voter_has_decided_it() -> None:
    gateway, third = make_core(), MemberId(99)
    lead(gateway, 1)
    progress(gateway, 5)
    gateway.members = (*MEMBERS, view(third, "down"))
    shown = []
    for number, hashes in ((4, {ME: 1, OTHER: 2}), (5, {ME: 3, OTHER: 3}), (6, {ME: 1, OTHER: 2, third: 1})):
        for member, crc in hashes.items():
            log(gateway, number, member, crc)
        shown.append(len(gateway.metrics.status.dispute))
    assert (shown, turn(gateway)) == ([2, 2, 0], [])
    two_to_one = HashComparison(Index(1))
    two_to_one.found = {each: MemberHash(Index(1), each, int(each == A)) for each in (A, B, C)}
    assert [two_to_one.is_undecided(voters) for voters in ([A, B, C], [A, B, third])] == [False, True]


def test_difference_of_a_learner_stops_no_write_and_ends_with_its_removal() -> None:
    gateway = make_core()
    lead(gateway, 1)
    progress(gateway, 5)
    gateway.members = (view(ME, "me"), view(OTHER, "learner")._replace(is_learner=True))
    log(gateway, 4, ME, 1)
    log(gateway, 4, OTHER, 2)
    assert (len(gateway.metrics.status.dispute), turn(gateway)) == (2, [])
    gateway.members = gateway.members[:1]
    log(gateway, 5, ME, 1)
    assert not gateway.metrics.status.dispute


def complete_hash(before: Callable[[MvccStore], object], after: Callable[[MvccStore], object] = id) -> int:
    """Return the hash of a new store that is changed `before` and `after` the entry of the check."""
    driver = StoreDriver(lambda: SimEngine(SimDisk(Random(1)), "store"))
    driver.store.version = V0_4
    before(driver.store)
    command = [CommandKind.AS_NODE, bytes([CommandKind.HASH_CHECK]) + encode_hash_check(None)]
    data = encode_batch(Origin(ME, Incarnation(1), 1), command)
    driver.store.apply(Entry(Term(1), Index(1), EntryKind.COMMANDS, data))
    check, _ = driver.store.take_hash_checks()
    assert check is not None
    slices = CheckWalk().slices(driver.store.engine, check)
    after(driver.store)
    return finish(slices)


@pytest.mark.parametrize(
    "change",
    [
        lambda store: store.engine.write([(lease_key(7), b"")]),
        lambda store: store.engine.write([(attachment_key(7, b"lock"), b"")]),
        lambda store: store.keys.add(b"none"),
        lambda store: setattr(store.auth, "enabled", True),
    ],
)
def test_complete_check_covers_state_without_history_as_of_its_entry(change: Callable[[MvccStore], object]) -> None:
    assert complete_hash(change) != complete_hash(id) == complete_hash(id, change)


def test_attachment_without_its_key_is_inconsistent_unless_both_are_gone_meanwhile() -> None:
    def write(value: bytes | None) -> Callable[[MvccStore], object]:
        return lambda store: store.engine.write([(attachment_key(7, b"lock"), value)])

    assert complete_hash(write(b"")) == INCONSISTENT_STORE != complete_hash(write(b""), write(None))


def test_complete_check_shows_a_wrong_role_but_no_other_salt() -> None:
    def hash_with(row: bytes, **user: Any) -> int:
        rows = [(ROLE + b"tenant", row), (USER + b"u", User(**user).SerializeToString())]
        return complete_hash(lambda store: store.engine.write(rows))

    assert hash_with(b"/tenant1") == hash_with(b"/tenant1", password=b"salted") != hash_with(b"/tenant3")
    assert hash_with(b"/tenant1") != hash_with(b"/tenant1", roles=["root"])


@pytest.mark.parametrize("outvoted", [ME, OTHER, None])
def test_watchers_of_a_wrong_store_are_cancelled_as_compacted(outvoted: MemberId | None) -> None:
    """Without an outvoted member, the store's own checksum has shown it."""
    gateway, now = make_core(), Millis(0)
    lead(gateway, 1)
    gateway.members = (*MEMBERS, view(MemberId(77), "third"))
    gateway.streams.open(1, WATCH, StreamHead(), now)
    request = rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"k"))
    gateway.streams.message(1, request.SerializeToString(), now)
    tell(gateway, "applier", EventsSubscribed(session=1, previous=False, revision=Revision(5)))
    for each in gateway.members:
        log(gateway, 4, each.member, int(each.member == outvoted))
    if outvoted is None:
        tell(gateway, "applier", StoreWasWrong())
    messages, _ = gateway.streams.take(gateway.streams.dirty[0])
    responses = [rpc.WatchResponse.FromString(b"".join(pieces)) for pieces in messages]
    assert [each.compact_revision for each in responses] == ([0] if outvoted == OTHER else [0, 5])
