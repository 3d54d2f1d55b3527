"""The raft actor and membership: client requests, joining nodes, removed members and peer addresses."""

import random

from test_raft import N2, N3, STORES, RaftDriver

from actors.raft.actor import RaftActor
from actors.runtime.effects import UpdatePeers
from protocol.entries import Entry, EntryKind, LogPosition
from protocol.errors import ErrorCode
from protocol.messages import gateway_raft, peer, raft_wal
from protocol.messages.lifecycle import ActorStarted
from protocol.messages.membership import ChangeKind, MemberChange
from protocol.node import NodeIdentity
from protocol.types import ClusterId, Incarnation, Index, MemberId, Millis, StoreId, Term
from raft.configuration import Configuration, MemberRecord

ADD = MemberChange(ChangeKind.ADD, MemberId(9), ("http://n9:2380",))


def test_membership_change_is_answered_and_listed_when_committed() -> None:
    """An uncommitted change can be rolled back, so clients do not see it."""
    driver = RaftDriver()
    driver.open()
    driver.turn(gateway_raft.ChangeMembers(batch_number=1, change=ADD))
    (refused,) = driver.sent(gateway_raft.MembersAnswered)
    assert refused.code == ErrorCode.NO_LEADER
    driver.lead()
    for member in (N2, N3):
        assert driver.actor.core is not None
        driver.turn(peer.HeartbeatReply(term=driver.actor.core.term, round=0), sender=member)
        driver.persist()
        driver.acknowledge_all()
    driver.forget()
    driver.turn(gateway_raft.ChangeMembers(batch_number=2, change=ADD), gateway_raft.ListMembers(batch_number=3))
    (listed,) = driver.sent(gateway_raft.MembersAnswered)
    assert (listed.batch_number, len(listed.members)) == (3, 3)
    assert driver.sent(gateway_raft.LeadershipChanged) == []
    driver.persist()
    driver.acknowledge_all(N2, N3)
    answered = driver.sent(gateway_raft.MembersAnswered)[-1]
    assert (answered.batch_number, answered.code) == (2, ErrorCode.OK)
    assert [view.member for view in answered.members] == [1, 2, 3, 9]
    assert driver.sent(gateway_raft.LeadershipChanged)[-1].members == answered.members


def test_membership_requests_before_the_start_return_no_leader() -> None:
    """The gateway retries them."""
    driver = RaftDriver()
    driver.turn(gateway_raft.ChangeMembers(batch_number=1, change=ADD), gateway_raft.ListMembers(batch_number=2))
    assert [(answer.batch_number, answer.code) for answer in driver.sent(gateway_raft.MembersAnswered)] == [
        (1, ErrorCode.NO_LEADER),
        (2, ErrorCode.NO_LEADER),
    ]


def test_node_publishes_its_name_and_client_urls_until_they_are_committed() -> None:
    """The request is sent to the leader and repeated after a refusal, also if the gateway has restarted meanwhile."""
    driver = RaftDriver()
    identity = NodeIdentity(
        ClusterId(9),
        MemberId(1),
        "renamed",
        STORES[MemberId(1)],
        Incarnation(4),
        driver.initial_members,
        ("http://c:1",),
    )
    driver.actor = RaftActor(identity, driver.config, random.Random(1))
    bound = Entry(Term(1), Index(1), EntryKind.CONFIGURATION, configuration_of(1, 2, 3, stores=STORES).encode())
    driver.open((bound,), term=Term(1))
    driver.follow(2)
    ((to, request),) = driver.to_peers(peer.ForwardMemberChange)
    assert to == N2
    assert request.change == MemberChange(ChangeKind.PUBLISH, MemberId(1), name="renamed", client_urls=("http://c:1",))
    driver.forget()
    driver.turn(ActorStarted(actor="gateway", incarnation=Incarnation(5)))
    reply = peer.ForwardMemberChangeReply(
        term=request.term, context=request.context, code=ErrorCode.TOO_MANY_REQUESTS, members=()
    )
    driver.turn(reply, sender=N2)
    assert driver.sent(gateway_raft.MembersAnswered) == [], "the gateway sent no request"
    for _ in range(20):
        if driver.to_peers(peer.ForwardMemberChange):
            break
        driver.turn(peer.Heartbeat(term=request.term, commit=0, round=0), sender=N2)
        driver.wait()
    ((_, again),) = driver.to_peers(peer.ForwardMemberChange)
    assert (again.change, again.context) == (request.change, request.context + 1)


def configuration_of(
    *numbers: int, removed: tuple[int, ...] = (), stores: dict[int, int] | None = None
) -> Configuration:
    members = {
        MemberId(each): MemberRecord(
            f"n{each}", (f"http://m{each}:1",), (f"http://c{each}:1",), StoreId((stores or {}).get(each, 0))
        )
        for each in numbers
    }
    voters = tuple(MemberId(each) for each in numbers)
    return Configuration(voters, members=members, removed=tuple(MemberId(each) for each in removed))


def opened_with(configuration: Configuration, *, committed: bool = True) -> RaftDriver:
    """Return the driver of member 1, whose log ends with this configuration."""
    driver = RaftDriver()
    entry = Entry(Term(1), Index(1), EntryKind.CONFIGURATION, configuration.encode())
    driver.open((entry,), term=Term(1), commit=Index(1 if committed else 0), applied=Index(1 if committed else 0))
    return driver


def test_new_configuration_updates_the_links_of_raft_and_wal() -> None:
    """It applies when it is appended, so that messages of the same turn reach new members."""
    driver = opened_with(configuration_of(1, 2, 5), committed=False)
    peers = {MemberId(1): ("http://m1:1",), MemberId(2): ("http://m2:1",), MemberId(5): ("http://m5:1",)}
    assert [effect for effect in driver.effects if isinstance(effect, UpdatePeers)] == [UpdatePeers(peers)]
    (changed,) = driver.sent(raft_wal.PeersChanged, "wal")
    assert dict(changed.peers) == peers
    plain = RaftDriver()
    plain.open()
    assert plain.sent(raft_wal.PeersChanged) == [], "the initial members are known from the start"


def test_join_request_is_answered_unless_the_member_has_a_store_id() -> None:
    driver = opened_with(configuration_of(1, 2, 5, stores={2: 77}))
    driver.turn(peer.JoinRequest(peer_urls=("http://unknown:1",)))
    assert driver.to_peers(peer.ClusterDescription) == []
    driver.turn(peer.JoinRequest(peer_urls=("http://m5:1",)))
    ((to, described),) = driver.to_peers(peer.ClusterDescription)
    assert (to, described.refusal) == (5, "")
    assert [view.member for view in described.members] == [1, 2, 5]
    driver.forget()
    driver.turn(peer.JoinRequest(peer_urls=("http://m2:1",)))
    ((to, described),) = driver.to_peers(peer.ClusterDescription)
    assert to == N2
    assert "has already been bootstrapped" in described.refusal


def test_join_request_of_an_uncommitted_member_is_not_answered() -> None:
    """The node would store a member id that can disappear from the cluster."""
    driver = opened_with(configuration_of(1, 2, 5), committed=False)
    driver.turn(peer.JoinRequest(peer_urls=("http://m5:1",)))
    assert driver.to_peers(peer.ClusterDescription) == []


def test_leader_sends_the_member_list_to_silent_members() -> None:
    """It does so once per election timeout, and not to members that answer."""
    driver = RaftDriver()
    driver.open()
    driver.lead()
    driver.persist()
    driver.forget()
    core = driver.actor.core
    assert core is not None
    until = driver.now + 3 * driver.config.election_timeout_ms
    while driver.now < until:
        driver.wait()
        driver.acknowledge_all(N2)
    described = driver.to_peers(peer.ClusterDescription)
    assert {to for to, _ in described} == {N3}
    assert 2 <= len(described) <= 3, "once per election timeout"
    assert [view.member for view in described[0][1].members] == [1, 2, 3]


def test_member_uses_the_leaders_addresses_until_its_log_has_newer_ones() -> None:
    """A joining member has no log, and one that was offline has old addresses."""
    driver = RaftDriver()
    driver.open()
    seven = MemberId(7)
    views = configuration_of(1, 2, 7).views()
    driver.turn(peer.ClusterDescription(members=views, refusal=""), sender=seven, store=StoreId(0))
    driver.turn(peer.Heartbeat(term=Term(2), commit=Index(0), round=0), sender=seven, store=StoreId(0))
    driver.forget()
    driver.turn(peer.ClusterDescription(members=views, refusal=""), sender=N3)
    assert not [effect for effect in driver.effects if isinstance(effect, UpdatePeers)], "only the leader's list counts"
    driver.turn(peer.ClusterDescription(members=views, refusal=""), sender=seven, store=StoreId(0))
    (known,) = [effect for effect in driver.effects if isinstance(effect, UpdatePeers)]
    assert known.peers[seven] == ("http://m7:1",)
    assert known.peers[N2] == ("http://m2:1",)
    assert dict(driver.sent(raft_wal.PeersChanged, "wal")[0].peers) == known.peers
    core = driver.actor.core
    assert core is not None
    assert driver.actor.addresses.address_of(core, seven) == {"peer_urls": ("http://m7:1",)}, (
        "helpers use the same address"
    )
    later = Configuration(configuration_of(1, 2).voters, members=configuration_of(1, 2).members)
    moved = later.with_member(N2, later.members[N2]._replace(peer_urls=("http://moved:1",)))
    entry = Entry(Term(2), Index(1), EntryKind.CONFIGURATION, moved.encode())
    append = peer.AppendEntries(
        term=Term(2), previous=LogPosition(Term(0), Index(0)), entries=(entry,), commit=Index(0), commit_only=False
    )
    driver.turn(append, sender=seven, store=StoreId(0))
    assert driver.actor.addresses.address_of(core, N2) == {"peer_urls": ("http://moved:1",)}
    assert driver.actor.addresses.address_of(core, seven) == {"peer_urls": ("http://m7:1",)}


def test_new_member_calls_no_address_of_a_table_from_before_its_time() -> None:
    """After a fork these are the original's, where the leader's id has a member too."""
    driver = RaftDriver()
    driver.open()
    present = configuration_of(1, 2)
    forked = present.with_member(N2, present.members[N2]._replace(peer_urls=("http://n2:2380",)))
    for index, table in enumerate((configuration_of(2, 7), forked)):
        entry = Entry(Term(2), Index(index + 1), EntryKind.CONFIGURATION, table.encode())
        previous = LogPosition(Term(2 * index), Index(index))
        append = peer.AppendEntries(
            term=Term(2), previous=previous, entries=(entry,), commit=Index(0), commit_only=False
        )
        driver.turn(append, sender=N2, store=StoreId(0))
        assert driver.actor.core is not None
        assert driver.actor.core.configuration.voters == table.voters
        urls = driver.actor.addresses.addresses(driver.actor.core)
        assert (urls[N2], 7 in urls) == (("http://n2:2380",), False)


def test_removed_member_is_refused_after_its_removal_is_committed() -> None:
    """Until then its vote may be needed. It is notified once."""
    for committed in (True, False):
        driver = opened_with(configuration_of(1, 2, removed=(3,)), committed=committed)
        for _ in range(2):
            driver.turn(peer.Heartbeat(term=Term(9), commit=Index(0), round=0), sender=N3)
        core = driver.actor.core
        assert core is not None
        refusals = driver.to_peers(peer.PeerRefused)
        if committed:
            assert core.term == 1
            assert [(to, refused.removed) for to, refused in refusals] == [(N3, True)]
        else:
            assert (core.term, refusals) == (9, [])


def test_confirm_membership_is_answered_for_removed_members_only() -> None:
    """The request does not change the term."""
    driver = opened_with(configuration_of(1, 2, removed=(3,)))
    for sender in (N2, N3):
        driver.turn(peer.ConfirmMembership(term=Term(9)), sender=sender)
    assert driver.actor.core is not None
    assert driver.actor.core.term == 1
    assert [(to, refused.removed) for to, refused in driver.to_peers(peer.PeerRefused)] == [(N3, True)]


def test_confirm_membership_is_answered_at_the_address_in_the_request() -> None:
    """After a restart, raft does not know the addresses of former members. Those of members do not change."""
    driver = opened_with(configuration_of(1, 2, removed=(9,)))
    driver.forget()
    question = peer.ConfirmMembership(term=Term(9), peer_urls=("http://m9:1",), store=driver.actor.identity.store)
    driver.turn(question, sender=MemberId(9))
    (known,) = [effect for effect in driver.effects if isinstance(effect, UpdatePeers)]
    assert known == UpdatePeers(
        {MemberId(1): ("http://m1:1",), MemberId(2): ("http://m2:1",), MemberId(9): ("http://m9:1",)}
    )
    assert [(to, refused.removed) for to, refused in driver.to_peers(peer.PeerRefused)] == [(9, True)]
    driver.wait(Millis(3_600_000))
    assert 9 not in [each for each in driver.effects if isinstance(each, UpdatePeers)][-1].peers, "not for ever"


def test_removed_member_stops_after_an_election_timeout() -> None:
    """Until then it answers requests. The reason does not tell the operator to delete data."""
    driver = opened_with(configuration_of(2, 3, removed=(1,)))
    assert driver.halts() == []
    for _ in range(10):
        if not driver.halts():
            driver.wait()
    (halt,) = driver.halts()
    assert (halt.failed, halt.fatal) == (False, True)
    assert "was removed from the cluster: its own log has the removal" in halt.reason
    assert "delete" not in halt.reason


def test_member_stops_when_a_majority_of_the_others_confirms_its_removal() -> None:
    """It asks the others after the first notice; a minority is not enough."""
    driver = RaftDriver(5)
    driver.open()
    removed = peer.PeerRefused(reason="removed", removed=True)
    driver.turn(peer.PeerRefused(reason="something else"), sender=N3)
    for _ in range(3):
        driver.turn(removed, sender=N2)
    assert [to for to, _ in driver.to_peers(peer.ConfirmMembership)] == [2, 3, 4, 5], "one request to each"
    driver.turn(removed, sender=N3)
    driver.turn(removed, sender=MemberId(77))
    until = driver.now + 3 * driver.config.election_timeout_ms
    while driver.now < until:
        driver.wait()
    assert driver.halts() == []
    driver.turn(removed, sender=MemberId(4))
    began = driver.now
    while not driver.halts():
        driver.wait()
    assert driver.halts()[0].fatal
    assert "3 of 4 other voters confirm it" in driver.halts()[0].reason
    assert driver.now == began
