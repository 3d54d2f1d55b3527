"""Requests of the Cluster service at the gateway, and what a learner refuses."""

from collections.abc import Iterator

import pytest
from core_parts import (
    INCARNATION,
    ME,
    MEMBERS,
    OTHER,
    ask,
    get,
    lead,
    make_core,
    mark_caught_up,
    method,
    progress,
    put,
    tell,
    view,
)
from google.protobuf.message import Message

from actors.gateway.actor import Gateway
from actors.gateway.core.credentials import Credentials
from actors.gateway.core.streams import StreamHead
from actors.gateway.services.table import STREAM_METHODS
from actors.runtime.actor import Source
from actors.runtime.effects import Send
from protocol.errors import ErrorCode
from protocol.messages import gateway_applier, gateway_raft, lifecycle, raft_applier
from protocol.messages.membership import ChangeKind
from protocol.node import member_id_of
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import Incarnation, MemberId, Millis, Term

NEW = view(MemberId(9), "")._replace(peer_urls=("http://127.0.0.1:5",))


@pytest.fixture
def gateway() -> Iterator[Gateway]:
    """Return a gateway with a leader; check its invariants after the test."""
    made = make_core()
    lead(made, 1)
    made.unix_ns = lambda: 1234 * 10**9
    yield made
    made.check_invariants()


def submit(gateway: Gateway, call_id: int, name: str, request: Message, now: int = 0) -> None:
    """Submit a request of the Cluster service, or MoveLeader."""
    service = "Maintenance" if name == "MoveLeader" else "Cluster"
    body = request.SerializeToString()
    gateway.submit(call_id, method(name, service), body, Millis(now), None, Credentials(has_caught_up=True))


def to_raft(gateway: Gateway, now: int = 0) -> list[gateway_raft.ChangeMembers | gateway_raft.TransferLeadership]:
    """End a turn; return its messages to raft."""
    found = []
    for effect in gateway.end_turn(Millis(now)):
        assert isinstance(effect, Send)
        assert effect.to == "raft"
        assert isinstance(effect.message, gateway_raft.ChangeMembers | gateway_raft.TransferLeadership)
        found.append(effect.message)
    gateway.check_invariants()
    return found


def test_member_add_proposes_the_new_id_and_returns_the_member(gateway: Gateway) -> None:
    """Like etcd's, the id is made of sorted URLs and the time."""
    submit(gateway, 1, "MemberAdd", rpc.MemberAddRequest(peerURLs=["http://b:2", "http://a:1"], isLearner=True))
    (asked,) = to_raft(gateway)
    assert isinstance(asked, gateway_raft.ChangeMembers)
    expected = member_id_of(["http://a:1", "http://b:2"], "1234")
    assert asked.change == (ChangeKind.ADD, expected, ("http://a:1", "http://b:2"), True, "", ())
    added = view(expected, "")
    answered = gateway_raft.MembersAnswered(batch_number=asked.batch_number, code=0, members=(*MEMBERS, added))
    tell(gateway, "raft", answered)
    ((_, code, body),) = gateway.answers
    response = rpc.MemberAddResponse.FromString(bytes(body))  # type: ignore[arg-type]
    assert (code, response.member.ID, len(response.members)) == (0, expected, 3)
    assert (response.header.member_id, response.header.raft_term, response.header.revision) == (ME, 1, 0)


@pytest.mark.parametrize("name", ["MemberAdd", "MemberUpdate"])
def test_invalid_peer_urls_are_refused_by_the_gateway(gateway: Gateway, name: str) -> None:
    request = rpc.MemberAddRequest if name == "MemberAdd" else rpc.MemberUpdateRequest
    submit(gateway, 1, name, request(peerURLs=["a:1"]))
    assert gateway.answers == [(1, ErrorCode.MEMBER_BAD_URLS, b"")]


def test_membership_change_is_repeated_after_no_leader_only(gateway: Gateway) -> None:
    """`NO_LEADER` means that nothing was changed; other errors are returned to the client."""
    submit(gateway, 1, "MemberRemove", rpc.MemberRemoveRequest(ID=5))
    (first,) = to_raft(gateway)
    tell(
        gateway,
        "raft",
        gateway_raft.MembersAnswered(batch_number=first.batch_number, code=ErrorCode.NO_LEADER, members=()),
    )
    assert to_raft(gateway, 5) == []
    gateway.wake(Millis(30))
    (second,) = to_raft(gateway, 30)
    assert second.batch_number != first.batch_number
    tell(
        gateway,
        "raft",
        gateway_raft.MembersAnswered(batch_number=second.batch_number, code=ErrorCode.MEMBER_NOT_FOUND, members=()),
    )
    assert gateway.answers == [(1, ErrorCode.MEMBER_NOT_FOUND, b"")]


def test_raft_restart_fails_open_membership_change(gateway: Gateway) -> None:
    """The change is not repeated, because the leader may have made it."""
    submit(gateway, 1, "MemberPromote", rpc.MemberPromoteRequest(ID=5))
    assert len(to_raft(gateway)) == 1
    gateway.handle(lifecycle.ActorStarted(actor="raft", incarnation=Incarnation(8)), Source("supervisor"), Millis(1))
    assert gateway.answers == [(1, ErrorCode.TIMEOUT_CONNECTION_LOST, b"")]
    mark_caught_up(gateway)
    lead(gateway, 2)
    assert to_raft(gateway) == []


def test_move_leader_works_on_the_leader_only(gateway: Gateway) -> None:
    for outcome, expected in ((0, 0), (ErrorCode.TIMEOUT, ErrorCode.TIMEOUT_LEADER_TRANSFER), (26, 26)):
        submit(gateway, 1, "MoveLeader", rpc.MoveLeaderRequest(targetID=OTHER))
        (asked,) = to_raft(gateway)
        assert isinstance(asked, gateway_raft.TransferLeadership)
        assert asked.target == OTHER
        tell(gateway, "raft", gateway_raft.LeadershipTransferEnded(batch_number=asked.batch_number, code=outcome))
        assert gateway.answers == [(1, expected, b"")]
        gateway.answers.clear()
    lead(gateway, 2, leader=OTHER)
    submit(gateway, 2, "MoveLeader", rpc.MoveLeaderRequest(targetID=ME))
    assert gateway.answers == [(2, ErrorCode.NOT_LEADER, b"")]


def test_learner_serves_serializable_ranges_and_status_only(gateway: Gateway) -> None:
    """See etcd-semantics, rule 68."""
    progress(gateway, 9)
    me = view(ME, "n")._replace(is_learner=True)
    changed = gateway_raft.LeadershipChanged(term=Term(1), leader=OTHER, members=(me, MEMBERS[1]))
    tell(gateway, "raft", changed)
    ask(gateway, 1, "Put", put())
    ask(gateway, 2, "Range", get())
    submit(gateway, 3, "MemberList", rpc.MemberListRequest())
    ask(gateway, 4, "Txn", rpc.TxnRequest().SerializeToString())
    assert [(call_id, code) for call_id, code, _ in gateway.answers] == [
        (call_id, ErrorCode.NOT_SUPPORTED_FOR_LEARNER) for call_id in range(1, 5)
    ]
    gateway.answers.clear()
    ask(gateway, 5, "Range", get(serializable=True))
    gateway.submit(6, method("Status", "Maintenance"), b"", Millis(0), None)
    notice, effect = gateway.end_turn(Millis(0))
    assert notice == Send("raft", gateway_raft.ServingClientsChanged())
    assert isinstance(effect, Send)
    assert isinstance(effect.message, raft_applier.ServeReads)
    results = tuple((0, b"") for _ in range(2))
    reads = gateway_applier.ReadsServed(
        incarnation=INCARNATION, batch_number=effect.message.batch_number, results=results, applied=9, revision=9
    )
    tell(gateway, "applier", reads)
    status = rpc.StatusResponse.FromString(bytes(gateway.answers[-1][2]))  # type: ignore[arg-type]
    assert status.isLearner
    gateway.answers.clear()

    gateway.streams.open(7, STREAM_METHODS[b"/etcdserverpb.Watch/Watch"], StreamHead(), Millis(0))
    (stream,) = gateway.streams.dirty
    assert gateway.streams.take(stream) == ([], ErrorCode.NOT_SUPPORTED_FOR_LEARNER)
    gateway.streams.dirty.clear()
    lead(gateway, 2)
    ask(gateway, 8, "Put", put())
    assert gateway.answers == [], "promoted, it serves everything"


def test_doubted_copy_ends_its_watches_and_takes_no_command_that_can_return_a_pair(gateway: Gateway) -> None:
    def report(*, is_doubted: bool) -> None:
        state = {"applied": 9, "revision": 9, "compacted": 0, "logical_bytes": 0}
        tell(gateway, "applier", gateway_applier.StoreProgressed(**state, is_doubted=is_doubted))

    progress(gateway, 9)
    lead(gateway, 2)
    gateway.streams.open(7, STREAM_METHODS[b"/etcdserverpb.Watch/Watch"], StreamHead(), Millis(0))
    report(is_doubted=True)
    (stream,) = gateway.streams.dirty
    assert gateway.streams.take(stream) == ([], ErrorCode.UNHEALTHY)
    ask(gateway, 1, "Put", put())
    report(is_doubted=False)
    ask(gateway, 2, "Put", put())
    assert gateway.answers == [(1, ErrorCode.UNHEALTHY, b"")]


def test_learner_serves_snapshots(gateway: Gateway) -> None:
    """Backups are taken at learners to spare the voters. A new member table does not end the stream."""
    progress(gateway, 9)
    members = (view(ME, "n")._replace(is_learner=True), MEMBERS[1])
    tell(gateway, "raft", gateway_raft.LeadershipChanged(term=Term(1), leader=OTHER, members=members))
    gateway.streams.open(1, STREAM_METHODS[b"/etcdserverpb.Maintenance/Snapshot"], StreamHead(), Millis(0))
    gateway.streams.message(1, b"", Millis(0))
    tell(gateway, "raft", gateway_raft.LeadershipChanged(term=Term(1), leader=OTHER, members=members))
    assert not gateway.streams.dirty
    assert [effect.message.kind for effect in gateway.end_turn(Millis(0))] == ["ExportSnapshot"]
