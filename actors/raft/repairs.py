"""The cluster's side of a repair: its answers to a damaged node, and the metrics that tell the story.

A damaged node asks again and again (`actors.supervisor.repair`), and each answer follows from the log as it is now. So
nothing here must survive a restart or an election. `actors.raft.lost_disks` says when a repair waits for a person.

Anyone can send a request, but answers go to the member's address. The leader acts only on a request with the ticket of
an earlier answer, which shows that the node, and so no running member, is at this address. A member that
`actd recover` has removed can return at another address, if it knows the id of its old data directory.

Invariants: the leader replaces a member only if that is silent, the others have a quorum, and no other new member is
still catching up; the old identity leaves in the same change in which the new one enters, as a learner.
"""

import hashlib
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from actors.raft.effects import ActorEffects
from actors.raft.lost_disks import disk_verdict
from actors.raft.peers import SILENT_ELECTION_TIMEOUTS, is_silent
from actors.runtime.effects import DialPeer, Log, SendPeer
from protocol import codec
from protocol.damage import LOST_DISK, Damage, RepairStory, removed_member
from protocol.documents.status import Named, Repair, WaitingRepair
from protocol.messages.membership import ChangeKind, MemberChange, MemberView
from protocol.messages.peer import JOINER, RepairReply, RepairRequest, RepairVerdict
from protocol.node import member_id_of
from protocol.types import NO_MEMBER, NO_STORE, MemberId, Millis
from protocol.urls import parse_peer_urls
from protocol.versions import V0_4, too_old_reason
from raft import membership
from raft.configuration import Configuration, MemberRecord
from raft.core import Raft
from raft.recovery import moved_urls
from raft.settings import REPAIR_WINDOW_S

ANSWER_INTERVAL_MS: Final = 20
"""Minimum time between answers about one member: anyone can send requests."""
WAITING_SHOWN_MS: Final = 3000
"""For so long after its last request a node appears in the metrics."""


class Waiting(NamedTuple):
    """A node that has asked for a repair."""

    asked_at: Millis
    damage: str
    waits_for: str
    unreached_since: Millis
    """Its first request, or the last one that showed that it gets answers."""
    is_in_place: bool
    """It gets answers at its member's address, has just named that, or is at a planned one. A copy has all ids."""


class Repairs:
    """Answers damaged nodes, and reports this node's own repair."""

    def __init__(self, actor: ActorEffects, is_contested: Callable[[], bool]) -> None:
        """`is_contested` is as `Timelines.is_contested`."""
        self._actor, self._is_contested = actor, is_contested
        self.doubt_about_store: Callable[[Raft], str] = lambda _core: ""
        """As `Recovery.doubt_about_store`."""
        self.planned_urls: Callable[[MemberId], tuple[str, ...]] = lambda _member: ()
        """Those in the last plan of a recovery that a person has confirmed."""
        self._waiting: dict[MemberId, Waiting] = {}
        self._elsewhere: set[MemberId] = set()
        self._replaced: list[tuple[Millis, tuple[str, ...]]] = []
        """When this member has replaced a member at these URLs. An emptied directory cannot count its own repairs."""
        self._story = actor.identity.repair
        self._is_catching_up = False

    def causes(self) -> tuple[tuple[MemberId, str], ...]:
        """Return the members whose nodes ask for a repair, each with its `Damage`."""
        return tuple([(member, each.damage) for member, each in self._waiting.items() if each.is_in_place])

    def on_store_replaced(self, story: RepairStory) -> None:
        self._story, self._is_catching_up = story, True
        self._actor.log("repair_started", {"member": f"{self._actor.identity.member:x}", "kept": story.kept})

    def on_request(self, request: RepairRequest, core: Raft, now: Millis) -> None:
        committed = membership.committed_configuration(core)
        member = find_member(committed, request)
        before = self._waiting.get(member)
        if member == NO_MEMBER or member == core.member:
            return
        if before is not None and now - before.asked_at < ANSWER_INTERVAL_MS:
            return
        secret = f"{self._actor.identity.store} {member} {request.store}"
        ticket = hashlib.sha256(secret.encode()).digest()[:16]
        has_ticket = request.ticket == ticket
        since = now if before is None or has_ticket or core.leading is None else before.unreached_since
        is_unreached = now - since > SILENT_ELECTION_TIMEOUTS * core.config.election_timeout_ms
        verdict, reason = self._decide(
            core, committed, member, request, has_ticket=has_ticket, is_unreached=is_unreached
        )
        is_deaf = is_unreached and committed.version >= V0_4  # before that a node can hold its ticket back
        is_in_place = (names_address(committed, member, request) and not is_deaf) or self._is_planned(member, request)
        is_in_place |= has_ticket
        if not is_in_place and is_unreached and member not in self._elsewhere:
            self._elsewhere.add(member)
            remedy = "stop it if it is a copy; if the member has moved there, run `actdctl member update`"
            fields: dict[str, object] = {"member": f"{member:x}", "names": ",".join(request.peer_urls)[:200]}
            self._actor.emit(Log("warning", "repair_asked_elsewhere", fields | {"remedy": remedy}))
        self._waiting[member] = Waiting(now, request.damage, reason if verdict == "wait" else "", since, is_in_place)
        views, awaited = committed.views(), committed.awaited().get(member)
        if awaited is not None and verdict == "wait":  # the node compares the name before it shows the ticket
            views += (MemberView(member, awaited.name, awaited.peer_urls, (), is_learner=True),)
        reply = RepairReply(
            store=request.store, verdict=verdict, reason=reason, ticket=ticket if core.leading else b"", members=views
        )
        self._actor.emit(DialPeer(member))
        # Whatever the cluster version is: a node that asks can read the answer, and the version waits for that node.
        self._actor.emit(SendPeer(member, codec.encode(reply), actor=JOINER))

    def _decide(
        self,
        core: Raft,
        committed: Configuration,
        member: MemberId,
        request: RepairRequest,
        *,
        has_ticket: bool,
        is_unreached: bool,
    ) -> tuple[RepairVerdict, str]:
        """Return the answer, and start the replacement if its time has come. A follower leaves the reason empty."""
        record = committed.members.get(member) or committed.returning.get(member)
        if record is not None and record.store == request.store and not committed.joint:
            return "replaced", ""
        if core.leading is None:
            return "wait", "" if core.leader != NO_MEMBER else "a quorum of the other members"
        if record is None or not record.peer_urls:
            return "refused", removed_member(member)
        if committed.version > request.newest_version:
            return "refused", too_old_reason(committed.version, request.newest_version)
        own = committed.members.get(core.member)
        if (
            own
            and committed.voters == (core.member,)
            and moved_urls(own, self._actor.identity.peer_urls) != own.peer_urls
        ):
            return "wait", "a person: the only voter is not at its address, so it may be a drill (`member update`)"
        is_lost_and_awaited = request.damage in LOST_DISK and member in committed.returning
        if is_lost_and_awaited and not record.is_allowed and self._is_contested():
            waits_for = "the other members of its timeline, which have not left it (`actd timeline show`)"
            return "wait", f"{waits_for}; if its data is really gone, run `actdctl repair allow {member:x}`"
        # Its settings can be older than the table, so they count only if it gets no answers.
        if is_unreached and member in committed.returning and request.old_store == record.store != NO_STORE:
            peer_urls = moved_urls(record, parse_peer_urls(request.peer_urls) or ())
            if peer_urls != record.peer_urls and self._is_planned(member, request):
                core.changes.ask_without_answer(MemberChange(ChangeKind.UPDATE, member, peer_urls))
                return "wait", "the change of its address"
        self._replaced = [each for each in self._replaced if core.now - each[0] < REPAIR_WINDOW_S * 1000]
        check = "the leader's check of its address" + ", or a person (see its log)" * (committed.version < V0_4)
        waits_for = _obstacle(core, member) if has_ticket else check
        if waits_for:
            return "wait", waits_for
        gives_up_store = request.damage == Damage.REMOVED.value and core.log.start.index > 0
        if gives_up_store and all(map(core.is_damaged, committed.voters)):
            return "wait", "a person: no voter has a whole store to copy. Restore a backup, or force this member"
        if gives_up_store and committed.voters == (core.member,) and (doubt := self.doubt_about_store(core)):
            return "wait", doubt
        disk = disk_verdict(committed, member, request, is_disposable=core.config.disposable_disks)
        if disk == "hold":
            return "wait", self._hold(core, member)
        count = sum(urls == record.peer_urls for _, urls in self._replaced)
        if count >= core.config.max_repairs:
            return "refused", f"the leader has replaced this member {count} times within an hour, which is its limit"
        if request.damage == Damage.STORE.value and member == request.member and member in committed.members:
            return "keep", ""
        if member == request.member and request.old_store != NO_STORE and membership.should_bind_store(core, member):
            # If the old directory runs again, it believes only a notice that contains its id.
            membership.bind_store(core, member, request.old_store)
            return "wait", "the change of members"
        new = member_id_of(list(record.peer_urls), f"{request.store:x}")
        if new in committed.removed or new in committed.members:
            return "wait", ""  # a late copy of a request that was granted long ago
        self._replaced.append((core.now, record.peer_urls))
        self._actor.log("member_replaced", {"member": f"{member:x}", "by": f"{new:x}", "cause": request.damage})
        membership.replace_member(core, member, new, request.store, has_lost_disk=disk == "count")
        return "wait", "the change of members"

    def _is_planned(self, member: MemberId, request: RepairRequest) -> bool:
        return not set(self.planned_urls(member)).isdisjoint(parse_peer_urls(request.peer_urls) or ())

    def _hold(self, core: Raft, member: MemberId) -> str:
        """Note in the member table that a repair waits for a person, and return the text that says so."""
        record = core.configuration.members.get(member)
        if record is None:
            return (
                "a person, because this cluster was recovered at another address and may be a drill, or its old "
                "timeline has served beside it. If a volume is not mounted, mount it. If that cluster is the right "
                f"one, run `actdctl repair allow {member:x}` there"
            )
        if not record.is_held:
            self._actor.log("repair_held", {"member": f"{member:x}"})
            membership.update_member(core, member, record._replace(is_held=True))
        return (
            "a person, because another member has just lost its disk too. If a volume is not mounted, mount it and "
            f"restart this member. If its data is really gone, run `actdctl repair allow {member:x}`"
        )

    def measure(self, core: Raft) -> None:
        """Update the status of waiting and awaited nodes, and of this node's last repair; log the end of that."""
        status = self._actor.metrics.status
        self._waiting = {key: each for key, each in self._waiting.items() if core.now - each[0] < WAITING_SHOWN_MS}
        self._elsewhere &= self._waiting.keys()
        status.waiting_repairs = tuple(
            WaitingRepair(member=f"{member:x}", cause=each.damage, waits_for=each.waits_for)
            for member, each in self._waiting.items()
            if each.waits_for and each.is_in_place
        )
        committed = membership.committed_configuration(core)
        status.awaited, status.held_repairs = _named(committed.awaited()), _named(committed.held())
        status.lost_disks = _named({member: each for member, each in committed.members.items() if each.has_lost_disk})
        story = self._story
        if story is None:
            return
        is_joining = committed.is_joining(core.member)
        is_catching_up = core.is_unverified or is_joining or committed.members[core.member].store == NO_STORE
        if self._is_catching_up and not is_catching_up:
            self._actor.log("repair_finished", {"member": f"{core.member:x}", "kept": story.kept})
        self._is_catching_up = is_catching_up
        state, replaced = "catching_up" if is_catching_up else "done", f"{story.replaced:x}" if story.replaced else ""
        status.repair = Repair(
            cause=story.damage, state=state, replaced=replaced, reason=story.reason, kept=story.kept, time=story.unix_s
        )


def find_member(configuration: Configuration, request: RepairRequest) -> MemberId:
    """Return the member that a node is, has become, or was: the one at whose address it gets the answer."""
    records = configuration.members
    found = [member for member, record in records.items() if record.store == request.store != NO_STORE]
    for table in (records, configuration.returning):
        found += [member for member, record in table.items() if member == request.member and record.peer_urls]
        found += [member for member, record in table.items() if set(record.peer_urls) & set(request.peer_urls)]
    return found[0] if found else request.member if request.member in configuration.removed else NO_MEMBER


def names_address(configuration: Configuration, member: MemberId, request: RepairRequest) -> bool:
    """Return whether the settings of a node that asks have no other peer URLs than those of `member`."""
    record = configuration.members.get(member) or configuration.returning.get(member)
    if record is None or not record.peer_urls:
        return True
    return moved_urls(record, parse_peer_urls(request.peer_urls) or ()) == record.peer_urls


def _obstacle(core: Raft, member: MemberId) -> str:
    """Return what the repair of `member` must wait for; "" if nothing."""
    assert core.leading is not None, "only the leader repairs"
    configuration = core.configuration
    if not core.changes.is_idle():
        return "the change of members"
    if member in core.leading.progress and not is_silent(core, member):
        return f"the silence of member {member:x}, which may be alive elsewhere"
    if not membership.has_quorum_without(core, member):
        return "a quorum of the other members"
    # A learner is never kept waiting: two damaged ones would wait for each other.
    if member not in configuration.learners:
        for other, record in sorted(configuration.members.items()):
            if record.auto_promote and record.store != NO_STORE:
                return f"member {other:x}, which is catching up"
    return ""


def _named(records: Mapping[MemberId, MemberRecord]) -> tuple[Named, ...]:
    return tuple(Named(member=f"{member:x}", name=each.name or f"{member:x}") for member, each in records.items())
