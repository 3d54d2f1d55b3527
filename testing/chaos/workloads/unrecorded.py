"""The base of workloads whose calls are in no history, because no model covers them or because they are too many.

Such a workload is the only one of its run. It brings its own clients, and checks each response when it arrives.
"""

import threading
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, Final

from google.protobuf.message import Message

from testing.chaos.random_requests.requests_to_all_rpcs import ROOT, Step
from testing.chaos.random_requests.rpc_list import RPC_OF
from testing.chaos.random_requests.rpc_transports import Endpoint
from testing.chaos.verdict.trends import Measurements
from testing.launcher.cluster import Cluster

CALL_S: Final = 3.0
SERVE_S: Final = 60.0
"""Time in which a cluster without faults must serve a request."""
_TRY_AGAIN: Final = ("UNAVAILABLE", "DEADLINE_EXCEEDED", "UNKNOWN")


class NotServed(Exception):
    """A healthy cluster did not serve a request; the text has the details."""


class UnrecordedWorkload(ABC):
    """The run calls `prepare`, runs the `clients` beside the faults, calls `conclude`, and closes `resources`.

    Args:
        stopping: set when the faults are over, or at the first failure.
        clock: seconds without the pauses of the host, for deadlines.
    """

    def __init__(self, target: Cluster, seed: int, stopping: threading.Event, clock: Callable[[], float]) -> None:
        self.target = target
        self.seed = seed
        self.stopping = stopping
        self.failures: list[str] = []
        self.answers: Counter[tuple[str, str]] = Counter()
        """Calls by kind and status."""
        self.measurements: Measurements = {}
        self.resources = ExitStack()
        self._clock = clock
        self._lock = threading.Lock()

    @abstractmethod
    def prepare(self) -> None: ...

    @abstractmethod
    def clients(self) -> list[Callable[[], None]]:
        """Return a function for each client; the run repeats it on a thread of its own until `stopping` is set."""

    def conclude(self) -> None:  # noqa: B027 - optional
        """Make the last checks, and leave a cluster that anybody can read and write."""

    def latest_requests(self) -> list[str]:
        """Return the requests that can have caused a failure, as command lines."""
        return []

    def count(self, kind: str, status: str) -> None:
        with self._lock:
            self.answers[kind, status] += 1

    def endpoints(self) -> dict[str, Endpoint]:
        """Return new connections to every member, which are closed with `resources`."""
        made = {name: Endpoint(self.target.client_address(name), self.target.zmq(name)) for name in self.target.names}
        for endpoint in made.values():
            self.resources.callback(endpoint.close)
        return made

    def ask(self, endpoint: Endpoint, request: Message, user: str = ROOT, timeout_s: float = CALL_S) -> Any:
        """Return the response to a request; retry while the cluster is unavailable.

        Raises:
            NotServed: the call was refused, or failed for `SERVE_S`.
        """
        step = Step(RPC_OF[type(request)], (request,), user)
        until = self._clock() + SERVE_S
        while (answer := endpoint.send(step, timeout_s)).status != "OK":
            if answer.status not in _TRY_AGAIN or self._clock() > until:
                raise NotServed(f"{step.rpc.name} ended with {answer.status}: {answer.text}")
            time.sleep(0.1)
        return answer.responses[0]
