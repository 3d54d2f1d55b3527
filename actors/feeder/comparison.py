"""Compares HashKV of the cluster with that of etcd, and records the result in the position."""

import json
import time
from collections.abc import Sequence
from typing import Final

from actors.feeder import peers
from actors.feeder.client import LocalClient
from actors.feeder.position import EtcdMember, Position, SourceProblem
from actors.feeder.settings import FeederSettings
from protocol.errors import ClientError, ErrorCode
from protocol.protobuf.rpc_pb2 import HashKVRequest, HashKVResponse

HASH_S_MAX: Final = 600.0
CATCH_UP_S_MAX: Final = 30.0
POLL_S: Final = 0.05
ATTEMPTS_MAX: Final = 8
CONFIRMATIONS: Final = 2
PAUSE_S: Final = 1.0
"""A difference counts when it is repeated after this time, because etcd's hash can be off while it compacts."""


def compare(node: LocalClient, settings: FeederSettings, members: Sequence[EtcdMember]) -> Position:
    """Return the position with a new `equal` or `mismatch`. It asks the first of `members` that answers.

    Raises:
        ActdError: there is no result.
    """
    differences = wanted = 0
    for _ in range(ATTEMPTS_MAX):
        answer = peers.ask(settings, members, "/members/hashkv", HASH_S_MAX, json.dumps({"revision": wanted}))
        revision, theirs = wanted or answer["header"]["revision"], answer.get("hash", 0)
        ours = _own_hash(node, revision, compacted := max(answer.get("compact_revision", 0), 0))
        if ours == f"{theirs:x}":
            return Position.of(node.note(equal=(revision, int(time.time()))))
        differences += ours is not None
        if differences >= CONFIRMATIONS:
            return Position.of(
                node.note(mismatch=f"at revision {revision} etcd has the hash {theirs:x}, and actd {ours}")
            )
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
