"""Hash checks of the members' stores, and how corrupt members are found."""

import pytest
from core_parts import ME, MEMBERS, OTHER, lead, make_core, only_turn, progress, tell, turn
from hypothesis import given
from hypothesis import strategies as st

from actors.gateway.services.maintenance.corruption import HashComparison
from protocol.commands import CommandKind, decode_batch
from protocol.entries import (
    INCONSISTENT_STORE,
    MemberHash,
    decode_hash_check,
    decode_member_hash,
    encode_hash_check,
    encode_member_hash,
)
from protocol.messages.gateway_applier import HashComputed, MemberHashLogged
from protocol.messages.gateway_raft import ProposeBatch
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import NO_MEMBER, Index, MemberId

A, B, C = (MemberId(number) for number in (1, 2, 3))
MINUTE_MS = 60_000


def find_corrupt_members(
    findings: list[tuple[MemberId, int]], voters: list[MemberId], number: int = 5
) -> list[MemberId]:
    """Return the corrupt members in the order in which they are found."""
    comparison = HashComparison()
    return [corrupt_members for each in findings for corrupt_members in comparison.add(Index(number), *each, voters)]


def test_member_that_differs_from_a_majority_is_corrupt() -> None:
    """It is reported once, also if its hash comes last."""
    assert find_corrupt_members([(A, 7), (B, 7), (C, 7)], [A, B, C]) == []
    assert find_corrupt_members([(A, 7), (B, 8)], [A, B, C]) == []
    assert find_corrupt_members([(A, 7), (B, 8), (C, 7)], [A, B, C]) == [B]
    assert find_corrupt_members([(A, 7), (C, 7), (B, 8), (B, 8)], [A, B, C]) == [B]


def test_corrupt_member_is_unknown_without_a_majority() -> None:
    """This is reported when all voters have sent their hash."""
    assert find_corrupt_members([(A, 1), (B, 2)], [A, B]) == [NO_MEMBER]
    assert find_corrupt_members([(A, 1), (B, 2), (C, 3)], [A, B, C]) == [NO_MEMBER]


def test_member_with_inconsistent_store_is_corrupt() -> None:
    """Its hash does not count for a majority."""
    assert find_corrupt_members([(A, INCONSISTENT_STORE)], [A]) == [A]
    assert find_corrupt_members([(A, INCONSISTENT_STORE), (B, INCONSISTENT_STORE), (C, 4)], [A, B, C]) == [A, B]
    assert find_corrupt_members([(A, INCONSISTENT_STORE), (B, 3), (C, 4)], [A, B, C]) == [A, NO_MEMBER]


def test_learner_is_compared_with_the_voters() -> None:
    """Its own hash does not count for a majority."""
    assert find_corrupt_members([(A, 7), (B, 8)], [A]) == [B]


def test_hashes_of_an_older_check_are_ignored() -> None:
    """They cover another part of the history."""
    comparison = HashComparison()
    assert comparison.add(Index(9), A, 1, [A, B, C]) == []
    assert comparison.add(Index(8), B, 2, [A, B, C]) == []
    assert comparison.add(Index(9), C, 1, [A, B, C]) == [], "B would differ from the majority"
    assert comparison.add(Index(10), B, 2, [A, B, C]) == []
    assert comparison.add(Index(10), A, 2, [A, B, C]) == [], "so would C"
    assert comparison.add(Index(10), C, 1, [A, B, C]) == [C]


@given(st.lists(st.tuples(st.integers(1, 5), st.integers(-1, 2)), max_size=12))
def test_member_that_agrees_with_a_majority_is_never_corrupt(findings: list[tuple[int, int]]) -> None:
    voters = [MemberId(number) for number in range(1, 6)]
    hashes = dict(findings)
    corrupt_members = find_corrupt_members([(MemberId(member), hashes[member]) for member, _ in findings], voters)
    assert len(set(corrupt_members)) == len(corrupt_members)
    agreeing = [
        value
        for value in set(hashes.values())
        if value != INCONSISTENT_STORE and list(hashes.values()).count(value) >= 3
    ]
    for member in corrupt_members:
        assert member == NO_MEMBER or hashes[member] not in agreeing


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
    assert (kind, decode_hash_check(body) > 1000) == (CommandKind.HASH_CHECK, True)
    tell(gateway, "applier", HashComputed(number=Index(4), crc=77), 2 * MINUTE_MS)
    ((kind, body),) = proposed(only_turn(gateway, 2 * MINUTE_MS + 100))
    assert (kind, decode_member_hash(body)) == (CommandKind.MEMBER_HASH, MemberHash(Index(4), ME, 77))


@pytest.mark.parametrize(("revision_ms", "expected"), [(0.001, 50_000), (1, 500), (100, 5), (5000, 1)])
def test_hash_checks_take_half_a_second_whatever_a_revision_costs(revision_ms: float, expected: int) -> None:
    """50,000 large txns took longer than the interval: no check ended, and compaction waited for them."""
    gateway = make_core()
    progress(gateway, 1)
    lead(gateway, 1)
    for minute in range(1, 6):
        ((_, body),) = proposed(only_turn(gateway, minute * MINUTE_MS))
        took_ms = int(decode_hash_check(body) * revision_ms)
        if took_ms < MINUTE_MS:
            tell(gateway, "applier", HashComputed(number=Index(minute), crc=7), minute * MINUTE_MS + took_ms)
            turn(gateway, minute * MINUTE_MS + took_ms)
        turn(gateway, (minute + 1) * MINUTE_MS - 1)
    assert decode_hash_check(body) == expected


def test_alarm_is_raised_once_for_a_corrupt_member() -> None:
    gateway = make_core()
    lead(gateway, 1)
    progress(gateway, 5)
    assert len(MEMBERS) == 2
    for member, crc in ((ME, 1), (OTHER, INCONSISTENT_STORE)):
        tell(gateway, "applier", MemberHashLogged(number=Index(4), member=member, crc=crc))
    ((kind, body),) = proposed(only_turn(gateway))
    alarm = rpc.AlarmRequest.FromString(body)
    assert (kind, alarm.memberID, alarm.alarm) == (CommandKind.ALARM, OTHER, rpc.CORRUPT)
    tell(gateway, "applier", MemberHashLogged(number=Index(4), member=OTHER, crc=INCONSISTENT_STORE))
    assert turn(gateway) == []


def test_hash_check_entries_have_their_documented_bytes() -> None:
    """They are part of the log's format."""
    assert encode_hash_check(7) == bytes.fromhex("92 01 07")
    assert encode_member_hash(MemberHash(Index(9), MemberId(3), -1)) == bytes.fromhex("94 01 09 03 ff")
