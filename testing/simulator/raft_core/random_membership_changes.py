"""A random schedule in which membership changes are requested at any member, as clients do.

New members start late or never, publish their names late, and several requests are sent together. Checked at the end:

- every request is answered at most once; a change answered OK was made, and a refused one was not;
- a removed member does not come back; every running member that should be promoted is a voter;
- a lost member can be replaced: immediately if the others are a quorum of the larger cluster, else after its removal.
"""

import random
from dataclasses import dataclass
from typing import Final

from protocol.errors import ErrorCode
from protocol.messages.membership import ChangeKind, MemberChange
from protocol.types import MemberId
from raft.configuration import Configuration
from raft.quorum import majority
from testing.simulator.raft_core.cluster import CoreMember
from testing.simulator.raft_core.random_schedule import RandomSchedule

MEMBERS_AT_ONCE_MAX: Final = 7
"""Above this number of members, only removals are requested."""
PROMOTED_WITHIN_ROUNDS: Final = 20
"""Rounds of 100 ms after the end of all faults, within which learners are promoted."""
UNKNOWN_OUTCOMES: Final = (ErrorCode.LEADER_CHANGED, ErrorCode.TIMEOUT)
"""Responses that leave the outcome open."""
SHAPES: Final = ("add", "add", "learner", "remove", "remove", "update", "promote", "promote")


@dataclass
class MembershipChangeRequest:
    """A requested change, and the response code if there was a response."""

    change: MemberChange
    code: ErrorCode | None = None


class CoreMembershipRequests(RandomSchedule):
    """A random schedule that also requests membership changes."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed, changes=True)
        rng = random.Random(f"{seed}/wishes")
        self.cluster.config = self.cluster.config.model_copy(
            update={"strict_reconfig_check": rng.random() < 0.7, "max_learners": rng.choice((1, 3))}
        )
        for member in self.cluster.members.values():
            member.core.config = self.cluster.config
        self.requests: dict[tuple[MemberId, int, int], MembershipChangeRequest] = {}
        self._last_member_id = len(self.cluster.members)

    def _do_random_step(self) -> None:
        super()._do_random_step()
        self._take_answers()
        if self.rng.random() < 0.02:
            self._start_joining_members()

    def _take_answers(self) -> None:
        for member in self.cluster.members.values():
            if not member.up:
                continue
            changes = member.core.changes
            committed = [(batch_number, ErrorCode.OK) for batch_number, _ in changes.take_answered()]
            for batch_number, code in changes.take_refused() + committed:
                request = self.requests[member.member, member.incarnation, batch_number]
                assert request.code is None, f"{request.change} was answered twice: {request.code}, {code}"
                request.code = code
                shape = ChangeKind(request.change.kind).name.lower()
                outcome = shape if code is ErrorCode.OK else code.name.lower()
                self.changed[outcome] = self.changed.get(outcome, 0) + 1

    # --- requests --------------------------------------------------------------------------------

    def _change(self) -> None:
        """Send one or three requests, each to a random running member."""
        for _ in range(self.rng.choice((1, 1, 1, 3))):
            alive = [member for member in self.cluster.members.values() if member.up]
            if alive:
                self._request_change(self.rng.choice(alive))

    def _request_change(self, member: CoreMember) -> None:
        change = self._random_change(member.core.configuration)
        if self.rng.random() < 0.2:
            change = MemberChange(
                ChangeKind.PUBLISH,
                member.member,
                name=f"n{member.member}",
                client_urls=(f"http://n{member.member}:2379",),
            )
        self.batch_number += 1
        self.requests[member.member, member.incarnation, self.batch_number] = MembershipChangeRequest(change)
        member.core.request_membership_change(self.batch_number, change, self.cluster.now)
        member.turn()

    def _random_change(self, configuration: Configuration) -> MemberChange:
        rng = self.rng
        members = configuration.all_members()
        shape = rng.choice(SHAPES)
        if len(members) >= MEMBERS_AT_ONCE_MAX:
            shape = "remove"
        if shape in ("add", "learner"):
            self._last_member_id += 1
            url = f"http://n{self._last_member_id}:2380"
            return MemberChange(ChangeKind.ADD, MemberId(self._last_member_id), (url,), is_learner=shape == "learner")
        chosen = rng.choice(members)
        if shape == "remove":
            removed = [*configuration.removed, chosen]
            return MemberChange(ChangeKind.REMOVE, rng.choice(removed) if rng.random() < 0.1 else chosen)
        if shape == "promote":
            return MemberChange(ChangeKind.PROMOTE, rng.choice(configuration.learners or members))
        return MemberChange(ChangeKind.UPDATE, chosen, (f"http://n{chosen}:{rng.randrange(2380, 2390)}",))

    # --- checks ----------------------------------------------------------------------------------

    def _settled(self, leader: CoreMember) -> bool:
        """Start all members of the configuration; then check as the base class does."""
        self._start_joining_members()
        return super()._settled(leader)

    def heal_and_converge(self) -> CoreMember:
        """Converge as the base class does, until all learners are promoted; then check all requests."""
        leader = super().heal_and_converge()
        for _ in range(PROMOTED_WITHIN_ROUNDS):
            if not any(record.auto_promote for record in leader.core.configuration.members.values()):
                break
            self.cluster.advance(100)
            leader = super().heal_and_converge()
        self._take_answers()
        self._check_requests(leader.core.configuration)
        self._replace_one(leader)
        return leader

    def _replace_one(self, leader: CoreMember) -> None:
        """Switch a voter off while all others run, and replace it."""
        voters = leader.core.configuration.voters
        if len(voters) < 3:
            return
        for voter in voters:
            assert (
                self._request_and_wait(leader, MemberChange(ChangeKind.PUBLISH, voter, name=f"n{voter}"))
                is ErrorCode.OK
            )
        lost = self.rng.choice([voter for voter in voters if voter != leader.member])
        self.cluster.crash(lost)
        self.cluster.advance(2 * self.cluster.config.election_timeout_ms)
        self._last_member_id += 1
        new = MemberId(self._last_member_id)
        add = MemberChange(ChangeKind.ADD, new, (f"http://n{new}:2380",))
        healthy = len(voters) - 1 >= majority(len(voters) + 1) or not self.cluster.config.strict_reconfig_check
        added = self._request_and_wait(leader, add)
        assert added is (ErrorCode.OK if healthy else ErrorCode.UNHEALTHY), f"{lost} of {voters} is lost: {added!r}"
        assert self._request_and_wait(leader, MemberChange(ChangeKind.REMOVE, lost)) is ErrorCode.OK
        assert added is ErrorCode.OK or self._request_and_wait(leader, add) is ErrorCode.OK
        self._start_joining_members()
        for _ in range(PROMOTED_WITHIN_ROUNDS):
            self.cluster.advance(100)
            self._install_leader_snapshot(self.cluster[new])
            if leader.core.configuration.is_voter(new) and self._settled(leader):
                break
        assert set(leader.core.configuration.voters) == {*voters, new} - {lost}, f"{new} has not replaced {lost}"

    def _request_and_wait(self, member: CoreMember, change: MemberChange) -> ErrorCode | None:
        """Request a change in a healthy cluster; return the response code."""
        self.batch_number += 1
        request = self.requests[member.member, member.incarnation, self.batch_number] = MembershipChangeRequest(change)
        member.core.request_membership_change(self.batch_number, change, self.cluster.now)
        member.turn()
        self.cluster.advance(20)
        self._take_answers()
        return request.code

    def _check_requests(self, last: Configuration) -> None:
        auto_promote = [member for member, record in last.members.items() if record.auto_promote]
        assert not auto_promote, f"members {auto_promote} run and were not promoted"
        known = {*last.members, *last.removed}
        for (requester, _, batch_number), request in self.requests.items():
            change, text = (
                request.change,
                f"request {batch_number} at {requester}, {request.change}, was answered {request.code!r}",
            )
            if request.code is None or request.code in UNKNOWN_OUTCOMES:
                continue
            if change.kind == ChangeKind.ADD:
                assert (change.member in known) == (request.code is ErrorCode.OK), text
            if change.kind == ChangeKind.REMOVE and request.code is ErrorCode.OK:
                assert change.member not in last.members, text
                assert change.member in last.removed, text
