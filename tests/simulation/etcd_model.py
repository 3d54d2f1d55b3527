"""What a learner and an operator see of three members of etcd. It shares no code with actd's store."""

import random
from collections.abc import Callable

from actors.feeder import learner
from actors.feeder.position import EtcdMember
from protocol.protobuf import rpc_pb2 as rpc
from protocol.protobuf.auth_pb2 import Role
from protocol.protobuf.etcd_log_pb2 import LogEntry, LoggedRequest, PeerMessage
from protocol.protobuf.lease_pb2 import Lease
from protocol.protobuf.mvcc_pb2 import KeyValue
from storage.bbolt import BoltWriter, bytes_needed

LEARNER = 9
MEMBERS = tuple(EtcdMember(id=each, name=f"e{each}", peer_urls=(f"http://e{each}:2380",)) for each in (1, 2, 3))
FENCE = rpc.AlarmMember(memberID=LEARNER, alarm=rpc.CORRUPT)
KEPT_ENTRIES = 10


def fence_request(*, is_raised: bool) -> LoggedRequest:
    action = rpc.AlarmRequest.ACTIVATE if is_raised else rpc.AlarmRequest.DEACTIVATE
    return LoggedRequest(alarm=rpc.AlarmRequest(action=action, memberID=LEARNER, alarm=rpc.CORRUPT).SerializeToString())


class EtcdModel:
    """An entry is sent when it is proposed, and committed at the next `tick`, unless a new leader lacks it."""

    def __init__(self, rng: random.Random, send: Callable[[PeerMessage], None]) -> None:
        self._rng, self._send = rng, send
        self.running = {each.id for each in MEMBERS}
        self.log = [LogEntry()]
        self.term = self.leader = self.commit = self._matched = 0
        self._sent: int | None = None
        """The last entry that the learner was sent; None until it has answered this leader."""
        self.versions: list[KeyValue] = []
        self.leases: set[int] = set()
        self.roles: set[str] = set()
        self.is_fenced = False

    @property
    def is_streaming(self) -> bool:
        return self._matched == len(self.log) - 1

    def kill(self, member: int) -> None:
        self.running.discard(member)
        if member == self.leader or len(self.running) < 2:
            self.leader = 0

    def propose(self, request: LoggedRequest) -> LogEntry:
        entry = LogEntry(term=self.term, index=len(self.log), data=request.SerializeToString())
        if self.leader:
            self.log.append(entry)
            self._replicate()
        return entry

    def has_applied(self, entry: LogEntry) -> bool:
        return entry.index <= self.commit and self.log[entry.index] is entry

    def tick(self) -> None:
        if self.leader:
            for entry in self.log[self.commit + 1 :]:
                self._apply(LoggedRequest.FromString(entry.data))
            self.commit = len(self.log) - 1
            self._message(learner.HEARTBEAT, commit=min(self.commit, self._matched))
        elif len(self.running) >= 2 and self._rng.random() < 0.2:
            del self.log[self._rng.randint(self.commit + 1, len(self.log)) :]
            self.term, self.leader = self.term + 1, self._rng.choice(sorted(self.running))
            self._matched, self._sent = 0, None
            self.propose(LoggedRequest())

    def _apply(self, request: LoggedRequest) -> None:
        if request.alarm:
            self.is_fenced = rpc.AlarmRequest.FromString(request.alarm).action == rpc.AlarmRequest.ACTIVATE
        elif request.auth_role_add:
            self.roles.add(rpc.AuthRoleAddRequest.FromString(request.auth_role_add).name)
        elif request.lease_grant and not self.is_fenced:
            self.leases.add(rpc.LeaseGrantRequest.FromString(request.lease_grant).ID)
        elif request.put and not self.is_fenced:
            put, revision = rpc.PutRequest.FromString(request.put), len(self.versions) + 2
            pair = KeyValue(key=put.key, lease=put.lease, create_revision=revision, mod_revision=revision, version=1)
            self.versions.append(pair)

    def step(self, message: PeerMessage) -> None:
        """Take a message of the learner, and assert that it does no harm."""
        assert message.term <= self.term, "a higher term deposes the leader"
        if message.type == learner.PROPOSAL:
            self.propose(LoggedRequest(alarm=LoggedRequest.FromString(message.entries[0].data).alarm))
            return
        assert message.type in (learner.APPEND_REPLY, learner.HEARTBEAT_REPLY, learner.READ_INDEX), "it never votes"
        if message.to != self.leader or message.term not in (0, self.term):
            return
        assert message.index < len(self.log), "etcd panics at an index beyond its log"
        if message.type == learner.READ_INDEX:
            self._message(learner.READ_INDEX_REPLY, index=self.commit, entries=message.entries)
        elif message.reject:
            self._sent = max(self._matched, min(message.reject_hint, message.index - 1))
            self._replicate()
        elif message.type == learner.APPEND_REPLY:
            self._matched = max(self._matched, message.index)
        elif not self.is_streaming:
            self._sent = self.commit if self._sent is None else self._sent
            self._replicate()

    def _replicate(self) -> None:
        if (sent := self._sent) is None:
            return
        if sent < self.commit - KEPT_ENTRIES:
            self._sent = self.commit
            self._message(
                learner.SNAPSHOT, snapshot={"metadata": {"index": self.commit, "term": self.log[self.commit].term}}
            )
        else:
            self._sent, entries = len(self.log) - 1, self.log[sent + 1 :]
            self._message(learner.APPEND, index=sent, log_term=self.log[sent].term, entries=entries, commit=self.commit)

    def _message(self, kind: int, **fields: object) -> None:
        self._send(PeerMessage(type=kind, to=LEARNER, sender=self.leader, term=self.term, **fields))  # type: ignore[arg-type]

    def database(self) -> bytes:
        buckets = {
            b"alarm": [(FENCE.SerializeToString(), b"")] * self.is_fenced,
            b"authRoles": [
                (each.encode(), Role(name=each.encode()).SerializeToString()) for each in sorted(self.roles)
            ],
            b"key": [
                (each.mod_revision.to_bytes(8) + b"_" + bytes(8), each.SerializeToString()) for each in self.versions
            ],
            b"lease": [(each.to_bytes(8), Lease(ID=each, TTL=20).SerializeToString()) for each in sorted(self.leases)],
        }
        return b"".join(BoltWriter(list(buckets.items()), sum(map(bytes_needed, buckets.values()))).pieces())
