"""Changes of keys. Each one is refused if the key has changed since the user has seen it."""

from actd import AsyncClient, Delete, Put, TxnResult, mod_revision
from dashboard.responses import BadRequest


class Conflict(BadRequest):
    """The key has changed since the user has seen it."""

    status = 409


async def put(client: AsyncClient, key: bytes, value: bytes, seen_revision: int, ttl_s: int | None) -> int:
    """Store a value and return its revision.

    Args:
        client: the client of the user.
        key: the key.
        value: its new value.
        seen_revision: the revision of the version that the user has seen; 0 if there was no such key.
        ttl_s: seconds after which the key is deleted; 0 for never; None to keep its lease.
    """
    lease = 0
    if ttl_s:
        lease = (await client.lease_grant(ttl_s)).lease
    elif ttl_s is None and seen_revision:
        pair = await client.get(key)
        lease = pair.lease if pair is not None else 0
    result = await client.txn().if_(mod_revision(key) == seen_revision).then(Put(key, value, lease=lease)).commit()
    if ttl_s and not result.succeeded:
        await client.lease_revoke(lease)
    return _revision(result)


async def delete(client: AsyncClient, key: bytes, seen_revision: int) -> int:
    """Delete a key and return the revision."""
    return _revision(await client.txn().if_(mod_revision(key) == seen_revision).then(Delete(key)).commit())


async def restore(client: AsyncClient, key: bytes, revision: int, seen_revision: int) -> int:
    """Store the value that the key had at a revision, and return the new revision."""
    old = await client.get(key, revision=revision)
    if old is None:
        raise BadRequest(f"the key did not exist at revision {revision}")
    return await put(client, key, old.value, seen_revision, None)


def _revision(result: TxnResult) -> int:
    if not result.succeeded:
        raise Conflict("The key was changed by somebody else. Nothing was written; look at the new value first.")
    return result.revision
