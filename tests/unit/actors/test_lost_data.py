"""Nodes without data and members with too little: whom they wait for, what they are told, and when they stop."""

from collections import defaultdict
from contextlib import nullcontext

import pytest
from test_peer_admission import bound_driver, raft_of
from test_raft import N1, N2, N3, STORES, RaftDriver

from actors.links.zmtp import CALLER_REFUSES, check_greeting, pack_packet
from actors.runtime.bootstrap import ClusterStarted, Inquiry, Reach, listening_ms
from actors.runtime.effects import Halt, Log, SendPeer
from protocol import codec
from protocol.damage import Damaged
from protocol.entries import Entry, EntryKind, LogMark
from protocol.errors import PeerFault, StartRefused
from protocol.messages import peer
from protocol.node import InitialCluster
from protocol.peer_header import ANONYMOUS_HEADER, PEER_WIRE_VERSION, PeerHeader
from protocol.timeline import NO_TIMELINE
from protocol.types import ClusterId, Index, MemberId, Millis, StoreId, Term
from raft.configuration import founding_configuration
from raft.follower import CLAIM_ELECTION_TIMEOUTS

FIVE = InitialCluster(ClusterId(9), RaftDriver(5).initial_members)
THREE = FIVE._replace(initial_members=FIVE.initial_members[:3])
FIRST = founding_configuration(THREE.initial_members)


def everywhere(reach: Reach) -> defaultdict[str, Reach]:
    """Return the same reach for every URL."""
    return defaultdict(lambda: reach)


def ask(driver: RaftDriver, inquiry: Inquiry) -> None:
    """Let the member of `driver` answer the question."""
    driver.forget()
    driver.turn(codec.decode(inquiry.request))
    (answer,) = [each for each in driver.effects if isinstance(each, SendPeer) and each.actor == peer.JOINER]
    header = PeerHeader(PEER_WIRE_VERSION, ClusterId(9), N1, answer.to, STORES[N1], NO_TIMELINE, answer.actor)
    inquiry.receive(pack_packet(header.pack(), [answer.body]))


def halts(driver: RaftDriver) -> list[str]:
    """Return the reasons for which the actor has ended its node."""
    return [each.reason for each in driver.effects if isinstance(each, Halt) and each.fatal]


def with_entry(kind: EntryKind, data: bytes = b"", commit: int = 1) -> RaftDriver:
    driver = RaftDriver()
    driver.open((Entry(Term(1), Index(1), int(kind), data),), term=Term(1), commit=Index(commit))
    return driver


@pytest.mark.parametrize("reach", [Reach.NOTHING, Reach.UNKNOWN, Reach.LISTENER])
def test_silent_member_is_awaited_by_what_is_at_its_address(reach: Reach) -> None:
    """A refused connection costs no time."""
    inquiry = Inquiry(THREE, N2)
    assert inquiry.allows_start(0, everywhere(reach)) is (reach is Reach.NOTHING)
    assert inquiry.allows_start(reach, everywhere(reach))


@pytest.mark.parametrize("url", ["http://localhost:2380", "http://n2:2380", "http://earlier:2380"])
@pytest.mark.parametrize("name", ["n2", "staging"])
def test_a_call_by_its_name_keeps_a_node_from_founding_whatever_id_and_url_its_flags_give(url: str, name: str) -> None:
    own = THREE.initial_members[1]._replace(member=MemberId(77), name=name, peer_urls=(url,))
    header = PeerHeader(PEER_WIRE_VERSION, ClusterId(9), N1, N2, STORES[N1], NO_TIMELINE, "raft")
    described = peer.ClusterDescription(members=FIRST.views(), store=STORES[N2], refusal="")
    report = peer.BLANK_REPORT.model_copy(update={"cluster": 9, "called": ("n2", "http://n2:2380")})
    for call in (described, report):
        inquiry = Inquiry(InitialCluster(ClusterId(10), (own,)), own.member)
        inquiry.receive(pack_packet(header.pack(), [codec.encode(call)]))
        advice = "--initial-advertise-peer-urls=http://n2:2380 "
        with pytest.raises(StartRefused, match=advice) if name == "n2" else nullcontext() as raised:
            assert inquiry.allows_start(0, {})
        assert not raised or (raised.type is ClusterStarted) == (url == "http://n2:2380"), "a stray call is forgotten"


@pytest.mark.parametrize("cluster", [THREE.cluster, ClusterId(10)])
def test_a_call_for_an_added_member_is_remembered_whatever_its_id_and_url(cluster: ClusterId) -> None:
    report = peer.BLANK_REPORT.model_copy(update={"cluster": cluster, "called": ("", "http://added:2380")})
    inquiry = Inquiry(THREE, N2)
    inquiry.receive(pack_packet(ANONYMOUS_HEADER, [codec.encode(report)]))
    with pytest.raises(ClusterStarted):
        inquiry.allows_start(0, everywhere(Reach.NOTHING))


@pytest.mark.parametrize("members", [1, 3])
def test_a_call_under_its_own_id_stops_an_only_initial_member_but_no_late_founder(members: int) -> None:
    header = PeerHeader(PEER_WIRE_VERSION, THREE.cluster, N2, N1, STORES[N2], NO_TIMELINE, "raft")
    unbound = codec.encode(peer.ClusterDescription(members=FIRST.views(), store=StoreId(0), refusal=""))
    for bodies, error in (([unbound], ClusterStarted), ([], Damaged)):
        inquiry = Inquiry(THREE._replace(initial_members=THREE.initial_members[:members]), N1)
        inquiry.receive(pack_packet(header.pack(), bodies))
        with pytest.raises(error) if members == 1 else nullcontext():
            assert inquiry.allows_start(0, everywhere(Reach.NOTHING))


@pytest.mark.parametrize("receiver", [N1, MemberId(77)])
@pytest.mark.parametrize("cluster", [THREE.cluster, ClusterId(10)])
def test_an_only_initial_member_founds_nothing_beside_a_follower_of_any_ids(cluster: int, receiver: MemberId) -> None:
    inquiry = Inquiry(THREE._replace(initial_members=THREE.initial_members[:1]), N1)
    inquiry.receive(PeerHeader(PEER_WIRE_VERSION, ClusterId(cluster), N2, receiver, STORES[N2], NO_TIMELINE, "").pack())
    with pytest.raises(Damaged if cluster == THREE.cluster else StartRefused) as raised:
        inquiry.allows_start(0, {})
    assert raised.type is not ClusterStarted, "a stray call is forgotten"


@pytest.mark.parametrize(
    ("request_begins", "error"),
    [
        (b"GET /raft/stream/message/1", ClusterStarted),
        (b"\x16\x03\x01", StartRefused),
        (CALLER_REFUSES.encode(), StartRefused),
        (b"GET /health", None),
    ],
)
def test_etcd_and_a_caller_with_tls_keep_a_node_from_founding_but_a_probe_does_not(
    request_begins: bytes, error: type[Exception] | None
) -> None:
    inquiry = Inquiry(THREE._replace(initial_members=THREE.initial_members[:1]), N1)
    with pytest.raises(PeerFault) as fault:
        check_greeting(request_begins)
    inquiry.on_fault(str(fault.value))
    with pytest.raises(error) if error else nullcontext():
        assert inquiry.allows_start(0, {})


def test_a_cluster_with_the_nodes_own_id_knows_it_by_its_name_at_a_later_url() -> None:
    later = "http://later:2380"
    update = {"cluster": THREE.cluster, "called": ("n2", later), "addresses": (later,)}
    with pytest.raises(Damaged):
        Inquiry(THREE, N2).receive(
            pack_packet(ANONYMOUS_HEADER, [codec.encode(peer.BLANK_REPORT.model_copy(update=update))])
        )


@pytest.mark.parametrize(("earlier", "reach"), [("", Reach.NODE), ("as said before", Reach.NOTHING)])
def test_running_member_must_answer_and_all_must_after_a_refusal(earlier: str, reach: Reach) -> None:
    """The questions of three other nodes without data do not make up for the fifth member."""
    inquiry = Inquiry(FIVE, N2, has_met=earlier)
    for other in (3, 4, 5):
        inquiry.receive(pack_packet(ANONYMOUS_HEADER, [Inquiry(FIVE, MemberId(other)).request]))
    inquiry.receive(b"noise")
    assert not inquiry.allows_start(Reach.NODE - 1, everywhere(reach))
    with pytest.raises(StartRefused, match=earlier or "n1 at http://n1:2380 runs but does not say"):
        inquiry.allows_start(Reach.NODE, everywhere(reach))
    inquiry.receive(pack_packet(ANONYMOUS_HEADER, [Inquiry(FIVE, N1).request]))
    assert inquiry.allows_start(0, everywhere(reach))


def test_member_that_has_never_run_can_start_late() -> None:
    """The other member has an empty log, or one that does not bind the late member to a directory."""
    new = RaftDriver()
    new.open()
    for driver in (new, with_entry(EntryKind.NOOP)):
        inquiry = Inquiry(THREE, N2)
        ask(driver, inquiry)
        assert [each.member for each in inquiry.unanswered] == [N3]


@pytest.mark.parametrize(
    ("name", "cluster", "is_refused"), [("n2", 8, True), ("", 9, True), ("", 8, True), ("another", 8, False)]
)
def test_node_founds_nothing_while_a_cluster_calls_it(name: str, cluster: int, is_refused: bool) -> None:
    """Its flags give another member id: they name only itself, or it was removed and added again."""
    inquiry = Inquiry(THREE._replace(cluster=ClusterId(9)), N2)
    view = peer.MemberView(MemberId(77), name, ("http://n2:2380",), (), is_learner=False)
    header = PeerHeader.unpack(ANONYMOUS_HEADER)._replace(cluster=cluster, receiver=view.member)
    inquiry._on_message(header, peer.ClusterDescription(members=(view,), refusal="", store=StoreId(0)))
    assert not inquiry.allows_start(0, everywhere(Reach.NODE)), "a member's answer may still start a repair"
    with pytest.raises(ClusterStarted, match="--initial-cluster=n2=http") if is_refused else nullcontext():
        inquiry.allows_start(0, everywhere(Reach.NOTHING))


def test_node_is_refused_if_it_would_found_a_second_cluster() -> None:
    """Its member has run, or was removed; its flags give another cluster id; only the other member was restored."""
    bound = FIRST.with_member(N2, FIRST.members[N2]._replace(store=STORES[N2]))
    alone = founding_configuration(THREE.initial_members[:1])
    forced = type(alone)(alone.voters, members=alone.members, removed=(N2, N3))
    restored = RaftDriver()
    restored.open(mark=LogMark(Index(1), Term(1), FIRST.encode(), ""), term=Term(1), commit=Index(1))
    for driver, founding, reason in (
        (with_entry(EntryKind.CONFIGURATION, bound.encode(), commit=0), THREE, "has already been bootstrapped"),
        (with_entry(EntryKind.CONFIGURATION, forced.encode()), THREE, "would found another one"),
        (with_entry(EntryKind.NOOP), THREE._replace(cluster=ClusterId(8)), "would found another one"),
        (restored, THREE, "was restored from a backup"),
    ):
        with pytest.raises(Damaged if "bootstrapped" in reason else ClusterStarted, match=reason):
            ask(driver, Inquiry(founding, N2))
        assert any(isinstance(each, Log) and each.event == "peer_refused" for each in driver.effects)


@pytest.mark.parametrize("sender", [N2, MemberId(77)], ids=["initial", "added later"])
def test_member_that_is_known_with_another_directory_stops_only_if_it_is_empty(sender: MemberId) -> None:
    described = peer.ClusterDescription(members=(), refusal="", store=StoreId(5))
    empty, with_data = RaftDriver(), bound_driver()
    empty.open()
    for driver in (empty, with_data):
        driver.turn(described, sender=sender)
    assert "has already been bootstrapped" in halts(empty)[0]
    assert not halts(with_data)


@pytest.mark.parametrize(
    ("commit", "reason"), [(7, "entry 7, and its log ends at 1"), (1, "entry 1, and its log has an older one")]
)
def test_follower_halts_at_the_first_heartbeat_that_shows_lost_entries(commit: int, reason: str) -> None:
    driver = with_entry(EntryKind.NOOP, commit=0)
    driver.turn(peer.Heartbeat(term=Term(2), commit=Index(commit), commit_term=Term(2), round=0), sender=N2)
    assert reason in halts(driver)[0]


@pytest.mark.parametrize("has_other_leader", [False, True])
def test_member_that_has_taken_part_halts_only_for_a_leader_that_lasts(has_other_leader: bool) -> None:
    """That of a drill can reach the members for a moment, when it has lost its own."""
    driver = with_entry(EntryKind.NOOP)
    true = peer.Heartbeat(term=Term(1), commit=Index(1), commit_term=Term(1), round=0)
    claim = peer.Heartbeat(term=Term(2), commit=Index(7), commit_term=Term(2), round=0)
    driver.turn(true, sender=N2)
    for _ in range(CLAIM_ELECTION_TIMEOUTS + 1):
        assert not halts(driver)
        if has_other_leader:
            driver.turn(true, sender=N2)
        driver.turn(claim, sender=N3)
        driver.now = Millis(driver.now + driver.config.election_timeout_ms)
    assert (bool(halts(driver)), raft_of(driver).term) == ((False, 1) if has_other_leader else (True, 2))


def test_node_without_data_gives_etcds_reason_also_if_a_call_comes_before_the_answer() -> None:
    header = PeerHeader.unpack(ANONYMOUS_HEADER)._replace(cluster=THREE.cluster).pack()
    call = peer.ClusterDescription(members=(), refusal="", store=StoreId(5))
    with pytest.raises(Damaged, match="has already been bootstrapped"):
        Inquiry(THREE, N2).receive(pack_packet(header, [codec.encode(call)]))


@pytest.mark.parametrize(
    ("damage", "old_store", "is_alone"), [("log", 0, False), ("empty", 7, False), ("empty", 0, True)]
)
def test_node_without_data_does_not_found_a_cluster_beside_a_damaged_member(
    damage: str, old_store: int, *, is_alone: bool
) -> None:
    urls, founders = ("http://n1:2380",), THREE.initial_members
    request = peer.RepairRequest(peer_urls=urls, member=N1, damage=damage, store=5, ticket=b"", old_store=old_store)
    founding = InitialCluster(THREE.cluster, tuple(each for each in founders if each.member == N2 or not is_alone))
    with pytest.raises(Damaged, match="the member at http://n1:2380 has run before"):
        Inquiry(founding, N2).receive(pack_packet(ANONYMOUS_HEADER, [codec.encode(request)]))


@pytest.mark.parametrize("election_timeout_ms", [1000, 10_000])
def test_lost_leader_listens_until_the_others_have_noticed_and_called(election_timeout_ms: int) -> None:
    inquiry = Inquiry(THREE, N2, listens_ms=listening_ms(election_timeout_ms))
    inquiry.unanswered = []  # as with the flags of a grown cluster's first member
    assert [inquiry.allows_start(timeouts * election_timeout_ms, {}) for timeouts in (3, 5)] == [False, True]
