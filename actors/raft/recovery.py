"""The raft actor's part in `actd recover`: it asks the other members, and does what the operator has confirmed.

It keeps no state: the command repeats its requests until it sees their effect. `raft.recovery` makes the plan.
"""

from actors.raft.effects import ActorEffects
from actors.raft.peers import PeerAddresses
from actors.runtime.dispatch import Handlers
from actors.runtime.effects import Log, SendOperator
from protocol.messages import peer, recovery
from protocol.messages.membership import ChangeKind, MemberChange
from protocol.types import NO_MEMBER, MemberId, Millis
from raft.core import Raft
from raft.recovery import moved_urls

RecoveryMessage = peer.RequestLogState | peer.LogState | peer.ContinueAlone


class Recovery:
    """Handles the requests of the command at its own node, and at the members that it asks."""

    def __init__(self, actor: ActorEffects, addresses: PeerAddresses) -> None:
        self._actor = actor
        self._addresses = addresses

    def add_handlers(self, handlers: "Handlers[[Raft, Millis], None]") -> None:
        handlers.add(recovery.SurveyMembers, self._on_survey)
        handlers.add(recovery.RecoverCluster, self._on_recover)
        handlers.add(recovery.MoveMember, self._on_move)

    def _on_survey(self, survey: recovery.SurveyMembers, core: Raft, now: Millis) -> None:
        members = core.configuration.members
        urls = [(member, survey.peer_urls.get(record.name, ())) for member, record in members.items()]
        urls.append((core.member, self._actor.identity.peer_urls))
        request = peer.RequestLogState(number=survey.number, peer_urls=tuple(urls))
        for member in sorted({*members, core.member}, key=lambda member: member != core.member):
            self._send(core, member, request, now)

    def _on_recover(self, request: recovery.RecoverCluster, core: Raft, now: Millis) -> None:
        self._send(core, request.survivor, peer.ContinueAlone(number=request.number, last=request.last), now)

    def _on_move(self, move: recovery.MoveMember, core: Raft, _now: Millis) -> None:
        if core.leader != NO_MEMBER:
            core.changes.ask_without_answer(MemberChange(ChangeKind.UPDATE, move.member, move.peer_urls))

    def _send(self, core: Raft, to: MemberId, message: RecoveryMessage, now: Millis) -> None:
        if to == core.member:
            self.on_message(core, to, message, now)
        else:
            self._actor.send_peer(to, message)

    def on_message(self, core: Raft, sender: MemberId, message: RecoveryMessage, now: Millis) -> None:
        """Handle a message of this member, or of one that sends from the data directory that it is bound to."""
        if isinstance(message, peer.LogState):
            self._actor.emit(SendOperator(message))
            return
        if core.lacks_store:
            return  # its log alone is no state to continue with
        if isinstance(message, peer.RequestLogState):
            for member, urls in message.peer_urls:
                if urls and member != core.member and member in core.configuration.members:
                    self._addresses.on_announced(core, member, urls)
        elif core.leader == NO_MEMBER and core.log.last == message.last and core.member in core.configuration.members:
            self._continue_alone(core, sender, now)
        state = peer.LogState(
            number=message.number,
            member=core.member,
            name=self._actor.identity.name,
            peer_urls=self._actor.identity.peer_urls,
            leader=core.leader,
            last=core.log.last,
            commit=core.commit,
            configuration=core.configuration.encode(),
        )
        self._send(core, sender, state, now)

    def _continue_alone(self, core: Raft, asker: MemberId, now: Millis) -> None:
        old = core.configuration
        record = old.members[core.member]
        alone = old.alone(core.member, record._replace(peer_urls=moved_urls(record, self._actor.identity.peer_urls)))
        others = [member for member in old.all_members() if member != core.member]
        fields = {"asked_by": f"{asker:x}", "last": core.log.last.index, "removed": [f"{each:x}" for each in others]}
        self._actor.emit(Log("warning", "continuing_alone", fields))
        # A change that is half done counts: whom an operator was removing stays out, and a spare has swapped roles.
        final = old.leave_joint() if old.joint else old
        core.continue_alone(alone.with_returning(final, [each for each in others if each in final.members]), now)
