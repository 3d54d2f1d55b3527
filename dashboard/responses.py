"""Responses of the API: JSON, endless streams of JSON lines, and errors."""

import asyncio
import contextlib
import json
from collections.abc import AsyncGenerator, AsyncIterator
from typing import Any, Final

from starlette.requests import Request
from starlette.responses import JSONResponse, Response, StreamingResponse

from actd import ActdError, PermissionDenied, Unavailable, Unsupported
from dashboard.logins import LoginRequired, login_of
from protocol.errors import ErrorCode

HEARTBEAT_S: Final = 10.0
"""An idle stream sends an empty line at this interval, so that a closed connection is noticed."""
LOGIN_ERRORS: Final = frozenset({ErrorCode.INVALID_AUTH_TOKEN, ErrorCode.AUTH_OLD_REVISION, ErrorCode.USER_EMPTY})
"""Errors that a login resolves."""
LOGIN_TEXT: Final = "log in first"


class BadRequest(Exception):
    """The browser's request is invalid; the text says why."""

    status = 400


def answer(data: Any) -> Response:
    return JSONResponse(data)


async def json_body(request: Request) -> dict[str, Any]:
    try:
        body = await request.json()
    except ValueError as error:
        raise BadRequest(f"the body is not JSON: {error}") from error
    if not isinstance(body, dict):
        raise BadRequest("the body is not a JSON object")
    return body


def describe(error: Exception) -> tuple[int, str]:
    """Return the HTTP status and the text for an error of a handler."""
    if isinstance(error, LoginRequired):
        return 401, LOGIN_TEXT
    if isinstance(error, BadRequest):
        return error.status, str(error)
    assert isinstance(error, ActdError), "the other errors are faults of the dashboard"
    if error.code in LOGIN_ERRORS:
        return 401, LOGIN_TEXT
    if isinstance(error, Unsupported):
        return 501, str(error)
    if isinstance(error, PermissionDenied):
        return 403, "you do not have permission for this"
    text = str(error).removeprefix("etcdserver: ")
    return (503 if error.retryable else 400), text


async def on_error(request: Request, error: Exception) -> Response:
    status, text = describe(error)
    if isinstance(error, Unavailable) and not error.outcome_unknown:
        with contextlib.suppress(ActdError, LoginRequired):  # the first error says enough
            login = login_of(request)
            statuses = await login.statuses()
            voters = [member for member in await login.members() if not member.is_learner]
            down = sorted(member.name for member in voters if statuses.get(member) is None)
            if down and 2 * len(down) >= len(voters):
                text = f"No majority: {' and '.join(down)} did not answer. The overview says what to do."
    return JSONResponse({"error": text}, status)


def live(items: AsyncGenerator[Any]) -> Response:
    """Return a response that sends each item as one line of JSON, until the browser disconnects or `items` ends.

    An error ends the stream with the line `{"failure": {"status": ..., "error": ...}}`.
    """
    return StreamingResponse(_lines(items), media_type="application/x-ndjson", headers={"Cache-Control": "no-store"})


async def _lines(items: AsyncGenerator[Any]) -> AsyncIterator[str]:
    following: asyncio.Task[Any] | None = None
    yield "\n"  # the browser sees at once that the stream is open
    try:
        while True:
            following = following or asyncio.ensure_future(anext(items))
            done, _ = await asyncio.wait({following}, timeout=HEARTBEAT_S)
            if not done:
                yield "\n"
                continue
            item, following = following.result(), None
            yield json.dumps(item, separators=(",", ":")) + "\n"
    except StopAsyncIteration:
        return
    except (ActdError, LoginRequired, BadRequest) as error:
        status, text = describe(error)
        yield json.dumps({"failure": {"status": status, "error": text}}) + "\n"
    finally:
        if following is not None:
            following.cancel()
            await asyncio.wait({following})
        await items.aclose()
