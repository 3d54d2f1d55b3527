"""Leases with their keys, and the locks and elections that such keys form."""

import asyncio
from typing import Any, Final

from actd import AsyncClient, KeyValue, LeaseTimeResult, PermissionDenied
from protocol.documents.usage import key_text

LEASES_MAX: Final = 500
"""Each lease costs one request to the leader."""
READ_KEYS_MAX: Final = 20_000
"""A response has all keys of its lease. After this number of keys, no more leases are read."""
IN_FLIGHT_MAX: Final = 16
KEYS_MAX: Final = 20
QUEUES_MAX: Final = 100
WAITING_MAX: Final = 100


async def read_leases(client: AsyncClient) -> tuple[list[LeaseTimeResult], int]:
    """Return those of the first leases whose keys the user may read, and the number of all."""
    ids = await client.leases()
    found: list[LeaseTimeResult] = []
    wanted = ids[:LEASES_MAX]
    while len(found) < len(wanted) and sum(len(lease.keys) for lease in found) < READ_KEYS_MAX:
        part = wanted[len(found) : len(found) + min(len(found) + 1, IN_FLIGHT_MAX)]
        found += await asyncio.gather(*(_read_lease(client, lease) for lease in part))
    return [lease for lease in found if lease.ttl_s >= 0], len(ids)


async def _read_lease(client: AsyncClient, lease: int) -> LeaseTimeResult:
    try:
        return await client.lease_time_to_live(lease, keys=True)
    except PermissionDenied:
        return LeaseTimeResult(ttl_s=-1)  # like one that has expired


def described(lease: LeaseTimeResult) -> dict[str, Any]:
    return {
        "id": f"{lease.lease:x}",
        "ttl_s": lease.ttl_s,
        "granted_ttl_s": lease.granted_ttl_s,
        "keys": [key_text(key) for key in lease.keys[:KEYS_MAX]],
        "key_count": len(lease.keys),
    }


def queue_prefixes(leases: list[LeaseTimeResult]) -> list[bytes]:
    """Return the prefixes of locks and elections.

    All clients of etcd form them in the same way: each participant has a key `NAME/LEASE` with this lease in hex.
    """
    prefixes = {
        key[: -len(suffix)] + b"/"
        for lease in leases
        for key in lease.keys
        if key.endswith(suffix := f"/{lease.lease:x}".encode())
    }
    return sorted(prefixes)[:QUEUES_MAX]


async def read_queues(client: AsyncClient, leases: list[LeaseTimeResult]) -> list[dict[str, Any]]:
    """Return locks and elections: the oldest key is the holder, the others wait in the order of their creation."""
    ttls = {lease.lease: lease.ttl_s for lease in leases}
    prefixes = queue_prefixes(leases)
    found = await asyncio.gather(*(client.get_prefix(prefix, limit=WAITING_MAX) for prefix in prefixes))
    queues = []
    for prefix, result in zip(prefixes, found, strict=True):
        pairs = sorted((pair for pair in result.pairs if pair.lease), key=lambda pair: pair.create_revision)
        if pairs:
            queues.append(_queue(prefix, pairs, ttls))
    return queues


def _queue(prefix: bytes, pairs: list[KeyValue], ttls: dict[int, int]) -> dict[str, Any]:
    participants = [
        {
            "key": key_text(pair.key),
            "value": key_text(pair.value[:100]),
            "lease": f"{pair.lease:x}",
            "ttl_s": ttls.get(pair.lease),
            "since_revision": pair.create_revision,
        }
        for pair in pairs
    ]
    return {
        "name": key_text(prefix[:-1]),
        "kind": "election" if any(pair.value for pair in pairs) else "lock",
        "holder": participants[0],
        "waiting": participants[1:],
    }
