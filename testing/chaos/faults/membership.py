"""Faults that remove, replace and re-add members under load, the leader included.

They use the API as an operator does: update a member's peer URL, remove a member, delete its data directory, add it
under a new id, and start it. Invariant: after `end`, every node is a member with its original peer URL; otherwise the
run fails with `ClusterFailed`.
"""

import random
from collections.abc import Callable
from typing import Final

from protocol.protobuf import rpc_pb2 as rpc
from testing.chaos.clients.transports import call_once
from testing.chaos.cluster.target import ActdTarget, status_of
from testing.launcher.cluster import Cluster
from testing.launcher.process import wait_for

STEP_S: Final = 120.0
"""Time limit of one step, retries included."""


class ShrinkAndGrow:
    """Remove members, the leader first, until one or three are left; then add all of them again, one by one.

    Before that, one member gets another peer URL. Each member that returns gets another peer URL with a probability of
    one half. At the end all have their original URLs.
    """

    def __init__(self) -> None:
        self._removed: list[str] = []
        self._learners: set[str] = set()
        """Members that return as learners; they are promoted when they have caught up."""
        self._readdressed: list[str] = []
        """Members that do not have their original peer URL."""
        self._rng = random.Random()

    def begin(self, target: Cluster, rng: random.Random) -> str:
        """Remove the members."""
        self._rng = rng
        self._move(target, rng.choice(target.names))
        left = rng.choice([size for size in (1, 3) if size < len(target.names)])
        for _ in range(len(target.names) - left):
            inside = [name for name in target.names if name not in self._removed]
            leader = target.leader()
            victim = leader if leader in inside else rng.choice(inside)
            self._removed.append(victim)
            if rng.random() < 0.5:
                self._learners.add(victim)
            self._remove(target, victim)
        return f"moved {' '.join(self._readdressed)}, removed {' '.join(self._removed)}"

    def _remove(self, target: Cluster, victim: str) -> None:
        others = [name for name in target.names if name not in self._removed]
        _until(lambda: _remove(target, others, victim), f"{victim} is removed")

    def end(self, target: Cluster) -> None:
        """Add the members under new ids and start them with empty disks."""
        assert isinstance(target, ActdTarget), "plans for other targets exclude this fault"
        while self._removed:
            others = [name for name in target.names if name not in self._removed]
            self._bring_back(target, others, self._removed[0])
            back = self._removed.pop(0)
            if self._rng.random() < 0.5:
                self._move(target, back)
        while self._readdressed:
            self._move_back(target, self._readdressed[0])
            self._readdressed.pop(0)

    def _move_back(self, target: ActdTarget, name: str) -> None:
        _until(lambda: _update(target, name, target.peer_url(name)), f"{name} has its original peer URL")

    def _move(self, target: Cluster, name: str) -> None:
        assert isinstance(target, ActdTarget), "plans for other targets exclude this fault"
        self._readdressed.append(name)
        _until(lambda: _update(target, name, target.other_peer_url(name)), f"{name} has another peer URL")

    def _bring_back(self, target: ActdTarget, others: list[str], name: str) -> None:
        learner = name in self._learners
        _until(lambda: not target.running(name), f"{name} stops after its removal")
        _join(target, others, name, target.peer_url(name), learner=learner)


class ReplaceMember:
    """Lose one node and its disk, the leader with a probability of one half, and add a new one in its place.

    With `add_first`, the new member is added before the lost one is removed. At the end the new member becomes leader,
    which requires that it is a voter.
    """

    def __init__(self, *, learner: bool, add_first: bool = False) -> None:
        self._learner = learner
        self._add_first = add_first
        self._lost = ""

    def begin(self, target: Cluster, rng: random.Random) -> str:
        """Kill the node."""
        leader = target.leader() if rng.random() < 0.5 else None
        self._lost = leader or rng.choice(target.names)
        target.kill_node(self._lost)
        return f"{self._lost} is lost"

    def end(self, target: Cluster) -> None:
        """Replace the node."""
        assert isinstance(target, ActdTarget), "plans for other targets exclude this fault"
        lost = self._lost
        others = [name for name in target.names if name != lost]
        url = target.peer_url(lost)
        if self._add_first:
            _join(target, others, lost, target.other_peer_url(lost), learner=self._learner)
        _until(lambda: _remove(target, others, url), f"the lost {lost} is removed")
        if self._add_first:
            _until(lambda: _update(target, lost, url), f"{lost} has the peer URL of the lost member")
        else:
            _join(target, others, lost, url, learner=self._learner)
        _until(lambda: _leads(target, lost), f"{lost} leads")


def _until(done: Callable[[], bool], what: str) -> None:
    wait_for(done, what, STEP_S)


def _members(target: Cluster, asked: str) -> list[rpc.Member] | None:
    answer = call_once(target.client_address(asked), rpc.MemberListRequest(linearizable=True), 5.0)
    if answer is None:
        return None
    assert isinstance(answer, rpc.MemberListResponse), "MemberList returns a MemberListResponse"
    return list(answer.members)


def _join(target: ActdTarget, others: list[str], name: str, url: str, *, learner: bool) -> None:
    """Add a member at `url`, start it with an empty disk, and wait until it serves as a voter."""
    _until(lambda: _add(target, others, url, learner=learner), f"{name} is added")
    target.rejoin(name, url)
    if learner:
        _until(lambda: _promote(target, others, url), f"{name} is promoted")
    _until(lambda: _started(target, others, name), f"{name} has joined")


def _remove(target: Cluster, others: list[str], name: str) -> bool:
    """Ask the other nodes to remove the member with this name or peer URL; return whether it is removed."""
    for other in others:
        members = _members(target, other)
        if members is not None:
            known = [member.ID for member in members if name in (member.name, *member.peerURLs)]
            if (
                not known
                or call_once(target.client_address(other), rpc.MemberRemoveRequest(ID=known[0]), 10.0) is not None
            ):
                return True
    return False


def _add(target: ActdTarget, others: list[str], url: str, *, learner: bool) -> bool:
    request = rpc.MemberAddRequest(peerURLs=[url], isLearner=learner)
    for other in others:
        members = _members(target, other)
        if members is not None:
            known = any(url in member.peerURLs for member in members)
            if known or call_once(target.client_address(other), request, 10.0) is not None:
                return True
    return False


def _promote(target: ActdTarget, others: list[str], url: str) -> bool:
    """Promote a learner; return whether it is a voter. The cluster refuses until the learner has caught up."""
    for other in others:
        for member in _members(target, other) or ():
            if url in member.peerURLs:
                if not member.isLearner:
                    return True
                call_once(target.client_address(other), rpc.MemberPromoteRequest(ID=member.ID), 10.0)
    return False


def _update(target: ActdTarget, name: str, url: str) -> bool:
    """Set a member's peer URL; return whether the member itself and one other node show it."""
    shown = []
    for asked in target.names:
        members = _members(target, asked)
        if members is None:
            continue
        known = next((member for member in members if member.name == name), None)
        if known is None:
            continue
        if list(known.peerURLs) != [url]:
            call_once(target.client_address(asked), rpc.MemberUpdateRequest(ID=known.ID, peerURLs=[url]), 10.0)
        else:
            shown.append(asked)
    return name in shown and len(shown) > 1


def _started(target: Cluster, others: list[str], name: str) -> bool:
    """Return whether the member has published its name and serves."""
    shown = (member.name == name for other in others for member in _members(target, other) or ())
    return any(shown) and call_once(target.client_address(name), rpc.RangeRequest(key=b"ready"), 5.0) is not None


def _leads(target: Cluster, name: str) -> bool:
    """Transfer the leadership to a node; return whether the node leads."""
    leader, status = target.leader(), status_of(target, name)
    if leader not in (None, name) and status is not None:
        call_once(target.client_address(leader), rpc.MoveLeaderRequest(targetID=status.header.member_id), 10.0)
    return leader == name
