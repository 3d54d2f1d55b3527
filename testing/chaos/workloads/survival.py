"""Random requests to every RPC, as root, as a limited user and without a token, and v2 and v3 on the same few keys.

The workload checks that exactly the reads that meet an injected bug fail with `Internal`. The run checks the rest: that
no request ends a process, and that the stores stay equal.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Final

from protocol.protobuf import rpc_pb2 as rpc
from testing.chaos.random_requests.requests_to_all_rpcs import RequestGenerator, Step, is_logged, with_member_ids
from testing.chaos.random_requests.rpc_transports import SHOWN_CHARS_MAX, CallResult, Endpoint, command
from testing.chaos.random_requests.shared_keys import INTERNAL_TEXT, must_fail, send_v2, shared_key_requests
from testing.chaos.random_requests.v2_requests import V2HttpRequest
from testing.chaos.workloads.unrecorded import CALL_S, NotServed, UnrecordedWorkload

STREAM_S: Final = 0.5
"""Time limit for reading a stream that does not end."""
CLIENTS: Final = 6
SHARED_KEYS_CLIENTS: Final = 2
LATEST: Final = 10
"""Number of recent requests of each client in the report."""


class SurvivalWorkload(UnrecordedWorkload):
    """Legal but unusual requests to random members."""

    def prepare(self) -> None:
        """Create the users, and learn the ids of the members."""
        self._first = self.endpoints()["n1"]
        self._latest = [deque[Step](maxlen=LATEST) for _ in range(CLIENTS)]
        self._added = 0
        for step in RequestGenerator(self.seed).beginning():
            try:
                self.ask(self._first, step.messages[0])
            except NotServed as error:
                if "already exists" not in str(error):  # an earlier attempt succeeded without a response
                    raise
        self._members = [member.ID for member in self.ask(self._first, rpc.MemberListRequest()).members]

    def clients(self) -> list[Callable[[], None]]:
        senders: list[Callable[..., None]] = [
            partial(self._send_any, RequestGenerator(self.seed, number, CLIENTS), latest)
            for number, latest in enumerate(self._latest)
        ]
        senders += [self._send_to_shared_keys] * SHARED_KEYS_CLIENTS
        return [
            partial(send, self.endpoints(), Random(f"{self.seed} {number} members"))
            for number, send in enumerate(senders)
        ]

    def conclude(self) -> None:
        """Disable authentication and alarms."""
        self.ask(self._first, rpc.AuthDisableRequest())
        for alarm in self.ask(self._first, rpc.AlarmRequest()).alarms:
            undo = rpc.AlarmRequest(action=rpc.AlarmRequest.DEACTIVATE, memberID=alarm.memberID, alarm=alarm.alarm)
            self.ask(self._first, undo)

    def latest_requests(self) -> list[str]:
        return [command(step) for latest in self._latest for step in latest if is_logged(step)]

    def _send_any(
        self, generator: RequestGenerator, latest: deque[Step], endpoints: dict[str, Endpoint], rng: Random
    ) -> None:
        step = with_member_ids(generator.step(), self._members, self._added)
        latest.append(step)
        answer = endpoints[self._choose(rng)].send(step, STREAM_S if step.rpc.is_stream else CALL_S)
        self._check(step, answer)
        for response in answer.responses[-1:]:
            generator.learn(step, response)
            if isinstance(response, rpc.MemberAddResponse):
                self._added = response.member.ID

    def _send_to_shared_keys(self, endpoints: dict[str, Endpoint], rng: Random) -> None:
        name = self._choose(rng)
        for request in shared_key_requests(rng, f"/shared/{rng.getrandbits(40):x}"):
            if isinstance(request, Step):
                self._check(request, endpoints[name].send(request, CALL_S))
            else:
                self._check(request, send_v2(self.target.client_address(name), request, CALL_S))
            if self.stopping.is_set() or not self.target.running(name):
                return

    def _choose(self, rng: Random) -> str:
        """Return a random member, preferably one that runs."""
        first, second = rng.sample(self.target.names, 2)
        return first if self.target.running(first) else second

    def _check(self, step: Step | V2HttpRequest, answer: CallResult) -> None:
        self.count(step.rpc.name if isinstance(step, Step) else f"v2 {step.method}", answer.status)
        if answer.status == "OK" if must_fail(step) else answer.text == INTERNAL_TEXT:
            self.failures.append(f"{str(step)[:SHOWN_CHARS_MAX]} ended with {answer.status}")
