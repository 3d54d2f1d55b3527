"""The reports of all members, in one stream."""

import asyncio
from collections.abc import AsyncGenerator, Iterable
from typing import Any, Final

from actd import ActdError, AsyncClient, ClientClosed
from protocol.documents.raft import TRACE

QUEUED_MAX: Final = 1000
"""Reports that wait for the browser; over it, members wait, and their nodes then skip reports."""

Report = dict[str, Any]


async def reports_of_members(clients: Iterable[AsyncClient]) -> AsyncGenerator[Report]:
    """Yield the reports of several members, each with its own client. Members without connection are tried again.

    Raises:
        ActdError: a member refuses them, for example for lack of permission.
    """
    queue: asyncio.Queue[Report | ActdError] = asyncio.Queue(QUEUED_MAX)
    tasks = [asyncio.create_task(_read(client, queue)) for client in clients]
    try:
        while True:
            report = await queue.get()
            if isinstance(report, ActdError):
                raise report
            yield report
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def _read(client: AsyncClient, queue: asyncio.Queue[Report | ActdError]) -> None:
    """Put the reports of one member into the queue."""
    try:
        async with client.documents(TRACE) as trace:
            async for report in trace:
                await queue.put(report.model_dump())
    except ClientClosed:
        pass  # the member was removed
    except ActdError as error:
        await queue.put(error)
