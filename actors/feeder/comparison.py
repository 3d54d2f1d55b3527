"""Compares HashKV of the cluster with that of etcd, and records the result in the position.

A member of etcd applies no write while it hashes: with 2 GB that can be half a minute. So only a small store is asked
for a new hash. For a large one, etcd 3.5.5 and later keep those of their last compactions.
"""

import json
import time
from collections.abc import Sequence
from typing import Any, Final

from actors.feeder import peers
from actors.feeder.client import LocalClient
from actors.feeder.position import EtcdMember, Position, SourceProblem
from actors.feeder.settings import FeederSettings
from protocol.errors import ClientError, ErrorCode
from protocol.protobuf.rpc_pb2 import HashKVRequest, HashKVResponse, StatusResponse

SMALL_BYTES: Final = 32 << 20
HASH_S_MAX: Final = 60.0
CATCH_UP_S_MAX: Final = 30.0
POLL_S: Final = 0.05
ATTEMPTS_MAX: Final = 8
CONFIRMATIONS: Final = 2
PAUSE_S: Final = 1.0
"""A difference counts when it is repeated after this time, because etcd's hash can be off while it compacts."""


def is_small(node: LocalClient) -> bool:
    return StatusResponse.FromString(node.call("Status")).dbSize < SMALL_BYTES


class CompactionHashes:
    """Compares the hash of a compaction after the next one. Then etcd has kept it or refuses, but computes nothing."""

    def __init__(self, node: LocalClient, settings: FeederSettings) -> None:
        self._node, self._settings = node, settings
        self._own: HashKVResponse | None = None

    @property
    def is_waiting(self) -> bool:
        return self._own is not None

    def advance(self, members: Sequence[EtcdMember]) -> None:
        """Take the cluster's hash, or compare it. Raises `NodeError` if either side has none."""
        own, compacted = self._own, self._node.state().compacted
        if own is None and compacted:
            request = HashKVRequest(revision=compacted).SerializeToString()
            self._own = HashKVResponse.FromString(self._node.call("HashKV", request))
        elif own is not None and compacted > own.hash_revision:
            self._own = None
            answer = _ask(self._settings, members, own.hash_revision)
            if max(answer.get("compact_revision", 0), 0) == max(own.compact_revision, 0):
                _record(self._node, own.hash_revision, answer.get("hash", 0), f"{own.hash:x}")


def _ask(settings: FeederSettings, members: Sequence[EtcdMember], revision: int) -> Any:
    return peers.ask(settings, members, "/members/hashkv", HASH_S_MAX, json.dumps({"revision": revision}))


def _record(node: LocalClient, revision: int, theirs: int, ours: str | None) -> Position:
    if ours == f"{theirs:x}":
        return Position.of(node.note(equal=(revision, int(time.time()))))
    return Position.of(node.note(mismatch=f"at revision {revision} etcd has the hash {theirs:x}, and actd {ours}"))


def compare(node: LocalClient, settings: FeederSettings, members: Sequence[EtcdMember]) -> Position:
    """Return the position with a new `equal` or `mismatch`. It asks the first of `members` that answers.

    Raises:
        NodeError: there is no result.
    """
    differences = wanted = 0
    for _ in range(ATTEMPTS_MAX):
        answer = _ask(settings, members, wanted)
        revision, theirs = wanted or answer["header"]["revision"], answer.get("hash", 0)
        ours = _own_hash(node, revision, compacted := max(answer.get("compact_revision", 0), 0))
        differences += ours is not None
        if ours == f"{theirs:x}" or differences >= CONFIRMATIONS:
            return _record(node, revision, theirs, ours)
        # After `compact 0`, etcd 3.6 answers revision 0 with the hash of that compaction.
        wanted = revision * (ours is not None and revision != compacted)
        time.sleep(PAUSE_S)
    raise SourceProblem("etcd has compacted during each comparison of the hashes; try again")


def _own_hash(node: LocalClient, revision: int, compacted: int) -> str | None:
    """Return the cluster's hash as text; None if a compaction has come between."""
    began, is_current = time.monotonic(), False
    while node.state().revision < revision:
        if is_current:
            return "has no such revision"
        if time.monotonic() - began > CATCH_UP_S_MAX:
            raise SourceProblem(f"the cluster does not reach etcd's revision {revision}; see `actd migrate status`")
        report = node.report()
        is_current = report is not None and report.current_at > began
        time.sleep(POLL_S)
    try:
        # Asked for the compacted revision by its number, both answer with the hash from before that compaction.
        request = HashKVRequest(revision=revision * (revision != compacted))
        own = HashKVResponse.FromString(node.call("HashKV", request.SerializeToString()))
    except ClientError as error:
        if error.code is ErrorCode.COMPACTED:
            return None
        raise
    return f"{own.hash:x}" if (own.hash_revision, max(own.compact_revision, 0)) == (revision, compacted) else None
