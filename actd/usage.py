"""Who loads a cluster, what fills it, and which requests were slow: what `actdctl` and the dashboard show.

`protocol.documents.usage` and `protocol.documents.clients` describe the results. With authentication, they have only
what the client's user may read.
"""

import asyncio
import os
from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from contextlib import AsyncExitStack, suppress
from typing import Final

from actd.aio import AsyncClient
from actd.calls import FROM_KEY, prefix_end
from actd.errors import ActdError, Unsupported
from actd.results import Member
from protocol.children import Children, child_name
from protocol.documents.clients import LIST, ClientList
from protocol.documents.rpc import Document, Rpc
from protocol.documents.usage import (
    DISK_USAGE,
    SLOW_REQUESTS,
    TOP,
    TOP_TABLES,
    DiskUsage,
    DiskUsageRequest,
    Load,
    SlowRequests,
    Top,
    TopRequest,
    heaviest,
    key_text,
)

MEMBER_TIMEOUT_S: Final = 3.0
"""A member that has not answered after this time is left out, so that it does not hold up the others' results."""
PAGE_BYTES: Final = 4 << 20
PAGE_KEYS_MAX: Final = 4096
"""etcd limits a page only by its keys, so their number follows the sizes of the previous page."""
Members = Mapping[Member, AsyncClient]


async def top(
    client: AsyncClient, seconds: int = 2, prefix: str | bytes = "", *, members: Members | None = None
) -> Top:
    """Return the load on all members during the next `seconds`, from 1 to 10; with a `prefix`, only that on its keys.

    A caller that asks often keeps the result of `client.by_member()` and passes it as `members`, to save the logins.

    Raises:
        Unsupported: the servers are etcd.
        ActdError: no member has answered.
    """
    request = TopRequest(seconds=seconds, prefix=key_text(os.fsencode(prefix)))
    tops, unreachable = await _ask_members(client, members, TOP, request, seconds + MEMBER_TIMEOUT_S)
    return Top(
        seconds=seconds,
        total=Load.sum("", [each.total for each in tops]),
        is_sampled=any(each.is_sampled for each in tops),
        is_restricted=any(each.is_restricted for each in tops),
        unreachable=unreachable,
        **{table: heaviest(load for each in tops for load in getattr(each, table)) for table in TOP_TABLES},
    )


async def slow_requests(client: AsyncClient, *, members: Members | None = None) -> SlowRequests:
    """Return the recent slow and large requests of all members, the newest first; otherwise as `top`."""
    lists, unreachable = await _ask_members(client, members, SLOW_REQUESTS, None, MEMBER_TIMEOUT_S)
    requests = sorted((request for each in lists for request in each.requests), key=lambda request: request.time)
    return SlowRequests(requests=tuple(reversed(requests)), unreachable=unreachable)


async def clients(client: AsyncClient) -> ClientList:
    """Return the connections and watchers of the one member that `client` uses (`by_member`). Needs the role root."""
    parts = await _ask(client, LIST, None, MEMBER_TIMEOUT_S)
    return ClientList(
        connections=tuple(connection for part in parts for connection in part.connections),
        watchers=tuple(watcher for part in parts for watcher in part.watchers),
    )


async def du(
    client: AsyncClient, prefix: str | bytes = "", separator: str | bytes = "/", limit: int = 50
) -> AsyncGenerator[DiskUsage]:
    """Yield the sizes of the `limit` largest children of `prefix` as they are measured; the last result is complete.

    etcd cannot measure, so the client reads all keys and values there, and `history_bytes` is None.
    """
    request = DiskUsageRequest(
        prefix=key_text(os.fsencode(prefix)), separator=key_text(os.fsencode(separator)), limit=limit
    )
    with suppress(Unsupported):
        async with client.documents(DISK_USAGE, request) as results:
            async for usage in results:
                yield usage
        return
    async for usage in _du_by_pages(client, request):
        yield usage


async def _du_by_pages(client: AsyncClient, request: DiskUsageRequest) -> AsyncIterator[DiskUsage]:
    children = Children(request, has_history=False)
    prefix = children.prefix
    start, limit, seen = prefix or FROM_KEY, 16, 0
    while True:
        # Not at one revision: the compactions of a busy cluster would end a long scan.
        page = await client.range(start, prefix_end(prefix), limit=limit, serializable=True)
        sizes = [len(pair.key) + len(pair.value) for pair in page]
        for pair, size in zip(page, sizes, strict=True):
            children.add(child_name(pair.key, len(prefix), children.separator), (1, size, 0))
        yield children.usage(seen + page.count, is_complete=not page.more)
        if not page.more:
            return
        start, seen = page.pairs[-1].key + b"\0", seen + len(page)
        limit = max(1, min(2 * limit, PAGE_KEYS_MAX, limit * PAGE_BYTES // sum(sizes)))


async def _ask[D: Document](client: AsyncClient, rpc: Rpc[D], request: Document | None, timeout_s: float) -> list[D]:
    async with client.documents(rpc, request, timeout_s=timeout_s) as responses:
        return [response async for response in responses]


async def _ask_members[D: Document](
    client: AsyncClient, members: Members | None, rpc: Rpc[D], request: Document | None, timeout_s: float
) -> tuple[list[D], dict[str, str]]:
    """Return the responses of all members, and the reasons of those that have given none."""
    responses: list[D] = []
    errors: list[ActdError] = []
    reasons = dict.fromkeys(map(_name, await client.members(linearizable=False)), "no endpoint of it can be reached")

    async def ask(name: str, member: AsyncClient) -> None:
        try:
            responses.extend(await _ask(member, rpc, request, timeout_s))
            reasons.pop(name, None)
        except ActdError as error:
            errors.append(error)
            reasons[name] = str(error)

    async with AsyncExitStack() as stack:
        if members is None:
            members = {name: await stack.enter_async_context(each) for name, each in (await client.by_member()).items()}
        await asyncio.gather(*(ask(_name(member), each) for member, each in members.items()))
    if errors and not responses:
        raise errors[0]
    return responses, reasons


def _name(member: Member) -> str:
    return member.name or f"{member.id:x}"
