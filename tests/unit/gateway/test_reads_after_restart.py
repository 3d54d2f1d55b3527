"""A gateway after its start: it makes a linearizable read before it answers from its own member's state."""

from collections.abc import Callable

import pytest
from core_parts import (
    INCARNATION,
    ME,
    MEMBERS,
    OTHER,
    TIMEOUT_MS,
    ask,
    auth_disabled,
    get,
    lead,
    make_core,
    method,
    put,
    served,
    tell,
    view,
)

from actors.gateway.actor import Gateway
from actors.gateway.core.credentials import NODE_CREDENTIALS
from actors.gateway.core.streams import StreamHead
from actors.gateway.services.election import OBSERVE
from actors.gateway.services.kv.methods import RANGE_STREAM
from actors.gateway.services.lease import KEEP_ALIVE_STREAM
from actors.gateway.services.maintenance.snapshot import SNAPSHOT
from actors.gateway.services.table import METHODS_BY_NUMBER
from actors.gateway.services.watch.service import WATCH
from actors.runtime.effects import Send
from protocol.commands import ReadKind, decode_batch
from protocol.errors import ErrorCode
from protocol.message import Message
from protocol.messages import gateway_raft, lifecycle
from protocol.protobuf import election_pb2 as election
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import Incarnation, MemberId, Millis, Term

LOCAL_TXN = rpc.TxnRequest(success=[rpc.RequestOp(request_range=rpc.RangeRequest(key=b"k", serializable=True))])
BODIES = {
    "Put": put(),
    "Range": get(serializable=True),
    "DeleteRange": rpc.DeleteRangeRequest(key=b"k").SerializeToString(),
    "Txn": LOCAL_TXN.SerializeToString(),
    "MemberAdd": rpc.MemberAddRequest(peerURLs=["http://new:2380"]).SerializeToString(),
    "MemberUpdate": rpc.MemberUpdateRequest(ID=OTHER, peerURLs=["http://new:2380"]).SerializeToString(),
}
"""Request bodies of methods that refuse an empty one."""
STREAMS = {
    WATCH: rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"k")).SerializeToString(),
    SNAPSHOT: b"",
    OBSERVE: election.LeaderRequest(name=b"e").SerializeToString(),
    RANGE_STREAM: get(serializable=True),
    KEEP_ALIVE_STREAM: rpc.LeaseKeepAliveRequest(ID=1).SerializeToString(),
}


@pytest.fixture
def core() -> Gateway:
    """Return a gateway with a leader whose applier has only sent its first report."""
    made = make_core(caught_up=False)
    lead(made, 1, OTHER)
    tell(made, "applier", auth_disabled())
    return made


def sent(core: Gateway, to: str, now: int = 0) -> list[Message]:
    """End a turn; return the messages to an actor."""
    if core.deadline is not None and core.deadline <= now:
        core.wake(Millis(now))
    effects = core.end_turn(Millis(now))
    core.check_invariants()
    return [effect.message for effect in effects if isinstance(effect, Send) and effect.to == to]


def asked_reads(core: Gateway, now: int = 0) -> tuple[int, list[int]]:
    """End a turn with reads for raft; return their batch number and kinds."""
    (reads,) = [message for message in sent(core, "raft", now) if isinstance(message, gateway_raft.RequestReads)]
    return reads.batch_number, [command.kind for command in decode_batch(reads.data).commands]


def answer_reads(core: Gateway, now: int = 0) -> None:
    """End a turn and answer its linearizable reads."""
    batch_number, kinds = asked_reads(core, now)
    tell(core, "applier", served(batch_number, *((0, b"") for _ in range(len(kinds)))), now)


def answer_members(core: Gateway, now: int = 0) -> None:
    """End a turn and answer its request for the member list."""
    (asked,) = [message for message in sent(core, "raft", now) if isinstance(message, gateway_raft.ListMembers)]
    tell(core, "raft", gateway_raft.MembersAnswered(batch_number=asked.batch_number, code=0, members=MEMBERS), now)


def test_no_request_reaches_the_applier_directly_before_catch_up(core: Gateway) -> None:
    for number, each in METHODS_BY_NUMBER.items():
        core.submit(number, each, BODIES.get(each.name, b""), Millis(0), None)
    for call_id, (stream, body) in enumerate(STREAMS.items(), start=1000):
        core.streams.open(call_id, stream, StreamHead(), Millis(0))
        core.streams.message(call_id, body, Millis(0))
    for _ in range(3):
        assert sent(core, "applier") == []
    shown = [METHODS_BY_NUMBER[call_id].name for call_id, code, _ in core.answers if not code]
    assert shown == [], "no request succeeds before the gateway has caught up"


def test_waiting_requests_are_served_after_catch_up(core: Gateway) -> None:
    """Serializable reads then go to the applier directly."""
    core.streams.open(1, WATCH, StreamHead(), Millis(0))
    core.streams.message(1, STREAMS[WATCH], Millis(0))
    answer_reads(core)
    answer_members(core)
    assert [message.kind for message in sent(core, "applier")] == ["SubscribeEvents"]
    ask(core, 2, "Range", get(serializable=True))
    assert [message.kind for message in sent(core, "applier")] == ["ServeReads"]
    core.submit(3, method("MemberList", "Cluster"), b"", Millis(0), None)
    ((_, code, body),) = core.answers
    assert len(rpc.MemberListResponse.FromString(body).members) == len(MEMBERS)
    assert code == ErrorCode.OK


def test_health_check_reads_before_catch_up(core: Gateway) -> None:
    """A member without a quorum is healthy in this sense."""
    core.submit(1, method("Range"), get(serializable=True), Millis(0), None, NODE_CREDENTIALS)
    assert [message.kind for message in sent(core, "applier")] == ["ServeReads"]


def test_catch_up_repeats_its_read_after_a_timeout(core: Gateway) -> None:
    """Waiting streams end with the same error, so that clients try another member."""
    core.streams.open(1, WATCH, StreamHead(), Millis(0))
    core.streams.message(1, STREAMS[WATCH], Millis(0))
    assert asked_reads(core)[1] == [ReadKind.BARRIER]
    assert sent(core, "raft") == []
    assert asked_reads(core, TIMEOUT_MS + 100)[1] == [ReadKind.BARRIER]
    (stream,) = core.streams.dirty
    assert core.streams.take(stream) == ([], ErrorCode.TIMEOUT)


@pytest.mark.parametrize("steps", [0, 1, 2])
def test_catch_up_starts_again_after_a_restart_of_actors(core: Gateway, steps: int) -> None:
    """Answers to the previous processes are ignored at any step."""
    answers: tuple[Callable[[Gateway], None], ...] = (answer_reads, answer_members)
    for answer in answers[:steps]:
        answer(core)
    if steps == 2:
        ask(core, 5, "Range", get(serializable=True))
        assert [message.kind for message in sent(core, "applier")] == ["ServeReads"]
    for actor in ("raft", "wal", "applier"):
        tell(core, "supervisor", lifecycle.ActorStarted(actor=actor, incarnation=Incarnation(INCARNATION + 1)))
    lead(core, 2, OTHER)
    ask(core, 6, "Range", get(serializable=True))
    batch_number, kinds = asked_reads(core)
    assert kinds.count(ReadKind.RANGE) == 1 + (steps == 2)
    assert ReadKind.BARRIER in kinds
    assert not core.watermark.is_caught_up
    tell(core, "applier", served(batch_number, *((0, b"") for _ in range(len(kinds)))))
    answer_members(core)
    assert core.watermark.is_caught_up


def test_member_change_waits_for_the_current_auth_state(core: Gateway) -> None:
    """Authentication may have been enabled since the last report."""
    core.submit(1, method("MemberRemove", "Cluster"), b"", Millis(0), None)
    batch_number, kinds = asked_reads(core)
    assert kinds == [ReadKind.BARRIER] * 2
    enabled = auth_disabled().model_copy(update={"applied": 9, "enabled": True, "revision": 7})
    tell(core, "applier", enabled)
    tell(core, "applier", served(batch_number, (0, b""), (0, b"")))
    assert core.answers == [(1, ErrorCode.USER_EMPTY, b"")]


def test_member_is_no_learner_before_catch_up(core: Gateway) -> None:
    """The table may be from before its promotion."""
    learner = view(ME, "n")._replace(is_learner=True)
    old = gateway_raft.LeadershipChanged(term=Term(1), leader=MemberId(OTHER), members=(learner, MEMBERS[1]))
    tell(core, "raft", old)
    ask(core, 1, "Range", get())
    assert core.answers == []
    answer_reads(core)
    tell(core, "raft", old)
    answer_members(core)
    ask(core, 2, "Range", get())
    assert core.answers[1:] == [(2, ErrorCode.NOT_SUPPORTED_FOR_LEARNER, b"")]


def test_on_ready_is_called_once_when_the_member_table_has_the_client_urls() -> None:
    made = make_core(caught_up=False)
    made.identity = made.identity._replace(client_urls=("http://n",))
    done_at_call: list[bool] = []
    made.readiness.on_ready = lambda: done_at_call.append(made.watermark.is_caught_up)
    unnamed = view(ME, "")._replace(client_urls=())
    tell(
        made,
        "raft",
        gateway_raft.LeadershipChanged(term=Term(1), leader=MemberId(OTHER), members=(unnamed, MEMBERS[1])),
    )
    answer_reads(made)
    answer_members(made)
    sent(made, "raft")
    assert done_at_call == []
    lead(made, 1, OTHER)
    sent(made, "raft")
    assert done_at_call == [True]
    tell(made, "supervisor", lifecycle.ActorStarted(actor="raft", incarnation=Incarnation(INCARNATION + 1)))
    lead(made, 2, OTHER)
    answer_reads(made)
    answer_members(made)
    sent(made, "raft")
    assert done_at_call == [True]
