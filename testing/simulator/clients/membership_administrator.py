"""An administrator that adds and removes members through etcd's API, and operates the machines of the cluster.

It sends one request at a time, to any member. If a response is missing, it asks for the linearizable member list.
Invariants: the machine of a removed member does not start again with the same data directory; a peer URL is given to
another machine only after the previous one has ended.
"""

import random
from typing import Any, Final

from google.protobuf.message import Message as ProtoMessage

from protocol.errors import WIRE_ERRORS, ErrorCode
from protocol.node import InitialMember
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import NO_MEMBER
from raft.membership import GIVE_UP_ELECTION_TIMEOUTS
from testing.simulator.clients.client import SimClient
from testing.simulator.clients.history import Call, History
from testing.simulator.clients.kv_workload import ObservedState, Request, Workload
from testing.simulator.clients.method_table import RESPONSES
from testing.simulator.cluster.node import SimNode
from testing.simulator.cluster.world import World

FIRST_CALL_ID: Final = 1 << 42
"""Higher than the ids of all other histories."""
MACHINES_MAX: Final = 12
"""Maximum number of machines that are added in a run."""
SIZES: Final = (1, 3, 3, 5)
"""The administrator chooses its number of voters from these."""
START_DELAY_TIMEOUTS_MAX: Final = 2.0
"""Maximum number of election timeouts between adding a member and starting its machine."""


class MemberWorkload(Workload):
    """Requests member lists."""

    def next(self, seen: ObservedState) -> Request:
        """Return a request for the member list, linearizable with probability 0.8."""
        del seen
        return make_request("member_list", rpc.MemberListRequest(linearizable=self._rng.random() < 0.8))


class MemberListClient(SimClient):
    """A client that requests member lists."""

    def __init__(self, world: World, number: int, rng: random.Random, history: History) -> None:
        super().__init__(world, number, rng)
        self.history = history

    def make_workload(self, rng: random.Random) -> Workload:
        return MemberWorkload(rng, self.number)

    def _remember_answer(self, call: Call, body: bytes) -> None:
        """Ignore the response: no later request depends on it."""


class Administrator(MemberListClient):
    """Adds, promotes, updates, removes and replaces members, and moves the leadership."""

    def __init__(self, world: World, number: int, rng: random.Random, history: History) -> None:
        super().__init__(world, number, rng, history)
        election_timeout_us = world.config.raft.election_timeout_ms * 1000
        self.finishing = False
        """It starts no new changes and completes the current ones."""
        self.done = False
        """All changes are complete: every member votes, and its machine is on."""
        self._members: list[Any] | None = None
        """The last member list; None: it must be requested."""
        self._goal = rng.choice(SIZES)
        self._machine_count = len(world.nodes)
        self._adding: tuple[str, ...] = ()
        """Peer URLs of the member that is being added."""
        self._starting: set[str] = set()
        self._outcome_unknown_until_us = 0
        """Until then a change with an unknown outcome may still be applied."""
        self._last_call: Call | None = None
        self._think_us = election_timeout_us // 3
        self._burst = 1
        self._timeout_ms = int(election_timeout_us * rng.choice((2, 12)) / 1000) + 50

    def finish(self) -> None:
        """Start no new changes from now on, and complete the current ones."""
        self.finishing = True
        self._members = None
        self._adding = ()
        self._think_us = min(self._think_us, 50_000)

    # --- decisions ---------------------------------------------------------------------------------

    def _ask(self) -> None:
        if self.stopped or self._open is not None:
            return
        if self._members is None:
            self._node = self._rng.choice(self.world.endpoints)
            self._send(make_request("member_list", rpc.MemberListRequest(linearizable=True)))
            return
        self._reconcile_machines(self._members)
        request = self._finish_changes(self._members) if self.finishing else self._decide(self._members)
        if request is None:
            self._members = None
            self._ask_after(self._pause_us())
        else:
            self._send(request)

    def _send(self, request: Request) -> None:
        super()._send(request)
        self._last_call = self._open

    def _decide(self, members: list[Any]) -> Request | None:
        rng = self._rng
        learners = [member for member in members if member.isLearner]
        voters = [member for member in members if not member.isLearner]
        self._node = rng.choice(self.world.endpoints)
        wants_learner = self.world.config.raft.learners_serve_clients
        if wants_learner and not learners:
            return self._add(is_learner=True)
        if learners and rng.random() < (0.15 if wants_learner else 0.7):
            chosen = rng.choice(learners)
            if rng.random() < 0.8:
                return make_request("member_promote", rpc.MemberPromoteRequest(ID=chosen.ID))
            return self._remove(chosen)
        if rng.random() < 0.2:
            return self._update(rng.choice(members))
        if rng.random() < 0.15:
            return self._move_leader(rng.choice(voters))
        if len(voters) < self._goal:
            return self._add(is_learner=not learners and rng.random() < 0.4)
        if len(voters) > self._goal or rng.random() < 0.4:
            # At the wanted size, one member is replaced: the next decision adds another one.
            return self._remove(self._member_to_remove(members))
        self._goal = rng.choice(SIZES)
        return None

    def _finish_changes(self, members: list[Any]) -> Request | None:
        learners = [member for member in members if member.isLearner]
        if learners:
            self._node = self._rng.choice(self.world.endpoints)
            return make_request("member_promote", rpc.MemberPromoteRequest(ID=learners[0].ID))
        sure = self.world.now_us >= self._outcome_unknown_until_us
        self.done = sure and all(self._machine(member) is not None for member in members)
        return None

    def _member_to_remove(self, members: list[Any]) -> Any:
        """Return the leader, the member that the last request was sent to, or a random one."""
        chance = self._rng.random()
        leader = self.world.leader()
        wanted = leader if chance < 0.3 else self._node if chance < 0.5 else None
        for member in members:
            if wanted is not None and wanted.member == member.ID:
                return member
        return self._rng.choice(members)

    def _remove(self, member: Any) -> Request:
        return make_request("member_remove", rpc.MemberRemoveRequest(ID=member.ID))

    def _update(self, member: Any) -> Request | None:
        machine = self._machine(member)
        if machine is None:
            return None
        urls = self._rng.choice(
            (machine.reachable_peer_urls[:1], machine.reachable_peer_urls[1:], machine.reachable_peer_urls)
        )
        return make_request("member_update", rpc.MemberUpdateRequest(ID=member.ID, peerURLs=urls))

    def _move_leader(self, member: Any) -> Request:
        self._node = self.world.leader() or self._node
        return make_request("move_leader", rpc.MoveLeaderRequest(targetID=member.ID))

    def _add(self, *, is_learner: bool) -> Request | None:
        if not self._adding:
            if self._machine_count >= MACHINES_MAX:
                self._goal = 1
                return None
            self._adding = self._free_address()
            if self._rng.random() < 0.3:
                self._start(self._adding)
        return make_request("member_add", rpc.MemberAddRequest(peerURLs=self._adding[:1], isLearner=is_learner))

    def _free_address(self) -> tuple[str, ...]:
        """Return the peer URLs of a machine that has ended, or of a new one."""
        world = self.world
        ended = [
            node.reachable_peer_urls for node in world.ended if world.peers.node_at(node.reachable_peer_urls[0]) is node
        ]
        listed = {url for member in self._members or () for url in member.peerURLs}
        free = [urls for urls in ended if not listed & set(urls)]
        if free and self._rng.random() < 0.4:
            return self._rng.choice(free)
        self._machine_count += 1
        return machine_peer_urls(self._machine_count)

    # --- machines ----------------------------------------------------------------------------------

    def _machine(self, member: Any) -> SimNode | None:
        """Return the machine at a member's address; None if it has ended."""
        for url in member.peerURLs:
            for node in self.world.nodes:
                if node is self.world.peers.node_at(url) and not node.ended:
                    return node
        return None

    def _reconcile_machines(self, members: list[Any]) -> None:
        """Start missing machines, correct configuration files, and decommission unused machines."""
        for member in members:
            machine = self._machine(member)
            if machine is None:
                self._schedule_start(tuple(member.peerURLs))
            elif machine.member == NO_MEMBER:
                urls = tuple(member.peerURLs)
                contacts = tuple(other.peerURLs[0] for other in members if other.ID != member.ID and other.name)
                if (machine.peer_urls, machine.contacts) != (urls, contacts):
                    machine.update_join_urls(urls, contacts)
        listed = {url for member in members for url in member.peerURLs}
        for node in self.world.nodes:
            if (
                node.member == NO_MEMBER
                and not listed & set(node.reachable_peer_urls)
                and node.reachable_peer_urls != self._adding
            ):
                node.decommission()
        self._starting = {url for url in self._starting if listed & set(_machine_urls(url))}
        known_nodes = [machine for member in members if (machine := self._machine(member)) is not None]
        self.world.known_nodes = known_nodes or None

    def _schedule_start(self, urls: tuple[str, ...]) -> None:
        machine_urls = _machine_urls(urls[0])
        if machine_urls[0] in self._starting:
            return
        self._starting.add(machine_urls[0])
        election_timeout_us = self.world.config.raft.election_timeout_ms * 1000
        late_us = 0 if self.finishing else int(self._rng.random() ** 2 * START_DELAY_TIMEOUTS_MAX * election_timeout_us)
        self.world.at(self.world.now_us + 1 + late_us, self._start_if_wanted, machine_urls)

    def _start_if_wanted(self, urls: tuple[str, ...]) -> None:
        """Start the machine, unless its member was removed before."""
        if urls[0] in self._starting:
            self._start(urls)

    def _start(self, urls: tuple[str, ...]) -> None:
        """Add a machine with an empty disk at these URLs, and switch it on."""
        self._starting.discard(urls[0])
        world = self.world
        existing = world.peers.node_at(urls[0])
        if existing is not None and not existing.ended:
            return
        world.counts["machines"] += 1
        name = f"m{world.counts['machines']}"
        contacts = [node.peer_urls[0] for node in world.endpoints if node.member != NO_MEMBER]
        joining_node = InitialMember(NO_MEMBER, name, urls[:1], (f"http://{name}:2379",))
        node = world.add_machine(joining_node, tuple(contacts), urls)
        node.advertised_client_urls = joining_node.client_urls
        node.boot()

    # --- responses ---------------------------------------------------------------------------------

    def _remember_answer(self, call: Call, body: bytes) -> None:
        response: Any = RESPONSES[call.request.method].FromString(body)
        self.world.counts[f"members_{call.request.method}"] += 1
        if call.request.method == "move_leader":
            return
        self._members = list(response.members)
        listed = {url for member in self._members for url in member.peerURLs}
        if listed & set(self._adding):
            self._adding = ()

    def _try_another_node(self) -> None:
        """After a failure, request the member list before any other change."""
        self._members = None
        if (
            self._last_call is not None
            and self._last_call.request.method != "member_list"
            and may_have_been_applied(self._last_call)
        ):
            timeout_ms = (GIVE_UP_ELECTION_TIMEOUTS + 1) * self.world.config.raft.election_timeout_ms
            self._outcome_unknown_until_us = self.world.now_us + timeout_ms * 1000
        self._ask_after(self._pause_us() + self._rng.randrange(1000, 30_000))


def machine_peer_urls(number: int) -> tuple[str, ...]:
    return (f"http://127.0.0.{number}:2380", f"http://127.0.0.{number}:2390")


def _machine_urls(url: str) -> tuple[str, ...]:
    """Return all peer URLs of the machine that has `url`."""
    host = url.rpartition(":")[0]
    return machine_peer_urls(int(host.rpartition(".")[2]))


def make_request(method: str, message: ProtoMessage) -> Request:
    """Return a request that does not write to the store."""
    return Request(method, message, message.SerializeToString(), writes=False)


def may_have_been_applied(call: Call) -> bool:
    """Return whether the change of a call was applied, or may have been, or may still be."""
    if call.end is None or call.code is None:
        return True
    code = ErrorCode(call.code)
    return code == ErrorCode.OK or WIRE_ERRORS[code].outcome_unknown
