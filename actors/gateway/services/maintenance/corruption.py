"""Compares the hashes of the members' stores: periodically in parts, and completely for a copy and after a scrub.

Every member compares the hashes in the log, and `actors.store_verdict` says what it does about its own store. A copy
has the faults of its source, so both are one witness until the copy is verified: it has agreed with another witness on
the whole history, or with every member, so that nobody knows better. A member whose own tables contradict each other
reports `INCONSISTENT_STORE`, and is no witness.

The alarm CORRUPT, which stops all writes, is for what cannot be repaired: the member's repairs are off, or it is
unknown who is right.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from actors.gateway.core.calls import Call
from actors.gateway.core.methods import AtLearner, RequiredAccess, internal
from actors.gateway.core.router import Core
from actors.runtime.effects import Log
from actors.runtime.scheduler import Timer
from actors.store_verdict import StoreEvidence, StoreFault, StoreVerdict, judge_store, outweigh
from protocol.commands import CommandKind
from protocol.documents.status import DisputedHash
from protocol.entries import INCONSISTENT_STORE, MemberHash, encode_hash_check, encode_member_hash
from protocol.errors import ErrorCode
from protocol.messages.gateway_applier import (
    ComparisonResult,
    HashComputed,
    HashFailed,
    MemberHashLogged,
    StoreCompared,
    StoreProgressed,
    StoreWasWrong,
)
from protocol.messages.raft_applier import StoreScrubbed
from protocol.messages.raft_backup import CompareStores
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import NO_MEMBER, Index, MemberId, Millis
from protocol.versions import V0_4

FIRST_REVISIONS: Final = 2_000
REVISIONS_MAX: Final = 50_000
GROWTH_MAX: Final = 5
"""A check can be fast only because it has reached the end of the history, so the size grows in steps."""
WANTED_MS: Final = 500
REPEAT_MS_MAX: Final = 60_000
REPEAT_FACTOR_MAX: Final = 20
"""The pause between the complete checks of a copy doubles, up to the longer of a minute and this many times a check."""
MISSED_CHECKS_MAX: Final = 3
"""Then a follower starts one itself: a store that wrongly skips the leader's batches skips its checks too."""
COMPUTING_MS_MAX: Final = 3_600_000
LEARNER_WAIT_MS: Final = 5_000
"""So long after the voters' hashes a learner can still decide between them. Meanwhile they acknowledge writes."""
COMPARISONS_MAX: Final = 64
"""Of each kind. The hash of a slow member comes when the others have ended later checks."""
CONFIRM: Final = internal("Confirm", None, RequiredAccess.NOTHING, AtLearner.ALWAYS)


class HashCheckSize:
    """The number of revisions in the next check that this member starts, from the time that the last one took.

    A revision can have one small pair or thousands of large ones. With a fixed number, a check of large txns would not
    end before the next one replaces it. It would use a core all the time.
    Revisions without a row cost nothing, so a check also reaches at least as many rows, if it can.
    """

    def __init__(self) -> None:
        self._revisions = FIRST_REVISIONS
        self._began: Millis | None = None
        self.spans_ahead: tuple[int, ...] = ()

    def begin(self, now: Millis) -> int:
        """Return the number of revisions for a check that starts now. It replaces a check that still runs."""
        if self._began is not None and now - self._began > WANTED_MS:
            self.ended(now)
        self._began = now
        spans, self.spans_ahead = self.spans_ahead, ()
        return max([self._revisions, *spans[: self._revisions.bit_length()]])

    def forget(self) -> None:
        """Note that a complete check has taken the place of this one, whose time therefore says nothing."""
        self._began = None

    def ended(self, now: Millis) -> None:
        """Note that this member has computed its hash."""
        if self._began is not None:
            fitting = self._revisions * WANTED_MS // max(1, now - self._began)
            self._revisions = max(1, min(fitting, GROWTH_MAX * self._revisions, REVISIONS_MAX))
            self._began = None


class HashComparison:
    """The members' hashes in one check."""

    def __init__(self, number: Index) -> None:
        self.number = number
        self.found: dict[MemberId, MemberHash] = {}
        self.is_settled = False
        """Whether this member has acted on it."""

    def sides(self) -> list[list[MemberHash]]:
        """Return the hashes, grouped by their value; those of inconsistent stores are left out."""
        sides: dict[int, list[MemberHash]] = {}
        for _, each in sorted(self.found.items()):
            if each.crc != INCONSISTENT_STORE:
                sides.setdefault(each.crc, []).append(each)
        return list(sides.values())

    def evidence(
        self, member: MemberId, voters: Sequence[MemberId], stores: Sequence[MemberId] = (), *, may_repair: bool
    ) -> StoreEvidence | None:
        """Return what speaks against the store of `member`; None if nothing does. `stores` has the learners too."""
        own, sides = self.found.get(member), self.sides()
        others = [side for side in sides if own not in side]
        if own is None or (not others and own.crc != INCONSISTENT_STORE):
            return None
        against = max(others, key=_witnesses, default=[])
        return StoreEvidence(
            StoreFault.INCONSISTENT if own.crc == INCONSISTENT_STORE else StoreFault.DIFFERS,
            may_repair,
            has_source=any(each.member in voters for each in against),
            agreeing=self.agreeing(member),
            against=_witnesses(against),
            witnesses=self._all_witnesses(voters),
            has_all_hashes=all(voter in self.found for voter in voters),
            awaits_learner=any(each not in self.found and each not in voters for each in stores),
            knows_origins=own.origin != NO_MEMBER,
            have_voters_agreed=len({each.crc for each in self.found.values() if each.member in voters}) == 1,
        )

    def verifies(self, member: MemberId, asked: Sequence[MemberId]) -> bool:
        """Return whether `member` agrees with another witness, or with all of `asked` and nobody objects."""
        has_all = all(each in self.found for each in asked)
        return self.agreeing(member) > 1 or (self.is_unopposed(member) and has_all)

    def agreeing(self, member: MemberId) -> int:
        """Return how many witnesses have the hash of `member`."""
        return sum(_witnesses(side) for side in self.sides() if self.found.get(member) in side)

    def is_undecided(self, voters: Sequence[MemberId]) -> bool:
        """Return whether hashes differ, and no side has enough witnesses to replace the others."""
        counts = sorted(map(_witnesses, self.sides()))
        return len(counts) > 1 and not outweigh(counts[-1], counts[-2], self._all_witnesses(voters))

    def _all_witnesses(self, voters: Sequence[MemberId]) -> int:
        silent = sum(voter not in self.found for voter in voters)
        return _witnesses([each for side in self.sides() for each in side]) + silent

    def is_unopposed(self, member: MemberId) -> bool:
        sides = self.sides()
        return len(sides) == 1 and self.found.get(member) in sides[0]


def _witnesses(hashes: Sequence[MemberHash]) -> int:
    return len(set(_witness_of(hashes).values()))


def _witness_of(hashes: Sequence[MemberHash]) -> dict[MemberId, MemberId]:
    """Return for each member the one that stands for its witness: its source, or the first with that one's `kin`."""
    kins = {
        each.origin or each.member: each.kin for each in sorted(hashes, key=lambda each: each.member == each.origin)
    }
    first = {kin: origin for origin, kin in sorted(kins.items(), reverse=True) if kin}
    return {each.member: first.get(kins[at := each.origin or each.member], at) for each in hashes}


def _ignore(_code: int, _body: bytes) -> None:
    """Ignore the result: a failed command is proposed again at the next check."""


class HashChecks:
    """Starts hash checks, proposes this member's hashes, and acts on those that differ."""

    def __init__(self, core: Core, on_outvoted: Callable[[], None]) -> None:
        self._core = core
        self._on_outvoted = on_outvoted
        self._interval_ms = core.config.storage.hash_check_interval_ms
        self._alarms: tuple[tuple[int, MemberId], ...] = ()
        self._size = HashCheckSize()
        self._missed = 0
        self._unagreed_parts = 0
        """The partial checks in a row at whose end the store was `HashComputed.is_unagreed`."""
        self._compared_at: Millis | None = None
        """When the log has last brought the hash of a whole store."""
        self._partial: dict[Index, HashComparison] = {}
        self._complete = {Index(0): HashComparison(Index(0))}
        self._compare_timer = Timer(core.scheduler, self._compare)
        self._timer = Timer(core.scheduler, self._begin)
        self._start_timer = Timer(core.scheduler, self._check_after_start)
        self._copied_at: Index | None = None
        self._copy_timer = Timer(core.scheduler, self._check_copy)
        self._copy_began: Millis | None = None
        """When this member has asked for the complete check whose hash it has not computed yet."""
        self._copy_pause_ms = 0
        self._complete_hash = b""
        self._disputing: set[MemberId] = set()
        self._awaiting_learner = HashComparison(Index(0))
        self._learner_timer = Timer(core.scheduler, self._dispute_without_learner)
        self._hash_timer = Timer(core.scheduler, self._propose_complete_hash)
        core.handlers.add(HashComputed, self._on_computed)
        core.handlers.add(HashFailed, lambda _message: self._repeat_for_copy(is_complete=False))
        core.handlers.add(MemberHashLogged, self._on_logged)
        core.handlers.add(CompareStores, lambda _message: self._compare())
        core.handlers.add(StoreScrubbed, self._on_scrubbed)
        core.handlers.add(StoreWasWrong, lambda _message: on_outvoted())
        core.serve(CONFIRM, self._confirm)
        core.on_progress.append(self._on_progress)
        core.on_restart.append(lambda _message: self._on_copy(self._copied_at))

    def _on_progress(self, message: StoreProgressed) -> None:
        before = [member for kind, member in self._alarms if kind == rpc.CORRUPT]
        now = [member for kind, member in message.alarms if kind == rpc.CORRUPT]
        if before and not now:
            self._show_dispute([])
        # Only equal hashes end a difference: neither a disarm does, nor a restart, which forgets the sides.
        if bool(before) != bool(now) and not self._disputing and (before or NO_MEMBER in now):
            self._compare()
        self._alarms = message.alarms
        if self._interval_ms and self._timer.due is None:
            core = self._core
            self._timer.set(Millis(core.scheduler.now + self._interval_ms))
            if message.is_first and message.applied and message.copied_at is None:
                self._start_timer.set(Millis(core.scheduler.now + core.config.raft.heartbeat_interval_ms))
        if message.copied_at != self._copied_at:
            self._on_copy(message.copied_at)

    def _begin(self) -> None:
        core, now = self._core, self._core.scheduler.now
        self._timer.set(Millis(now + self._interval_ms))
        self._missed += 1
        if core.is_leader or (self._missed % MISSED_CHECKS_MAX == 0 and core.has_leader()):
            core.propose(CommandKind.HASH_CHECK, encode_hash_check(self._size.begin(now)), _ignore)

    def _check_after_start(self) -> None:
        """Rows have taken the place of the memory, and a wrong one could end a lease before the next check."""
        core, now = self._core, self._core.scheduler.now
        is_ready = core.watermark.is_caught_up
        self._start_timer.set(None if is_ready else Millis(now + core.config.raft.election_timeout_ms))
        if is_ready and core.version >= V0_4 and len(core.members) > 1:
            core.propose(CommandKind.HASH_CHECK, encode_hash_check(1), _ignore)

    def _compare(self) -> None:
        """Have all members hash their whole stores, as soon as the cluster takes the request."""
        core = self._core
        self._compare_timer.set(None)
        if not core.watermark.is_caught_up:
            self._compare_again(ErrorCode.NO_LEADER, b"")
        elif self._interval_ms and core.version >= V0_4:
            core.propose(CommandKind.HASH_CHECK, encode_hash_check(None), self._compare_again)

    def _compare_again(self, code: int, _body: bytes) -> None:
        if code:
            self._compare_timer.set(Millis(self._core.scheduler.now + self._core.config.raft.election_timeout_ms))

    def _on_scrubbed(self, _message: StoreScrubbed) -> None:
        """Compare everything about as often: the parts have no rights and leases, and can fall behind the writes."""
        core, last = self._core, self._compared_at
        is_due = last is None or core.scheduler.now - last > core.config.storage.scrub_interval_ms // 2
        if is_due and len(core.members) > 1:
            self._compare()

    def _on_computed(self, message: HashComputed) -> None:
        core, now = self._core, self._core.scheduler.now
        self._missed = 0
        if message.hash.is_complete:
            self._size.forget()
        self._size.ended(now)
        self._size.spans_ahead = message.spans_ahead
        self._repeat_for_copy(is_complete=message.hash.is_complete)
        if message.hash.origin and core.version < V0_4:
            return  # a copy, which in the log of that version would pass for a witness
        if message.hash.is_complete:
            self._complete_hash = encode_member_hash(message.hash)
            self._propose_complete_hash()
        else:
            core.propose(CommandKind.MEMBER_HASH, encode_member_hash(message.hash), _ignore)
            self._repeat_until_agreed(is_unagreed=message.is_unagreed and core.watermark.is_caught_up)

    def _repeat_until_agreed(self, *, is_unagreed: bool) -> None:
        """Compare again after 2, 4, 8, ... partial checks: a restart drops a check, and forgets a difference."""
        parts = self._unagreed_parts = self._unagreed_parts + 1 if is_unagreed else 0
        if parts > 1 and parts.bit_count() == 1 and self._copied_at is None:
            self._compare()

    def _propose_complete_hash(self) -> None:
        """Repeat it if a busy cluster refuses it: a copy waits for it, and another check would read everything."""
        self._hash_timer.set(None)
        self._core.propose(CommandKind.MEMBER_HASH, self._complete_hash, self._on_hash_proposed)

    def _on_hash_proposed(self, code: int, _body: bytes) -> None:
        if code:
            core = self._core
            self._hash_timer.set(Millis(core.scheduler.now + 2 * core.config.raft.heartbeat_interval_ms))

    # --- a copied store ----------------------------------------------------------------------------

    def _on_copy(self, copied_at: Index | None) -> None:
        self._copied_at, self._copy_began, self._copy_pause_ms = copied_at, None, 0
        self._copy_timer.set(None if copied_at is None else self._core.scheduler.now)

    def _repeat_for_copy(self, *, is_complete: bool) -> None:
        """Plan the next check when one has ended. No other ends while a complete one runs, so then that has failed."""
        if self._copy_began is not None:
            core, now = self._core, self._core.scheduler.now
            took_ms, self._copy_began = now - self._copy_began if is_complete else 0, None
            pause_ms = max(2 * self._copy_pause_ms, 2 * took_ms, core.config.raft.election_timeout_ms)
            self._copy_pause_ms = min(pause_ms, max(REPEAT_MS_MAX, REPEAT_FACTOR_MAX * took_ms))
            self._copy_timer.set(Millis(now + self._copy_pause_ms))

    def _check_copy(self) -> None:
        """Ask for a complete check. Raft knows whether the members that are missing in the last one are silent."""
        core, last = self._core, self._last_complete()
        if not last.is_settled and len(last.found) > 1 and last.is_unopposed(core.identity.member):
            missing = tuple(voter for voter in self._voters() if voter not in last.found)
            core.scheduler.send("applier", StoreCompared(number=last.number, result="unopposed", missing=missing))
        now = self._copy_began = core.scheduler.now
        self._copy_timer.set(Millis(now + COMPUTING_MS_MAX))
        core.propose(CommandKind.HASH_CHECK, encode_hash_check(None), partial(self._on_proposed, now))

    def _last_complete(self) -> HashComparison:
        """Return the last one with this member's hash, if there is one."""
        own = self._core.identity.member
        return max(self._complete.values(), key=lambda each: (own in each.found, each.number))

    def _on_proposed(self, began: Millis, code: int, _body: bytes) -> None:
        core = self._core
        if code and began == self._copy_began:
            self._copy_timer.set(Millis(core.scheduler.now + 2 * core.config.raft.heartbeat_interval_ms))

    # --- comparisons -------------------------------------------------------------------------------

    def _on_logged(self, message: MemberHashLogged) -> None:
        core, logged = self._core, message.hash
        recent = self._complete if logged.is_complete else self._partial
        comparison = recent.setdefault(logged.number, HashComparison(logged.number))
        if len(recent) > COMPARISONS_MAX:
            del recent[min(recent)]
        if logged.is_complete and core.watermark.is_caught_up:
            self._compared_at = core.scheduler.now
        comparison.found[logged.member] = logged
        own, voters = core.identity.member, self._voters()
        self._note_difference(comparison, voters, is_complete=logged.is_complete)
        stores = [view.member for view in core.members if view.name]  # a learner can know better too
        evidence = comparison.evidence(own, voters, stores, may_repair=core.config.raft.max_repairs > 0)
        verdict = StoreVerdict.KEEP if evidence is None else judge_store(evidence)
        is_undecided = comparison.is_undecided(voters)
        if evidence is not None and is_undecided:
            self._tell_applier(comparison, "doubted")
        elif evidence is not None and outweigh(evidence.agreeing, evidence.against, evidence.witnesses):
            self._tell_applier(comparison, "decided")
        if evidence is not None and verdict is not StoreVerdict.KEEP and not comparison.is_settled:
            comparison.is_settled = True
            self._act(comparison, verdict, is_outvoted=evidence.has_source and verdict is not StoreVerdict.DISPUTE)
        elif logged.is_complete and comparison.verifies(own, voters):
            if self._copied_at is not None and comparison.verifies(own, stores):
                self._tell_applier(comparison, "verified")
            if not is_undecided:
                self._tell_applier(comparison, "agreed")
        if core.watermark.is_caught_up and self._learner_timer.due is None and self._is_open_dispute(comparison):
            self._awaiting_learner = comparison
            self._learner_timer.set(Millis(core.scheduler.now + LEARNER_WAIT_MS))

    def _is_open_dispute(self, comparison: HashComparison) -> bool:
        """Whether only a silent learner keeps it from being one."""
        evidence = comparison.evidence(self._core.identity.member, self._voters(), may_repair=False)
        return evidence is not None and not comparison.is_settled and judge_store(evidence) is StoreVerdict.DISPUTE

    def _dispute_without_learner(self) -> None:
        self._learner_timer.set(None)
        if self._disputing and self._is_open_dispute(comparison := self._awaiting_learner):
            comparison.is_settled = True
            self._act(comparison, StoreVerdict.DISPUTE, is_outvoted=False)

    def _confirm(self, call: Call) -> None:
        """Begin a complete check; or given an index, say whether the first one after it confirms this store."""
        core, own, answer = self._core, self._core.identity.member, b""
        if not call.body and core.version >= V0_4:
            core.propose(CommandKind.HASH_CHECK, encode_hash_check(None), _ignore)
        later = [at for at, each in self._complete.items() if call.body and at > int(call.body) and own in each.found]
        if later:
            first = self._complete[min(later)]
            answer = b"yes" if self._is_agreed(first) else b"no" * first.is_settled
        core.calls.finish(call, 0, answer)

    def _is_agreed(self, comparison: HashComparison) -> bool:
        own, voters = self._core.identity.member, self._voters()
        agreeing = [
            at for at in voters if at in comparison.found and comparison.found[at].crc == comparison.found[own].crc
        ]
        return 2 * len(agreeing) > len(voters) and comparison.verifies(own, voters)

    def _voters(self) -> list[MemberId]:
        """Return those with a store: a member that was added and has never started has none, and no name."""
        return [view.member for view in self._core.members if not view.is_learner and view.name]

    def _note_difference(self, comparison: HashComparison, voters: list[MemberId], *, is_complete: bool) -> None:
        """Show a difference that no silent member has decided yet. Checks of other parts of the store do not end it."""
        sides, present = comparison.sides(), self._disputing & {view.member for view in self._core.members}
        if comparison.is_undecided(voters):
            if self._core.watermark.is_caught_up:
                self._show_dispute(sides)
        elif (
            self._disputing
            and not comparison.is_settled
            and (len(sides) > 1 or len(present) < 2 or (is_complete and present <= comparison.found.keys()))
        ):
            self._show_dispute([])

    def _act(self, comparison: HashComparison, verdict: StoreVerdict, *, is_outvoted: bool) -> None:
        core = self._core
        member = NO_MEMBER if verdict is StoreVerdict.DISPUTE else core.identity.member
        sides = [",".join(f"{each.member:x}" for each in side) for side in comparison.sides()]
        fields: dict[str, object] = {"member": f"{member:x}", "check": comparison.number, "sides": sides}
        core.scheduler.effects.append(Log("critical", "store_corrupt", fields))
        # Before it has caught up, this may be the replay of a dispute that is long settled.
        if verdict is not StoreVerdict.REPLACE and core.watermark.is_caught_up:
            self._show_dispute(comparison.sides() if verdict is StoreVerdict.DISPUTE else [])
            if (rpc.CORRUPT, member) not in self._alarms:
                core.raise_alarm(rpc.CORRUPT, member, _ignore)
                if verdict is StoreVerdict.QUARANTINE and not is_outvoted:
                    self._on_outvoted()
        if is_outvoted:  # also with repairs off, because a disarm does not make the store right
            self._tell_applier(comparison, "differs")
            self._on_outvoted()

    def _tell_applier(self, comparison: HashComparison, result: ComparisonResult) -> None:
        witnesses = comparison.agreeing(self._core.identity.member)
        self._core.scheduler.send(
            "applier", StoreCompared(number=comparison.number, result=result, witnesses=witnesses)
        )

    def _show_dispute(self, sides: list[list[MemberHash]]) -> None:
        self._disputing = {each.member for side in sides for each in side}
        origins = _witness_of([each for side in sides for each in side])
        self._core.metrics.status.dispute = tuple(
            DisputedHash(member=f"{each.member:x}", hash=f"{each.crc:08x}", origin=f"{origins[each.member]:x}")
            for side in sides
            for each in side
        )
