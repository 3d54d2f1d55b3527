"""Searches keys by a part of their name, and follows the changes below a prefix."""

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator
from typing import Any, Final

from actd import ActdError, AsyncClient, WatchCompacted, WatchEvent
from actd.calls import prefix_range
from dashboard.keys.formats import preview_of
from protocol.documents.usage import key_text

FOUND_MAX: Final = 200
PROGRESS_S: Final = 0.2
"""Interval of the messages about the progress."""
CHECK_TIME_KEYS: Final = 500
CHANGES_S: Final = 0.25
CHANGES_MAX: Final = 100
"""So many new changes in one message end the watch for `GAP_S`."""
SHOWN_MAX: Final = 201
"""One more than the page keeps, so that it knows that there were more."""
GAP_S: Final = 4.0
"""Nobody can read so many changes, and a watch of all keys takes a quarter of a busy cluster's rate."""
PAST_CHANGES_MAX: Final = 20_000
PAST_BYTES_MAX: Final = 32 << 20
"""After so many past changes, or so many bytes of their values, the rest of the past is skipped."""


async def search(client: AsyncClient, prefix: bytes, text: bytes, revision: int = 0) -> AsyncGenerator[Any]:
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


async def changes(client: AsyncClient, key: bytes, back: int, *, is_prefix: bool) -> AsyncGenerator[Any]:
    """Yield the changes of a key or below a prefix, several at a time; of too many, only samples.

    They begin `back` revisions ago. The first message of each watch has no events. With `since`, the changes begin
    at this revision; with `is_after_gap`, changes before it were skipped.
    """
    # Any read that the user may make tells the revision.
    now = (await client.range(key or b"\0", count_only=True)).revision if back else 0
    start = max(1, now + 1 - back) if back else 0
    first: dict[str, Any] = {"since": start}
    open_watch = client.watch_prefix if is_prefix else client.watch
    while True:
        try:
            async with open_watch(key, start_revision=start) as watch:
                yield {"events": [], **first}
                async for events in _batches(watch, now):
                    if is_prefix:
                        with contextlib.suppress(ActdError):  # etcd has no times, and the events matter more
                            await _add_authors(client, key, events)
                    yield {"events": events}
        except WatchCompacted as error:
            start, first = error.compact_revision, {"since": error.compact_revision, "is_compacted": True}
        else:
            await asyncio.sleep(GAP_S)
            start, first = 0, {"is_after_gap": True}


async def _add_authors(client: AsyncClient, prefix: bytes, events: list[dict[str, Any]]) -> None:
    """Add time and user to events, which are in the order of their revisions."""
    left = list(events)
    before: tuple[int, int] | None = (left[-1]["revision"] + 1, 0)
    while left and before:
        # A page begins at the next revision that is wanted, so that the rest of a large one is skipped.
        before = min(before, (left[-1]["revision"] + 1, 0))
        first = left[0]["revision"]
        page = await client.changes(*prefix_range(prefix), first_revision=first, before=before, limit=len(left))
        for change in page.changes:
            while left and left[-1]["revision"] >= change.revision:
                left.pop().update(unix_ms=change.unix_ms, user=change.user, is_expiry=change.kind == "expire")
        before = page.following


async def _batches(watch: AsyncIterator[WatchEvent], now: int) -> AsyncIterator[list[dict[str, Any]]]:
    """Yield an event together with those of the following `CHANGES_S`, until there are too many.

    Events up to the revision `now` are the past. They come at once, and a batch has only the newest of them.
    """
    past_count = past_bytes = 0
    is_too_much = False
    while not is_too_much:
        events: deque[WatchEvent] = deque(maxlen=SHOWN_MAX)
        new_count = 0
        event = await anext(watch)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CHANGES_S):
                while True:
                    events.append(event)
                    if event.revision > now:
                        new_count += 1
                    else:
                        past_count, past_bytes = past_count + 1, past_bytes + len(event.value)
                    is_too_much = (
                        new_count == CHANGES_MAX or past_count > PAST_CHANGES_MAX or past_bytes > PAST_BYTES_MAX
                    )
                    if is_too_much:
                        break
                    event = await anext(watch)
        yield [described(event) for event in events]


def described(event: WatchEvent) -> dict[str, Any]:
    return {
        "kind": event.kind,
        "key": key_text(event.key),
        "revision": event.revision,
        "preview": preview_of(event.value),
        "size": len(event.value),
    }
