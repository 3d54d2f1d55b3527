"""One function per RPC of the Maintenance service: status, hashes, alarms, defragmentation, downgrade, leadership."""

from typing import Final, Literal

from actd.calls import protobuf
from actd.calls.call import Call
from actd.results import Alarm, HashResult, StatusResult

DOWNGRADE_ACTIONS: Final = {"validate": 0, "enable": 1, "cancel": 2}
DowngradeAction = Literal["validate", "enable", "cancel"]


def _read_status(body: bytes) -> StatusResult:
    fields = protobuf.decode(protobuf.STATUS, body)
    header = fields.pop("header", {})
    fields["errors"] = tuple(fields.get("errors", ()))
    fields["downgrade_target"] = fields.pop("downgrade", {}).get("target", "")
    return StatusResult(revision=header.get("revision", 0), member_id=header.get("member_id", 0), **fields)


def _read_alarms(body: bytes) -> tuple[Alarm, ...]:
    return tuple(Alarm(**alarm) for alarm in protobuf.decode(protobuf.ALARMS, body).get("alarms", ()))


def _read_downgrade(body: bytes) -> str:
    version: str = protobuf.decode(protobuf.DOWNGRADE, body).get("version", "")
    return version


def _read_hash(body: bytes) -> HashResult:
    fields = protobuf.decode(protobuf.HASH_KV, body)
    header = fields.pop("header", {})
    return HashResult(revision=header.get("revision", 0), **fields)


def status() -> Call[StatusResult]:
    """Return the status of the connected member."""
    return Call(6, b"", _read_status, True)


def hash_kv(revision: int = 0) -> Call[HashResult]:
    """Return the hash of the connected member's key-value data."""
    return Call(7, protobuf.integer(1, revision), _read_hash, True)


def alarms() -> Call[tuple[Alarm, ...]]:
    """List the alarms."""
    return Call(60, b"", _read_alarms, repeatable=True)


def disarm(alarm: Alarm) -> Call[tuple[Alarm, ...]]:
    """Clear an alarm. The response contains it if it was active."""
    body = protobuf.integer(1, 2) + protobuf.integer(2, alarm.member_id) + protobuf.integer(3, alarm.kind)
    return Call(60, body, _read_alarms, repeatable=True)


def arm(alarm: Alarm) -> Call[tuple[Alarm, ...]]:
    """Activate an alarm."""
    body = protobuf.integer(1, 1) + protobuf.integer(2, alarm.member_id) + protobuf.integer(3, alarm.kind)
    return Call(60, body, _read_alarms, repeatable=True)


def downgrade(action: DowngradeAction, version: str = "") -> Call[str]:
    """Validate, enable or cancel a downgrade. The response is the cluster's version."""
    body = protobuf.integer(1, DOWNGRADE_ACTIONS[action]) + protobuf.blob(2, version.encode())
    return Call(63, body, _read_downgrade, repeatable=action == "validate")


def defragment() -> Call[None]:
    """Release the free space of the connected member's store."""
    return Call(61, b"", lambda _body: None, repeatable=True)


def hash_all() -> Call[int]:
    """Return the hash of all replicated data of the connected member."""
    return Call(62, b"", lambda body: _read_hash(body).hash, repeatable=True)


def move_leader(member: int) -> Call[None]:
    """Transfer leadership from the connected member, which must be the leader, to `member`."""
    return Call(45, protobuf.integer(1, member), lambda _body: None, repeatable=False)
