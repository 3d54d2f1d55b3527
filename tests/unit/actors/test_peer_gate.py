"""The table of peer messages: it is complete, and each kind reaches its handler only from senders with its trust."""

import pytest
from forged_packets import STRANGER
from test_peer_admission import bound_driver, raft_of
from test_raft import N3, STORES, RaftDriver

from actors.raft.gate import Route
from actors.raft.peers import Trust
from actors.runtime.actor import Source
from protocol.entries import Entry, EntryKind
from protocol.message import REGISTRY
from protocol.messages import peer
from protocol.types import NO_STORE, Index, MemberId, StoreId, Term
from raft.configuration import Configuration, MemberRecord

OF_LEADERS = {"AppendEntries", "ChainedAppend", "Heartbeat", "SoleHeartbeat", "OfferSnapshot", "ChainedOffer"}
OF_USERS = {"ForwardProposal", "ForwardSlowProposal", "ProbeProposal", "ForwardLeaseRequests", "ForwardMemberChange"}
OF_OPERATOR = {"RequestLogState", "LogState", "DamagedLogState", "ContinueAlone", "TimelineChosen"}


def test_each_kind_of_peer_message_has_a_route_unless_it_is_for_another_process() -> None:
    routes = RaftDriver().actor.gate.routes
    assert {kind.kind for kind, route in routes.items() if route.trust is Trust.ANYONE} == peer.JOINING_NODE_KINDS
    assert {kind.kind for kind, route in routes.items() if route.trust is not Trust.ANYONE} == peer.PEER_KINDS
    others = {kind.kind for kind in REGISTRY.values() if kind.__module__ == peer.__name__ and kind not in routes}
    assert others - {"PeerMessage"} == {"RepairReply"}.union(*peer.HELPER_KINDS.values())


def dropped_kinds(driver: RaftDriver, sender: MemberId, store: StoreId) -> set[str]:
    gate, dropped = driver.actor.gate, set(peer.PEER_KINDS)
    for kind, route in gate.routes.items():
        gate.routes[kind] = Route(route.trust, lambda message, *_: dropped.discard(message.kind))
        message = kind.model_construct(term=0, store=NO_STORE, members=())
        driver.actor.handle(message, Source("raft", sender, store), driver.now)
    return dropped


@pytest.mark.parametrize(
    ("sender", "store", "dropped"),
    [
        pytest.param(N3, STORES[N3], set(), id="bound"),
        pytest.param(STRANGER, 5, OF_LEADERS | OF_USERS | OF_OPERATOR, id="not bound yet"),
        pytest.param(N3, 5, peer.PEER_KINDS, id="other store"),
        pytest.param(7, 5, peer.PEER_KINDS, id="removed"),
        pytest.param(8, 5, peer.PEER_KINDS, id="unknown"),
    ],
)
def test_sender_reaches_only_the_handlers_of_its_trust(sender: MemberId, store: StoreId, dropped: set[str]) -> None:
    driver = bound_driver(MemberRecord("", ("http://new:2380",), (), NO_STORE))
    assert dropped_kinds(driver, sender, store) == dropped


def test_member_whose_removal_has_begun_cannot_speak_for_the_operator() -> None:
    driver = bound_driver()
    core = raft_of(driver)
    members = {member: record for member, record in core.configuration.members.items() if member != N3}
    without = Configuration(tuple(members), members=members, removed=(N3, MemberId(7)))
    entry = Entry(Term(1), Index(3), EntryKind.CONFIGURATION, without.encode())
    core.log.append((entry,))
    core.configurations.appended((entry,))
    assert dropped_kinds(driver, N3, STORES[N3]) == OF_OPERATOR
