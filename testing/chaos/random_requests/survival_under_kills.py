"""Send random requests to three members that are killed and restarted, and check that the cluster survives.

Checks: only killed processes end, only reads that meet an injected bug fail with `Internal`, every member serves, also
after a restart of all, and all stores are equal.
The run kills whole nodes, so a supervisor logs the end of an actor only if the actor failed.
"""

import random
import threading
import time
from collections import Counter, deque
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, TypeVar

from google.protobuf.message import Message

from protocol.protobuf import rpc_pb2 as rpc
from testing.chaos.cluster.host_pauses import HostPauseMonitor
from testing.chaos.cluster.target import make_target
from testing.chaos.faults.interface import start_stopped_nodes
from testing.chaos.faults.processes import KillNodes
from testing.chaos.random_requests.requests_to_all_rpcs import (
    ROOT,
    RequestGenerator,
    Step,
    is_logged,
    with_member_ids,
)
from testing.chaos.random_requests.rpc_list import RPCS
from testing.chaos.random_requests.rpc_transports import CallResult, Endpoint, json_of
from testing.chaos.random_requests.shared_keys import INTERNAL_TEXT, must_fail, send_v2, shared_key_requests
from testing.chaos.random_requests.v2_requests import V2HttpRequest
from testing.chaos.run_phases import HEAL_S
from testing.chaos.verdict.node_log_checks import ended_processes
from testing.chaos.verdict.store_hashes import store_hashes
from testing.launcher.cluster import Cluster
from testing.launcher.machine import cluster_slot

CALL_S: Final = 3.0
STREAM_S: Final = 0.5
"""Time limit for reading a stream that does not end."""
CLIENTS: Final = 6
SHARED_KEYS_CLIENTS: Final = 2
DOWN_S: Final = (0.5, 2.0)
UP_S: Final = (6.0, 12.0)
SHOWN_CHARS_MAX: Final = 400
LATEST: Final = 10
"""Number of recent requests of each client in the report."""
SETTINGS: Final[dict[str, dict[str, object]]] = {
    "auth": {"bcrypt_cost": 4},
    "raft": {"heartbeat_interval_ms": 100, "election_timeout_ms": 1000},
}


_TRY_AGAIN: Final = ("UNAVAILABLE", "DEADLINE_EXCEEDED", "UNKNOWN")
M = TypeVar("M", bound=Message)


class _NotServed(Exception):
    """A healthy cluster did not serve a request; the text has the details."""


@dataclass
class SurvivalVerdict:
    """The result of a run."""

    answers: Counter[tuple[str, str]] = field(default_factory=Counter)
    """Calls by RPC and status."""
    texts: Counter[str] = field(default_factory=Counter)
    """Errors by status and text."""
    kills: int = 0
    failures: list[str] = field(default_factory=list)
    """Failed checks; empty if the run passed."""
    latest_requests: list[str] = field(default_factory=list)
    """The last requests before a process ended unexpectedly."""


def run(
    seed: int, seconds: float, directory: Path, print_line: Callable[[str], None] = lambda _line: None
) -> SurvivalVerdict:
    """Start a cluster, send requests for `seconds`, and return the verdict.

    Raises:
        ClusterFailed: the cluster did not start.
    """
    with cluster_slot(), HostPauseMonitor() as watch:
        target = make_target("actd", directory, 3, SETTINGS)
        try:
            target.launch_separately()
            target.await_leader()
            return _Run(seed, target, watch, print_line).run(seconds)
        finally:
            target.close()


class _Client(threading.Thread):
    """A thread that sends one sequence of requests to random members."""

    def __init__(self, number: int, run: "_Run") -> None:
        super().__init__(name=f"requests {number}", daemon=True)
        self._run = run
        self._generator = RequestGenerator(run.seed, number, CLIENTS)
        self._random = random.Random(f"{run.seed} {number} members")
        self.latest: deque[Step] = deque(maxlen=LATEST)
        """The last requests; the newest one may still run."""

    def run(self) -> None:
        """Send requests until the run is over."""
        endpoints = self._run.endpoints()
        try:
            while not self._run.stopping.is_set():
                self._send(endpoints)
        except Exception as error:  # noqa: BLE001 - any exception makes the run invalid
            self._run.verdict.failures.append(f"{self.name}: {type(error).__name__}: {error}")
        finally:
            for endpoint in endpoints.values():
                endpoint.close()

    def _send(self, endpoints: dict[str, Endpoint]) -> None:
        step = with_member_ids(self._generator.step(), self._run.initial_members, self._run.added)
        self.latest.append(step)
        answer = endpoints[self._choose(endpoints)].send(step, STREAM_S if step.rpc.is_stream else CALL_S)
        self._run.count(step, answer)
        for response in answer.responses[-1:]:
            self._generator.learn(step, response)

    def _choose(self, endpoints: dict[str, Endpoint]) -> str:
        """Return a random member, preferably one that runs."""
        names = self._random.sample(list(endpoints), 2)
        return names[0] if self._run.target.running(names[0]) else names[1]


class _SharedKeysClient(_Client):
    """A thread that uses both APIs on the same keys."""

    def _send(self, endpoints: dict[str, Endpoint]) -> None:
        name = self._choose(endpoints)
        for request in shared_key_requests(self._random, f"/shared/{self._random.getrandbits(40):x}"):
            if isinstance(request, Step):
                answer = endpoints[name].send(request, CALL_S)
            else:
                answer = send_v2(self._run.target.client_address(name), request, CALL_S)
            self._run.count(request, answer)
            if self._run.stopping.is_set() or not self._run.target.running(name):
                return


class _Run:
    """One run on a started cluster."""

    def __init__(self, seed: int, target: Cluster, watch: HostPauseMonitor, print_line: Callable[[str], None]) -> None:
        self.seed = seed
        self.stopping = threading.Event()
        self.verdict = SurvivalVerdict()
        self.initial_members: list[int] = []
        self.added = 0
        self.target = target
        self._watch = watch
        self._print_line = print_line
        self._lock = threading.Lock()

    def endpoints(self) -> dict[str, Endpoint]:
        """Return new connections to every member; the caller closes them."""
        return {name: Endpoint(self.target.client_address(name), self.target.zmq(name)) for name in self.target.names}

    def count(self, step: Step | V2HttpRequest, answer: CallResult) -> None:
        """Count a response, and check that exactly the reads that meet the injected bug fail because of it."""
        name = step.rpc.name if isinstance(step, Step) else f"v2 {step.method}"
        with self._lock:
            self.verdict.answers[name, answer.status] += 1
            if answer.status == "OK" if must_fail(step) else answer.text == INTERNAL_TEXT:
                self.verdict.failures.append(f"{str(step)[:SHOWN_CHARS_MAX]} ended with {answer.status}")
            if answer.status != "OK":
                self.verdict.texts[f"{answer.status}: {answer.text[:100]}"] += 1
            for response in answer.responses:
                if isinstance(response, rpc.MemberAddResponse):
                    self.added = response.member.ID

    def run(self, seconds: float) -> SurvivalVerdict:
        """Create the users, run the load with faults, and check the members."""
        with closing(self.endpoints()["n1"]) as first_endpoint:
            try:
                self._make_users(first_endpoint)
                members = self._ask(first_endpoint, rpc.MemberListRequest(), rpc.MemberListResponse).members
                self.initial_members = [member.ID for member in members]
                self._load(seconds)
                if not self.verdict.failures:
                    self._check_members(first_endpoint)
            except _NotServed as error:
                self.verdict.failures.append(str(error))
        return self.verdict

    def _make_users(self, first_endpoint: Endpoint) -> None:
        for step in RequestGenerator(self.seed).beginning():
            try:
                self._ask(first_endpoint, step.messages[0], step.rpc.response)
            except _NotServed as error:
                if "already exists" not in str(error):  # an earlier attempt succeeded without a response
                    raise

    def _load(self, seconds: float) -> None:
        """Let the clients send requests while members are killed."""
        clients = [_Client(number, self) for number in range(CLIENTS)]
        clients += [_SharedKeysClient(number, self) for number in range(CLIENTS, CLIENTS + SHARED_KEYS_CLIENTS)]
        for client in clients:
            client.start()
        try:
            if self._kill_members(seconds):
                steps = [step for client in clients for step in client.latest]
                self.verdict.latest_requests = [command(step) for step in steps if is_logged(step)]
        finally:
            self.stopping.set()
            for client in clients:
                client.join()

    # --- while requests are sent -------------------------------------------------------------------

    def _kill_members(self, seconds: float) -> bool:
        """Kill and restart members in turn; return True as soon as a process has ended unexpectedly."""
        rng = random.Random(f"{self.seed} kills")
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            if self._wait(min(rng.uniform(*UP_S), until - time.monotonic())):
                return True
            fault = KillNodes()
            self._print_line(fault.begin(self.target, rng))
            self.verdict.kills += 1
            ended = self._wait(rng.uniform(*DOWN_S))
            fault.end(self.target)
            if ended:
                return True
        return False

    def _wait(self, seconds: float) -> bool:
        """Wait for `seconds`; return True as soon as a process has ended unexpectedly."""
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            if self._has_ended_processes():
                return True
            self.stopping.wait(0.3)
        return False

    def _has_ended_processes(self) -> bool:
        """Add the processes that ended unexpectedly to the failures; return whether there is any failure."""
        self.verdict.failures += ended_processes(self.target)
        return bool(self.verdict.failures)

    # --- afterwards --------------------------------------------------------------------------------

    def _check_members(self, first_endpoint: Endpoint) -> None:
        """Disable authentication and alarms, then check all members before and after a restart of the cluster."""
        self._print_line("checking that every member serves, restarts, and has the same store")
        start_stopped_nodes(self.target, self.target.names)
        self._ask(first_endpoint, rpc.AuthDisableRequest(), rpc.AuthDisableResponse)
        for alarm in self._ask(first_endpoint, rpc.AlarmRequest(), rpc.AlarmResponse).alarms:
            undo = rpc.AlarmRequest(action="DEACTIVATE", memberID=alarm.memberID, alarm=alarm.alarm)  # type: ignore[arg-type]
            self._ask(first_endpoint, undo, rpc.AlarmResponse)
        self._compare(first_endpoint)
        for name in self.target.names:
            self.target.kill_node(name)
        start_stopped_nodes(self.target, self.target.names)
        self._compare(first_endpoint)
        self._has_ended_processes()

    def _compare(self, first_endpoint: Endpoint) -> None:
        """Check that every member answers a linearizable read, and that all stores are equal."""
        for endpoint in self.endpoints().values():
            with closing(endpoint):
                self._ask(endpoint, rpc.RangeRequest(key=b"served"), rpc.RangeResponse)
        revision = self._ask(first_endpoint, rpc.PutRequest(key=b"end"), rpc.PutResponse).header.revision
        hashes = store_hashes(self.target, revision, self._watch.running_s, HEAL_S)
        if None in hashes.values() or len(set(hashes.values())) > 1:
            self.verdict.failures.append(f"stores differ at revision {revision}: {hashes}")
        until = self._watch.running_s() + HEAL_S
        while len(set((member_hashes := self._member_hashes()).values())) > 1:
            if self._watch.running_s() > until:  # a lease that expires between two calls changes the hash
                self.verdict.failures.append(f"leases, users, roles or alarms differ: {member_hashes}")
                return

    def _member_hashes(self) -> dict[str, int]:
        """Return each member's hash of its whole replicated state."""
        found = {}
        for name, endpoint in self.endpoints().items():
            with closing(endpoint):
                found[name] = self._ask(endpoint, rpc.HashRequest(), rpc.HashResponse).hash
        return found

    def _ask(self, endpoint: Endpoint, request: Message, form: type[M]) -> M:
        """Make a call as root; retry while the cluster is unavailable.

        Raises:
            _NotServed: the call was refused, or failed for `HEAL_S`.
        """
        method = next(method for method in RPCS.values() if method.request is type(request) and not method.is_stream)
        until = self._watch.running_s() + HEAL_S
        while True:
            answer = endpoint.send(Step(method, (request,), ROOT), CALL_S)
            if answer.status == "OK":
                (response,) = answer.responses
                assert isinstance(response, form), f"{method.name} returns a {form.__name__}"
                return response
            if answer.status not in _TRY_AGAIN or self._watch.running_s() > until:
                raise _NotServed(f"{method.name} as root ended with {answer.status}: {answer.text}")
            time.sleep(0.1)


def command(step: Step) -> str:
    """Return a step as a command line; a long body is truncated."""
    body = "".join(map(json_of, step.messages))
    shown = body if len(body) < SHOWN_CHARS_MAX else body[:SHOWN_CHARS_MAX] + f"… ({len(body)} characters)"
    return f"curl HOST{step.rpc.json_path or step.rpc.path} -d '{shown}'  # as {step.user or 'nobody'}"
