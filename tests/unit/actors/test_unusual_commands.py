"""Commands and reads with random field values: none of them halts the applier.

The messages are generated from their descriptors, so that new fields and enum values are tested too.
"""

import random
from typing import Any

import pytest
from google.protobuf.descriptor import FieldDescriptor

from actors.applier.actor import ApplierActor
from actors.runtime.actor import Source
from actors.runtime.effects import Halt, RunInBackground, Send
from config.cluster import ClusterConfig
from config.node import NodeConfig
from protocol.commands import CommandKind, Origin, ReadKind, encode_batch
from protocol.entries import Entry, EntryKind, LogMark
from protocol.messages.gateway_applier import CommandsApplied, ReadsServed
from protocol.messages.raft_applier import ApplyEntries, OpenStore, OwnLeadershipChanged, ServeReads
from protocol.node import NodeIdentity
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import ClusterId, Incarnation, Index, MemberId, Millis, StoreId, Term
from storage.snapshot_file import etcd_file
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.power_cut_disk import SimDisk

MEMBER = MemberId(0xA1)
CONFIG = ClusterConfig(nodes=(NodeConfig(name="n", client="127.0.0.1:1", peer="127.0.0.1:2", zmq="127.0.0.1:3"),))
COMMANDS = {
    CommandKind.PUT: rpc.PutRequest,
    CommandKind.DELETE_RANGE: rpc.DeleteRangeRequest,
    CommandKind.TXN: rpc.TxnRequest,
    CommandKind.COMPACT: rpc.CompactionRequest,
    CommandKind.LEASE_GRANT: rpc.LeaseGrantRequest,
    CommandKind.LEASE_REVOKE: rpc.LeaseRevokeRequest,
    CommandKind.ALARM: rpc.AlarmRequest,
    CommandKind.DOWNGRADE: rpc.DowngradeRequest,
    CommandKind.USER_ADD: rpc.AuthUserAddRequest,
    CommandKind.USER_GRANT_ROLE: rpc.AuthUserGrantRoleRequest,
    CommandKind.ROLE_ADD: rpc.AuthRoleAddRequest,
    CommandKind.ROLE_GRANT_PERMISSION: rpc.AuthRoleGrantPermissionRequest,
    CommandKind.ROLE_REVOKE_PERMISSION: rpc.AuthRoleRevokePermissionRequest,
    CommandKind.ROLE_DELETE: rpc.AuthRoleDeleteRequest,
}
READS = {
    ReadKind.RANGE: rpc.RangeRequest,
    ReadKind.RANGE_PAGE: rpc.RangeRequest,
    ReadKind.STATUS: rpc.StatusRequest,
    ReadKind.HASH_KV: rpc.HashKVRequest,
    ReadKind.HASH: rpc.HashRequest,
    ReadKind.LEASES: rpc.LeaseLeasesRequest,
    ReadKind.ALARMS: rpc.AlarmRequest,
    ReadKind.DOWNGRADE_VALIDATE: rpc.DowngradeRequest,
    ReadKind.ROLE_GET: rpc.AuthRoleGetRequest,
}
TEXTS = ("", "a", "b", "3.6", "root")
NUMBERS = {
    FieldDescriptor.CPPTYPE_INT64: (-(2**63), -1, 0, 1, 2, 3, 7, 9_000_000_000, 2**63 - 1),
    FieldDescriptor.CPPTYPE_UINT64: (0, 1, MEMBER, 2**64 - 1),
    FieldDescriptor.CPPTYPE_INT32: (-(2**31), -1, 0, 2**31 - 1),
    FieldDescriptor.CPPTYPE_UINT32: (0, 1, 2**32 - 1),
    FieldDescriptor.CPPTYPE_ENUM: (-(2**31), -1, 0, 1, 2, 3, 4, 5, 99, 2**31 - 1),
    FieldDescriptor.CPPTYPE_BOOL: (False, True),
}


def unusual(rng: random.Random, request_class: Any, depth: int = 0) -> Any:
    """Return a message with random fields of all values that their types allow."""
    fields: dict[str, Any] = {}
    for field in request_class.DESCRIPTOR.fields:
        if rng.random() < 0.3 or (field.message_type and depth > 3):
            continue
        values = [value_for(rng, field, depth) for _ in range(rng.randrange(3) if field.is_repeated else 1)]
        fields[field.name] = values if field.is_repeated else values[0]
    return request_class(**fields)


def value_for(rng: random.Random, field: Any, depth: int) -> Any:
    """Return a random value for a field."""
    if field.message_type:
        return unusual(rng, field.message_type._concrete_class, depth + 1)
    if field.cpp_type == FieldDescriptor.CPPTYPE_STRING:
        text = rng.choice(TEXTS)
        return text.encode() if field.type == FieldDescriptor.TYPE_BYTES else text
    return rng.choice(NUMBERS[field.cpp_type])


class Applier:
    """The applier of a leader, over a simulated engine."""

    def __init__(self) -> None:
        disk = SimDisk(random.Random(0))
        identity = NodeIdentity(ClusterId(1), MEMBER, "n", StoreId(1), Incarnation(1), ())
        self.actor = ApplierActor(identity, disk, lambda path: SimEngine(disk, path), CONFIG)
        self.now = Millis(0)
        self.batch_number = 0
        self.turn(OpenStore(mark=LogMark(Index(0), Term(0), b"", "")))
        self.turn(OwnLeadershipChanged(term=Term(1), leads=True))

    def turn(self, message: Any) -> list[Any]:
        """Handle a message and all work that follows; return the sent messages."""
        self.now = Millis(self.now + 1)
        effects = self.actor.handle(message, Source("raft"), self.now)
        effects += self.actor.end_turn(self.now)
        while self.actor.deadline is not None and self.actor.deadline <= self.now:
            effects += self.actor.wake(self.now)
            effects += self.actor.end_turn(self.now)
        self.actor.measure()
        self.actor.check_invariants()
        assert not [effect for effect in effects if isinstance(effect, Halt)], effects
        for job in [effect.job for effect in effects if isinstance(effect, RunInBackground)]:
            effects += self.turn(job())
        return [effect.message for effect in effects if isinstance(effect, Send)]

    def data(self, kind: int, request: Any) -> bytes:
        self.batch_number += 1
        return encode_batch(Origin(MEMBER, Incarnation(1), self.batch_number), [int(kind), request.SerializeToString()])

    def apply(self, kind: int, request: Any) -> None:
        assert self.actor.store is not None
        index = Index(self.actor.store.applied + 1)
        entry = Entry(Term(1), index, EntryKind.COMMANDS, self.data(kind, request))
        sent = self.turn(ApplyEntries(entries=(entry,), commit=index))
        assert [message for message in sent if isinstance(message, CommandsApplied)], request

    def read(self, kind: int, request: Any) -> None:
        sent = self.turn(ServeReads(batch_number=self.batch_number, data=self.data(kind, request)))
        assert [message for message in sent if isinstance(message, ReadsServed)], request


@pytest.mark.parametrize("seed", range(4))
def test_commands_with_random_fields_are_answered(seed: int) -> None:
    rng = random.Random(seed)
    applier = Applier()
    for _ in range(400):
        kind, request_class = rng.choice(list(COMMANDS.items()))
        applier.apply(kind, unusual(rng, request_class))
        kind, request_class = rng.choice(list(READS.items()))
        applier.read(kind, unusual(rng, request_class))
    assert applier.actor.store is not None
    file = etcd_file(applier.actor.store.engine)
    assert sum(map(len, file.pieces())) == file.size
