"""The only member of a cluster reads without raft, but never while another one can have answered a client."""

import pytest
from core_parts import ME, MEMBERS, applied, ask, get, make_core, method, tell

from actors.gateway.actor import Gateway
from actors.gateway.core.credentials import NODE_CREDENTIALS
from actors.gateway.services.cluster import ADD
from actors.runtime.effects import Send
from protocol.messages.gateway_raft import LeadershipChanged
from protocol.messages.lifecycle import ActorStarted
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import Incarnation, Index, Millis, Term


def report(gateway: Gateway, alone_from: int | None) -> None:
    index = None if alone_from is None else Index(alone_from)
    tell(gateway, "raft", LeadershipChanged(term=Term(3), leader=ME, members=MEMBERS, alone_from=index))


@pytest.fixture
def gateway() -> Gateway:
    made = make_core()
    report(made, 8)
    tell(made, "applier", applied(0, index=8))
    return made


def readers(gateway: Gateway) -> set[str]:
    sent = [each for each in gateway.end_turn(Millis(0)) if isinstance(each, Send)]
    return {each.to for each in sent if each.message.kind in ("ServeReads", "RequestReads")}


@pytest.mark.parametrize(("alone_from", "reader"), [(8, "applier"), (9, "raft"), (None, "raft")])
def test_store_must_have_all_that_a_removed_member_has_known(
    gateway: Gateway, alone_from: int | None, reader: str
) -> None:
    report(gateway, alone_from)
    ask(gateway, 1, "Range", get())
    assert readers(gateway) == {reader}


def test_report_from_before_an_addition_does_not_count(gateway: Gateway) -> None:
    request = rpc.MemberAddRequest(peerURLs=["http://new:2380"]).SerializeToString()
    gateway.submit(1, ADD, request, Millis(0), None, NODE_CREDENTIALS._replace(has_caught_up=True))
    assert not readers(gateway)
    report(gateway, 8)
    ask(gateway, 2, "Range", get())
    assert readers(gateway) == {"raft"}


def test_restarted_store_is_not_read_directly(gateway: Gateway) -> None:
    tell(gateway, "supervisor", ActorStarted(actor="applier", incarnation=Incarnation(99)))
    ask(gateway, 1, "Range", get())
    assert readers(gateway) == {"raft"}


def test_health_check_still_asks_raft(gateway: Gateway) -> None:
    gateway.submit(1, method("Range"), get(), Millis(0), None, NODE_CREDENTIALS)
    assert readers(gateway) == {"raft"}
