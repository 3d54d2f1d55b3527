"""The generator of random requests covers the whole API and keeps the cluster usable."""

from collections import Counter
from collections.abc import Iterator, Sequence

import pytest
from google.protobuf.message import Message

from actors.gateway.services.table import METHODS
from protocol.errors import ClientError
from protocol.protobuf import rpc_pb2 as rpc
from testing.chaos.random_requests.comparison_with_etcd import shorten
from testing.chaos.random_requests.requests_to_all_rpcs import (
    INITIAL_MEMBERS,
    ROOT,
    RequestGenerator,
    Step,
    with_member_ids,
)
from testing.chaos.random_requests.rpc_list import RPCS
from testing.chaos.verdict.node_log_checks import ENDED

STEPS = 3_000


@pytest.fixture(scope="module")
def steps() -> list[Step]:
    """Return a long sequence of one seed."""
    generator = RequestGenerator(1)
    return [generator.step() for _ in range(STEPS)]


def parts(message: Message) -> Iterator[Message]:
    yield message
    for field, value in message.ListFields():
        if field.message_type is not None:
            for inner in value if field.is_repeated else (value,):
                yield from parts(inner)


def is_valid(step: Step) -> bool:
    try:
        METHODS[step.rpc.path.encode()].check(step.messages[0].SerializeToString(), 128)
    except ClientError:
        return False
    return True


def test_learned_revisions_do_not_change_the_sequence() -> None:
    """Kinds, users, keys and values depend on the seed only."""
    plain, informed = RequestGenerator(5), RequestGenerator(5)
    for _ in range(500):
        informed.learn(informed.step(), rpc.PutResponse(header=rpc.ResponseHeader(revision=informed.kv.revision + 3)))
        plain.step()
    one, other = plain.step(), informed.step()
    assert (one.rpc, one.user, one.transport, len(one.messages)) == (
        other.rpc,
        other.user,
        other.transport,
        len(other.messages),
    )


def test_every_field_of_every_request_is_used(steps: Sequence[Step]) -> None:
    used = {
        field.full_name
        for step in steps
        for message in step.messages
        for part in parts(message)
        for field, _ in part.ListFields()
    }
    known: set[str] = set()

    def add(form: object) -> None:
        for field in form.fields:  # type: ignore[attr-defined]
            if field.full_name not in known:
                known.add(field.full_name)
                if field.message_type is not None:
                    add(field.message_type)

    for method in RPCS.values():
        add(method.request.DESCRIPTOR)
    assert known <= used
    assert {step.rpc for step in steps} == set(RPCS.values())


def test_first_steps_have_every_enum_number_and_an_unknown_one() -> None:
    """An unknown alarm is activated early in any sequence, even if several generators share the first steps."""
    for seed in range(5):
        generators = [RequestGenerator(seed, part, 3) for part in range(3)]
        early = [generator.step() for generator in generators for _ in range(60)]
        alarms = {(m.action, m.alarm) for step in early for m in step.messages if isinstance(m, rpc.AlarmRequest)}
        assert alarms >= {(action, alarm) for action in range(4) for alarm in range(4)}


def test_most_requests_pass_validation(steps: Sequence[Step]) -> None:
    """Requests that fail validation test little."""
    codes = Counter(is_valid(step) for step in steps if step.rpc.path.encode() in METHODS)
    assert codes[True] > 2 * codes[False] > 0


def test_steps_keep_root_and_the_first_members(steps: Sequence[Step]) -> None:
    """Root's password stays valid, and the first members are neither removed nor updated."""
    for step in steps:
        for message in step.messages:
            if isinstance(message, rpc.AuthUserAddRequest | rpc.AuthUserChangePasswordRequest) and message.name == ROOT:
                assert (message.password, message.hashedPassword) == (ROOT, "")
            if isinstance(message, rpc.MemberRemoveRequest | rpc.MemberUpdateRequest):
                assert message.ID not in INITIAL_MEMBERS


def test_placeholder_members_become_real_ids() -> None:
    move = Step(RPCS["etcdserverpb.Maintenance/MoveLeader"], (rpc.MoveLeaderRequest(targetID=2),))
    revoke = Step(RPCS["etcdserverpb.Lease/LeaseRevoke"], (rpc.LeaseRevokeRequest(ID=2),))
    assert with_member_ids(move, [70, 80, 90], 5).messages == (rpc.MoveLeaderRequest(targetID=80),)
    assert with_member_ids(revoke, [70, 80, 90], 5) == revoke


def test_sequence_is_shortened_to_what_fails() -> None:
    """Of a hundred steps, the two necessary ones and the last one remain; without time, all remain."""
    method = RPCS["etcdserverpb.KV/Put"]
    steps = [Step(method, (rpc.PutRequest(lease=number),)) for number in range(100)]

    def fails(fewer: Sequence[Step]) -> bool:
        return {13, 77, 99} <= {step.messages[0].lease for step in fewer}  # type: ignore[attr-defined]

    assert shorten(steps, fails, lambda: True) == [steps[13], steps[77], steps[99]]
    assert shorten(steps, fails, lambda: False) == steps


@pytest.mark.parametrize("event", ["actor_died", "actor_silent", "node_failed", "internal_error"])
def test_log_line_of_unexpected_actor_exit_is_recognized(event: str) -> None:
    assert ENDED.search(f"2026-01-01T00:00:00Z [error    ] {event}  actor=supervisor node=n1 role=applier")
