"""The alarm NOSPACE and auto-compaction, in virtual time."""

from unittest.mock import patch

import pytest
from core_parts import ME, OTHER, applied, ask, commands_of, lead, make_core, only_turn, put, tell, view
from hypothesis import given
from hypothesis import strategies as st

from actors.gateway.actor import Gateway
from actors.gateway.core.quota import SPARED_LOOKS
from actors.gateway.services.maintenance.compaction import HOUR_MS
from actors.runtime.effects import Send
from config.cluster import CompactionConfig
from protocol.commands import Command, CommandKind, decode_batch
from protocol.errors import ErrorCode
from protocol.messages import gateway_applier, gateway_raft
from protocol.messages.gateway_raft import VolumeFilled, VolumeNeeded
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import NO_MEMBER, Index, MemberId, Millis, Revision

MINUTE_MS = 60_000
QUOTA = 4096
RAISE = (
    bytes((CommandKind.ALARM,))
    + rpc.AlarmRequest(action=rpc.AlarmRequest.ACTIVATE, memberID=ME, alarm=rpc.NOSPACE).SerializeToString()
)


def stands(gateway: Gateway, size: int, *alarms: tuple[int, MemberId], revision: int = 1, now: int = 0) -> None:
    message = gateway_applier.StoreProgressed(
        applied=Index(1), revision=Revision(revision), compacted=Revision(0), logical_bytes=size, alarms=alarms
    )
    tell(gateway, "applier", message, now)


def proposed(message: object) -> list[Command]:
    assert isinstance(message, gateway_raft.ProposeBatch)
    return decode_batch(message.data).commands


# --- quota -----------------------------------------------------------------------------------------


@pytest.fixture
def full() -> Gateway:
    """Return a gateway whose store has reached its quota."""
    gateway = make_core(quota_bytes=QUOTA)
    lead(gateway, 1)
    stands(gateway, QUOTA)
    return gateway


def test_puts_over_the_quota_are_refused_after_the_alarm_is_raised(full: Gateway) -> None:
    """One alarm is proposed for all of them (etcd-semantics, rule 52)."""
    ask(full, 1, "Put", put())
    ask(full, 2, "Put", put())
    batch = only_turn(full)
    assert proposed(batch) == [(CommandKind.AS_NODE, RAISE)]
    assert full.answers == []
    tell(full, "applier", applied(batch.batch_number, 0))
    assert full.answers == [(1, ErrorCode.NO_SPACE, b""), (2, ErrorCode.NO_SPACE, b"")]


def test_puts_are_refused_immediately_while_the_alarm_is_raised(full: Gateway) -> None:
    """Deletions are still proposed (etcd-semantics, rule 53)."""
    stands(full, QUOTA, (rpc.NOSPACE, ME))
    ask(full, 1, "Put", put())
    ask(full, 2, "DeleteRange", rpc.DeleteRangeRequest(key=b"k").SerializeToString())
    assert full.answers == [(1, ErrorCode.NO_SPACE, b"")]
    assert [kind for kind, _ in proposed(only_turn(full))] == [CommandKind.DELETE_RANGE]


def test_member_raises_its_own_alarm_beside_that_of_another(full: Gateway) -> None:
    """As in etcd."""
    stands(full, QUOTA, (rpc.NOSPACE, OTHER))
    ask(full, 1, "Put", put())
    assert proposed(only_turn(full)) == [(CommandKind.AS_NODE, RAISE)]


def test_put_over_the_quota_is_refused_if_the_alarm_fails(full: Gateway) -> None:
    ask(full, 1, "Put", put())
    batch = only_turn(full)
    lead(full, 2, NO_MEMBER)
    full.wake(Millis(full.config.raft.election_timeout_ms))
    assert full.answers == [(1, ErrorCode.NO_SPACE, b"")]
    lead(full, 2)
    ask(full, 2, "Put", put())
    assert only_turn(full).batch_number != batch.batch_number


def test_cancelled_put_over_the_quota_gets_no_answer(full: Gateway) -> None:
    ask(full, 1, "Put", put())
    full.cancel(1)
    batch = only_turn(full)
    assert proposed(batch) == [(CommandKind.AS_NODE, RAISE)]
    tell(full, "applier", applied(batch.batch_number, 0))
    assert full.answers == []


@pytest.mark.sources
@pytest.mark.parametrize(
    ("is_on", "size", "spare_bytes", "alarm", "is_disarmed"),
    [
        (True, 100, QUOTA, (rpc.NOSPACE, ME), True),
        (False, 100, QUOTA, (rpc.NOSPACE, ME), False),
        (True, QUOTA - 100, QUOTA, (rpc.NOSPACE, ME), False),
        (True, 100, -1, (rpc.NOSPACE, ME), False),
        (True, 100, QUOTA, (rpc.NOSPACE, OTHER), False),
        (True, 100, QUOTA, (rpc.NOSPACE, NO_MEMBER), False),
        (True, 100, QUOTA, (rpc.NOSPACE, MemberId(99)), True),
        (True, 100, QUOTA, (rpc.CORRUPT, ME), False),
    ],
)
def test_member_with_room_disarms_nospace_unless_another_member_has_it(
    is_on: bool, size: int, spare_bytes: int, alarm: tuple[int, MemberId], is_disarmed: bool
) -> None:
    gateway = make_core(quota_bytes=QUOTA, auto_disarm_nospace=is_on)
    lead(gateway, 1, ME)
    gateway.quota.spare_bytes = lambda _: spare_bytes
    stands(gateway, size, alarm)
    with patch.object(gateway, "propose") as propose:
        gateway.wake(Millis(1000))
        gateway.wake(Millis(2000))
    disarm = rpc.AlarmRequest(
        action=rpc.AlarmRequest.DEACTIVATE, memberID=alarm[1], alarm=rpc.NOSPACE
    ).SerializeToString()
    assert [each.args[1] for each in propose.mock_calls] == [disarm] * is_disarmed


@pytest.mark.parametrize("silent", [(), (OTHER,)])
def test_leader_with_room_disarms_nospace_of_a_member_that_is_down(silent: tuple[MemberId, ...]) -> None:
    gateway = make_core(quota_bytes=QUOTA, auto_disarm_nospace=True)
    lead(gateway, 1, ME)
    stands(gateway, 0, (rpc.NOSPACE, OTHER))
    effects = [*gateway.wake(Millis(1000)), *gateway.end_turn(Millis(1000))]
    assert Send("raft", gateway_raft.ListSilentMembers()) in effects
    tell(gateway, "raft", gateway_raft.SilentMembersListed(members=silent), 1000)
    assert tuple(rpc.AlarmRequest.FromString(body[1:]).memberID for body in commands_of(gateway, 1000, 0)) == silent


def test_full_volume_counts_until_the_quorum_has_not_needed_it_for_a_while() -> None:
    quota = make_core().quota
    quota.spare_bytes = lambda _: 0
    for _ in range(2):
        quota.on_needed(VolumeNeeded())
        assert [quota.look_for_room() for _ in range(SPARED_LOOKS + 1)] == [False] * SPARED_LOOKS + [True]


def test_full_volume_raises_the_alarm_without_a_request() -> None:
    gateway = make_core()
    lead(gateway, 1)
    gateway.quota.spare_bytes = lambda _: -1
    stands(gateway, 100)
    assert proposed(only_turn(gateway)) == [(CommandKind.AS_NODE, RAISE)]


@pytest.mark.parametrize(("spare_bytes", "kind"), [(1000, CommandKind.AS_NODE), (9000, CommandKind.PUT)])
def test_put_raises_the_alarm_only_if_the_volume_is_still_too_full(spare_bytes: int, kind: CommandKind) -> None:
    gateway = make_core()
    lead(gateway, 1)
    gateway.quota.spare_bytes = lambda _: 1000
    stands(gateway, 100)
    gateway.quota.spare_bytes = lambda _: spare_bytes
    ask(gateway, 1, "Put", put(value=bytes(2000)))
    assert proposed(only_turn(gateway))[0].kind == kind


def test_full_volume_of_one_of_three_voters_raises_the_alarm_only_if_raft_needs_it() -> None:
    gateway = make_core()
    lead(gateway, 1)
    gateway.members += (view(MemberId(99), "third"),)
    gateway.quota.spare_bytes = lambda _: -1
    stands(gateway, 100)
    assert [each.message for each in gateway.end_turn(Millis(0))] == [VolumeFilled()]
    tell(gateway, "raft", VolumeNeeded())
    assert proposed(only_turn(gateway)) == [(CommandKind.AS_NODE, RAISE)]


def test_put_below_the_quota_is_proposed() -> None:
    gateway = make_core(quota_bytes=QUOTA)
    lead(gateway, 1)
    stands(gateway, 100)
    ask(gateway, 1, "Put", put())
    assert [kind for kind, _ in proposed(only_turn(gateway))] == [CommandKind.PUT]


# --- compaction ------------------------------------------------------------------------------------


class Clock:
    """Runs a gateway with auto-compaction in virtual time."""

    def __init__(self, period_ms: int = 0, revisions: int = 0) -> None:
        mode = "periodic" if period_ms else "revision"
        self.gateway = make_core(
            compaction=CompactionConfig(auto_mode=mode, auto_retention_ms=period_ms, auto_retention_revisions=revisions)
        )
        lead(self.gateway, 1)
        self.fails = 0
        self.done: list[tuple[int, int]] = []
        self.minute = 0
        self.compacts_at(0, 1)

    def compacts_at(self, now: int, revision: int) -> list[int]:
        """Report a revision and run a turn; return the revisions of the compactions that it proposes."""
        stands(self.gateway, 0, revision=revision, now=now)
        commands = commands_of(self.gateway, now, ErrorCode.TIMEOUT if self.fails else 0)
        return [
            rpc.CompactionRequest.FromString(body[1:]).revision for body in commands if body[0] == CommandKind.COMPACT
        ]

    def run(self, minutes: int) -> list[tuple[int, int]]:
        """Advance the clock; return `(minute, compacted revision)`. The current revision is the minute plus one."""
        for _ in range(minutes):
            self.minute += 1
            for target in self.compacts_at(self.minute * MINUTE_MS, self.minute + 1):
                self.done += [] if self.fails else [(self.minute, target)]
                self.fails = 0
        return self.done


def test_long_period_is_compacted_hourly_after_the_first_period() -> None:
    """See etcd-semantics, rule 26."""
    clock = Clock(5 * HOUR_MS)
    assert clock.run(299) == []
    assert clock.run(7 * 60 - 299) == [(300, 1), (360, 55), (420, 115)]


def test_short_period_is_compacted_once_a_period() -> None:
    """A period of ten minutes has a sample each minute."""
    assert Clock(10 * MINUTE_MS).run(35) == [(10, 1), (20, 10), (30, 20)]


def test_failed_compaction_is_repeated_at_the_next_sample() -> None:
    """That is a tenth of the interval later."""
    clock = Clock(10 * MINUTE_MS)
    clock.fails = 1
    assert clock.run(12) == [(11, 1)]


def test_new_leader_compacts_by_revisions_it_recorded_as_follower() -> None:
    """A follower does not compact."""
    clock = Clock(10 * MINUTE_MS)
    lead(clock.gateway, 2, OTHER)
    assert clock.run(34) == []
    lead(clock.gateway, 3)
    assert clock.run(2) == [(35, 25)]


def test_revisions_from_before_a_start_are_compacted_when_they_are_old_enough() -> None:
    clock, ages = Clock(10 * HOUR_MS), ((7, 9 * HOUR_MS), (4, 10 * HOUR_MS))
    tell(
        clock.gateway,
        "applier",
        gateway_applier.StoreProgressed(applied=1, revision=9, compacted=0, logical_bytes=0, ages=ages),
    )
    assert clock.run(599) == [(6, 4), (60, 7)]


def test_idle_store_is_compacted_once() -> None:
    """The revision does not change."""
    clock = Clock(10 * MINUTE_MS)
    assert [target for minute in range(1, 100) for target in clock.compacts_at(minute * MINUTE_MS, 1)] == [1]


def test_revision_mode_compacts_every_five_minutes() -> None:
    """It keeps the configured number of revisions."""
    assert Clock(revisions=12).run(26) == [(15, 4), (20, 9), (25, 14)]


def test_auto_compaction_mode_follows_the_configuration() -> None:
    assert CompactionConfig().auto_mode == "off"
    for bad in ({"auto_mode": "periodic"}, {"auto_retention_ms": 5}, {"auto_mode": "revision", "auto_retention_ms": 5}):
        with pytest.raises(ValueError, match="no other"):
            CompactionConfig.model_validate(bad)


@given(period_ms=st.integers(1, 100 * HOUR_MS), steps=st.lists(st.integers(1, HOUR_MS), max_size=60))
def test_history_of_a_period_is_never_compacted(period_ms: int, steps: list[int]) -> None:
    clock, reported_at = Clock(period_ms), [0]
    for revision, step in enumerate(steps, start=2):
        reported_at.append(reported_at[-1] + step)
        for target in clock.compacts_at(reported_at[-1], revision):
            assert reported_at[-1] - reported_at[target - 1] >= period_ms


def test_leader_proposes_the_compaction() -> None:
    """Answers to clients in the same batch do not change."""
    gateway = make_core(compaction=CompactionConfig(auto_mode="revision", auto_retention_revisions=10))
    gateway.start(Millis(0))
    lead(gateway, 1)
    stands(gateway, 0, revision=100)
    due = 5 * MINUTE_MS
    gateway.wake(Millis(due))
    ask(gateway, 1, "Put", put(), now=due)
    batch = only_turn(gateway, due)
    body = bytes((CommandKind.COMPACT,)) + rpc.CompactionRequest(revision=90).SerializeToString()
    assert [command for command in proposed(batch) if command.body[0] != CommandKind.HASH_CHECK] == [
        (CommandKind.AS_NODE, body),
        (CommandKind.PUT, put()),
    ]
    tell(gateway, "applier", applied(batch.batch_number, *[0] * len(proposed(batch))), due)
    assert [(call_id, code) for call_id, code, _ in gateway.answers] == [(1, 0)]
    assert CommandKind.COMPACT not in [command.body[0] for command in proposed(only_turn(gateway, 2 * due))]


@pytest.mark.parametrize("is_applied", [True, False])
def test_only_puts_that_are_applied_or_in_flight_count_against_the_quota(is_applied: bool) -> None:
    """While nothing is applied, no report comes. Refused puts once added up to an alarm for an empty store."""
    gateway = make_core(quota_bytes=QUOTA)
    lead(gateway, 1)
    stands(gateway, 0)
    for call_id in range(3):
        ask(gateway, call_id, "Put", put(value=bytes(QUOTA // 4)))
        number = only_turn(gateway).batch_number
        if not is_applied:
            tell(gateway, "raft", gateway_raft.ProposalRefused(batch_number=number, code=ErrorCode.TOO_MANY_REQUESTS))
        elif call_id < 2:
            tell(gateway, "applier", applied(number, 0))
    ask(gateway, 3, "Put", put(value=bytes(QUOTA // 4)))
    assert [kind for kind, _ in proposed(only_turn(gateway))] == [
        CommandKind.AS_NODE if is_applied else CommandKind.PUT
    ]
