"""An operator who runs `actd recover`, and chooses between timelines.

A command is a `Script`, so that it takes virtual time and anything can happen between its steps.
"""

from collections.abc import Iterator

from actors.runtime.actor import Source
from actors.supervisor.repair import ONLY_OTHER_TIMELINE
from protocol.codec import encode
from protocol.message import Message
from protocol.messages.membership import ChangeKind, MemberChange
from protocol.messages.peer import LogState
from protocol.messages.recovery import ChooseTimeline, Circumstances, RecoverCluster, SurveyMembers, UseAddresses
from protocol.node import member_id_of
from protocol.timeline import NO_TIMELINE, TimelineId
from protocol.types import MemberId
from raft.recovery import RecoveryRefused, Restart, make_plan
from testing.simulator.clients.operator import request_change
from testing.simulator.cluster.actor_process import MailboxItem
from testing.simulator.cluster.site import Site
from testing.simulator.cluster.timeline_world import TimelineWorld

Script = Iterator[float]
"""Yields for how many election timeouts it pauses."""


def play(world: TimelineWorld, script: Script) -> None:
    """Begin a script. It ends with the faults at the latest."""
    pause = next(script, None) if world.faults_active else None
    if pause is not None:
        world.at(world.now_us + int(pause * world.timeout_us), play, world, script)


def recover(world: TimelineWorld, site: Site) -> Script:
    """Run `actd recover` at a site, and confirm a plan in which one member continues alone.

    Warnings are ignored. But a drill is no move, so at a copy no plan is confirmed that includes other members.
    """
    states: dict[MemberId, LogState] = {}
    number, known = world.now_us, Circumstances()

    def receive(message: Message) -> None:
        nonlocal known
        if isinstance(message, Circumstances):
            known = message
        elif isinstance(message, LogState) and message.number == number:
            states[message.member] = message

    site.node.operator = receive
    world.note(site.node.name, "operator", "recover")
    for _ in range(2):
        _tell(site, SurveyMembers(number=number, peer_urls={}))
        yield 0.3
    if not states or known.is_withdrawn or (site in world.copies and len(states) > 1):
        return
    try:
        plan = make_plan(next(iter(states)), states)
    except RecoveryRefused as refused:
        world.note(site.node.name, "operator", f"refused:{refused}")
        return
    if isinstance(plan, Restart):
        reached = tuple((member, state.peer_urls) for member, state in states.items())
        _tell(site, UseAddresses(peer_urls=reached, is_restart=True))
        order, timeline = RecoverCluster(number=number, survivor=plan.survivor, last=plan.last), site.timeline
        _tell(site, order)
        if len(states) > 1:  # the survivor scrubs its store first, which takes long on a slow disk
            yield 0.3
            _tell(site, order)
            world.at(world.now_us + world.timeout_us, lambda: _tell(site, order) if site.timeline == timeline else None)


def choose(world: TimelineWorld, winner: Site) -> None:
    """Run `actd timeline keep` with the timeline of `winner`: there if it has withdrawn, else at all other sites.

    A site that waits for a repair by another timeline is treated as its log says. A drill that holds one is ended.
    """
    timeline = TimelineId(winner.timeline)
    if winner.node.memory.awaits_choice:
        sites = [winner]
    elif any(winner in quorum for quorum in world.quorums()):
        others = [site for site in world.sites if site.node.memory.timeline not in (NO_TIMELINE, timeline)]
        sites = [site for site in others if site.core is not None]
        world.given_up.update(site.node.memory.timeline for site in sites)
        # A member that has joined since the choice withdraws again.
        sites += [
            site for site in world.sites if site.timeline == timeline and site.node.memory.withdrawn_for and site.core
        ]
        is_held_by_drill = any("may be a drill" in site.waits_for for site in world.sites)
        for copy in [each for each in world.copies if is_held_by_drill and each.node.powered]:
            copy.is_away = True
            copy.node.lose_power("drill_ended")
        for site in others:
            if site.waits_for == ONLY_OTHER_TIMELINE:
                world.note(site.node.name, "operator", "moves_directory_away")
                world.counts["directory_moved_away"] += 1
                world.excused |= world.keys_of(site)
                site.replace_directory(None)
                site.come_back()
    else:
        return
    for site in sites:
        world.kept.add(timeline)
        world.counts["timeline_chosen"] += 1
        world.note(site.node.name, "operator", f"keep:{timeline:x}")
        _tell(site, ChooseTimeline(timeline=timeline, here=True))


def add_missing(world: TimelineWorld, leader: Site) -> None:
    """Run `etcdctl member add` for the first site that the cluster of `leader` neither has nor awaits.

    Also allow the repairs that wait for a person.
    """
    configuration = world.logs.configurations.latest(leader.node.name)
    advice = " ".join(site.waits_for for site in world.sites)
    named = {member: record for member, record in configuration.awaited().items() if f"allow {member:x}" in advice}
    for member in configuration.held() | named:
        request_change(leader.node, MemberChange(ChangeKind.ALLOW_REPAIR, member))
    known = [record.peer_urls for record in (configuration.members | configuration.returning).values()]
    if missing := [site.node.peer_urls for site in world.sites if site.node.peer_urls not in known]:
        member = member_id_of(list(missing[0]), str(world.now_us))
        request_change(leader.node, MemberChange(ChangeKind.ADD, member, missing[0]))


def join_by_hand(world: TimelineWorld, leader: Site) -> None:
    """Restart the sites of other timelines, and empty those that were added anew: a forced cluster calls nobody."""
    records = world.logs.configurations.latest(leader.node.name).members.values()
    for site in [each for each in world.sites if each.timeline != leader.timeline]:
        world.counts["joined_by_hand"] += 1
        site.is_away, site.departure = True, None
        if any(each.peer_urls == site.node.peer_urls and not each.store for each in records):
            world.excused |= world.keys_of(site)
            site.replace_directory(None)
            site.node.joins, site.peer_urls = True, leader.node.peer_urls
        site.come_back()


def _tell(site: Site, message: Message) -> None:
    if "raft" in site.node.processes:
        site.node.processes["raft"].deliver(MailboxItem(Source("supervisor"), encode(message)))
