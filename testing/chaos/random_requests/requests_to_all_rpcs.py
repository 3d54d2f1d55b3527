"""Generator of unusual but legal requests to every RPC of etcd's API.

A request is first built as a client would build it, so that it passes validation and has an effect. One third of the
requests then get one field value that no client library sends: an unknown enum number, the limit of an integer's range,
an empty value, a very long value, or a repeated one. Pure. A seed determines the sequence of requests.

Invariant: no request changes root's password or removes one of the initial members, because the run needs them.
"""

from collections.abc import Iterator
from itertools import product
from random import Random
from typing import Any, Final, NamedTuple

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from actors.gateway.core.methods import Queue
from actors.gateway.services.table import METHODS
from protocol.errors import ClientError
from protocol.protobuf import rpc_pb2 as rpc
from protocol.protobuf.auth_pb2 import Permission
from testing.chaos.random_requests.kv_requests import RequestMaker
from testing.chaos.random_requests.rpc_list import RPCS, Rpc

ROOT: Final = "root"
LIMITED: Final = "limited"
"""A user with write permission for some keys; its password equals its name, as root's does."""
FORGED: Final = "forged"
"""Not a user: a client with a token that no server has issued."""
NO_MEMBER: Final = ""
"""A client without a token."""
USERS: Final = (ROOT,) * 6 + (LIMITED,) * 2 + (NO_MEMBER,) * 2 + (FORGED,)
TRANSPORTS: Final = ("grpc", "grpc", "json", "zmq")
INITIAL_MEMBERS: Final = (1, 2, 3)
"""Placeholders for the ids of the initial members, which are known only when the cluster runs."""
ADDED: Final = 4
"""Placeholder for the member that was added last."""
WEIGHTS: Final = {
    "etcdserverpb.KV/Put": 24,
    "etcdserverpb.KV/Range": 14,
    "etcdserverpb.KV/Txn": 24,
    "etcdserverpb.KV/DeleteRange": 6,
    "etcdserverpb.KV/Compact": 2,
    "etcdserverpb.Watch/Watch": 4,
    "etcdserverpb.Lease/LeaseGrant": 5,
    "etcdserverpb.Maintenance/Alarm": 8,
}
"""Relative frequency of the RPCs; the default is 1."""
UNUSUAL_SHARE: Final = 0.33
DEPTHS: Final = (2, 5, 10, 45)
"""Of nested txns: protobuf parses 100 nested messages, and each txn uses two."""
OPERATIONS_MAX: Final = 128
BYTES_MAX: Final = 3 << 20
"""Slightly more than any server accepts."""
UNDO_AFTER: Final = (2, 20)
"""Steps after which an alarm or a downgrade is undone; two attempts, because the first one can fail."""

_INT64_EDGES: Final = (0, 1, -1, 1 << 31, (1 << 32) + 1, (1 << 53) + 1, (1 << 63) - 1, -(1 << 63))
_UINT64_EDGES: Final = (0, 1, 5, 1 << 63, (1 << 64) - 1)
_EDGES: Final[dict[int, tuple[Any, ...]]] = {
    FieldDescriptor.TYPE_ENUM: (-1, 3, 5, 99, (1 << 31) - 1, -(1 << 31)),
    FieldDescriptor.TYPE_INT64: _INT64_EDGES,
    FieldDescriptor.TYPE_UINT64: _UINT64_EDGES,
    FieldDescriptor.TYPE_BOOL: (True, False),
    FieldDescriptor.TYPE_BYTES: (b"", b"\0", b"\xff" * 3, bytes(1_000), bytes(70_000), b"x" * 600_000),
    FieldDescriptor.TYPE_STRING: ("", "\0", "\u00e9\u6f22" * 50, "x" * 10_000),
}
_VALUES: Final[dict[str, tuple[Any, ...]]] = {
    "name": (ROOT, LIMITED, LIMITED, "a", "b", "a", "b", ""),
    "user": (ROOT, LIMITED, LIMITED, "a", "b", ""),
    "role": (ROOT, LIMITED, LIMITED, "a", "b", ""),
    "TTL": (60, 600, 600, 3_600, 0, -1, 1, 9_000_000_000, 9_000_000_001),
    "ID": (1, 2, 3, 4, 5, 6, 7, 8, 0, -3, (1 << 63) - 1),
    "lease": (1, 2, 3, 4, 5, 6, 7, 8, 0),
    "memberID": (*INITIAL_MEMBERS, 0, 77),
    "targetID": (*INITIAL_MEMBERS, *INITIAL_MEMBERS, ADDED, 0, 77),
    "watch_id": (0, 0, 0, 1, 2, 5, -1),
    "version": ("3.6.0", "3.6", "3.7.0", "3.5.0", "", "x"),
    "peerURLs": ("http://127.0.0.1:1", "http://127.0.0.1:2", "http://127.0.0.1:3", "no url"),
    "service": ("", "", "etcdserverpb.KV"),
}
"""Likely values by field name. The `ID` values are leases; `_OTHER_MEMBERS` has those for members."""
_OTHER_MEMBERS: Final = (ADDED, ADDED, 0, 77)
_PASSWORDS: Final = (rpc.AuthUserAddRequest, rpc.AuthUserChangePasswordRequest, rpc.AuthenticateRequest)
_LOGGED_BY_SERVICE: Final = (
    "Txn",
    "LeaseGrant",
    "Authenticate",
    "UserAdd",
    "UserChangePassword",
    "MemberAdd",
    "MemberRemove",
    "MemberUpdate",
    "MemberPromote",
    "MoveLeader",
)


class Step(NamedTuple):
    """One call: the RPC, its messages, the user and the transport."""

    rpc: Rpc
    messages: tuple[Message, ...]
    """One message, or all messages of a stream."""
    user: str = ROOT
    transport: str = "grpc"


def _numbers_of(field: Any) -> list[int]:
    """Return the numbers of an enum field and one unknown number."""
    known = [value.number for value in field.enum_type.values]
    return [*known, max(known) + 1]


def _enum_numbers() -> Iterator[tuple[Rpc, dict[str, int]]]:
    """Yield every RPC with every combination of values of its enum fields."""
    for method in RPCS.values():
        fields = [field for field in method.request.DESCRIPTOR.fields if field.type == FieldDescriptor.TYPE_ENUM]
        for numbers in product(*map(_numbers_of, fields)):
            yield method, {field.name: number for field, number in zip(fields, numbers, strict=True)}


class RequestGenerator:
    """Generates an endless sequence of steps; `learn` updates the revisions that the requests use."""

    def __init__(self, seed: object, part: int = 0, parts: int = 1) -> None:
        """With `parts`, several generators of one seed share the initial steps."""
        first = list(_enum_numbers())
        Random(f"{seed!r} first").shuffle(first)
        self._first = first[part::parts]
        self._random = Random(f"{seed!r} steps {part}")
        self.kv = RequestMaker((seed, part))
        self._names = list(RPCS)
        self._weights = [WEIGHTS.get(name, 1) for name in self._names]
        self._undo: list[tuple[int, Step]] = []
        self._made = 0

    def beginning(self) -> Iterator[Step]:
        """Yield the steps that create the users; with half of the seeds, authentication is enabled."""
        permission = Permission(permType=Permission.READWRITE, key=b"a", range_end=b"c")
        messages: list[tuple[str, Message]] = [
            ("UserAdd", rpc.AuthUserAddRequest(name=ROOT, password=ROOT)),
            ("UserGrantRole", rpc.AuthUserGrantRoleRequest(user=ROOT, role=ROOT)),
            ("UserAdd", rpc.AuthUserAddRequest(name=LIMITED, password=LIMITED)),
            ("RoleAdd", rpc.AuthRoleAddRequest(name=LIMITED)),
            ("RoleGrantPermission", rpc.AuthRoleGrantPermissionRequest(name=LIMITED, perm=permission)),
            ("UserGrantRole", rpc.AuthUserGrantRoleRequest(user=LIMITED, role=LIMITED)),
        ]
        if self._random.random() < 0.5:
            messages.append(("AuthEnable", rpc.AuthEnableRequest()))
        for name, message in messages:
            yield Step(RPCS[f"etcdserverpb.Auth/{name}"], (message,))

    def step(self) -> Step:
        """Return the next step; the first ones cover every RPC with every known enum number and an unknown one."""
        self._made += 1
        if self._undo and self._undo[0][0] <= self._made:
            return self._undo.pop(0)[1]
        if self._first:
            method, numbers = self._first.pop()
            message = self._message(method)
            for name, number in numbers.items():
                setattr(message, name, number)
            step = Step(method, (message,))
        else:
            step = self._random_step()
        self._plan_undo(step)
        return step

    def _random_step(self) -> Step:
        random = self._random
        method = RPCS[random.choices(self._names, self._weights)[0]]
        messages = [self._message(method) for _ in range(random.choice((1, 1, 2, 3, 60)))] if method.is_stream else []
        if method.request is not rpc.WatchRequest and method.request is not rpc.LeaseKeepAliveRequest:
            messages = [self._message(method)]
        transport = random.choice(TRANSPORTS)
        if (transport == "json" and not method.json_path) or (transport == "zmq" and not method.zmq_number):
            transport = "grpc"
        return Step(method, tuple(messages), random.choice(USERS), transport)

    def learn(self, step: Step, response: Message) -> None:
        """Update the current and the compacted revision from a response."""
        header = getattr(response, "header", None)
        if isinstance(header, rpc.ResponseHeader):
            self.kv.revision = max(self.kv.revision, header.revision)
        if isinstance(response, rpc.CompactionResponse):
            (request,) = step.messages
            assert isinstance(request, rpc.CompactionRequest), "a CompactionResponse belongs to a CompactionRequest"
            self.kv.compacted = max(self.kv.compacted, request.revision)

    def _message(self, method: Rpc) -> Message:
        message = self._usual(method)
        if self._random.random() < UNUSUAL_SHARE:
            self.mutate(message)
            if message.ByteSize() > BYTES_MAX:
                message = self._usual(method)
        if isinstance(message, _PASSWORDS) and message.name == ROOT:
            message.password = ROOT
            if not isinstance(message, rpc.AuthenticateRequest):
                message.ClearField("hashedPassword")
            if isinstance(message, rpc.AuthUserAddRequest):
                message.ClearField("options")
        if isinstance(message, rpc.MemberRemoveRequest | rpc.MemberUpdateRequest) and message.ID in INITIAL_MEMBERS:
            message.ID = ADDED
        return message

    # --- usual requests ----------------------------------------------------------------------------

    def _usual(self, method: Rpc) -> Message:
        kv, form = self.kv, method.request
        if form is rpc.RangeRequest:
            return kv.range_()
        if form is rpc.PutRequest:
            return kv.put()
        if form is rpc.DeleteRangeRequest:
            return kv.delete()
        if form is rpc.CompactionRequest:
            return kv.compaction()
        if form is rpc.TxnRequest:
            return self._txn()
        message = form()
        self._fill(message)
        return message

    def _txn(self) -> rpc.TxnRequest:
        """Return a txn; a few have the maximum depth or the maximum number of operations."""
        random, kv = self._random, self.kv
        shape = random.randrange(30)
        if shape == 0:
            txn = rpc.TxnRequest(success=[rpc.RequestOp(request_put=kv.put())])
            for _ in range(random.choice(DEPTHS)):
                txn = rpc.TxnRequest(compare=[kv.compare()], success=[rpc.RequestOp(request_txn=txn)])
            return txn
        if shape == 1:
            everything = rpc.Compare(key=b"\0", range_end=b"\0", target=rpc.Compare.LEASE, result=rpc.Compare.LESS)
            return rpc.TxnRequest(
                compare=[everything] * random.choice((1, OPERATIONS_MAX)),
                success=[rpc.RequestOp(request_range=kv.range_()) for _ in range(OPERATIONS_MAX)],
            )
        if shape == 2:
            first = random.randrange(10_000)
            puts = [rpc.PutRequest(key=b"b%d" % number) for number in range(first, first + OPERATIONS_MAX)]
            return rpc.TxnRequest(success=[rpc.RequestOp(request_put=put) for put in puts])
        return kv.txn()

    def _fill(self, message: Message) -> None:
        """Set most fields to likely values; of each oneof, one field."""
        random = self._random
        unions: Any = message.DESCRIPTOR.oneofs
        chosen = {random.choice(union.fields).name for union in unions}
        for field in message.DESCRIPTOR.fields:
            if (field.name not in chosen) if field.containing_oneof else (random.random() < 0.2):
                continue
            if field.is_repeated:
                values = getattr(message, field.name)
                for _ in range(random.choice((0, 1, 1, 2))):
                    values.append(self._value(message, field))
            elif field.message_type is not None:
                inner = getattr(message, field.name)
                inner.SetInParent()
                self._fill(inner)
            else:
                setattr(message, field.name, self._value(message, field))

    def _value(self, message: Message, field: Any) -> Any:
        random = self._random
        if field.type == FieldDescriptor.TYPE_BYTES:
            return self.kv.key() if field.name != "range_end" else self.kv.span()[1]
        if field.name == "password":
            return getattr(message, "name", "")
        if field.name.endswith("revision"):
            return random.choice((0, self.kv.past()))
        if field.type == FieldDescriptor.TYPE_ENUM:
            return random.choice(_numbers_of(field))
        if field.name == "ID" and field.type == FieldDescriptor.TYPE_UINT64:
            return random.choice(_OTHER_MEMBERS)
        return random.choice(_VALUES.get(field.name) or _EDGES[field.type])

    # --- unusual requests --------------------------------------------------------------------------

    def mutate(self, message: Message) -> None:
        """Set one field, at any depth, to a value that no client library sends."""
        random = self._random
        fields: list[Any] = [field for field, _ in message.ListFields()] if random.random() < 0.7 else []
        fields = fields or [*message.DESCRIPTOR.fields]
        if not fields:
            return
        field = random.choice(fields)
        if field.is_repeated:
            self._mutate_list(getattr(message, field.name), field)
        elif field.message_type is not None:
            inner = getattr(message, field.name)
            inner.SetInParent()
            self.mutate(inner)
        else:
            setattr(message, field.name, random.choice(_EDGES[field.type]))

    def _mutate_list(self, values: Any, field: Any) -> None:
        """Clear the list, repeat its last element, or change or add an element."""
        random = self._random
        kind = random.randrange(5)
        if not values:
            if field.message_type is not None:
                self.mutate(values.add())
            else:
                values.append(random.choice(_EDGES[field.type]))
        elif kind == 0:
            del values[:]
        elif kind == 1:
            values.extend([values[-1]] * random.choice((1, 3, OPERATIONS_MAX)))
        elif field.message_type is not None:
            self.mutate(random.choice(values))
        else:
            values[random.randrange(len(values))] = random.choice(_EDGES[field.type])

    # --- temporary states --------------------------------------------------------------------------

    def _plan_undo(self, step: Step) -> None:
        """Plan steps that end alarms and downgrades, because the cluster refuses most requests meanwhile."""
        (message, *_) = step.messages
        undo: Message
        if isinstance(message, rpc.AlarmRequest) and message.action == 1 and message.alarm in (1, 2):
            undo = rpc.AlarmRequest(action="DEACTIVATE", memberID=message.memberID, alarm=message.alarm)  # type: ignore[arg-type]
        elif isinstance(message, rpc.DowngradeRequest) and message.action == rpc.DowngradeRequest.ENABLE:
            undo = rpc.DowngradeRequest(action="CANCEL")  # type: ignore[arg-type]
        else:
            return
        self._undo += [(self._made + steps, Step(step.rpc, (undo,))) for steps in UNDO_AFTER]
        self._undo.sort(key=lambda planned: planned[0])


def with_member_ids(step: Step, initial_members: list[int], added: int) -> Step:
    """Return the step with the cluster's member ids instead of the placeholders."""
    ids = dict(zip(INITIAL_MEMBERS, initial_members, strict=False)) | {ADDED: added}
    messages = []
    for message in step.messages:
        for name in ("memberID", "targetID", "ID"):
            field = message.DESCRIPTOR.fields_by_name.get(name)
            if field is not None and field.type == FieldDescriptor.TYPE_UINT64 and getattr(message, name) in ids:
                message = type(message).FromString(message.SerializeToString())
                setattr(message, name, ids[getattr(message, name)])
        messages.append(message)
    return step._replace(messages=tuple(messages))


def is_logged(step: Step) -> bool:
    """Return whether a request becomes a log entry, which every member applies; most crashes come from these."""
    method = METHODS.get(step.rpc.path.encode())
    if method is None:
        return False
    try:
        route = method.check(step.messages[0].SerializeToString(), OPERATIONS_MAX)
    except ClientError:
        return False
    return method.name in _LOGGED_BY_SERVICE if route is None else route.queue is Queue.COMMANDS
