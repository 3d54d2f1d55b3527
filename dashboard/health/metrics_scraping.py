"""Reads the `/metrics` page of a member, and checks whether the member answers."""

import asyncio
import http.client
import re
import ssl
from collections.abc import Iterator
from typing import Final
from urllib.parse import urlsplit

TIMEOUT_S: Final = 15.0
"""A member that has ended refuses the connection at once; one that is only slow must not look dead."""
PROBE_TIMEOUT_S: Final = 2.0
PAGE_BYTES_MAX: Final = 8 * 1024 * 1024
_LABEL: Final = re.compile(r'(\w+)="((?:[^"\\]|\\.)*)"')

Labels = tuple[tuple[str, str], ...]
Metrics = dict[str, dict[Labels, float]]
"""Values by name and labels. Zeros are omitted."""


class Unreachable(Exception):
    """The member does not serve its metrics."""


async def read_metrics(url: str, wanted: frozenset[str], context: ssl.SSLContext | None) -> Metrics:
    """Return the metrics whose names are in `wanted`.

    Raises:
        Unreachable: the member does not serve them in time.
    """
    try:
        text = await asyncio.to_thread(_get, url, "/metrics", TIMEOUT_S, context)
    except (OSError, http.client.HTTPException) as error:
        raise Unreachable(str(error)) from error
    return parse(text, wanted)


async def answers(url: str, context: ssl.SSLContext | None) -> bool:
    """Return whether a member serves its cheapest page within `PROBE_TIMEOUT_S`."""
    try:
        await asyncio.to_thread(_get, url, "/version", PROBE_TIMEOUT_S, context)
    except (OSError, http.client.HTTPException):
        return False
    return True


def _get(url: str, path: str, timeout_s: float, context: ssl.SSLContext | None) -> str:
    parts = urlsplit(url)
    host, port = parts.hostname or "", parts.port
    if parts.scheme == "https":
        connection: http.client.HTTPConnection = http.client.HTTPSConnection(
            host, port, timeout=timeout_s, context=context
        )
    else:
        connection = http.client.HTTPConnection(host, port, timeout=timeout_s)
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        if response.status != 200:
            raise http.client.HTTPException(f"status {response.status}")
        return response.read(PAGE_BYTES_MAX).decode("utf-8", "replace")
    finally:
        connection.close()


def parse(text: str, wanted: frozenset[str]) -> Metrics:
    """Return the wanted metrics in a page of Prometheus' text format."""
    found: Metrics = {}
    for name, labels, value in _lines(text):
        if name in wanted and value:
            found.setdefault(name, {})[tuple(_LABEL.findall(labels))] = value
    return found


def _lines(text: str) -> Iterator[tuple[str, str, float]]:
    for line in text.splitlines():
        if line.startswith("#"):
            continue
        series, _, value = line.rpartition(" ")
        name, _, labels = series.partition("{")
        try:
            yield name, labels, float(value)
        except ValueError:
            continue
