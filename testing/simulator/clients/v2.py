"""Clients of the v2 API that use the same keys as v3 clients: files, directories, conditions, times to live, and waits.

Invariant: no two writes have the same time, so that a command in the log identifies its call.
"""

import json
import random
from typing import Any, Final

from actors.gateway.actor import Gateway
from actors.gateway.core.methods import command, internal, linearizable, serializable
from actors.gateway.services.v2 import V2_WAIT, encode_v2_wait
from actors.runtime.actor import Actor
from protocol.commands import CommandKind, ReadKind
from protocol.node import NodeIdentity
from protocol.protobuf.rpc_pb2 import PutRequest
from protocol.v2 import V2Action, V2Command, V2Read, encode_v2_command, encode_v2_read
from storage.spool import whole
from storage.v2.apply import unpack_v2_response
from storage.v2.records import INDEXES_PER_REVISION
from testing.simulator.checks.v2_replay import V2WaitRecord
from testing.simulator.clients.client import SimClient
from testing.simulator.clients.history import Call
from testing.simulator.clients.kv_workload import ObservedState, Request, Workload, write_request
from testing.simulator.clients.streams import StreamActorFactory, StreamClient, StreamClients
from testing.simulator.cluster.actor_process import Host
from testing.simulator.cluster.environment import Environment
from testing.simulator.cluster.machine import Machine
from testing.simulator.cluster.node import SimNode
from testing.simulator.cluster.transport import Connection
from testing.simulator.cluster.world import World
from testing.simulator.faults.read_bugs import count_failed_request

BEGIN_NS: Final = 1_800_000_000_000_000_000
"""The time of day at the beginning of a run."""
TTL_MS_MAX: Final = 3000
CLOCK_ERRORS_MS: Final = (0, 0, 20, -20, 1000, -1000)
"""How far a member's time of day can be wrong."""
PATHS: Final = (b"/k/0", b"/k/1", b"/k/2", b"/k/0/0", b"/k/0/1", b"/k/d/0", b"/k/_h")
DIRECTORIES: Final = (b"/k", b"/k/0", b"/k/d", b"/")
METHODS: Final = {
    "v2_write": internal("write", command(CommandKind.V2, grows_store=True)),
    "v2_delete": internal("delete", command(CommandKind.V2)),
    "v2_read": internal("read", linearizable(ReadKind.V2)),
    "v2_read_local": internal("read", serializable(ReadKind.V2)),
}
"""The gateway's methods by the names in `Request.method`."""
_CONDITIONS: Final = (V2Action.COMPARE_AND_SWAP, V2Action.COMPARE_AND_DELETE)
_ACTIONS: Final = {
    V2Action.SET: 6,
    V2Action.CREATE: 3,
    V2Action.CREATE_IN_ORDER: 1,
    V2Action.UPDATE: 2,
    V2Action.COMPARE_AND_SWAP: 4,
    V2Action.DELETE: 3,
    V2Action.COMPARE_AND_DELETE: 1,
}


class V2ActorFactory(StreamActorFactory):
    """The production actors, with gateways that serve v2 clients and know the time of day."""

    def make_gateway(self, node: Machine, identity: NodeIdentity) -> Actor:
        """Return a gateway core whose time of day can be wrong."""
        core = super().make_gateway(node, identity)
        assert isinstance(core, Gateway), "the gateway is the production actor"
        error_ms = node.world.rng(f"time of day:{node.name}").choice(CLOCK_ERRORS_MS)
        core.unix_ns = lambda: time_of_day_ns(node.world) + error_ms * 1_000_000
        return core

    def submit(self, connection: Connection, call: Any) -> None:
        method = METHODS.get(call.request.method) if isinstance(call, Call) else None
        if method is None:
            super().submit(connection, call)
        else:
            connection.submit(call.id, method, call.request.body, call.timeout_ms)


def time_of_day_ns(world: Environment) -> int:
    """Return nanoseconds since 1970."""
    return BEGIN_NS + world.now_us * 1000


class SharedKeysWorkload(Workload):
    """Requests of a v3 client for keys that v2 clients use."""

    prefix = b"/k/"
    prefix_end = b"/k0"

    def __init__(self, rng: random.Random, client: int) -> None:
        super().__init__(rng, client)
        self._keys = list(PATHS[: len(self._keys) + 1])


class V3Client(SimClient):
    """A v3 client that uses the keys of v2 clients."""

    def make_workload(self, rng: random.Random) -> Workload:
        return SharedKeysWorkload(rng, self.number)


class V2Client(SimClient):
    """A client of the v2 API."""

    def make_workload(self, rng: random.Random) -> Workload:
        return V2Workload(rng, self.number, self.world)

    def revision_in(self, call: Call, body: bytes) -> int:
        return unpack_v2_response(body).etcd_index // INDEXES_PER_REVISION

    def _remember_answer(self, call: Call, body: bytes) -> None:
        workload = self._workload
        assert isinstance(workload, V2Workload), "made above"
        node = json.loads(whole(unpack_v2_response(body).text)).get("node", {})
        if "value" in node:
            workload.seen[node["key"].encode()] = (node["value"].encode(), node["modifiedIndex"])


class V2Workload(Workload):
    """Requests of one v2 client."""

    def __init__(self, rng: random.Random, client: int, world: Environment) -> None:
        super().__init__(rng, client)
        self.seen: dict[bytes, tuple[bytes, int]] = {}
        """The last value and index that the client has received, by path."""
        self._world = world
        self._paths = PATHS[: rng.choice((1, 3, len(PATHS)))]

    def next(self, seen: ObservedState) -> Request:
        del seen
        self._request_count += 1
        rng = self._rng
        # The client's number makes the time unique.
        now_ns = time_of_day_ns(self._world) + self._client
        if rng.random() < 0.4:
            read = V2Read(rng.choice((*self._paths, *DIRECTORIES)), rng.random() < 0.5, now_ns)
            is_local = rng.random() < 0.4
            method = "v2_read_local" if is_local else "v2_read"
            return Request(method, read, encode_v2_read(read), writes=False, serializable=is_local)
        command = self._command(rng.choices(list(_ACTIONS), list(_ACTIONS.values()))[0], now_ns)
        method = "v2_delete" if "DELETE" in command.action.name else "v2_write"
        return Request(method, command, encode_v2_command(command), writes=True)

    def _command(self, action: V2Action, now_ns: int) -> V2Command:
        rng = self._rng
        uses_directory = rng.random() < 0.2 or action == V2Action.CREATE_IN_ORDER
        path = rng.choice(DIRECTORIES if uses_directory else self._paths)
        command = V2Command(action, path, self._unique() + b"." * rng.randint(0, self._value_size), now_ns=now_ns)
        if "DELETE" in action.name:
            command = command._replace(value=b"", directory=rng.random() < 0.5, recursive=rng.random() < 0.3)
        elif uses_directory and action != V2Action.CREATE_IN_ORDER:
            command = command._replace(value=b"", directory=True)
        if action in _CONDITIONS:
            value, index = self.seen.get(path, (b"unknown", 1))
            by_value = rng.random() < 0.5
            command = command._replace(
                previous_value=value if by_value else b"", previous_index=0 if by_value else index
            )
        if "DELETE" not in action.name and rng.random() < 0.3:
            expires_ns = now_ns + rng.randint(1, TTL_MS_MAX) * 1_000_000
            command = command._replace(expires_ns=expires_ns, refresh=rng.random() < 0.3)
            if command.refresh:
                command = command._replace(value=b"")
        return command


class NestedKeysClient(V2Client):
    """A client of both APIs, for the states in which a file is above other nodes."""

    def make_workload(self, rng: random.Random) -> Workload:
        return NestedKeysWorkload(rng, self.number, self.world)

    def revision_in(self, call: Call, body: bytes) -> int:
        return (V2Client if call.request.method in METHODS else SimClient).revision_in(self, call, body)

    def _remember_answer(self, call: Call, body: bytes) -> None:
        """Do nothing: its requests have no conditions."""


class NestedKeysWorkload(V2Workload):
    """Puts a key and one below it by v3, changes them by v2, and lists them.

    Then it takes a new pair, because a write by v2 makes the directories above it permanent.
    """

    STEPS: Final = 7

    def next(self, seen: ObservedState) -> Request:
        del seen
        pair, step = divmod(self._request_count, self.STEPS)
        self._request_count += 1
        rng, now_ns = self._rng, time_of_day_ns(self._world) + self._client
        upper = b"/k/%d-%d" % (self._client, pair)
        paths = (upper, upper + b"/0")
        if step < len(paths):
            return write_request("put", PutRequest(key=paths[step], value=self._unique()))
        if step == self.STEPS - 1:
            read = V2Read(b"/k", True, now_ns)
            return Request("v2_read", read, encode_v2_read(read), writes=False)
        action = rng.choice((V2Action.SET, V2Action.SET, V2Action.UPDATE, V2Action.DELETE, V2Action.DELETE))
        command = V2Command(action, rng.choice(paths), directory=rng.random() < 0.7, now_ns=now_ns)
        method = "v2_delete" if action == V2Action.DELETE else "v2_write"
        return Request(method, command, encode_v2_command(command), writes=True)


class V2WaitClient(StreamClient):
    """A client that waits for one event after the other, and continues after the last one at any member."""

    name = "v2 waiter"
    method = V2_WAIT

    def __init__(
        self, stream_clients: StreamClients[V2WaitClient], world: World, number: int, rng: random.Random
    ) -> None:
        super().__init__(stream_clients, world, number, rng)
        self.records: list[V2WaitRecord] = []
        self._path = rng.choice((*PATHS, *DIRECTORIES, *DIRECTORIES))
        self._recursive = rng.random() < 0.8
        self._next_index = 0
        self._has_begun = False
        self._revision_min = 0
        """The minimum revision that the member is allowed to show."""

    def first_message(self, node: SimNode) -> bytes:
        """Begin a wait."""
        self._world.counts["v2_wait_streams"] += 1
        return self._begin_wait(node)

    def _begin_wait(self, node: Host) -> bytes:
        name = f"{self.name} {self._number}.{self._opened} on {node.name}"
        self.records.append(V2WaitRecord(name, self._path, self._recursive, self._next_index))
        self._has_begun = False
        self._revision_min = self._world.shown.least(node.name)
        return encode_v2_wait(self._path, self._next_index, recursive=self._recursive)

    def act(self) -> bool:
        """Disconnect sometimes."""
        if self._world.faults_active and self._rng.random() < 0.3:
            self.close_stream()
            return False
        return True

    def on_message(self, body: bytes) -> None:
        """Record the beginning of a wait, its event, or its refusal."""
        response = unpack_v2_response(body)
        record = self.records[-1]
        assert self._process is not None, "a stream is open"
        node = self._process.node
        if response.http_status == 500:
            count_failed_request(self._world.counts, record.name)
            self.close_stream()
        elif response.http_status >= 300:
            record.is_cleared = True
            self._world.counts["v2_waits_cleared"] += 1
            self._next_index = 0
            self.close_stream()
        elif not self._has_begun:
            self._has_begun = True
            revision = response.etcd_index // INDEXES_PER_REVISION
            self._world.shown.on_shown(node.name, revision, self._revision_min, f"to {record.name}")
            record.first_index = self._next_index = record.first_index or response.etcd_index + 1
        else:
            record.event = response
            self._next_index = response.etcd_index + 1
            if self._rng.random() < 0.7:
                self.send(self._begin_wait(node))
            else:
                self.close_stream()

    @property
    def settled(self) -> bool:
        """Whether it waits at a running member and has read all messages."""
        return self._process is not None and self._process.alive and self._has_begun and not self._unread

    def mark_complete(self) -> None:
        self.records[-1].is_complete = self.settled
