"""Searches keys by a part of their name, and follows the changes below a prefix."""

import asyncio
import contextlib
import itertools
import time
from collections.abc import AsyncGenerator, AsyncIterator
from typing import Any, Final

from actd import AsyncClient, WatchEvent
from dashboard.keys.text import key_text

FOUND_MAX: Final = 200
PROGRESS_S: Final = 0.2
"""Interval of the messages about the progress."""
CHECK_TIME_KEYS: Final = 500
CHANGES_S: Final = 0.25
CHANGES_MAX: Final = 100
"""Changes of one message. A full message ends the watch for `GAP_S`."""
GAP_S: Final = 4.0
"""Nobody can read so many changes, and a watch of all keys takes a quarter of a busy cluster's rate."""
PREVIEW_BYTES: Final = 100


async def search(client: AsyncClient, prefix: bytes, text: bytes, revision: int = 0) -> AsyncGenerator[Any, None]:
    """Yield the keys below `prefix` that contain `text`, and how many were read. Upper and lower case are equal."""
    wanted = text.lower()
    found: list[str] = []
    found_count = scanned = 0
    reported_at = time.monotonic()
    async with await client.range_stream(prefix, revision=revision, keys_only=True) as stream:
        async for pair in stream:
            scanned += 1
            if wanted in pair.key.lower():
                found.append(key_text(pair.key))
                found_count += 1
            if scanned % CHECK_TIME_KEYS == 0 and time.monotonic() - reported_at > PROGRESS_S:
                yield {"keys": found, "scanned": scanned}
                found, reported_at = [], time.monotonic()
            if found_count == FOUND_MAX:
                break
    yield {"keys": found, "scanned": scanned, "done": True, "is_complete": found_count < FOUND_MAX}


async def changes(client: AsyncClient, key: bytes, *, is_prefix: bool) -> AsyncGenerator[Any, None]:
    """Yield the changes of a key or below a prefix, several at a time; of too many, only samples.

    The first message of each watch has no events. With `is_after_gap`, changes before it were skipped.
    """
    for number in itertools.count():
        async with client.watch(key, None if is_prefix else b"") as watch:
            yield {"events": [], "is_after_gap": number > 0}
            while len(events := await _next_events(watch)) < CHANGES_MAX:
                yield {"events": events}
        yield {"events": events}
        await asyncio.sleep(GAP_S)


async def _next_events(watch: AsyncIterator[WatchEvent]) -> list[dict[str, Any]]:
    """Return the next event and those of the following `CHANGES_S`, at most `CHANGES_MAX`."""
    events = [described(await anext(watch))]
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(CHANGES_S):
            while len(events) < CHANGES_MAX:
                events.append(described(await anext(watch)))
    return events


def described(event: WatchEvent) -> dict[str, Any]:
    return {
        "kind": event.kind,
        "key": key_text(event.key),
        "revision": event.revision,
        "preview": key_text(event.value[:PREVIEW_BYTES]),
        "size": len(event.value),
    }
