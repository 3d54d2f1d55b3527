"""The hashes of all members' stores, which must be equal at the end of a run."""

import time
from collections.abc import Callable

from protocol.protobuf import rpc_pb2 as rpc
from testing.chaos.clients.transports import call_once
from testing.launcher.cluster import Cluster

Hashes = dict[str, tuple[int, int] | None]


def store_hashes(target: Cluster, revision: int, clock: Callable[[], float], timeout_s: float) -> Hashes:
    """Return each member's hash of its history up to a revision, and the compaction revision of the hash.

    Wait up to `timeout_s` until every member answers and all have the same compaction revision.
    """
    until = clock() + timeout_s
    while True:
        hashes = {name: _hash(target, name, revision) for name in target.names}
        compacted = {found[1] for found in hashes.values() if found is not None}
        if (None not in hashes.values() and len(compacted) == 1) or clock() > until:
            return hashes
        time.sleep(0.2)


def state_hashes(target: Cluster, clock: Callable[[], float], timeout_s: float) -> dict[str, int | None]:
    """Return each member's hash of its whole state, with leases, users, roles and alarms.

    Wait up to `timeout_s` until all are equal, because a lease that expires between two calls changes the hash.
    """
    until = clock() + timeout_s
    while True:
        answers = {name: call_once(target.client_address(name), rpc.HashRequest(), 5.0) for name in target.names}
        hashes = {name: getattr(answer, "hash", None) for name, answer in answers.items()}
        if (None not in hashes.values() and len(set(hashes.values())) == 1) or clock() > until:
            return hashes
        time.sleep(0.2)


def _hash(target: Cluster, name: str, revision: int) -> tuple[int, int] | None:
    answer = call_once(target.client_address(name), rpc.HashKVRequest(revision=revision), 5.0)
    assert answer is None or isinstance(answer, rpc.HashKVResponse), "HashKV returns a HashKVResponse"
    return (answer.hash, answer.compact_revision) if answer is not None else None
