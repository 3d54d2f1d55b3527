"""`actd recover` between raft actors in virtual time: its plans, and what holds when the lost members return."""

import itertools
import random
from unittest import mock

import pytest
from scenario_node import Node
from scenario_world import World
from verbs_clients import propose
from verbs_cluster import join

from protocol.damage import Damage, StoreDamage
from protocol.entries import EntryKind
from protocol.messages import gateway_raft, peer, raft_applier, recovery
from protocol.messages.membership import ChangeKind, MemberChange, MemberView
from protocol.types import NO_MEMBER, NO_STORE, MemberId, Term
from raft.configuration import MemberRecord
from raft.recovery import RecoveryRefused, Restart, displaced, make_plan

ELECTION_MS = 5000
"""Time in which a leader is elected, or found to be lost."""


def started(size: int) -> World:
    world = World()
    world.has_data_directories = True
    world.start_founders(size)
    world.pass_time(ELECTION_MS)
    return world


def write(world: World) -> None:
    """Propose a batch at each leader."""
    for node in world.nodes.values():
        if node.up and node.core.leading is not None:
            propose(world, [node.name, "k"])
    world.settle()


def plan_at(node: Node) -> Restart:
    node.to_operator.clear()
    node.deliver(recovery.SurveyMembers(number=1, peer_urls={}), "supervisor")
    node.world.settle()
    plan = make_plan(node.member, {each.member: each for each in node.to_operator if isinstance(each, peer.LogState)})
    assert isinstance(plan, Restart), "nobody has moved"
    return plan


def apply(node: Node, plan: Restart) -> None:
    node.deliver(recovery.RecoverCluster(number=1, survivor=plan.survivor, last=plan.last), "supervisor")
    node.world.settle()


def cut_at_random(world: World, rng: random.Random) -> None:
    world.links_cut = {frozenset(pair) for pair in itertools.combinations(world.nodes, 2) if rng.random() < 0.35}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(30))
def test_survivor_keeps_what_any_survivor_has_committed_whatever_the_old_members_do(seed: int) -> None:
    """The lost members return while they cannot reach the survivor, elect a leader of their own, and write."""
    rng = random.Random(seed)
    world = started(rng.choice((3, 4, 5)))
    for _ in range(4):
        cut_at_random(world, rng)
        write(world)
        world.pass_time(rng.randrange(2500))
    nodes = rng.sample(list(world.nodes.values()), len(world.nodes))
    left, lost = nodes[: len(nodes) // 2], nodes[len(nodes) // 2 :]
    for node in lost:
        node.crash()
    world.links_cut.clear()
    world.pass_time(ELECTION_MS)
    committed = {entry for node in left for entry in node.applied}
    plan = plan_at(left[0])
    apply(left[0], plan)
    survivor = world.nodes[plan.survivor]
    write(world)
    assert committed <= set(survivor.applied)
    assert survivor.applied[-1].kind == EntryKind.COMMANDS, "it serves"
    kept = list(survivor.applied)
    world.links_cut = {frozenset((survivor.member, node.member)) for node in lost}
    for node in lost:
        node.start()
    for _ in range(4):
        world.pass_time(rng.randrange(ELECTION_MS))
        write(world)
        if rng.random() < 0.5:
            survivor.crash()
            survivor.applied, survivor.applied_index = [], 0  # the store was not flushed
            survivor.start()
        cut_at_random(world, rng)
    world.links_cut.clear()
    world.pass_time(3 * ELECTION_MS)
    for node in [node for node in nodes if node.up and node is not survivor]:
        assert survivor.memory.timeline in node.actor.timelines.rivals, "it reports the other timeline"
        node.deliver(recovery.ChooseTimeline(timeline=survivor.memory.timeline, here=True), "supervisor")
    assert [node for node in nodes if node.up] == [survivor], "the others have ended, to repair themselves"
    assert survivor.core.leading is not None
    assert survivor.applied[: len(kept)] == kept


def without_quorum() -> tuple[World, Node]:
    """Return a cluster of three, and the only member that runs."""
    world = started(3)
    world.node("n2").crash()
    world.node("n3").crash()
    world.pass_time(ELECTION_MS)
    return world, world.node("n1")


def change(world: World, kind: ChangeKind, member: int, *peer_urls: str, is_learner: bool = False) -> None:
    """Ask the leader for a change of members."""
    leader = next(node for node in world.nodes.values() if node.up and node.core.leading is not None)
    world.batch_number += 1
    wanted = MemberChange(kind, MemberId(member), peer_urls, is_learner)
    leader.deliver(gateway_raft.ChangeMembers(batch_number=world.batch_number, change=wanted), "gateway")


@pytest.mark.parametrize("left", [("n4",), ("n1", "n4")])
def test_learner_forgets_a_lost_leader_and_does_not_prevent_the_recovery(left: tuple[str, ...]) -> None:
    world = started(3)
    change(world, ChangeKind.ADD, 4, "http://n4:2380", is_learner=True)
    join(world, ["n4"])
    world.pass_time(ELECTION_MS)
    write(world)
    for node in world.nodes.values():
        if node.name not in left:
            node.crash()
    world.pass_time(ELECTION_MS)
    plan = plan_at(world.node("n4"))
    apply(world.node("n4"), plan)
    world.pass_time(ELECTION_MS)
    assert world.nodes[plan.survivor].core.leading is not None


def recovered() -> tuple[World, Node]:
    world, node = without_quorum()
    apply(node, plan_at(node))
    world.pass_time(ELECTION_MS)
    return world, node


def awaited(node: Node) -> dict[MemberId, tuple[str, ...]]:
    return {member: record.peer_urls for member, record in node.core.configuration.awaited().items()}


def test_lost_members_that_were_given_up_form_no_cluster_and_are_not_repaired() -> None:
    world, node = recovered()
    for member in (2, 3):
        change(world, ChangeKind.REMOVE, member)
        world.settle()
    assert not awaited(node)
    for name in ("n2", "n3"):
        world.node(name).start()
    world.pass_time(ELECTION_MS)
    assert [each for each in world.nodes.values() if each.up] == [node]
    assert ask_for_repair(node, "http://n2:2380", world.data_directory_of(MemberId(2))).verdict == "refused"


def ask_for_repair(leader: Node, peer_url: str, old_store: int, damage: str = "removed") -> peer.RepairReply:
    """Ask as n2 a few times, and return the last answer. A ticket arrives only at the member's address."""
    world, ticket = leader.world, b""
    for _ in range(2 * ELECTION_MS // 200 + 5):
        request = peer.RepairRequest(
            peer_urls=(peer_url,), member=2, damage=damage, store=77, ticket=ticket, old_store=old_store
        )
        with mock.patch.object(world, "send", wraps=world.send) as send:
            leader.deliver(request, "raft")
        (reply,) = [call.args[2] for call in send.call_args_list if isinstance(call.args[2], peer.RepairReply)]
        world.pass_time(200)
        ticket = reply.ticket if peer_url in awaited(leader).get(MemberId(2), ()) else b""
    return reply


@pytest.mark.parametrize(("host", "moves"), [("new", True), ("n3", False)])
def test_operator_moves_a_lost_member_but_not_to_the_address_of_another_one(host: str, *, moves: bool) -> None:
    world, node = recovered()
    change(world, ChangeKind.UPDATE, 2, f"http://{host}:2380")
    world.settle()
    assert awaited(node)[MemberId(2)] == (f"http://{host if moves else 'n2'}:2380",)


@pytest.mark.parametrize("who", ["the member", "a copy", "a stranger"])
def test_lost_member_returns_at_another_address_only_if_the_plan_has_that(who: str) -> None:
    world, node = recovered()
    node.actor.recovery._plan = {} if who == "a copy" else {MemberId(2): ("http://new:2380",)}
    reply = ask_for_repair(node, "http://new:2380", 5 if who == "a stranger" else world.data_directory_of(MemberId(2)))
    returns = who == "the member"
    assert (reply.verdict == "replaced") is returns
    assert awaited(node).get(MemberId(2)) == (None if returns else ("http://n2:2380",))
    assert [view.peer_urls for view in reply.members if view.name == "n2"] == [
        (f"http://{'new' if returns else 'n2'}:2380",)
    ]
    assert who != "a copy" or not node.actor.repairs.causes(), "its request says nothing about the member"


@pytest.mark.parametrize("others_run", [False, True])
def test_empty_node_is_not_taken_from_a_timeline_that_still_has_members(*, others_run: bool) -> None:
    world, node = recovered()
    if others_run:
        world.links_cut = {frozenset((node.member, other)) for other in (2, 3)}
        for name in ("n2", "n3"):
            world.node(name).start()
        world.pass_time(2 * ELECTION_MS)
        write(world)
        world.links_cut.clear()
        world.pass_time(2 * ELECTION_MS)
        world.node("n2").crash()
        world.pass_time(2 * ELECTION_MS)
    reply = ask_for_repair(node, "http://n2:2380", 0, "empty")
    assert (reply.verdict, "have not left" in reply.reason) == ("wait" if others_run else "replaced", others_run)
    if others_run:
        world.node("n3").crash()
        world.pass_time(12 * ELECTION_MS)
        assert "repair allow" in ask_for_repair(node, "http://n2:2380", 0, "empty").reason, "silence is no choice"


def test_member_whose_removal_was_half_done_stays_out() -> None:
    world = started(3)
    node = next(each for each in world.nodes.values() if each.core.leading is not None)
    removed, other = [each for each in world.nodes.values() if each is not node]
    change(world, ChangeKind.REMOVE, removed.member)
    removed.crash()
    other.crash()
    world.pass_time(ELECTION_MS)
    assert node.core.configuration.joint
    apply(node, plan_at(node))
    assert list(awaited(node)) == [other.member]


def test_members_whose_addresses_others_take_get_some_that_lead_nowhere() -> None:
    first, second, third = (MemberId(each) for each in (1, 2, 3))
    members = {each: MemberRecord("", (f"http://n{each}:2380",), (), NO_STORE) for each in (first, second, third)}
    swap = {first: members[second].peer_urls, second: members[first].peer_urls}
    assert displaced(members, swap) == {each: (f"https://{each}.invalid:2380",) for each in swap}
    assert displaced(members, {first: (*members[first].peer_urls, "http://new:2380")}) == {}


def test_cluster_with_a_quorum_is_refused() -> None:
    world = started(3)
    world.node("n3").crash()
    with pytest.raises(RecoveryRefused, match="has a quorum and needs no recovery"):
        plan_at(world.node("n1"))


@pytest.mark.parametrize("is_ahead", [False, True])
@pytest.mark.parametrize(("damaged", "whole"), [("n1", "n2"), ("n2", "n1")])
def test_damaged_store_does_not_replace_a_whole_one(damaged: str, whole: str, *, is_ahead: bool) -> None:
    world = started(5)
    if is_ahead:
        world.node(whole).crash()
        world.pass_time(ELECTION_MS)
    write(world)
    world.pass_time(ELECTION_MS)
    for name in ("n3", "n4", "n5"):
        world.node(name).crash()
    if is_ahead:
        world.links_cut = {frozenset((world.node(damaged).member, world.node(whole).member))}
        world.node(whole).start()
    world.pass_time(ELECTION_MS)
    world.links_cut.clear()
    damage = StoreDamage(Damage.STORE, "a flipped bit", is_usable=True, may_repair=True)
    world.node(damaged).deliver(raft_applier.StoreDamageFound(damage=damage), "applier")
    if is_ahead:
        with pytest.raises(RecoveryRefused, match=f"{damaged} has the newest log, but a damaged store"):
            plan_at(world.node(whole))
    else:
        assert plan_at(world.node(damaged)).survivor == world.node(whole).member


def test_member_without_data_does_not_continue_alone() -> None:
    """It would be an empty store that looks healthy."""
    world = World()
    world.has_data_directories = True
    world.start_founders(3)
    world.node("n2").crash()
    world.node("n3").crash()
    with pytest.raises(RecoveryRefused, match="no member that answers has data"):
        plan_at(world.node("n1"))


def test_member_that_is_cut_off_is_refused_if_another_one_has_a_leader() -> None:
    world = started(5)
    asker, witness, *_ = [node for node in world.nodes.values() if node.core.leading is None]
    world.links_cut = {frozenset((asker.member, each)) for each in world.nodes if each != witness.member}
    world.pass_time(ELECTION_MS)
    with pytest.raises(RecoveryRefused, match=f"{witness.name} has a leader"):
        plan_at(asker)


def test_plan_has_no_effect_after_the_quorum_was_back() -> None:
    world, node = without_quorum()
    plan = plan_at(node)
    world.node("n2").start()
    world.pass_time(ELECTION_MS)
    apply(node, plan)
    world.node("n2").crash()
    world.pass_time(ELECTION_MS)
    apply(node, plan)
    assert len(node.core.configuration.voters) == 3


def test_only_members_with_their_own_directory_can_order_a_recovery() -> None:
    world, node = without_quorum()
    world.has_data_directories = False  # the sender does not know the id of n2's directory
    node.deliver(peer.ContinueAlone(number=1, last=node.core.log.last), "raft", MemberId(2))
    assert len(node.core.configuration.voters) == 3


def test_leader_that_the_old_members_have_added_is_not_followed() -> None:
    """The survivor's log does not know it, so it is not among the removed members."""
    world, node = without_quorum()
    apply(node, plan_at(node))
    views = tuple(MemberView(MemberId(each), "", (f"http://n{each}:2380",), (), False) for each in (1, 2, 3, 4))
    described = peer.ClusterDescription(members=views, refusal="", store=world.data_directory_of(node.member))
    node.deliver(described, "raft", MemberId(4))
    node.deliver(peer.Heartbeat(term=Term(99), commit=0, round=0), "raft", MemberId(4))
    assert node.core.leader == node.member


def test_nobody_is_moved_while_a_member_has_a_leader() -> None:
    world = started(3)
    node = next(iter(world.nodes.values()))
    node.deliver(recovery.SurveyMembers(number=1, peer_urls={}), "supervisor")
    world.settle()
    answers = [each for each in node.to_operator if isinstance(each, peer.LogState)]
    states = {each.member: each.model_copy(update={"peer_urls": (f"http://new-{each.name}:2380",)}) for each in answers}
    states[node.member] = states[node.member].model_copy(update={"leader": NO_MEMBER})
    with pytest.raises(RecoveryRefused, match="member update"):
        make_plan(node.member, states)
    assert len(make_plan(node.member, states, has_plan=True).peer_urls) == 3, "an interrupted move is finished"


@pytest.mark.parametrize("is_restart", [False, True])
@pytest.mark.parametrize("planned", [("n1", "n2"), ("n1", "n2", "n3")])
def test_moved_member_elects_only_under_a_move_with_all_voters(planned: tuple[str, ...], *, is_restart: bool) -> None:
    world, node = without_quorum()
    moved = node.actor.timelines.echo._advertised = ("http://new:2380",)
    urls = {world.node(name).member: (f"http://{name}:2380",) for name in planned} | {node.member: moved}
    node.deliver(recovery.UseAddresses(peer_urls=tuple(urls.items()), is_restart=is_restart), "supervisor")
    world.node("n2").start()
    world.pass_time(ELECTION_MS)
    assert (node.core.leader != NO_MEMBER) == (len(planned) == 3 and not is_restart)


def test_silent_member_stays_awaited_if_another_one_has_moved_to_its_address() -> None:
    world, node = without_quorum()
    plan, urls = plan_at(node), ((node.member, ("http://n1:2380",)), (MemberId(2), ("http://n3:2380",)))
    node.deliver(recovery.UseAddresses(peer_urls=urls, is_restart=True), "supervisor")
    apply(node, plan)
    apply(node, plan)  # after the scrub
    assert node.core.configuration.awaited()[world.node("n3").member].peer_urls == ("https://3.invalid:2380",)


def test_member_that_goes_on_hearing_its_leader_outlasts_the_removal_in_a_drill() -> None:
    world = started(3)
    for node in world.nodes.values():
        for sender in world.nodes.keys() - {node.member}:
            node.actor.removal.on_confirmed(node.core, sender, node.core.now)
    world.pass_time(ELECTION_MS)
    assert all(node.up for node in world.nodes.values())
