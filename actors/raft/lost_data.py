"""What a member does when members of its timeline know more about it than its own disk does.

A member that has forgotten votes or entries must not vote: it could help to elect a leader without committed entries.
So it halts for a repair if its directory is empty or an older copy.

An older copy that has a quorum, such as an only voter, goes on without being told. Then one timeline has two histories,
each with acknowledged writes. They never mix, and a person chooses.
"""

from typing import Final

from actors.raft.effects import ActorEffects
from actors.raft.verdict import Evidence, Verdict, decide
from actors.runtime.effects import Halt, Log
from protocol.damage import Damage, Departure, empty_directory
from protocol.documents.status import DivergedLog
from protocol.errors import LeaderOutdated, LogsDiverged, NodeError
from protocol.message import Message
from protocol.messages.peer import (
    AppendEntries,
    AppendEntriesReply,
    ClusterDescription,
    ConfirmMembership,
    Heartbeat,
    PeerMessage,
    PeerRefused,
    TimelineChosen,
    TimelineReport,
)
from protocol.node import Memory
from protocol.types import NO_MEMBER, NO_STORE, MemberId, Millis, Term
from raft.core import Raft
from raft.follower import CLAIM_ELECTION_TIMEOUTS

STARTING_ELECTION_TIMEOUTS: Final = 10
"""A rollback takes effect at a start, and the members that know better speak within this time."""
PROBATION_ELECTION_TIMEOUTS: Final = 30
"""A member that really has another history shows that again within this time, if it can win an election."""
DIVERGED_MAX: Final = 16
"""The most members that are remembered, because a sender chooses its own id."""
_SECOND_LEADER: Final = "it leads another quorum, of cluster version 0.3"
_AWAITS_REPAIR: Final = "it waits for its repair, and its data can have writes that this log lacks"
_ABOUT_MEMBERS: Final = (ClusterDescription, ConfirmMembership, PeerRefused, TimelineChosen)


def halt_for_loss(core: Raft, proof: NodeError | None = None, departure: Departure | None = None) -> Halt:
    """Return the halt of a member with an empty log that has run before, or to which `proof` has shown the loss.

    It halts at once: the leader may be the only member that knows, and may fail in the next moment.
    """
    if core.log.last.index == 0:
        return Halt(empty_directory(core.member), failed=True, fatal=True, damage=Damage.EMPTY)
    reason = f"member {core.member:x} runs on an older copy of its data directory: {proof}"
    return Halt(reason, failed=True, fatal=True, damage=Damage.OUTDATED, departure=departure)


class Divergence:
    """The members whose logs contradict this one. Raft hears nothing more of them until it restarts.

    But a leader's id can be that of a copy in a drill. So a member is heard in lower terms, and in all when that
    leadership has fallen silent, and is ignored for good only if it soon contradicts once more.
    """

    def __init__(self, actor: ActorEffects) -> None:
        self._actor = actor
        self.reasons: dict[MemberId, str] = {}
        self._leaderships: dict[MemberId, tuple[Term, Millis]] = {}
        """Of the ignored members that can be heard again: the term, and the last message as its leader."""
        self._heard_below: dict[MemberId, Term] = {}
        """The term of each one's contradicting leadership. No term falls, so a lower one is of another process."""
        self._pardoned_at: dict[MemberId, Millis] = {}
        self._outdated: dict[MemberId, tuple[str, Millis, Millis]] = {}
        """Of leaders that are refused, although their members are heard: the reason, since when, and when last."""
        self._reported: dict[MemberId, str] = {}
        """The reasons of those that have gone on for an election timeout."""
        self._lacking = Term(0), Millis(0)
        """The last term in which this member has led without a committed entry, and since when."""
        self._witness: DivergedLog | None = None
        """A member whose reports show other committed entries. It is named for a while after the last one."""
        self._witnessed, self._witness_until = (0, 0), 0
        self._second_leader = NO_MEMBER
        self._second_since = self._second_until = 0
        self.starting_until = Millis(0)

    def on_start(self, core: Raft, now: Millis) -> None:
        self.starting_until = Millis(now + STARTING_ELECTION_TIMEOUTS * core.config.election_timeout_ms)

    def ignores(self, core: Raft, sender: MemberId, message: Message, now: Millis) -> bool:
        """Return whether a message of a member in `reasons` is dropped."""
        term = _led_term(message)
        if sender in self._leaderships and self._leaderships[sender][0] == term:
            self._leaderships[sender] = term, now
        self._pardon(core, now)
        is_original = isinstance(message, PeerMessage) and message.term < self._heard_below.get(sender, 0)
        return sender in self.reasons and not is_original

    def may_be_outdated(self, core: Raft, sender: MemberId, message: Message) -> bool:
        """Return whether a message says who is a member and where, and can be of a leader that is refused now."""
        if sender not in self._outdated or not isinstance(message, _ABOUT_MEMBERS):
            return False
        return core.now - self._outdated[sender][2] < CLAIM_ELECTION_TIMEOUTS * core.config.election_timeout_ms

    def _pardon(self, core: Raft, now: Millis) -> None:
        for member, (_, heard_at) in list(self._leaderships.items()):
            if now - heard_at >= CLAIM_ELECTION_TIMEOUTS * core.config.election_timeout_ms:
                del self._leaderships[member], self.reasons[member], self._heard_below[member]
                self._pardoned_at[member] = now
                self._actor.emit(Log("warning", "diverged_leader_gone", {"peer": f"{member:x}"}))

    def note(self, core: Raft, sender: MemberId, message: Message, diverged: LogsDiverged, memory: Memory) -> bool:
        """Report the contradiction in a message; halt if it shows that this directory is the older one.

        Return whether this is an only voter that goes on beside other voters.
        """
        views = message.members if isinstance(message, ClusterDescription) else ()
        # Learners alone show no other quorum, and could not repair this member.
        voters = [view.member for view in views if not view.is_learner]
        has_other_voters = not isinstance(message, AppendEntriesReply) and voters != [core.member]
        is_beside_voters = has_other_voters and core.configuration.all_voters() == (core.member,)
        is_outgrown = is_beside_voters and core.now < self.starting_until and memory.timeline not in memory.met
        if decide(Evidence(has_quorum=True, is_outgrown=is_outgrown)) is Verdict.LEAVE:
            # Nothing tells at which of its starts the directory was rolled back, so all its writes are marked.
            departure = Departure(memory.timeline, tuple([url for view in views for url in view.peer_urls]), 0)
            self._actor.halt(halt_for_loss(core, diverged, departure))
        elif len(self.reasons) < DIVERGED_MAX:
            self.reasons[sender] = str(diverged)
            pardoned_at, term = self._pardoned_at.pop(sender, None), _led_term(message)
            self._heard_below[sender] = term
            probation_ms = PROBATION_ELECTION_TIMEOUTS * core.config.election_timeout_ms
            if term and (pardoned_at is None or core.now - pardoned_at >= probation_ms):
                self._leaderships[sender] = term, core.now
            self._actor.emit(Log("error", "logs_diverged", {"peer": f"{sender:x}", "reason": str(diverged)}))
        return is_beside_voters and not is_outgrown

    def check_known(self, core: Raft, sender: MemberId) -> None:
        """Raise `LogsDiverged` if this member goes on leading beside one that its log lacks.

        No member runs before its entry is committed.
        """
        table = core.configuration
        if sender not in table.members and sender not in table.removed and self._leads_without_entry(core):
            raise LogsDiverged(f"member {sender:x} was added or repaired, and the leader's log does not have that")

    def _leads_without_entry(self, core: Raft) -> bool:
        """Note that this log lacks a committed entry. A leader that was only deposed steps down soon after that."""
        if core.leading is None:
            return False
        if self._lacking[0] != core.term:
            self._lacking = core.term, core.now
        return core.now - self._lacking[1] > CLAIM_ELECTION_TIMEOUTS * core.config.election_timeout_ms

    def on_report(self, core: Raft, report: TimelineReport) -> bool:
        """Return whether a member of this timeline has committed entries of another history.

        Raft may not reach it at its id or address.
        """
        index, their_ms = report.committed
        # An older history does not know the directory of a repaired member, but those of the others.
        stores = {self._actor.identity.store, *[each.store for each in core.configuration.members.values()]}
        if not any(report.proof(each) in report.proofs for each in stores - {NO_STORE}):
            return False
        is_other = their_ms and index <= core.commit and core.log.time_at(index) not in (0, their_ms)
        is_other = is_other or (index > 0 and report.committed == self._witnessed)  # also after a cut
        is_other = is_other or report.timeline in report.rolled_back  # only one of the two may be able to tell
        is_ahead = index > core.log.last.index or report.voter_changes > core.configuration.voter_changes
        if not (is_other or (is_ahead and self._leads_without_entry(core))):
            return False
        reason = f"it has committed an entry {index} that this log lacks" if index else _AWAITS_REPAIR
        if core.now >= self._witness_until:
            self._actor.emit(Log("error", "logs_diverged", {"peer": report.name, "reason": reason}))
        self._witness, self._witnessed = DivergedLog(member=report.name, reason=reason), report.committed
        self._witness_until = core.now + PROBATION_ELECTION_TIMEOUTS * core.config.election_timeout_ms
        return True

    def note_outdated(self, core: Raft, sender: MemberId, outdated: LeaderOutdated) -> None:
        """Report a refused leader if it goes on. One heartbeat can be a late one from before the change."""
        self._actor.metrics.count("actd_peer_faults_total")
        timeout_ms = core.config.election_timeout_ms
        reason, since, heard_at = self._outdated.get(sender, (str(outdated), core.now, core.now))
        since = since if core.now - heard_at < CLAIM_ELECTION_TIMEOUTS * timeout_ms else core.now
        if sender in core.configuration.members:
            self._outdated[sender] = reason, since, core.now
        if core.now - since >= timeout_ms and sender not in self._reported:
            self._reported[sender] = reason
            self._actor.emit(Log("error", "logs_diverged", {"peer": f"{sender:x}", "reason": str(outdated)}))

    def note_second_leader(self, core: Raft, sender: MemberId, now: Millis) -> None:
        """Report a leader without a timeline that lasts beside this member's. Without a quorum it would step down."""
        claim_ms = CLAIM_ELECTION_TIMEOUTS * core.config.election_timeout_ms
        if now >= self._second_until:
            self._second_leader, self._second_since = NO_MEMBER, now
        self._second_until = now + claim_ms
        if now - self._second_since >= 2 * claim_ms and self._second_leader == NO_MEMBER:
            self._second_leader = sender
            self._actor.emit(Log("error", "logs_diverged", {"peer": f"{sender:x}", "reason": _SECOND_LEADER}))

    def measure(self, core: Raft) -> None:
        self._pardon(core, core.now)
        for member, (_, _, heard_at) in list(self._outdated.items()):
            if core.now - heard_at >= CLAIM_ELECTION_TIMEOUTS * core.config.election_timeout_ms:
                del self._outdated[member]
                self._reported.pop(member, None)
        ignored = {member: why for member, why in self.reasons.items() if member not in core.configuration.removed}
        if self._second_leader != NO_MEMBER and core.now < self._second_until:
            ignored.setdefault(self._second_leader, _SECOND_LEADER)
        found = [DivergedLog(member=f"{member:x}", reason=why) for member, why in (self._reported | ignored).items()]
        witnesses = [self._witness] if self._witness and core.now < self._witness_until else []
        self._actor.metrics.status.diverged = tuple(found or witnesses)


def _led_term(message: Message) -> Term:
    """Return the term that the sender of a message leads; 0 if it is no message of a leader."""
    return message.term if isinstance(message, Heartbeat | AppendEntries) else Term(0)
