"""Check the responses about members with the committed configurations.

The log gives the order of the configurations. Each response must match a configuration that is not older than those in
responses before the call began, and that was written before the call ended. So an acknowledged change is in every later
linearizable list, unless it was undone.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from protocol.entries import EntryKind
from protocol.errors import ErrorCode
from protocol.message import Message
from protocol.messages.membership import MemberView
from protocol.messages.raft_wal import PersistEntries
from testing.simulator.checks.tracked_configurations import PlacedConfiguration
from testing.simulator.clients.history import Call, History
from testing.simulator.clients.membership_administrator import may_have_been_applied
from testing.simulator.clients.method_table import RESPONSES
from testing.simulator.cluster.actor_process import Process
from testing.simulator.cluster.world import World
from testing.simulator.runs.failures import SimulationFailed

CHANGES: Final = ("member_add", "member_remove", "member_update", "member_promote")


@dataclass(frozen=True)
class _State:
    """The member list after a configuration entry."""

    index: int
    views: tuple[MemberView, ...]
    written_us: int
    """When the entry was first written."""


class WrittenTimes:
    """When each configuration was first written by any node."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.by_entry: dict[tuple[int, int], int] = {}
        """By index and term."""
        world.listeners.append(self.on_message)

    def on_message(self, _process: Process, message: Message) -> None:
        """Record the times of a local message that is sent."""
        if isinstance(message, PersistEntries):
            for entry in message.entries:
                if entry.kind == EntryKind.CONFIGURATION:
                    self.by_entry.setdefault((entry.index, entry.term), self._world.now_us)


def check_members(
    history: History, committed: list[PlacedConfiguration], written_us: Mapping[tuple[int, int], int]
) -> dict[str, int]:
    """Check all calls about members; return counters for the report.

    Args:
        history: the calls about members.
        committed: the configurations in the order of the log.
        written_us: when each was first written, by index and term; 0 if it is missing.

    Raises:
        SimulationFailed: the log does not allow a response.
    """
    states = [
        _State(placed.index, placed.configuration.views(), written_us.get((placed.index, placed.term), 0))
        for placed in committed
    ]
    events = [(call.begin, False, call) for call in history.calls]
    events += [(call.end, True, call) for call in history.calls if call.end is not None]
    floor, floors = 0, dict[int, int]()
    checked = 0
    for _, is_end, call in sorted(events, key=lambda event: event[0]):
        if not is_end:
            floors[call.id] = floor
        elif call.code == ErrorCode.OK and call.request.method != "move_leader":
            message: Any = call.request.message
            linearizable = call.request.method in CHANGES or message.linearizable
            place = _place(call, states, floors[call.id] if linearizable else 0)
            checked += 1
            if linearizable:
                floor = max(floor, place)
    _check_requested(history, states)
    return {"member_answers_checked": checked}


def _place(call: Call, states: list[_State], floor: int) -> int:
    """Return the place of the first state from `floor` on that matches a response."""
    listed = _listed_members(call)
    for place in range(floor, len(states)):
        if states[place].views == listed and _shows_change(call, listed) and states[place].written_us <= call.end_us:
            return place
    older = [state.index for state in states[:floor] if state.views == listed]
    behind = (
        f"that was the list at {older[-1]}, but {states[floor].index} was answered before it began" if older else ""
    )
    when = behind or "that was never the list, or not yet"
    raise SimulationFailed("member lists are fresh", f"{_describe_call(call)} got {_describe_members(listed)}: {when}")


def _shows_change(call: Call, listed: tuple[MemberView, ...]) -> bool:
    """Return whether a member list contains the change that the call made."""
    message: Any = call.request.message
    if call.request.method == "member_add":
        response: Any = RESPONSES["member_add"].FromString(call.body)
        added = [view for view in listed if view.member == response.member.ID]
        urls = tuple(sorted(message.peerURLs))
        return len(added) == 1 and added[0].peer_urls == urls and added[0].is_learner == message.isLearner
    changed = [view for view in listed if view.member == getattr(message, "ID", None)]
    if call.request.method == "member_remove":
        return not changed
    if call.request.method == "member_promote":
        return len(changed) == 1 and not changed[0].is_learner
    if call.request.method == "member_update":
        return len(changed) == 1 and changed[0].peer_urls == tuple(sorted(message.peerURLs))
    return True


def _check_requested(history: History, states: list[_State]) -> None:
    """Check that every membership change was requested, and that no member id was used twice."""
    initial_members = {view.member for view in states[0].views}
    joined = {
        view.member: view for state in reversed(states) for view in state.views if view.member not in initial_members
    }
    requests = [call for call in history.calls if call.request.method in CHANGES and may_have_been_applied(call)]
    for member, view in joined.items():
        if not any(call.request.method == "member_add" and _urls(call) == view.peer_urls for call in requests):
            raise SimulationFailed(
                "every membership change was requested", f"no client added {member:x} at {view.peer_urls}"
            )
    last = {view.member for view in states[-1].views}
    for member in sorted({*initial_members, *joined} - last):
        if not any(call.request.method == "member_remove" and _member(call) == member for call in requests):
            raise SimulationFailed("every membership change was requested", f"no client removed {member:x}")
    for call in history.calls:
        if call.request.method == "member_add" and call.code == ErrorCode.OK:
            response: Any = RESPONSES["member_add"].FromString(call.body)
            if sum(_added(other) == response.member.ID for other in history.calls) > 1:
                raise SimulationFailed("ids are never reused", f"{_describe_call(call)} got the id of another")


def _added(call: Call) -> int:
    if call.request.method != "member_add" or call.code != ErrorCode.OK:
        return 0
    response: Any = RESPONSES["member_add"].FromString(call.body)
    return int(response.member.ID)


def _urls(call: Call) -> tuple[str, ...]:
    message: Any = call.request.message
    return tuple(sorted(message.peerURLs))


def _member(call: Call) -> int:
    message: Any = call.request.message
    return int(message.ID)


def _listed_members(call: Call) -> tuple[MemberView, ...]:
    response: Any = RESPONSES[call.request.method].FromString(call.body)
    return tuple(
        MemberView(each.ID, each.name, tuple(each.peerURLs), tuple(each.clientURLs), is_learner=each.isLearner)
        for each in response.members
    )


def _describe_call(call: Call) -> str:
    return f"call {call.id} ({call.request.method} at {call.gateway}, from {call.begin_us} to {call.end_us} us)"


def _describe_members(views: tuple[MemberView, ...]) -> str:
    return ", ".join(f"{view.member:x}{' (learner)' if view.is_learner else ''} at {view.peer_urls}" for view in views)
