"""Invalid and forged packets on the peer port: none of them halts a member or makes a leader step down."""

import random
import types
import typing
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
from forged_packets import NAMES, STRANGER, forged
from test_raft import N1, N2, N3, STORES, RaftDriver

from actors.raft.peers import ANNOUNCED_ELECTION_TIMEOUTS
from actors.raft.probes import PING_INTERVAL_MS
from actors.runtime.effects import SendPeer, SpawnHelper, UpdatePeers
from protocol import codec
from protocol.commands import CommandKind, Origin, ReadKind, encode_batch
from protocol.damage import Damage, StoreDamage
from protocol.entries import LOG_START, Entry, EntryKind, LogPosition
from protocol.errors import PeerFault
from protocol.message import REGISTRY, Message
from protocol.messages import gateway_raft, peer
from protocol.messages.membership import ChangeKind, MemberChange
from protocol.messages.raft_applier import EntriesDelayed, RecheckStore, StoreDamageFound
from protocol.packer import pack
from protocol.types import NO_MEMBER, NO_STORE, Incarnation, Index, MemberId, Millis, StoreId, Term
from raft import invariants
from raft.configuration import Configuration, MemberRecord
from raft.core import Raft
from raft.follower import TERM_STEP_MAX
from raft.roles import Role


def raft_of(driver: RaftDriver) -> Raft:
    assert driver.actor.core is not None
    return driver.actor.core


def bound_driver(learner: MemberRecord | None = None) -> RaftDriver:
    """Return member 1 of three, a follower of member 2. The log contains the store ids of all three."""
    driver = RaftDriver()
    members = {
        member: MemberRecord(f"n{member}", (f"http://n{member}:2380",), (f"http://n{member}:2379",), store)
        for member, store in STORES.items()
    }
    learners = {} if learner is None else {STRANGER: learner}
    configuration = Configuration(
        (N1, N2, N3), learners=tuple(learners), members=members | learners, removed=(MemberId(7),)
    )
    entries = (
        Entry(Term(1), Index(1), EntryKind.CONFIGURATION, configuration.encode()),
        Entry(Term(1), Index(2), EntryKind.COMMANDS, b"committed"),
    )
    driver.open(entries, term=Term(1), commit=Index(2), applied=Index(2))
    driver.follow()
    return driver


def as_leader() -> RaftDriver:
    driver = bound_driver()
    driver.lead()
    driver.persist()
    return driver


def as_pre_candidate() -> RaftDriver:
    """Return the same member in its pre-vote phase."""
    driver = bound_driver()
    while raft_of(driver).role is not Role.PRE_CANDIDATE:
        driver.wait()
    return driver


def as_candidate() -> RaftDriver:
    driver = as_pre_candidate()
    core = raft_of(driver)
    granted = peer.RequestVoteReply(term=core.term, requested_term=Term(core.term + 1), granted=True, pre_vote=True)
    driver.turn(granted, sender=N2)
    assert core.role is Role.CANDIDATE
    return driver


ROLES: dict[str, Callable[[], RaftDriver]] = {
    "follower": bound_driver,
    "pre-candidate": as_pre_candidate,
    "candidate": as_candidate,
    "leader": as_leader,
}


def protected_state(driver: RaftDriver) -> tuple[object, ...]:
    """Return the state that only members are allowed to change."""
    core = raft_of(driver)
    return (core.term, core.voted_for, core.role, core.leader, core.commit, core.log.last, core.configuration)


def forged_for(driver: RaftDriver, name: str) -> Message:
    """Return a harmful message that matches this member's term and log."""
    core = raft_of(driver)
    return forged(core.term, core.log.last, N3, core.configuration.views())[name]


@pytest.mark.slow
@pytest.mark.parametrize("role", ["follower", "leader"])
@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize(
    ("sender", "store"),
    [(STRANGER, StoreId(5)), (STRANGER, NO_STORE), (N2, NO_STORE), (N2, StoreId(999)), (MemberId(7), StoreId(5))],
    ids=["unknown member", "no identity", "no store", "other store", "removed"],
)
def test_messages_of_unknown_senders_change_nothing(role: str, name: str, sender: MemberId, store: StoreId) -> None:
    """Unknown senders are ignored, and senders with a member's id but without its store id."""
    driver = ROLES[role]()
    before = protected_state(driver)
    driver.forget()
    for _ in range(3):
        driver.turn(forged_for(driver, name), sender=sender, store=store)
    assert protected_state(driver) == before
    assert driver.halts() == []
    assert not [effect for effect in driver.effects if isinstance(effect, UpdatePeers | SpawnHelper)]
    assert not driver.actor.is_known_member(sender, store)


def with_added_member(role: str) -> RaftDriver:
    """Return member 1 of three that knows of `STRANGER` as a member that was added and has not started."""
    added = MemberRecord("", ("http://new:2380",), (), NO_STORE)
    driver = bound_driver(added)
    if role == "leader":
        driver.lead()
        driver.persist()
    return driver


@pytest.mark.parametrize("store", [NO_STORE, StoreId(5)])
def test_member_that_is_not_bound_cannot_propose_however_often_it_tries(store: StoreId) -> None:
    """Its id is in every member list. Only after a reply has bound it does the leader accept its batches."""
    driver = with_added_member("leader")
    core, before = raft_of(driver), protected_state(driver)
    data = batch(CommandKind.PUT, b"x", member=STRANGER)
    change = MemberChange(ChangeKind.REMOVE, N3)
    for context in range(1, 4):
        driver.turn(
            peer.ForwardProposal(term=core.term, context=context, data=data),
            peer.ForwardMemberChange(term=core.term, context=context, change=change),
            peer.ForwardLeaseRequests(
                term=core.term, context=context, data=batch(ReadKind.LEASE_KEEP_ALIVE, b"x", member=STRANGER)
            ),
            sender=STRANGER,
            store=store,
        )
    assert protected_state(driver) == before
    assert not core.lease_requests.forwarded
    reply = peer.HeartbeatReply(term=core.term, round=0)
    driver.turn(reply, peer.ForwardProposal(term=core.term, context=4, data=data), sender=STRANGER, store=store)
    assert (core.log.slice(core.log.last.index, 1, 1)[0].data == data) == (store != NO_STORE)


@pytest.mark.parametrize("role", ["follower", "leader"])
def test_member_that_is_not_bound_leads_only_after_it_names_this_nodes_store_id(role: str) -> None:
    """Otherwise it could append what it cannot propose. A real leader was bound while this member was down."""
    driver = with_added_member(role)
    core = raft_of(driver)
    term, last = Term(core.term + 1), core.log.last
    entry = Entry(term, Index(last.index + 1), EntryKind.COMMANDS, b"as root")
    append = peer.AppendEntries(term=term, previous=last, entries=(entry,), commit=entry.index, commit_only=False)
    for store, believed in ((NO_STORE, False), (STORES[N1], True)):
        described = peer.ClusterDescription(members=core.configuration.views(), refusal="", store=store)
        driver.turn(described, append, sender=STRANGER, store=StoreId(5))
        assert (core.log.last != last) == believed


def test_first_leader_binds_itself_before_a_member_that_replies() -> None:
    """Otherwise that member would refuse it until it has introduced itself, for two election timeouts."""
    driver = RaftDriver()
    members = {member: MemberRecord(f"n{member}", (f"http://n{member}:2380",), (), NO_STORE) for member in STORES}
    first = Entry(Term(1), Index(1), EntryKind.CONFIGURATION, Configuration((N1, N2, N3), members=members).encode())
    driver.open((first,), term=Term(1), commit=Index(1), applied=Index(1))
    driver.wait()
    core = raft_of(driver)
    for pre_vote in (True, False):
        vote = peer.RequestVoteReply(term=core.term, requested_term=Term(2), granted=True, pre_vote=pre_vote)
        driver.turn(vote, sender=N2)
        driver.persist()
    accepted = peer.AppendEntriesReply(term=core.term, matched=core.log.last.index, rejected=False, conflict=LOG_START)
    driver.turn(accepted, peer.HeartbeatReply(term=core.term, round=0), sender=N2)
    assert [member for member, record in core.configuration.members.items() if record.store] == [N1]


def test_member_stops_at_its_leaders_notice_of_removal() -> None:
    """The notice of one follower is not enough."""
    for sender in (N2, N3):
        driver = bound_driver()
        driver.turn(peer.PeerRefused(reason="removed", removed=True), sender=sender)
        driver.wait(Millis(driver.now + 2 * driver.config.election_timeout_ms))
        driver.turn()
        assert len(driver.halts()) == (sender == N2)


def test_notice_of_a_leader_that_has_sent_no_entry_counts_only_as_an_answer() -> None:
    driver, notice = bound_driver(), peer.PeerRefused(reason="removed", removed=True)
    driver.turn(peer.Heartbeat(term=Term(99), commit=Index(0), round=0), notice, sender=N2)
    driver.wait(Millis(driver.now + 2 * driver.config.election_timeout_ms))
    driver.turn()
    assert not driver.halts()
    driver.turn(notice, sender=N2)
    assert driver.halts()


def test_leader_tells_a_removed_member_at_the_commit_and_then_closes_its_link() -> None:
    driver = as_leader()
    driver.acknowledge_all()
    driver.forget()
    driver.turn(gateway_raft.ChangeMembers(batch_number=1, change=MemberChange(ChangeKind.REMOVE, N3)))
    while not driver.sent(gateway_raft.MembersAnswered):
        assert not driver.to_peers(peer.PeerRefused)
        assert not [effect for effect in driver.effects if isinstance(effect, UpdatePeers)]
        driver.persist()
        driver.acknowledge_all(N2)
    notice, update = [effect for effect in driver.effects if isinstance(effect, SendPeer | UpdatePeers)][-2:]
    assert isinstance(notice, SendPeer)
    assert [(to, each.removed) for to, each in driver.to_peers(peer.PeerRefused)] == [(notice.to, True)] == [(N3, True)]
    assert isinstance(update, UpdatePeers)
    assert N3 not in update.peers


def test_announced_url_is_tried_after_the_tables_until_it_expires() -> None:
    """Not used are localhost, the URL of another member, and what a sender without the store id announces."""
    driver = as_leader()
    core = raft_of(driver)
    urls = ("http://localhost:2380", "http://n2:2380", "http://moved:2380")
    announcement = partial(peer.Announcement, term=core.term, last=LOG_START, is_moving=True)
    driver.turn(announcement(peer_urls=("http://evil:1",)), sender=N3, store=StoreId(5))
    driver.turn(announcement(peer_urls=urls), sender=N3)
    assert driver.actor.addresses.addresses(core)[N3] == ("http://n3:2380", "http://moved:2380")
    driver.wait(Millis(driver.now + ANNOUNCED_ELECTION_TIMEOUTS * driver.config.election_timeout_ms))
    assert driver.actor.addresses.addresses(core)[N3] == ("http://n3:2380",)


@pytest.mark.parametrize("is_behind", [False, True])
def test_no_message_from_an_older_log_changes_where_a_member_is_dialled(*, is_behind: bool) -> None:
    """The machine that the leader has left has its directory, and campaigns."""
    driver = bound_driver()
    core = raft_of(driver)
    driver.follow(core.term)
    urls, last = ("http://other:2380",), LOG_START if is_behind else core.log.last
    views = tuple(view._replace(peer_urls=urls) for view in core.configuration.views())
    before = driver.actor.addresses.addresses(core)
    driver.turn(
        peer.ConfirmMembership(term=core.term, peer_urls=urls, store=STORES[N1]),
        peer.Announcement(term=core.term, peer_urls=urls, store=STORES[N1], last=last, is_moving=False),
        peer.ClusterDescription(members=views, refusal="", store=STORES[N1]),
        sender=N2,
    )
    assert driver.actor.addresses.addresses(core) == (before if is_behind else before | {N2: urls})


@pytest.mark.parametrize(("role", "is_used"), [(as_leader, False), (as_candidate, True)])
def test_plan_swaps_addresses_only_without_a_leader(role: Callable[[], RaftDriver], is_used: bool) -> None:
    driver = role()
    core = raft_of(driver)
    before = driver.actor.addresses.addresses(core)
    swapped = {N2: before[N3], N3: before[N2]}
    driver.turn(peer.RequestLogState(number=0, peer_urls=tuple(swapped.items())), sender=N3)
    assert driver.actor.addresses.addresses(core) == (before | swapped if is_used else before)
    driver.wait(Millis(driver.now + ANNOUNCED_ELECTION_TIMEOUTS * driver.config.election_timeout_ms))
    assert driver.actor.addresses.addresses(core) == before


HARMFUL = {
    "follower": ("far term", "no configuration", "unknown kind", "rewritten history", "snapshot"),
    "leader": (
        "far term",
        "second leader",
        "no configuration",
        "unknown kind",
        "batch",
        "lease calls",
        "member with an invalid URL",
    ),
}


@pytest.mark.parametrize(("role", "name"), [(role, name) for role, names in HARMFUL.items() for name in names])
def test_harmful_messages_of_a_member_are_dropped_and_counted(role: str, name: str) -> None:
    """A faulty member, or an attacker with a member's keys, cannot damage the others."""
    driver = ROLES[role]()
    before = protected_state(driver)
    driver.turn(forged_for(driver, name), sender=N2)
    assert protected_state(driver) == before
    assert driver.halts() == []
    assert driver.actor.metrics.counters["actd_peer_faults_total"] == 1


def test_unknown_leader_is_accepted_after_it_names_this_nodes_store_id() -> None:
    """Only the log contains the store id. The description also contains the new leader's address."""
    driver = bound_driver()
    new, term = MemberId(8), Term(raft_of(driver).term + 1)
    heartbeat = peer.Heartbeat(term=term, commit=Index(0), round=0)
    views = (*raft_of(driver).configuration.views(), *_views_of(new))
    for store, believed in ((NO_STORE, False), (STORES[N2], False), (STORES[N1], True)):
        described = peer.ClusterDescription(members=views, refusal="", store=store)
        driver.turn(described, heartbeat, sender=new, store=StoreId(108))
        assert (raft_of(driver).leader == new) == believed
        assert driver.actor.is_known_member(new, StoreId(108)) == believed
    assert driver.actor.addresses.address_of(raft_of(driver), new) == {"peer_urls": ("http://n8:2380",)}


def _views_of(member: MemberId) -> tuple[peer.MemberView, ...]:
    record = MemberRecord(f"n{member}", (f"http://n{member}:2380",), (), StoreId(108))
    return Configuration((member,), members={member: record}).views()


def test_candidate_sends_its_description_to_all_voters() -> None:
    """A voter that was offline when the candidate was added does not know it, and its vote may be needed."""
    driver = bound_driver()
    driver.forget()
    while raft_of(driver).role is not Role.PRE_CANDIDATE:
        driver.wait()
    described = driver.to_peers(peer.ClusterDescription)
    assert [(to, each.store) for to, each in described] == [(N2, STORES[N2]), (N3, STORES[N3])]


def test_refusal_of_another_store_id_is_ignored() -> None:
    """The refusal names the store id that was refused, which can be that of an impostor."""
    driver = bound_driver()
    for store in (StoreId(999), STORES[N1]):
        driver.forget()
        driver.turn(peer.PeerRefused(reason="wiped or replaced", store=store), sender=N3)
        logged = [effect for effect in driver.effects if getattr(effect, "event", "") == "refused_by_peer"]
        assert len(logged) == (store == STORES[N1])


def batch(*flat: int | bytes, member: MemberId = N2) -> bytes:
    return encode_batch(Origin(member, Incarnation(1), 1), flat)


@pytest.mark.parametrize(
    ("data", "accepted"),
    [
        (batch(CommandKind.PUT, b"x"), True),
        (batch(CommandKind.PUT, b"x", member=N3), False),
        (batch(ReadKind.RANGE, b"x"), False),
        (batch(CommandKind.PUT, 5), False),
        (pack((1, N2, 1, 1, [1])), False),
        (batch(*(CommandKind.PUT, b"") * 1001), False),
        (pack((1, N2, -1, 1, [])), False),
        (pack((1, N2, 1, 1, {1: b"", 2: b""})), False),
        (pack((2, N2, 1, 1, [])), False),
    ],
    ids=["valid", "other member", "read", "no body", "incomplete", "too many", "negative", "no list", "other version"],
)
def test_invalid_forwarded_batch_is_not_appended(data: bytes, accepted: bool) -> None:
    """An entry that cannot be decoded would halt every member."""
    driver = as_leader()
    core = raft_of(driver)
    last = core.log.last.index
    driver.turn(peer.ForwardProposal(term=core.term, context=1, data=data), sender=N2)
    assert core.log.last.index == last + accepted
    assert driver.actor.metrics.counters.get("actd_peer_faults_total", 0) == (not accepted)


# --- every kind of message with every kind of value ------------------------------------------------


class Sampler:
    """Makes values of annotated types: small, large, close to the member's state, or invalid."""

    def __init__(self, rng: random.Random, core: Raft) -> None:
        self.rng, self.core = rng, core
        near = [core.term, core.commit, core.log.last.index, core.log.mark.index, N1, N2, N3, *STORES.values()]
        self.numbers = [0, 1, 2, 2**31, 2**32, 2**62, 2**63 - 1, *near]
        self.numbers += [number + 1 for number in near] + [max(number - 1, 0) for number in near]
        self.data = [b"", b"\xff", core.configuration.encode(), batch(CommandKind.PUT, b"x")]
        self.data += [batch(ReadKind.LEASE_KEEP_ALIVE, b"x"), pack((2, 5, 6, 7, 8, 9, 10, 11)), pack(7)]

    def value(self, annotation: Any) -> Any:
        """Return a value that is usually valid for `annotation`."""
        rng = self.rng
        supertype = getattr(annotation, "__supertype__", annotation)
        origin, arguments = typing.get_origin(supertype), typing.get_args(supertype)
        if origin is typing.Annotated:
            return self.value(arguments[0])
        if origin is tuple and arguments[-1] is Ellipsis:
            return [self.value(arguments[0]) for _ in range(rng.choice((0, 1, 1, 2, 5)))]
        if origin is tuple:
            return [self.value(argument) for argument in arguments]
        if origin in (typing.Union, types.UnionType):
            return self.value(rng.choice(arguments))
        if supertype is Entry and rng.random() < 0.7:
            last = self.core.log.last
            return [last.term, last.index + 1, rng.choice((0, 1, 2, 3, 4)), rng.choice(self.data)]
        if supertype is LogPosition and rng.random() < 0.7:
            return list(self.core.log.last)
        if isinstance(supertype, type) and issubclass(supertype, tuple):
            return [self.value(hint) for hint in typing.get_type_hints(supertype, include_extras=True).values()]
        if supertype is bool:
            return rng.random() < 0.5
        if annotation == peer.Code:
            return rng.choice((0, 14, 15, 23, 999))
        if supertype is int:
            return rng.choice(self.numbers) if rng.random() < 0.99 else rng.choice((-1, 2**63, 2**64 - 1))
        if supertype is bytes:
            return rng.choice(self.data)
        if annotation is type(None):
            return None
        assert supertype is str, f"{annotation} is a new type in peer messages"
        return rng.choice(("", "http://n9:2380", "../x", "123", "receiving", "staged"))

    def message(self) -> bytes:
        """Return an encoded message of a random kind that peers can send."""
        kind = self.rng.choice(sorted(peer.PEER_KINDS))
        hints = typing.get_type_hints(REGISTRY[kind], include_extras=True)
        return pack((kind, {name: self.value(hints[name]) for name in REGISTRY[kind].model_fields}))


@pytest.mark.slow
@pytest.mark.parametrize("role", ROLES)
@pytest.mark.parametrize("seed", range(6))
def test_no_message_of_a_member_ends_another(role: str, seed: int) -> None:
    """Messages of every kind with extreme and random fields are dropped as faults, or have only allowed effects."""
    rng = random.Random(f"{role}/{seed}")
    driver, handled = ROLES[role](), 0
    for _ in range(400):
        core = raft_of(driver)
        before = (core.term, core.commit)
        committed = {index: core.log.term_at(Index(index)) for index in range(core.log.mark.index, core.commit + 1)}
        try:
            message = codec.decode(Sampler(rng, core).message(), peer.PEER_KINDS)
        except PeerFault:
            continue
        handled += 1
        driver.forget()
        driver.turn(message, sender=rng.choice((N2, N3)))
        if rng.random() < 0.3:
            driver.persist()
            driver.apply()
        invariants.check(core)
        assert before[0] <= core.term <= before[0] + TERM_STEP_MAX + 1
        assert before[1] <= core.commit
        for index, term in committed.items():
            assert core.log.term_at(Index(index)) in (term, None), "committed entries are not replaced"
        for halt in driver.halts():
            is_told = halt.damage in (Damage.OUTDATED, Damage.REMOVED) or "was removed from the cluster" in halt.reason
            assert is_told, f"only the news of its removal, or of lost entries, ends a member: {message!r} {halt}"
            driver = ROLES[role]()
        driver.actor.divergence.reasons.clear()  # or the following messages would not be handled
        if isinstance(message, peer.ContinueAlone) and N2 in core.configuration.removed:
            driver = ROLES[role]()  # as `actd recover` at that member has ordered
        driver.now = Millis(driver.now + rng.choice((0, 0, 1, 50)))
    assert handled > 200
    core = raft_of(driver)
    driver.turn(peer.Heartbeat(term=Term(core.term + 1), commit=Index(0), round=0), sender=N2)
    assert core.leader == N2, "it still follows a leader"


def test_learners_that_are_behind_slow_the_applier_down_as_one_member() -> None:
    driver = bound_driver(MemberRecord("learner", ("http://learner:2380",), (), NO_STORE))
    driver.turn(peer.ApplierBehind(behind_ms=900), sender=STRANGER)
    driver.turn(peer.ApplierBehind(behind_ms=900), sender=N3)
    assert [each.member for each in driver.sent(EntriesDelayed, "applier")] == [NO_MEMBER, N3]


@pytest.mark.parametrize(("damaged", "whole"), [(N2, N3), (N3, N2)])
def test_damaged_member_that_asks_for_no_copy_does_not_count_as_whole(damaged: MemberId, whole: MemberId) -> None:
    driver = as_leader()
    driver.actor.probes.start(lambda: 1 << 40)
    driver.turn()
    driver.turn(peer.DamagedPing(sent_at=driver.now), sender=damaged)
    assert raft_of(driver).transfer.start_to_whole()
    assert raft_of(driver).transfer.target == whole


@pytest.mark.parametrize(
    ("errors", "asked"), [((7, 7), [True]), ((7, 8), [False]), ((7, 0), [False]), ((0, 0), [False]), ((7,), [])]
)
def test_outvoted_store_is_acquitted_only_if_most_voters_have_the_same_checksum_error(
    errors: tuple[int, ...], asked: list[bool]
) -> None:
    driver = as_leader()
    driver.actor.probes.start(lambda: 1 << 40)
    driver.turn(StoreDamageFound(damage=StoreDamage(Damage.DIFFERS, "", is_usable=False, may_repair=True)))
    for member, error in zip((N2, N3), errors, strict=False):
        driver.turn(peer.DamagedPing(sent_at=driver.now, checksum_error=error), sender=member)
    driver.now += PING_INTERVAL_MS
    driver.turn()
    assert [each.is_acquitted for each in driver.sent(RecheckStore, "applier")] == asked


def test_leader_at_a_new_address_is_dialled_there_only_after_that_of_the_table() -> None:
    """It can be a drill that has run `member update`, unless the node at the old address says the same."""
    driver = bound_driver()
    core, urls = raft_of(driver), ("http://drill:2380",)
    views = tuple(view._replace(peer_urls=urls) if view.member == N2 else view for view in core.configuration.views())
    driver.follow(core.term)
    driver.turn(
        peer.Announcement(term=core.term, peer_urls=urls, store=STORES[N1], last=core.log.last, is_moving=False),
        peer.ClusterDescription(members=views, refusal="", store=STORES[N1]),
        sender=N2,
    )
    assert driver.actor.addresses.addresses(core)[N2] == ("http://n2:2380", *urls)
    for _ in range(ANNOUNCED_ELECTION_TIMEOUTS + 1):
        driver.now = Millis(driver.now + driver.config.election_timeout_ms)
        driver.turn(peer.Heartbeat(term=core.term, commit=core.commit, round=0), sender=N2)
    assert driver.actor.addresses.addresses(core)[N2] == ("http://n2:2380", *urls)
    of_old_node = peer.Announcement(term=core.term, peer_urls=urls, store=STORES[N1], last=LOG_START, is_moving=False)
    driver.turn(of_old_node, peer.ClusterDescription(members=views, refusal="", store=STORES[N1]), sender=N2)
    assert driver.actor.addresses.addresses(core)[N2] == urls
