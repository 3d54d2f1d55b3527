"""Measures what an open page of the dashboard costs: `python -m tools.bench.dashboard_cost raft keys`.

h2load writes to three nodes all the time, while a view is closed and open in alternating rounds. A browser on this
machine takes CPU time from the nodes. Without `--browser`, a cheap client makes the page's requests instead, as a
browser on another machine does.
"""

import asyncio
import contextlib
import os
import signal
import statistics
import struct
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Annotated, Final, NamedTuple

import psutil
import typer

from actd import AsyncClient
from dashboard.logins import SESSION_HEADER
from testing.browser import Page, running_browser
from testing.launcher.machine import free_ports
from tools.bench.clients.grpc_load import BenchFailed
from tools.bench.load_runners import PUT_PATH, body_of
from tools.bench.load_table import Case
from tools.bench.target import Actd, cpu_seconds
from tools.command import Command

CONNECTIONS: Final = 64
WARM_UP_S: Final = 2.0
SHORT_ROUND_S: Final = 0.13
"""Not a divisor of the intervals of the pages and the nodes."""
PAGE_LOAD_S: Final = 1.0
"""The time after the first picture in which the browser still works on the new page."""


class ViewRequests(NamedTuple):
    """What the page of a view does."""

    ready: str
    """The selector of an element that exists once the page shows its data."""
    stream: str
    polls: dict[str, float]
    """The interval in seconds, by path."""


HEADER: Final = {"cluster/": 3.0}
VIEWS: Final = {
    "overview": ViewRequests(
        ".load table", "", HEADER | {"overview/findings": 3.0, "overview/load": 3.0, "overview/slow": 5.0}
    ),
    "raft": ViewRequests(".ring .leader", "raft/events", HEADER),
    "keys": ViewRequests(".tree .name", "keys/changes", HEADER),
    "clients": ViewRequests(".content table", "", HEADER | {"clients/connections": 3.0}),
    "health": ViewRequests("[aria-label=Members] table", "", HEADER | {"health/history": 5.0}),
}
OpenView = Callable[[], contextlib.AbstractAsyncContextManager[None]]

app = Command("bench.dashboard_cost", __doc__)


async def request(port: int, path: str) -> None:
    """Make a request to the dashboard's API, and discard the response."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    with contextlib.closing(writer):
        head = f"GET /api/{path} HTTP/1.1\r\nHost: 127.0.0.1\r\n{SESSION_HEADER}: \r\nConnection: close\r\n\r\n"
        writer.write(head.encode())
        if b" 200 " not in (status := await reader.readline()):
            raise BenchFailed(f"{path}: {status!r}")
        while await reader.read(1 << 16):
            pass


def cheap_client(port: int, view: ViewRequests) -> OpenView:
    """Return a function that opens a view without a browser. The intervals of its polls run only while it is open."""
    remaining_s = dict.fromkeys(view.polls, 0.0)

    async def poll(path: str) -> None:
        while True:
            due = time.monotonic() + remaining_s[path]
            try:
                await asyncio.sleep(remaining_s[path])
            finally:
                remaining_s[path] = due - time.monotonic()
            remaining_s[path] = view.polls[path]
            await request(port, path)

    @contextlib.asynccontextmanager
    async def open_view() -> AsyncIterator[None]:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(poll(path)) for path in view.polls]
            tasks += [group.create_task(request(port, view.stream))] if view.stream else []
            yield
            for task in tasks:
                task.cancel()

    return open_view


def real_browser(page: Page, name: str) -> OpenView:
    @contextlib.asynccontextmanager
    async def open_view() -> AsyncIterator[None]:
        page.show(f"/{name}")
        page.wait_for(f"document.querySelector('{VIEWS[name].ready}')")
        await asyncio.sleep(PAGE_LOAD_S)
        yield
        page.show("/static/icon.svg")
        await asyncio.sleep(PAGE_LOAD_S)

    return open_view


def first_load(page: Page, name: str) -> str:
    """Return the time until a view shows its data, and its bytes, with an empty cache."""
    page.call("Network.clearBrowserCache")
    page.errors()
    page.show(f"/{name}")
    page.wait_for(f"document.querySelector('{VIEWS[name].ready}')")
    text = f"ready after {page.evaluate('performance.now()'):.0f} ms, {page.received_bytes() / 1000:.0f} kB"
    page.show("/static/icon.svg")
    return text


def with_descendants(pids: list[int]) -> list[int]:
    """Return these processes and all that they have started."""
    return [*pids, *(child.pid for pid in pids for child in psutil.Process(pid).children(recursive=True))]


async def compare(endpoint: str, open_view: OpenView, viewers: list[int], rounds: int, round_s: float) -> str:
    """Return the rate with the open view, as a part of the rate in the rounds between.

    The text also has the CPU time of the processes `viewers` while the view is open.
    """
    async with AsyncClient(endpoint) as client:

        async def rate() -> float:
            await asyncio.sleep(round_s / 5)  # streams begin or end
            first, began = (await client.status()).revision, time.monotonic()
            await asyncio.sleep(round_s)
            return ((await client.status()).revision - first) / (time.monotonic() - began)

        closed, opened, shares = [], [], []
        for _ in range(rounds):
            async with open_view():
                pids = with_descendants(viewers)
                used_s, began = cpu_seconds(pids), time.monotonic()
                opened.append(await rate())
                shares.append((cpu_seconds(pids) - used_s) / (time.monotonic() - began))
            closed.append(await rate())
    if not all(closed):
        raise BenchFailed("the load has stopped")
    # One divisor for all rounds: the mean of quotients of two noisy rates is too high.
    ratios = [1 + (one - other) / statistics.mean(closed) for one, other in zip(opened, closed, strict=True)]
    error = statistics.stdev(ratios) / rounds**0.5
    return (
        f"{100 * statistics.mean(ratios):.1f} ± {100 * error:.1f} % of {statistics.mean(closed):,.0f} puts/s; "
        f"dashboard and browser use {100 * statistics.mean(shares):.1f} % of a core"
    )


async def compare_with_pauses(endpoint: str, open_view: OpenView, viewers: list[int], rounds: int) -> str:
    """Return the rate with the open view, as a part of the rate while the processes `viewers` are paused.

    The rounds are too short for the machine to change its speed, so the error is much smaller than that of `compare`.
    The viewers catch up after each pause, so the mean of all rounds is the rate with an open view. The nodes report in
    all rounds: their part of the cost is not in the result.
    """
    async with AsyncClient(endpoint) as client, open_view():
        pids = with_descendants(viewers)

        async def rate(signal_number: int) -> float:
            first, began = (await client.status()).revision, time.monotonic()
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal_number)
            await asyncio.sleep(SHORT_ROUND_S)
            return ((await client.status()).revision - first) / (time.monotonic() - began)

        try:
            pairs = [(await rate(signal.SIGSTOP), await rate(signal.SIGCONT)) for _ in range(rounds)]
        finally:
            await rate(signal.SIGCONT)
    without = statistics.mean(paused for paused, _ in pairs)
    ratios = [1 + (running - paused) / 2 / without for paused, running in pairs]
    error = statistics.stdev(ratios) / rounds**0.5
    return f"{100 * statistics.mean(ratios):.1f} ± {100 * error:.1f} % of {without:,.0f} puts/s with paused viewers"


@contextlib.contextmanager
def running_cluster(directory: Path) -> Iterator[tuple[Actd, int, int]]:
    """Return a context with three nodes, and the port and the process id of their dashboard."""
    with contextlib.ExitStack() as stack:
        cluster = Actd(directory)
        stack.callback(cluster.stop)
        cluster.start()
        (port,) = free_ports(1)
        # The worse case: the dashboard begins at a follower.
        endpoints = sorted(map(cluster.zmq, cluster.clients), key=leader_endpoint(cluster).__eq__)
        options = ["--listen", f"127.0.0.1:{port}", "--endpoints", ",".join(endpoints)]
        dashboard = cluster.spawn([sys.executable, "-m", "tools.dashboard", *options])
        time.sleep(WARM_UP_S)
        yield cluster, port, dashboard.pid


def leader_endpoint(cluster: Actd) -> str:
    """Return the leader's address for ZeroMQ clients."""
    return cluster.zmq(cluster.leader())


def start_load(cluster: Actd) -> None:
    """Start endless puts at the leader."""
    body, file = body_of(Case("put", CONNECTIONS, 0)), cluster.directory / "put"
    file.write_bytes(b"\0" + struct.pack(">I", len(body)) + body)
    command = ["h2load", "--duration=86400", f"--clients={CONNECTIONS}", f"--data={file}"]
    command += ["-H", "content-type: application/grpc", "-H", "te: trailers", f"http://{cluster.leader()}{PUT_PATH}"]
    cluster.spawn(command)
    time.sleep(WARM_UP_S)


@app.command()
def measure(
    views: Annotated[list[str], typer.Argument(help=", ".join(VIEWS))],
    browser: Annotated[bool, typer.Option("--browser", help="use Chromium, and measure the first load too")] = False,
    rounds: Annotated[int, typer.Option(min=2, help="rounds with an open view")] = 40,
    round_s: Annotated[float, typer.Option(help="length of a round")] = 3.0,
    pauses: Annotated[
        bool, typer.Option("--pauses", help="keep the view open, and pause dashboard and browser in short rounds")
    ] = False,
) -> None:
    """Print the figures of each view, with the standard error of the rate."""
    if unknown := set(views) - set(VIEWS):
        raise typer.BadParameter(f"there is no view {min(unknown)}")
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        cluster, port, dashboard = stack.enter_context(running_cluster(directory / "cluster"))
        page, viewers = None, [dashboard]
        start_load(cluster)
        if browser:
            chromium = stack.enter_context(running_browser(directory))
            viewers.append(chromium.pid)
            page = chromium.open(f"http://127.0.0.1:{port}/static/icon.svg")
            time.sleep(WARM_UP_S)
            for name in views:
                typer.echo(f"{name}: {first_load(page, name)}")
            page.call("Network.disable")  # the reports to DevTools cost CPU time, and a user has none
        if pauses:  # what the dashboard and the browser cost even without a page
            text = asyncio.run(compare_with_pauses(leader_endpoint(cluster), contextlib.nullcontext, viewers, rounds))
            typer.echo(f"no page: {text}")
        for name in views:
            open_view = real_browser(page, name) if page else cheap_client(port, VIEWS[name])
            arguments = leader_endpoint(cluster), open_view, viewers, rounds
            text = asyncio.run(compare_with_pauses(*arguments) if pauses else compare(*arguments, round_s))
            typer.echo(f"{name}: {text}")
        typer.echo(f"memory of the dashboard: {psutil.Process(dashboard).memory_info().rss / 1e6:.0f} MB")


if __name__ == "__main__":
    app()
