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


def status(*, timeout_s: float | None = None) -> Call[StatusResult]:
    """Return the status of the connected member."""
    return Call(6, b"", _read_status, True, timeout_s)


def hash_kv(revision: int = 0, *, timeout_s: float | None = None) -> Call[HashResult]:
    """Return the hash of the connected member's key-value data."""
    return Call(7, protobuf.integer(1, revision), _read_hash, True, timeout_s)


def alarms(*, timeout_s: float | None = None) -> Call[tuple[Alarm, ...]]:
    """Return the active alarms of the cluster."""
    return Call(60, b"", _read_alarms, True, timeout_s)


def disarm(alarm: Alarm, *, timeout_s: float | None = None) -> Call[tuple[Alarm, ...]]:
    """Clear an alarm. Return it if it was active."""
    body = protobuf.integer(1, 2) + protobuf.integer(2, alarm.member_id) + protobuf.integer(3, alarm.kind)
    return Call(60, body, _read_alarms, True, timeout_s)


def arm(alarm: Alarm, *, timeout_s: float | None = None) -> Call[tuple[Alarm, ...]]:
    """Activate an alarm and return it. Members do the same when they are full or corrupt."""
    body = protobuf.integer(1, 1) + protobuf.integer(2, alarm.member_id) + protobuf.integer(3, alarm.kind)
    return Call(60, body, _read_alarms, True, timeout_s)


def downgrade(action: DowngradeAction, version: str = "", *, timeout_s: float | None = None) -> Call[str]:
    """Validate, enable or cancel a downgrade of the cluster to `version`. Return the cluster's version.

    Raises:
        RequestRefused: `version` is malformed or not one minor version lower, or a downgrade is in progress.
    """
    body = protobuf.integer(1, DOWNGRADE_ACTIONS[action]) + protobuf.blob(2, version.encode())
    return Call(63, body, _read_downgrade, action == "validate", timeout_s)


def defragment(*, timeout_s: float | None = None) -> Call[None]:
    """Release the space that compaction has freed on the connected member. Requests are served meanwhile."""
    return Call(61, b"", lambda _body: None, True, timeout_s)


def hash_all(*, timeout_s: float | None = None) -> Call[int]:
    """Return the hash of all replicated data of the connected member, leases and users included."""
    return Call(62, b"", lambda body: _read_hash(body).hash, True, timeout_s)


def move_leader(member: int, *, timeout_s: float | None = None) -> Call[None]:
    """Transfer leadership from the connected member, which must be the leader, to `member`."""
    return Call(45, protobuf.integer(1, member), lambda _body: None, False, timeout_s)
