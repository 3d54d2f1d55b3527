"""One level of the tree of keys: the keys and folders directly below a prefix.

`/` separates folders. The store has a flat list of keys, so a folder is a prefix that several keys share. After the
first key of a folder the next read begins behind the whole folder. So the cost of a level depends on the entries that
are shown, and not on the number of keys in the store.
"""

from typing import Final, NamedTuple

from actd import AsyncClient

SEPARATOR: Final = b"/"
ENTRIES_MAX: Final = 200
READ_KEYS_MIN: Final = 16
READ_KEYS_MAX: Final = 256
"""Keys of one read. Reads grow while no folder ends them."""
FROM_KEY: Final = b"\0"


class Entry(NamedTuple):
    """A key, or the prefix of a folder with its separator."""

    name: bytes
    is_folder: bool


class Level(NamedTuple):
    """Entries in key order; `following` is the key at which the next page begins, or None after the last."""

    entries: list[Entry]
    following: bytes | None
    revision: int


def after_prefix(prefix: bytes) -> bytes:
    """Return the first key behind all keys with this prefix, or `FROM_KEY` if there is none."""
    shortened = prefix.rstrip(b"\xff")
    return shortened[:-1] + bytes([shortened[-1] + 1]) if shortened else FROM_KEY


async def read_level(
    client: AsyncClient, prefix: bytes, *, start: bytes = b"", revision: int = 0, entries_max: int = ENTRIES_MAX
) -> Level:
    """Return the entries below `prefix` from the key `start` on, at a revision or the current one."""
    end = after_prefix(prefix)
    position = max(start, prefix) or FROM_KEY
    entries: list[Entry] = []
    limit = READ_KEYS_MIN
    while True:
        page = await client.range(position, end, limit=limit, keys_only=True, revision=revision)
        revision = revision or page.revision  # all pages show the same state
        skipped_to = b""
        for pair in page.pairs:
            if skipped_to and pair.key < skipped_to:
                continue
            if len(entries) == entries_max:
                return Level(entries, pair.key, revision)
            head, separator, _ = pair.key[len(prefix) :].partition(SEPARATOR)
            name = prefix + head + separator
            entries.append(Entry(name, bool(separator)))
            skipped_to = after_prefix(name) if separator else b""
        if not page.more:
            return Level(entries, None, revision)
        position = skipped_to or page.pairs[-1].key + b"\0"
        limit = READ_KEYS_MIN if skipped_to else min(2 * limit, READ_KEYS_MAX)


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
