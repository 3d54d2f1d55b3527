"""What a user may read who may not read all keys: the ranges of its permissions as entries of the tree."""

from actd import AsyncClient
from dashboard.keys.tree import ENTRIES_MAX, Entry, after_prefix


async def permitted_entries(client: AsyncClient, user: str) -> list[Entry]:
    """Return the keys and prefixes that the user may read, in key order.

    A range that is no prefix is listed by its first keys.
    """
    entries: set[Entry] = set()
    for role in await client.auth.user_roles(user):
        for permission in await client.auth.role_permissions(role):
            key, end = permission.key, permission.range_end
            if permission.kind == "write":
                continue
            if not end:
                entries.add(Entry(key, is_folder=False))
            elif end == after_prefix(key):
                entries.add(Entry(key, is_folder=True))
            else:
                found = await client.range(key, end, limit=ENTRIES_MAX, keys_only=True)
                entries |= {Entry(pair.key, is_folder=False) for pair in found.pairs}
    return sorted(entries)
