"""The versions of a key, and the revisions that the store still has."""

import asyncio
from typing import Final, NamedTuple

from actd import ActdError, AsyncClient, KeyValue, WatchCompacted, WatchEvent
from protocol.errors import ErrorCode

VERSIONS_PER_PAGE: Final = 20
OLDEST_TIMEOUT_S: Final = 5.0
QUIET_S: Final = 2.0
"""A deleted key has no known last event. After this time without one, the search for events ends."""
SEARCH_S_MAX: Final = 20.0


class Versions(NamedTuple):
    """Versions of a key since its creation, newest first.

    `following` is the revision at which to continue; 0 if `end` tells why there are no more: "created" or "compacted".
    """

    pairs: list[KeyValue]
    following: int
    end: str


async def read_versions(
    client: AsyncClient, key: bytes, revision: int = 0, versions_max: int = VERSIONS_PER_PAGE
) -> Versions:
    """Return versions of a key, beginning with the one at `revision`, or the current one.

    Each version names its revision, so the one before it is the key at the revision before that. The cost does not
    depend on the number of other changes.
    """
    pairs: list[KeyValue] = []
    while len(pairs) < versions_max:
        try:
            pair = await client.get(key, revision=revision)
        except ActdError as error:
            if error.code == ErrorCode.COMPACTED and pairs:
                return Versions(pairs, 0, "compacted")
            raise
        if pair is None:
            return Versions(pairs, 0, "created")
        pairs.append(pair)
        revision = pair.mod_revision - 1
        if pair.version == 1 or not revision:
            return Versions(pairs, 0, "created")
    return Versions(pairs, revision, "")


async def read_events(client: AsyncClient, key: bytes, until: int = 0) -> tuple[list[WatchEvent], int]:
    """Return the events of a key before the revision `until`, and the oldest revision that the store still has.

    `until` is the revision of one of the key's events, or 0 for all. The store reads its whole history for this.
    """
    start = await oldest_revision(client)
    events: list[WatchEvent] = []
    async with client.watch(key, b"", start_revision=start) as watch:
        try:
            async with asyncio.timeout(SEARCH_S_MAX):
                while True:
                    event = await asyncio.wait_for(anext(watch), None if until else QUIET_S)
                    if until and event.revision >= until:
                        break
                    events.append(event)
        except TimeoutError:
            pass  # these are the events that were found
    return events, start


async def oldest_revision(client: AsyncClient) -> int:
    async with asyncio.timeout(OLDEST_TIMEOUT_S):
        try:
            # The store refuses a watch from a compacted revision, and names the oldest one that it has.
            async with client.watch(b"\0", b"", start_revision=1) as watch:
                await asyncio.wait_for(anext(watch), 0.2)
        except WatchCompacted as error:
            return error.compact_revision
        except TimeoutError:
            pass
    return 1
