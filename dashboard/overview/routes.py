"""The API of the view "Overview"."""

import contextlib
import time
from collections.abc import AsyncGenerator
from typing import Any, Final

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from actd.doctor import ROOT_ONLY_KINDS
from actd.usage import du, slow_requests, top
from dashboard.clients.connections import own_addresses
from dashboard.health.routes import health_of
from dashboard.keys.text import key_bytes, range_text
from dashboard.logins import Login, login_of
from dashboard.responses import answer, live
from dashboard.view import View

LOAD_S: Final = 2
"""The members count only for this time, and the page pauses between two counts."""
SCAN_KEPT_S: Final = 900.0
SCANS_MAX: Final = 32
UNASKED_BYTES_MAX: Final = 256 << 20
"""A larger store is scanned only when somebody presses the button."""


async def findings(request: Request) -> Response:
    """Return what `actdctl doctor` would find; no findings at all before the first reading."""
    health, login = await health_of(request), login_of(request)
    if health.reading is None:
        return answer({"findings": None})
    sees_all = login.is_root or login is health.observer
    found = [one._asdict() for one in health.findings() if sees_all or one.kind not in ROOT_ONLY_KINDS]
    members = health.reading.members
    return answer(
        {
            "findings": found,
            "members": {"total": len(members), "answering": sum(member.answers for member in members)},
            "failures_tolerated": health.reading.failures_tolerated,
        }
    )


async def load(request: Request) -> Response:
    """Return what `actdctl top` shows."""
    login = login_of(request)
    found = await top(login.client, seconds=LOAD_S, members=await login.by_member())
    return answer(found.model_dump(mode="json") | {"own_addresses": own_addresses()})


async def slow(request: Request) -> Response:
    """Return the slow and large requests, newest first."""
    login = login_of(request)
    found = await slow_requests(login.client, members=await login.by_member())
    requests = [
        one.model_dump(mode="json") | {"range": range_text(key_bytes(one.key), key_bytes(one.range_end))}
        for one in found.requests
    ]
    return answer({"requests": requests, "unreachable": found.unreachable})


async def usage(request: Request) -> Response:
    """Stream what `actdctl du` shows, with its progress. A recent result is used instead, unless `again` is given."""
    parameters = request.query_params
    return live(_scan(login_of(request), key_bytes(parameters.get("prefix", "")), is_asked="again" in parameters))


async def _scan(login: Login, prefix: bytes, *, is_asked: bool) -> AsyncGenerator[dict[str, Any]]:
    await login.members()  # authentication may have been enabled since the last scan
    if not is_asked:
        if (kept := login.scans.get(prefix)) and (age_s := time.monotonic() - kept[0]) < SCAN_KEPT_S:
            yield kept[1].model_dump(mode="json") | {"age_s": age_s}
            return
        if (store_bytes := (await login.client.status()).db_size_in_use_bytes) > UNASKED_BYTES_MAX:
            yield {"store_bytes": store_bytes}
            return
    async with contextlib.aclosing(du(login.client, prefix)) as results:
        async for found in results:
            if found.is_complete:
                login.scans[prefix] = time.monotonic(), found
                if len(login.scans) > SCANS_MAX:
                    del login.scans[next(iter(login.scans))]
            yield found.model_dump(mode="json") | {"age_s": 0}


VIEW: Final = View(
    "overview", "Overview", tuple(Route(f"/{route.__name__}", route) for route in (findings, load, slow, usage))
)
