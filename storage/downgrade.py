"""State of a downgrade (docs/reference/etcd-semantics.md, rule 71).

A downgrade has no other effect. The files of a node are not etcd's, so a downgrade to an older etcd needs a snapshot.
Invariant: the stored row and `target` are equal between entries.
"""

import re
from typing import Final

from protocol.errors import ClientError, ErrorCode
from protocol.protobuf.rpc_pb2 import DowngradeInfo, DowngradeRequest, DowngradeResponse
from storage.engine.engine import Engine
from storage.mvcc.records import META

DOWNGRADE_KEY: Final = META + b"downgrade"
CLUSTER_VERSION: Final = (3, 7)
TARGET: Final = (3, 6)
"""The only valid target: one minor version below."""
_FORM: Final = re.compile(r"(0|[1-9]\d{0,8})\.(0|[1-9]\d{0,8})(?:\.(0|[1-9]\d{0,8}))?")


class DowngradeState:
    """Whether a downgrade is in progress."""

    def __init__(self, engine: Engine) -> None:
        stored = engine.get(DOWNGRADE_KEY)
        self.target = "" if stored is None else stored.decode()

    def validate(self, version: str) -> bytes:
        """Return the response to VALIDATE, without header.

        Raises:
            ClientError: the target is not a version or not one minor version below, or a downgrade is in progress.
        """
        if _parsed(version) != (*TARGET, 0):
            raise ClientError(ErrorCode.INVALID_DOWNGRADE_TARGET)
        if self.target:
            raise ClientError(ErrorCode.DOWNGRADE_IN_PROCESS)
        return DowngradeResponse(version=_short(CLUSTER_VERSION)).SerializeToString()

    def apply(self, request: DowngradeRequest, changes: dict[bytes, bytes | None]) -> bytes:
        """Start or cancel a downgrade; return the response without header.

        Raises:
            ClientError: as `validate`. To cancel without a downgrade in progress succeeds, as in etcd 3.6.
        """
        if request.action == DowngradeRequest.CANCEL:
            self.target = ""
            changes[DOWNGRADE_KEY] = None
            return DowngradeResponse(version=_short(CLUSTER_VERSION)).SerializeToString()
        answer = self.validate(request.version)
        if request.action == DowngradeRequest.ENABLE:
            self.target = f"{_short(TARGET)}.0"
            changes[DOWNGRADE_KEY] = self.target.encode()
        return answer

    def info(self) -> DowngradeInfo:
        """Return the downgrade in progress for StatusResponse; without one, the message is empty, but present."""
        return DowngradeInfo(enabled=bool(self.target), targetVersion=self.target)


def _parsed(version: str) -> tuple[int, int, int]:
    found = _FORM.fullmatch(version)
    if found is None:
        raise ClientError(ErrorCode.WRONG_DOWNGRADE_FORMAT)
    major, minor, patch = found.groups(default="0")
    return int(major), int(minor), int(patch)


def _short(version: tuple[int, int]) -> str:
    return f"{version[0]}.{version[1]}"
