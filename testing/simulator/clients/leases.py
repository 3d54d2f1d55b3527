"""Clients with leases: some grant leases, attach keys and keep leases alive; others compete for a lock.

The owner of the lock writes with a fencing token, the create revision of the lock key. Sometimes it pauses for longer
than its lease lives.
"""

import random
from typing import Any, Final

from google.protobuf.message import Message as ProtoMessage

from protocol.protobuf import rpc_pb2 as rpc
from testing.simulator.clients.client import SimClient
from testing.simulator.clients.history import Call
from testing.simulator.clients.kv_workload import ObservedState, Request, Workload, write_request
from testing.simulator.clients.method_table import RESPONSES

PREFIX: Final = b"l/"
PREFIX_END: Final = b"l0"
LOCK: Final = b"lock"
FENCED_KEY: Final = b"guarded"
"""Only the owner of the lock writes this key. The value begins with its token."""
HELD_MAX: Final = 3
TTL_FACTORS: Final = (1, 1, 2, 4)
"""The TTL of a lease is one of these multiples of the shortest TTL."""


def ttl_s_min(election_timeout_ms: int) -> int:
    """Return the shortest TTL that a gateway grants without increasing it."""
    return -(-3 * election_timeout_ms // 2000)


class LeaseWorkload(Workload):
    """A client that holds up to `HELD_MAX` leases and attaches keys to them."""

    def __init__(self, rng: random.Random, client: int, ttl_s: int) -> None:
        super().__init__(rng, client)
        self._ttl_s = ttl_s
        self._held: list[int] = []
        self._abandoned_leases: list[int] = []
        """Leases that it does not keep alive any more."""
        self._granted = 0

    def next(self, seen: ObservedState) -> Request:
        del seen
        self._request_count += 1
        rng = self._rng
        if not self._held or (len(self._held) < HELD_MAX and rng.random() < 0.15):
            return self._grant(rng.choice(TTL_FACTORS) * self._ttl_s)
        lease = rng.choice(self._held)
        shape = rng.random()
        if shape < 0.3:
            return _make_request("keep_alive", rpc.LeaseKeepAliveRequest(ID=lease))
        if shape < 0.45:
            queried = rng.choice([*self._held, *self._abandoned_leases[-HELD_MAX:]])
            return _make_request("time_to_live", rpc.LeaseTimeToLiveRequest(ID=queried, keys=rng.random() < 0.5))
        if shape < 0.7:
            return write_request("put", rpc.PutRequest(key=self._name(), value=self._unique(), lease=lease))
        if shape < 0.85:
            return _make_request("range", rpc.RangeRequest(key=PREFIX, range_end=PREFIX_END))
        if shape < 0.92:
            self._held.remove(lease)
            self._abandoned_leases.append(lease)
            return _make_request("time_to_live", rpc.LeaseTimeToLiveRequest(ID=lease))
        if shape < 0.95:
            self._held.remove(lease)
            return write_request("revoke", rpc.LeaseRevokeRequest(ID=lease), self._unique())
        if shape < 0.98:
            return write_request("put", rpc.PutRequest(key=self._name(), value=self._unique()))
        return write_request("delete", rpc.DeleteRangeRequest(key=self._name()), self._unique())

    def learn(self, request: ProtoMessage, response: Any) -> None:
        if isinstance(request, rpc.LeaseGrantRequest):
            self._held.append(request.ID)
        elif isinstance(request, rpc.LeaseKeepAliveRequest) and not response.TTL and request.ID in self._held:
            self._held.remove(request.ID)

    def pause_us(self) -> int:
        """Return an additional pause before the next call."""
        return 0

    def _grant(self, ttl_s: int) -> Request:
        self._granted += 1
        return write_request("grant", rpc.LeaseGrantRequest(ID=self._client << 20 | self._granted, TTL=ttl_s))

    def _name(self) -> bytes:
        return PREFIX + b"%d" % self._rng.randrange(4)


class LockWorkload(LeaseWorkload):
    """A client that acquires the lock, and writes while it believes that it owns it."""

    def __init__(self, rng: random.Random, client: int, ttl_s: int) -> None:
        super().__init__(rng, client, ttl_s)
        self._lease = 0
        self._token = 0
        self._answered = True
        self._sleeps = False

    def next(self, seen: ObservedState) -> Request:
        """Return the next request. If the last one was not answered, start again with another lease."""
        del seen
        self._request_count += 1
        if not self._answered:
            self._lease = self._token = 0
        self._answered = False
        if not self._lease:
            return self._grant(self._ttl_s)
        if not self._token:
            return self._put_if_lock_revision(0, rpc.PutRequest(key=LOCK, value=self._unique(), lease=self._lease))
        chance = self._rng.random()
        self._sleeps = chance < 0.3
        if chance > 0.6:
            return _make_request("keep_alive", rpc.LeaseKeepAliveRequest(ID=self._lease))
        return self._put_if_lock_revision(
            self._token, rpc.PutRequest(key=FENCED_KEY, value=b"%d %s" % (self._token, self._unique()))
        )

    def _put_if_lock_revision(self, create_revision: int, put: rpc.PutRequest) -> Request:
        """Return a put that succeeds if the lock key has this create revision; 0: if it does not exist."""
        compare = rpc.Compare(key=LOCK, target=rpc.Compare.CREATE, result=rpc.Compare.EQUAL)
        compare.create_revision = create_revision
        return write_request("txn", rpc.TxnRequest(compare=[compare], success=[rpc.RequestOp(request_put=put)]))

    def learn(self, request: ProtoMessage, response: Any) -> None:
        """Handle a response. It uses the lock after its lease has expired: the token must protect the key."""
        self._answered = True
        if isinstance(request, rpc.LeaseGrantRequest):
            self._lease = request.ID
        elif isinstance(request, rpc.TxnRequest) and not self._token:
            self._token = response.header.revision if response.succeeded else 0
            self._lease = self._lease if response.succeeded else 0
        elif isinstance(request, rpc.TxnRequest) and not response.succeeded:
            self._lease = self._token = 0

    def pause_us(self) -> int:
        """Return 0, or sometimes a pause that is longer than the lease lives."""
        sleeps, self._sleeps = self._sleeps, False
        return int(self._ttl_s * 1_000_000 * self._rng.uniform(1.1, 2)) if sleeps else 0


class LeaseClient(SimClient):
    """A client with a `LeaseWorkload` or a `LockWorkload`."""

    lease_workload: LeaseWorkload

    def make_workload(self, rng: random.Random) -> Workload:
        ttl_s = ttl_s_min(self.world.config.raft.election_timeout_ms)
        # These lease ids are higher than those that the usual workload uses.
        make = LockWorkload if self.number % 2 else LeaseWorkload
        self.lease_workload = make(rng, self.number + 1, ttl_s)
        return self.lease_workload

    def _remember_answer(self, call: Call, body: bytes) -> None:
        self.lease_workload.learn(call.request.message, RESPONSES[call.request.method].FromString(body))

    def _pause_us(self) -> int:
        return super()._pause_us() + self.lease_workload.pause_us()


def _make_request(method: str, message: ProtoMessage) -> Request:
    return Request(method, message, message.SerializeToString(), writes=False)
