"""The API of the view "Keys"."""

import asyncio
from datetime import datetime
from itertools import islice
from typing import Any, Final
from zoneinfo import ZoneInfo

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from actd import KeyValue, PermissionDenied
from actd.clocks import check_clocks
from actd.moments import parse_moment
from actd.undo import Undo
from dashboard.keys import search as keys_search
from dashboard.keys import writes
from dashboard.keys.formats import formats_of, preview_of
from dashboard.keys.history import oldest_revision, read_events, read_versions
from dashboard.keys.text import key_bytes
from dashboard.keys.tree import ENTRIES_MAX, Level, permitted_entries, read_level
from dashboard.logins import client_of, login_of
from dashboard.responses import BadRequest, answer, json_body, live
from dashboard.view import View
from protocol.documents.usage import key_text

ROWS_MAX: Final = 50
ROWS_BYTES_MAX: Final = 4 << 20
"""A page of a folder's table also ends after values of this size, because only whole values can be read."""
ROWS_IN_FLIGHT: Final = 5
PLAN_STEPS_MAX: Final = 100
TTL_S_MAX: Final = 9_000_000_000


def _number(request: Request, name: str) -> int:
    text = request.query_params.get(name, "0")
    if not text.isascii() or not text.isdigit() or len(text) > 18:
        raise BadRequest(f"{name} must be a number")
    return int(text)


def _key(request: Request, name: str = "key") -> bytes:
    return key_bytes(request.query_params.get(name, ""))


async def _level(request: Request, entries_max: int) -> dict[str, Any]:
    login, prefix = login_of(request), _key(request, "prefix")
    start, revision = _key(request, "start"), _number(request, "revision")
    is_restricted = False
    try:
        level = await read_level(login.client, prefix, start=start, revision=revision, entries_max=entries_max)
    except PermissionDenied:
        if prefix:
            raise
        entries = [entry for entry in await permitted_entries(login.client, login.user) if entry.name >= start]
        level, is_restricted = Level(entries, None, revision), True
    return {
        "entries": [{"key": key_text(entry.name), "is_folder": entry.is_folder} for entry in level.entries],
        "following": None if level.following is None else key_text(level.following),
        "revision": level.revision,
        "is_restricted": is_restricted,
    }


async def tree(request: Request) -> Response:
    """Return the entries directly below a prefix."""
    return answer(await _level(request, ENTRIES_MAX))


async def folder(request: Request) -> Response:
    """Return fewer entries than `tree`, with the size and the beginning of each value."""
    client, level = client_of(request), await _level(request, ROWS_MAX)
    entries, read_bytes = level["entries"], 0
    for at in range(0, len(entries), ROWS_IN_FLIGHT):
        if read_bytes > ROWS_BYTES_MAX:
            return answer(level | {"entries": entries[:at], "following": entries[at]["key"]})
        rows = [entry for entry in entries[at : at + ROWS_IN_FLIGHT] if not entry["is_folder"]]
        pairs = await asyncio.gather(*(client.get(key_bytes(row["key"]), revision=level["revision"]) for row in rows))
        for row, pair in zip(rows, pairs, strict=True):
            if pair is not None:
                row |= {"size": len(pair.value), "revision": pair.mod_revision, "preview": preview_of(pair.value)}
                read_bytes += len(pair.value)
    return answer(level)


async def count(request: Request) -> Response:
    """Return the number of keys below a prefix."""
    found = await client_of(request).get_prefix(
        _key(request, "prefix"), count_only=True, revision=_number(request, "revision")
    )
    return answer({"count": found.count, "revision": found.revision})


def _described(pair: KeyValue) -> dict[str, Any]:
    return {
        "key": key_text(pair.key),
        "size": len(pair.value),
        "create_revision": pair.create_revision,
        "mod_revision": pair.mod_revision,
        "version": pair.version,
        "lease": f"{pair.lease:x}" if pair.lease else "",
        "formats": [{"name": found.name, "text": found.text} for found in formats_of(pair.value)],
    }


async def value(request: Request) -> Response:
    """Return one key with its value in all formats, and the remaining time of its lease."""
    client, key, revision = client_of(request), _key(request), _number(request, "revision")
    pair = await client.get(key, revision=revision)
    if pair is None:
        return answer({"key": key_text(key), "is_missing": True})
    described = _described(pair)
    if pair.lease and not revision:
        described["ttl_s"] = (await client.lease_time_to_live(pair.lease)).ttl_s
    return answer(described)


async def history(request: Request) -> Response:
    """Return versions of a key, newest first."""
    versions = await read_versions(client_of(request), _key(request), _number(request, "revision"))
    return answer(
        {
            "versions": [_described(pair) for pair in versions.pairs],
            "following": versions.following,
            "end": versions.end,
        }
    )


async def events(request: Request) -> Response:
    """Return the events of a key before a revision, also those before it was deleted and created again."""
    found, start = await read_events(client_of(request), _key(request), _number(request, "until"))
    return answer(
        {
            "events": [
                _described(event.pair) | {"kind": event.kind, "key": key_text(event.key)} for event in reversed(found)
            ],
            "oldest_revision": start,
        }
    )


async def oldest(request: Request) -> Response:
    return answer({"revision": await oldest_revision(client_of(request))})


async def moment(request: Request) -> Response:
    """Return the revision that a text names, which can be a time in the `zone` of the browser."""
    client = client_of(request)
    try:
        zone = request.query_params.get("zone")
        found = parse_moment(request.query_params.get("text", ""), zone=ZoneInfo(zone) if zone else None)
    except (ValueError, LookupError, OSError) as error:  # also a zone that this machine does not know
        raise BadRequest(str(error)) from error
    if isinstance(found, datetime):
        await check_clocks(client, found)
        found = await client.revision_at(found)
    return answer({"revision": found})


async def search(request: Request) -> Response:
    """Stream the keys whose names contain a text."""
    text = _key(request, "text")
    if not text:
        raise BadRequest("enter a part of a key")
    prefix, revision = _key(request, "prefix"), _number(request, "revision")
    return live(keys_search.search(client_of(request), prefix, text, revision))


async def changes(request: Request) -> Response:
    """Stream the changes of a key, or else below a prefix: those of the last `back` revisions, and all new ones."""
    client, key = await login_of(request).at_leader(), _key(request)
    return live(
        keys_search.changes(client, key or _key(request, "prefix"), _number(request, "back"), is_prefix=not key)
    )


def _field(body: dict[str, Any], name: str, kind: type) -> Any:
    found = body.get(name)
    if type(found) is not kind:
        raise BadRequest(f"{name} is missing or has the wrong type")
    return found


async def put(request: Request) -> Response:
    """Store a value, given as text or in hex."""
    body = await json_body(request)
    try:
        content = bytes.fromhex(body["hex"]) if "hex" in body else _field(body, "text", str).encode()
    except (ValueError, TypeError) as error:
        raise BadRequest("the value is not valid hex or text") from error
    ttl_s = None if body.get("ttl_s") is None else _field(body, "ttl_s", int)
    if ttl_s is not None and not 0 <= ttl_s <= TTL_S_MAX:
        raise BadRequest("the time to live must be a number of seconds")
    key, seen = key_bytes(_field(body, "key", str)), _field(body, "seen_revision", int)
    return answer({"revision": await writes.put(client_of(request), key, content, seen, ttl_s)})


async def delete(request: Request) -> Response:
    body = await json_body(request)
    key, seen = key_bytes(_field(body, "key", str)), _field(body, "seen_revision", int)
    return answer({"revision": await writes.delete(client_of(request), key, seen)})


async def restore(request: Request) -> Response:
    """Store the value that a key had at an earlier revision."""
    body = await json_body(request)
    key, seen = key_bytes(_field(body, "key", str)), _field(body, "seen_revision", int)
    revision = _field(body, "revision", int)
    return answer({"revision": await writes.restore(client_of(request), key, revision, seen)})


async def undo(request: Request) -> Response:
    """Return the plan to undo a revision. With `seen_revision`, the present of a plan that was shown, carry it out."""
    client = client_of(request)
    body = await json_body(request)
    prefix, revision = key_bytes(_field(body, "prefix", str)), _field(body, "revision", int)
    seen = _field(body, "seen_revision", int) if "seen_revision" in body else 0
    if not (1 < revision < 1 << 63 and 0 <= seen < 1 << 63):
        raise BadRequest("there is no such revision")
    overwrite, leased = _field(body, "overwrite", bool), _field(body, "leased", bool)
    with Undo(client, prefix, overwrite, leased, revision=seen) as plan:
        await (plan.plan_return(revision - 1) if _field(body, "with_later", bool) else plan.plan_revert(revision))
        if seen:
            await plan.apply()
            return answer({"written": plan.written})
        steps = [{"action": step.action, "key": key_text(step.key)} for step in islice(plan.steps(), PLAN_STEPS_MAX)]
        return answer({"revision": plan.revision, "writes": plan.writes, "total": plan.counts.total(), "steps": steps})


VIEW: Final = View(
    "keys",
    "Keys",
    (
        *(
            Route(f"/{page.__name__}", page)
            for page in (tree, folder, count, value, history, events, oldest, moment, search, changes)
        ),
        *(Route(f"/{page.__name__}", page, methods=["POST"]) for page in (put, delete, restore, undo)),
    ),
)
