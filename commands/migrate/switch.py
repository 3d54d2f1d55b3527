"""The switch from etcd to actd, and the ways to take it back. The simulator runs them against a model of etcd.

Invariant: at most one side takes writes. etcd gets the alarm CORRUPT as a fence. actd stops following only while its
state has that fence and no member of etcd runs, and the fence is lifted only after actd's log has shown that it still
follows. Each step can be repeated.
"""

import time
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from typing import Final

import actd
from actors.feeder.client import LocalClient
from actors.feeder.etcd import FENCE_STANDS, is_fenced
from actors.feeder.learner import ATTACH_AGAIN, COPY_ANEW
from actors.feeder.position import EtcdMember, Position, feed_after
from commands.follower import obstacles
from commands.migrate.etcd import RETRY_S, TOO_BUSY, Etcd
from protocol.errors import NodeError
from protocol.feed import SourceState
from protocol.protobuf import rpc_pb2 as rpc

POLL_S: Final = 0.05
LAG_S_MAX: Final = 5.0
FENCE_S_MAX: Final = 10.0
"""For actd to get the fence."""
WITNESS_S_MAX: Final = 10.0
"""For the feeder to see that etcd has ended. Its connection to a machine that is off lasts 5 s."""
CATCH_UP_ROUNDS: Final = 6
LAST_ROUND_S: Final = 2.0
UNDO: Final = "`actd migrate switch --undo`"
SWITCHED: Final = "actd has taken over, so etcd must stay stopped; `actd migrate back` returns to it"


def blockers(node: LocalClient, state: SourceState) -> Iterator[str]:
    """Yield what prevents a switch, each with its remedy."""
    position, report = Position.of(state), node.report()
    if report is None:
        yield f"no feeder runs on this member; use the one that has it, or if that is lost, {ATTACH_AGAIN}"
        yield from [f"{position.mismatch}; {COPY_ANEW}"] * bool(position.mismatch)
    elif problems := [each for each in report.problems if each != FENCE_STANDS]:
        yield from problems
    elif report.lag_s > LAG_S_MAX or not report.current_at:
        yield "actd has not caught up with etcd; wait"
    if any(kind == rpc.CORRUPT and member != position.learner for kind, member in state.alarms):
        yield "etcd has found a corrupt member, so its data is in doubt; repair that"
    yield from obstacles(node)


class Switch:
    """One run of a command. Its methods raise `NodeError`, or the errors of `Etcd`."""

    def __init__(self, node: LocalClient, etcd: Etcd, say: Callable[[str], None]) -> None:
        self._node, self._etcd, self._say = node, etcd, say
        self.now: Callable[[], float] = time.monotonic
        self.pause: Callable[[float], None] = time.sleep
        self._fenced_at: float | None = None

    def needs_fence(self, state: SourceState) -> bool:
        """Whether the fence is still to be raised or confirmed: not once etcd has lost its quorum behind it."""
        voters = [each for each in Position.of(state).others if not each.is_learner]
        return not is_fenced(state) or 2 * list(self._etcd.running(voters).values()).count(True) > len(voters)

    def check(self, state: SourceState, gone: Collection[str] = ()) -> None:
        """Refuse a switch that something blocks. Hashes take long, so they are compared before the fence."""
        if found := list(blockers(self._node, state)):
            raise NodeError(f"there is no switch: {found[0]}")
        for member, runs in self._etcd.running(Position.of(state).others).items():
            if runs and not member.name:
                raise NodeError(f"another copy follows etcd at {member.peer_urls[0]}; cancel that one first")
            if runs is None and member.title not in gone:
                raise NodeError(f"a machine of etcd does not answer; if it is off, add --gone {member.title}")
        if Position.of(state).compared != state.revision or not is_fenced(state):
            self._say("Comparing keys, users and roles...")
            self._etcd.compare(self._node, Position.of(state))

    def fence(self, before: SourceState, gone: Collection[str] = ()) -> None:
        """Stop etcd's writes, and wait until actd has them all. A fence of this run is lifted if that fails."""
        learner = Position.of(before).learner
        self._catch_up()
        compared = Position.of(state).compared if is_fenced(state := self._node.state()) else 0
        self._node.note(is_undone=False, compared=compared, gone=tuple(gone))
        self._fenced_at = began = self.now()
        try:
            self._etcd.set_fence(learner, is_raised=True)
            while not is_fenced(state := self._node.state()):
                if self.now() > began + FENCE_S_MAX:
                    raise NodeError("actd does not get etcd's last entries; see `actd migrate status`")
                self.pause(POLL_S / 2)
            revision, leases = self._etcd.revision_and_leases()
            ours = {each.ID for each in rpc.LeaseLeasesResponse.FromString(self._node.call("LeaseLeases")).leases}
            if revision != state.revision or not leases <= ours:
                theirs = f"etcd has revision {revision} and {len(leases)} leases"
                raise NodeError(f"there is no switch: {theirs}, and actd {state.revision} and {len(ours)}; try again")
            self._etcd.compare_changes(self._node, within_s=3 * LAST_ROUND_S)
            if differs := self._etcd.compare_auth_status(self._node):
                raise NodeError(f"there is no switch: {differs}; if that lasts, {COPY_ANEW}")
            self._node.note(compared=revision)
        except Exception, KeyboardInterrupt:
            if not is_fenced(before):  # so no end of following can be on its way
                self._try(lambda: self._lift(learner))
                with suppress(NodeError):
                    self._node.note(is_undone=True)
            raise
        self._say(f"etcd refuses writes, and actd has all of them up to revision {revision}.")

    def _catch_up(self) -> None:
        """Compare changes until so few are left that the rest can be compared behind the fence."""
        for _ in range(CATCH_UP_ROUNDS):
            began = self.now()
            self._etcd.compare_changes(self._node)
            if self.now() < began + LAST_ROUND_S:
                return
            self._say("Comparing the changes since...")
        raise NodeError(TOO_BUSY)

    def finish(self, stop: Callable[[], None], gone: Collection[str], wait_s: float, *, force: bool) -> None:
        """Call `stop`, wait until etcd has stopped, and let actd take writes. Lift the fence if etcd goes on."""
        try:
            self._node.note(gone=tuple(gone), is_undone=False)
            stop()
            until = self.now() + wait_s
            while not self._await_witness(gone, until, force=force):
                self._say("etcd answers again.")
        except Exception, KeyboardInterrupt:
            self._try(self.undo)
            raise
        until = self.now() + RETRY_S
        while not self._end(gone, force=force):
            if self.now() > until:
                raise NodeError(
                    "the feeder has not seen etcd stop behind a checked fence, so actd can lack its last changes. "
                    "Start etcd, which stays read-only, and repeat this. Or add --force, if you know that it has "
                    "stopped, and that nobody has disarmed its alarm or changed its users"
                )
            self.pause(POLL_S)
        took = "" if self._fenced_at is None else f", {self.now() - self._fenced_at:.1f} s after the fence"
        self._say(f"actd takes writes{took}. Disable etcd's units: started again, it would serve old data.")

    def not_stopped(self, members: list[EtcdMember], gone: Collection[str]) -> list[str]:
        found = self._etcd.running(members).items()
        silent = [each.title for each, runs in found if runs is None and each.title not in gone]
        unknown = [f"{name} (its machine does not answer; if it is off, repeat with --gone {name})" for name in silent]
        return [each.title for each, runs in found if runs] + unknown

    def _await_witness(self, gone: Collection[str], until: float, *, force: bool) -> bool:
        """Wait for etcd's stop, and a while for the feeder to see it. Return False if etcd was only silent."""
        members, given_up_at = self._await_stop(gone, until), self.now() + WITNESS_S_MAX
        while not force and self.now() < given_up_at:
            with suppress(NodeError):
                if (report := self._node.report()) and report.has_seen_end:
                    break
            if gone and self.not_stopped(members, gone):
                return False
            self.pause(POLL_S)
        return True

    def _await_stop(self, gone: Collection[str], until: float) -> list[EtcdMember]:
        shown, state = None, self._node.state()
        while names := self.not_stopped(Position.of(state).others, gone):
            if names != shown:
                self._say(f"Waiting until etcd has stopped on {', '.join(names)}...")
            if self.now() > until:
                raise NodeError("etcd has not stopped within the time of --wait")
            self.pause(POLL_S)
            with suppress(NodeError):
                state = self._node.state()
            shown = names
            if not is_fenced(state) or Position.of(state).mismatch:
                raise NodeError("somebody has changed etcd's alarms; find out who, and see `actd migrate status`")
        return Position.of(state).others

    def _end(self, gone: Collection[str], *, force: bool) -> bool:
        report, state = self._node.report(), self._node.state()
        position = Position.of(state)
        if not state.is_following:
            return True
        if position.source != "etcd" or not is_fenced(state) or position.mismatch or position.is_undone:
            raise NodeError("etcd's fence was lifted, or its hash differs; start etcd, and see `actd migrate status`")
        if not (force or (report and report.has_seen_end and position.compared == state.revision)):
            return False
        if names := self.not_stopped(position.others, gone):
            raise NodeError(f"etcd runs again on {', '.join(names)}; disable its restart, and repeat this")
        return self._node.feed(feed_after(state, {"ended_s": int(time.time())}, action="end")) is not None

    def undo(self) -> None:
        """Lift the fence. The entry before that shows that actd follows, and ends any feed that is on its way."""
        position = Position.of(self._node.note(is_undone=True))
        if position.ended_s:
            raise NodeError(SWITCHED)
        self._lift(position.learner)

    def cancel(self) -> None:
        """Lift the fence, and remove the learner. The feeder ends last: if it was promoted, etcd needs its answers."""
        self.undo()
        self._etcd.remove(Position.of(self._node.state()).learner)
        self._node.note(source="")

    def _lift(self, learner: int) -> None:
        self._etcd.set_fence(learner, is_raised=False)
        self._say("etcd has no fence, and takes writes.")
        try:
            doubt = self._etcd.compare_users(self._node)
        except (NodeError, actd.ActdError, ValueError) as error:
            doubt = str(error)
        if doubt:
            self._say(f"Somebody may have changed its users meanwhile: {doubt}.")

    def _try(self, lift: Callable[[], object]) -> None:
        try:
            lift()
        except (NodeError, actd.ActdError) as error:
            self._say(f"etcd may still refuse writes ({error}). Repeat this command, or start etcd and run {UNDO}.")
            self._say("If actd is lost for good, run `actd migrate cancel --force`.")
