"""The connections and watchers of all members, as the members list them."""

import asyncio
from collections.abc import Mapping
from typing import Any, Final

from actd import ActdError, AsyncClient, CallTimedOut
from dashboard.keys.text import range_text
from dashboard.responses import describe
from protocol.documents.clients import LIST

TIMEOUT_S: Final = 5.0


async def list_members(clients: Mapping[str, AsyncClient]) -> list[dict[str, Any]]:
    """Return the lists of each member, given a client for each endpoint; `error` says why one is missing."""
    return list(await asyncio.gather(*(_list_member(endpoint, client) for endpoint, client in clients.items())))


async def _list_member(endpoint: str, client: AsyncClient) -> dict[str, Any]:
    result: dict[str, Any] = {"endpoint": endpoint, "connections": [], "watchers": [], "error": ""}
    try:
        result["member"] = f"{(await client.status(timeout_s=TIMEOUT_S)).member_id:x}"
        async with client.documents(LIST, timeout_s=TIMEOUT_S) as responses:
            parts = [part async for part in responses]
    except CallTimedOut:
        result["error"] = "does not answer"
    except ActdError as error:
        result["error"] = describe(error)[1]
    else:
        result["connections"] = [connection.model_dump() for part in parts for connection in part.connections]
        result["watchers"] = [_with_range(watcher.model_dump()) for part in parts for watcher in part.watchers]
    return result


def _with_range(watcher: dict[str, Any]) -> dict[str, Any]:
    key, end = bytes.fromhex(watcher.pop("key")), bytes.fromhex(watcher.pop("range_end"))
    return watcher | {"range": range_text(key, end)}
