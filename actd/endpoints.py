"""The endpoints that a client connects to first."""

import os
import re
from collections.abc import Sequence
from typing import Final

ENDPOINTS_VARIABLE: Final = "ACTD_ENDPOINTS"
"""Environment variable with endpoints for clients that are created without any, separated by commas."""
LOCAL_ENDPOINTS: Final = ("tcp://127.0.0.1:2381", "tcp://127.0.0.1:22381", "tcp://127.0.0.1:32381")
"""The nodes of the shipped `cluster.toml`. A single node with default settings has the first one."""
_ENDPOINT: Final = re.compile(r"(?:tcp://)?((?:[a-zA-Z0-9][\w.-]*|\[[0-9a-fA-F.]*:[\w:.%]*\]):(\d{1,5}))", re.ASCII)


def parse_endpoint(text: str) -> str:
    """Return an endpoint in the form `tcp://host:port`, as servers name it.

    Raises:
        ValueError: `text` has none of the accepted forms, which the message names.
    """
    found = _ENDPOINT.fullmatch(text.strip()) if isinstance(text, str) else None
    if found is None or not 0 < int(found[2]) < 1 << 16:
        raise ValueError(
            f"{text!r} is not an endpoint: write host:port, [IPv6 address]:port or tcp://host:port, with the member's "
            "port for ZeroMQ clients (2381 by default)"
        )
    return f"tcp://{found[1]}"


def initial_endpoints(endpoints: str | Sequence[str] | None) -> tuple[str, ...]:
    """Return the given endpoints; for None, those of the environment variable or of the local cluster.

    A string can contain several endpoints, separated by commas.

    Raises:
        ValueError: there is no endpoint, or one is invalid.
    """
    if endpoints is None:
        endpoints = os.environ.get(ENDPOINTS_VARIABLE, LOCAL_ENDPOINTS)
    if isinstance(endpoints, str):
        endpoints = [entry for entry in endpoints.split(",") if entry.strip()]
    found = tuple(map(parse_endpoint, endpoints))
    if not found:
        raise ValueError("a client needs at least one endpoint")
    return found
