"""The metrics page and the list of clients of a node with several gateways, from any of them.

The first gateway makes every metrics page. It alone adds up the counters of ended processes, so a counter does not
depend on the gateway that a scrape reaches.
"""

import asyncio
import contextlib
import itertools
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from typing import Any, Final

from actors.gateway.gateway_core import GatewayCore
from actors.gateway.gateway_loop import GatewayLoop
from actors.gateway.http.health_checks import CheckFailed
from actors.gateway.http.metrics_page import MetricsPage
from actors.gateway.http.node_metrics_and_debug_vars import REPORTS_S_MAX, NodeView
from actors.runtime.effects import Send
from protocol import codec
from protocol.gateway_numbers import number_base, sender_of
from protocol.messages.actor_lifecycle import MetricsReported
from protocol.messages.several_gateways import AskGateway, GatewayAnswered
from protocol.types import Millis

PAGE_S_MAX: Final = 4 * REPORTS_S_MAX
"""A gateway waits this long for the page of the first one, which waits for the other gateways and the other actors."""
PAGE_ATTEMPTS: Final = 2
"""A request is lost if the first gateway restarts."""

Parts = tuple[bytes, ...]


class GatewayRequests:
    """The requests of this gateway to the others, and its answers to theirs."""

    def __init__(self, loop: GatewayLoop, core: GatewayCore) -> None:
        self.topics: dict[str, Callable[[], Awaitable[Parts]]] = {}
        """The function that answers each topic."""
        self.others = [name for name in core.identity.gateways if name != core.name]
        self._loop = loop
        self._numbers = itertools.count(number_base(core.identity.gateway) + 1)
        self._open: dict[int, asyncio.Queue[Parts]] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        core.handlers["AskGateway"] = lambda message, _now: self.start(self._answer(message))
        core.handlers["GatewayAnswered"] = self._on_answered

    async def ask(self, gateways: Sequence[str], topic: str, timeout_s: float) -> list[Parts]:
        """Return the answers that arrive within `timeout_s`."""
        request = AskGateway(number=next(self._numbers), topic=topic)
        arriving = self._open[request.number] = asyncio.Queue()
        self._loop.perform([Send(name, request) for name in gateways])
        answers: list[Parts] = []
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    while len(answers) < len(gateways):
                        answers.append(await arriving.get())
        finally:
            del self._open[request.number]
        return answers

    def start(self, work: Coroutine[Any, Any, None]) -> None:
        """Run `work` as a task, and a turn after it."""
        task = self._loop.loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda _task: self._loop.perform([]))

    async def _answer(self, request: AskGateway) -> None:
        answer = GatewayAnswered(number=request.number, parts=await self.topics[request.topic]())
        self._loop.perform([Send(sender_of(request.number), answer)])

    def _on_answered(self, message: GatewayAnswered, _now: Millis) -> None:
        if message.number in self._open:
            self._open[message.number].put_nowait(message.parts)


class SharedNodeView(NodeView):
    """The data for the HTTP pages of a gateway that is not alone. It also completes the core's list of clients."""

    def __init__(self, loop: GatewayLoop, core: GatewayCore, page: MetricsPage, versions: tuple[str, str]) -> None:
        super().__init__(loop, core, core.identity, page, versions)
        self._name = core.name
        self._client_list = core.client_list
        self._requests = GatewayRequests(loop, core)
        self._requests.topics = {"page": self._page_parts, "metrics": self._own_metrics, "clients": self._own_clients}
        core.client_list.ask_other_gateways = lambda on_parts: self._requests.start(self._other_clients(on_parts))

    async def metrics(self) -> bytes:
        """Return the metrics page of the node.

        Raises:
            CheckFailed: the first gateway does not answer.
        """
        if self.identity.gateway == 0:
            for (encoded,) in await self._requests.ask(self._requests.others, "metrics", REPORTS_S_MAX):
                report = codec.decode(encoded)
                assert isinstance(report, MetricsReported), f"{report.kind} is no report of metrics"
                self._page.report(report)
            return await super().metrics()
        for _ in range(PAGE_ATTEMPTS):
            if answers := await self._requests.ask(self.identity.gateways[:1], "page", PAGE_S_MAX):
                return answers[0][0]
        raise CheckFailed("the gateway that makes the metrics page does not answer")

    async def _page_parts(self) -> Parts:
        return (await self.metrics(),)

    async def _own_metrics(self) -> Parts:
        return (codec.encode(self.measured().own_report(self._name, self.identity.incarnation)),)

    async def _own_clients(self) -> Parts:
        parts = []
        for part in self._client_list.messages():
            parts.append(part)
            await asyncio.sleep(0)  # serve other clients between two parts
        return tuple(parts)

    async def _other_clients(self, on_parts: Callable[[Iterable[bytes]], None]) -> None:
        answers = await self._requests.ask(self._requests.others, "clients", REPORTS_S_MAX)
        on_parts(itertools.chain.from_iterable(answers))
