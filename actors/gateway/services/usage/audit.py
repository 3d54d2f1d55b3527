"""The audit log: a line of JSON for each write, administrative call and refusal (docs/usage.md has the fields).

A method that is not known as a read counts as administrative, so a new one is logged without anybody's doing.
"""

import json
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from datetime import UTC, datetime
from typing import Any, Final

from google.protobuf.message import Message

from actors.gateway.core.meter import Activity
from actors.gateway.core.router import Core
from actors.gateway.services.usage.audit_file import AuditFile
from actors.gateway.services.usage.subject import V2_COMMANDS, keys_of, method_name, request_of, user_of
from protocol.documents.usage import key_text
from protocol.errors import WIRE_ERRORS
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import Millis
from protocol.v2 import decode_v2_command
from storage.spool import part_of
from storage.v2.apply import unpack_v2_response
from storage.v2.records import INDEXES_PER_REVISION
from storage.volumes import Volumes

FIELDS_MAX: Final = 2000
"""Fields of a request in one line: enough for the largest txn without nested ones, at the default `max_txn_ops`."""
REFUSED_FIELDS_MAX: Final = 32
"""Anybody can cause refusals, and long lines would displace those of others."""
REFUSALS_AT_ONCE: Final = 1000
"""Lines for each user, and for all strangers together. One more is allowed each second."""
BYTES_PER_FIELD: Final = 64
"""A longer text counts as several fields."""
FIELD_BYTES_MAX: Final = 1024
_SECRETS: Final = frozenset({"value", "password", "hashedPassword"})
_READS: Final = frozenset(
    """KV.Range KV.RangePage KV.RangeStream KV.Txn Watch.Watch Watch.Permit Lease.LeaseKeepAlive
    Lease.LeaseTimeToLive Lease.LeaseLeases Election.Leader Election.Observe Cluster.MemberList
    Maintenance.Status Maintenance.Alarm Auth.AuthStatus Auth.PermitRoot Auth.UserGet Auth.RoleGet Health.Watch
    Raft.Trace Clients.List Usage.Top Usage.DiskUsage Usage.SlowRequests Usage.Permit Usage.Count Usage.Measure
    v2.Read v2.Wait v2.PermitWait v2.PermitWrite v2.VerifyPassword History.RevisionAt History.Changes""".split()  # noqa: SIM905
)
"""They are logged only if they are refused, or go through the log as a txn or an alarm can."""
_UNKNOWN: Final = frozenset({"CANCELED"} | {code.name for code, error in WIRE_ERRORS.items() if error.outcome_unknown})
_HEADER_BYTES_MAX: Final = 64


@contextmanager
def recording(core: Core, volumes: Volumes) -> Iterator[None]:
    """Write the audit log within this context, if one is configured."""
    if not core.config.usage.audit_file:
        yield
        return

    def has_room(device: int, size_bytes: int) -> bool:
        return not volumes.has_device(device) or size_bytes < volumes.spare_bytes(core.quota.headroom_bytes)

    with closing(AuditFile(core.config.usage.audit_file, core.identity.name, has_room)) as file:
        register(core, file.write)
        core.on_measure.append(lambda: core.metrics.counters.update(actd_audit_lines_lost_total=file.lost_lines))
        yield


class Refusals:
    """A token bucket for each user: a flood of refusals would leave no room for the lines of writes."""

    def __init__(self) -> None:
        self._full_at: dict[str, int] = {}
        self.omitted: Counter[str] = Counter()
        """By user, since that one's last line."""

    def admit(self, user: str, now: Millis) -> bool:
        full_at = max(self._full_at.get(user, now), now) + 1000
        if full_at > now + 1000 * REFUSALS_AT_ONCE:
            self.omitted[user] += 1
            return False
        self._full_at[user] = full_at
        return True


def register(core: Core, write: Callable[[bytes], None]) -> None:
    """Pass each line to `write`, which must not wait."""
    refusals = Refusals()

    def observe(activity: Activity) -> None:
        name, result = method_name(activity), activity.result
        is_unknown = result in _UNKNOWN
        if not result or (name in _READS and not activity.is_command and (result == "OK" or is_unknown)):
            return
        user, has_effect = user_of(activity), result == "OK" or (is_unknown and activity.is_command)
        if not has_effect and not refusals.admit(user, core.scheduler.now):
            return
        line: dict[str, Any] = {
            "time": datetime.fromtimestamp(core.unix_ns() / 1e9, UTC).isoformat(),
            "member": core.identity.name,
            "user": user,
            "address": activity.holder.peer,
            "method": name,
            "request": _request(activity, FIELDS_MAX if has_effect else REFUSED_FIELDS_MAX),
            "result": result,
        }
        if is_unknown:
            line["outcome_unknown"] = True
        if omitted := refusals.omitted.pop(user, 0):
            line["omitted_refusals"] = omitted
        if activity.response:
            line |= _response(activity)
        write(json.dumps(line, separators=(",", ":")).encode() + b"\n")

    core.meter.wants_results, core.meter.weight_min = True, 0
    core.meter.observers.append(observe)


def _request(activity: Activity, fields_max: int) -> dict[str, Any]:
    if activity.document is not None:
        fields = activity.document.model_dump(mode="json").items()
        return {name: _shown(content) if isinstance(content, str) else content for name, content in fields}
    if activity.request and method_name(activity) in V2_COMMANDS and keys_of(activity):
        command = decode_v2_command(activity.request)
        return {"action": command.action.name, "key": _shown(command.path), "recursive": command.recursive}
    request = request_of(activity)
    if request is not None:
        return _fields(request, iter(range(fields_max, 0, -1)))
    keys = keys_of(activity)
    return {} if keys is None else {"key": key_text(keys.key)}


def _fields(message: Message, budget: Iterator[int]) -> dict[str, Any]:
    """Return a message without its secrets. Each field takes an item of `budget`; "..." marks where that has ended."""
    fields: dict[str, Any] = {}
    for field, content in message.ListFields():
        is_list = not isinstance(content, Message | bytes | str | int)
        shown: list[Any] = []
        for item in () if field.name in _SECRETS else content if is_list else (content,):
            if not next(budget, 0):
                shown.append("...")
                break
            if isinstance(item, Message):
                shown.append(_fields(item, budget))
            elif field.enum_type is not None and item in field.enum_type.values_by_number:
                shown.append(field.enum_type.values_by_number[item].name)
            elif isinstance(item, int):
                shown.append(item)
            else:
                shown.append(_shown(item))
                for _ in range(min(len(item), FIELD_BYTES_MAX) // BYTES_PER_FIELD):
                    next(budget, 0)
        if shown:
            fields[field.name] = shown if is_list else shown[0]
    return fields


def _shown(text: bytes | str) -> str:
    start = text[:FIELD_BYTES_MAX]
    return (key_text(start) if isinstance(start, bytes) else start) + ("..." if len(text) > len(start) else "")


def _response(activity: Activity) -> dict[str, Any]:
    """Return the revision and what else tells the result, without reading a response that can have gigabytes."""
    if method_name(activity) in V2_COMMANDS:
        v2 = unpack_v2_response(activity.response)
        result = "OK" if v2.http_status < 300 else f"HTTP_{v2.http_status}"
        return {"result": result, "revision": v2.etcd_index // INDEXES_PER_REVISION}
    if not activity.service:
        return {}
    # Each response of etcd's API begins with its header, and that of a txn continues with `succeeded`.
    start = part_of(activity.response, 0, _HEADER_BYTES_MAX)
    end = 2 + start[1]
    fields: dict[str, Any] = {"revision": rpc.ResponseHeader.FromString(start[2:end]).revision}
    if activity.name == "Txn":
        fields["succeeded"] = start[end : end + 2] == b"\x10\x01"
    return fields
