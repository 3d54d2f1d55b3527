"""Alarms of members, and the commands and reads that they refuse.

Implements docs/reference/etcd-semantics.md, rules 52 to 55. Log entries raise and clear alarms, so all members refuse
the same commands. The gateway decides when to raise one.
Invariant: the stored rows and `raised` are equal between entries.
"""

from typing import Final

from protocol.commands import CommandKind, ReadKind
from protocol.errors import ErrorCode
from protocol.protobuf.rpc_pb2 import AlarmMember, AlarmRequest, AlarmType, TxnRequest
from protocol.types import MemberId
from storage.engine.engine import Engine
from storage.mvcc.records import META

ALARM_PREFIX: Final = META + b"alarm/"
ALARM_END: Final = META + b"alarm0"

Alarm = tuple[int, MemberId]
"""An `AlarmType`, and the member with the alarm (0: unknown)."""

_NAMES: Final[dict[int, str]] = {number: name for name, number in AlarmType.items()}
_REFUSED_WITHOUT_SPACE: Final = (CommandKind.PUT, CommandKind.LEASE_GRANT)
_CORRUPT: Final = (
    CommandKind.PUT,
    CommandKind.DELETE_RANGE,
    CommandKind.TXN,
    CommandKind.COMPACT,
    CommandKind.LEASE_GRANT,
    CommandKind.LEASE_REVOKE,
    CommandKind.V2,
)
READS_REFUSED_IF_CORRUPT: Final = (ReadKind.RANGE, ReadKind.TXN, ReadKind.RANGE_PAGE, ReadKind.CHANGES, ReadKind.V2)
"""The reads that return pairs. Only the member that has the alarm refuses them."""


class AlarmStore:
    """The alarms of one open store."""

    def __init__(self, engine: Engine, prefix: bytes = b"") -> None:
        """`prefix` comes before the keys of its rows."""
        self._prefix = prefix
        self.raised: dict[Alarm, None] = {}
        """Sorted, so that all members list them in the same order."""
        self.change_count = 0
        """Grows with each change."""
        for key in engine.scan_keys(prefix + ALARM_PREFIX, prefix + ALARM_END):
            self.raised[_parse(key[len(prefix) :])] = None
        self._sort()

    def has(self, kind: int) -> bool:
        """Return whether any member has an alarm of this kind."""
        return bool(self.raised) and any(raised == kind for raised, _ in self.raised)

    def concerns(self, kind: int, member: MemberId) -> bool:
        """Return whether this member has an alarm of this kind."""
        return (kind, member) in self.raised

    def apply(self, request: AlarmRequest, changes: dict[bytes, bytes | None]) -> list[AlarmMember]:
        """Raise, clear or list alarms; return etcd's response, which has the alarm in the request if it is or was
        raised.
        """
        alarm = (request.alarm, MemberId(request.memberID))
        if request.action == AlarmRequest.GET:
            return self.listed(request.alarm)
        if request.action == AlarmRequest.ACTIVATE and request.alarm != AlarmType.NONE:
            if alarm not in self.raised:
                changes[self._prefix + alarm_key(alarm)] = b""
                self.raised[alarm] = None
                self._sort()
            return [_member(alarm)]
        if request.action == AlarmRequest.DEACTIVATE and alarm in self.raised:
            changes[self._prefix + alarm_key(alarm)] = None
            del self.raised[alarm]
            self.change_count += 1
            return [_member(alarm)]
        return []

    def listed(self, kind: int) -> list[AlarmMember]:
        """Return the alarms of a kind; NONE means all."""
        return [_member(alarm) for alarm in self.raised if kind in (AlarmType.NONE, alarm[0])]

    def texts(self) -> list[str]:
        """Return the alarms as in StatusResponse: exactly etcd's text, including its trailing blank."""
        return [f"memberID:{member} alarm:{alarm_name(kind)} " for kind, member in self.raised]

    def refusals(self) -> dict[int, ErrorCode]:
        """Return the error for each kind of command that is always refused."""
        if self.has(AlarmType.CORRUPT):
            return dict.fromkeys(map(int, _CORRUPT), ErrorCode.CORRUPT)
        if self.has(AlarmType.NOSPACE):
            return dict.fromkeys(map(int, _REFUSED_WITHOUT_SPACE), ErrorCode.NO_SPACE)
        return {}

    def _sort(self) -> None:
        self.raised = dict.fromkeys(sorted(self.raised))
        self.change_count += 1


def has_put(request: TxnRequest) -> bool:
    """Return whether any branch of a txn contains a put, so that a NOSPACE alarm refuses the txn."""
    for operation in (*request.success, *request.failure):
        name = operation.WhichOneof("request")
        if name == "request_put" or (name == "request_txn" and has_put(operation.request_txn)):
            return True
    return False


def alarm_name(kind: int) -> str:
    """Return etcd's name for a kind of alarm, or its number, because proto3 enums accept unknown numbers."""
    return _NAMES.get(kind, str(kind))


def _member(alarm: Alarm) -> AlarmMember:
    return AlarmMember(memberID=alarm[1], alarm=AlarmType.ValueType(alarm[0]))


def alarm_key(alarm: Alarm) -> bytes:
    return ALARM_PREFIX + alarm[0].to_bytes(4, "big", signed=True) + alarm[1].to_bytes(8, "big")


def _parse(key: bytes) -> Alarm:
    body = key[len(ALARM_PREFIX) :]
    return int.from_bytes(body[:4], "big", signed=True), MemberId(int.from_bytes(body[4:], "big"))
