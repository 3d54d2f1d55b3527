"""Send the same random requests to a new node of actd and of real etcd, and find the first difference.

`response_normalization` defines which parts of two responses must be equal. `known_differences` has the requests that
are skipped. No fault is injected here.
"""

import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from itertools import chain
from pathlib import Path
from typing import Final, NamedTuple

from protocol.protobuf import rpc_pb2 as rpc
from testing.chaos.clients.watch_streams import GrpcWatch
from testing.chaos.cluster.target import make_target
from testing.chaos.random_requests.known_differences import are_equivalent, skip_reason
from testing.chaos.random_requests.requests_to_all_rpcs import ROOT, RequestGenerator, Step, is_logged, with_member_ids
from testing.chaos.random_requests.response_normalization import comparable_part
from testing.chaos.random_requests.rpc_list import RPCS
from testing.chaos.random_requests.rpc_transports import Endpoint
from testing.chaos.verdict.node_log_checks import ended_processes
from testing.launcher.cluster import Cluster

CALL_S: Final = 30.0
SETTINGS: Final[dict[str, dict[str, object]]] = {"auth": {"bcrypt_cost": 4}, "limits": {"max_key_bytes": 2 << 20}}
"""etcd has no limit for keys (docs/compatibility.md)."""
MEASURED_S: Final = 2.0
"""An actor reports its state more often than this, so a crash is in the log by then."""
WATCH_S: Final = 10.0
"""Time limit until both watches have received the same events."""
LAST_WATCH: Final = 1 << 40
"""The id of a watcher that is created last, for a key that has just changed."""
LAST_KEY: Final = b"\x00watched"


class Difference(NamedTuple):
    """A step with different responses."""

    step: Step
    etcd: object
    actd: object


@dataclass
class Comparison:
    """The result of a sequence."""

    steps: list[Step] = field(default_factory=list)
    """All steps so far, in order."""
    difference: Difference | None = None
    """The first difference; the sequence ends there, because later ones can be its consequences."""
    answers: Counter[tuple[str, str]] = field(default_factory=Counter)
    """Calls by RPC, and etcd's status or error text."""


class NodePair:
    """A new node of etcd and one of actd, which receive the same requests."""

    def __init__(self, etcd: Cluster, actd: Cluster) -> None:
        (name,) = actd.names
        self._actd = actd
        self._addresses = etcd.client_address(name), actd.client_address(name)
        self.sides = Endpoint(etcd.client_address(name)), Endpoint(actd.client_address(name), actd.zmq(name))
        self._initial_members: list[list[int]] = []
        self._added = [0, 0]
        for side in self.sides:
            method = RPCS["etcdserverpb.Cluster/MemberList"]
            (members,) = side.send(Step(method, (rpc.MemberListRequest(),)), CALL_S).responses
            assert isinstance(members, rpc.MemberListResponse), "MemberList returns a MemberListResponse"
            self._initial_members.append([member.ID for member in members.members])
        (status,) = self.sides[0].send(Step(RPCS["etcdserverpb.Maintenance/Status"], (rpc.StatusRequest(),)), CALL_S)[2]
        assert isinstance(status, rpc.StatusResponse), "Status returns a StatusResponse"
        self.version = tuple(int(part) for part in status.version.split(".")[:2])
        """The version of etcd."""

    def ask(self, step: Step) -> tuple[object, object]:
        """Make the call on both nodes, one after the other; return the comparable parts of the responses."""
        if step.rpc.request is rpc.WatchRequest:
            return self._watch(step)
        found = []
        for number, side in enumerate(self.sides):
            answer = side.send(with_member_ids(step, self._initial_members[number], self._added[number]), CALL_S)
            for response in answer.responses:
                if isinstance(response, rpc.MemberAddResponse):
                    self._added[number] = response.member.ID
            found.append(comparable_part(step, answer, self._initial_members[number]))
        return found[0], found[1]

    def _watch(self, step: Step) -> tuple[object, object]:
        """Send the same messages on a watch stream to each node; wait until the events are equal, at most `WATCH_S`.

        Servers send historical events with a delay. The events of the last watcher arrive with or after all others.
        """
        put = Step(RPCS["etcdserverpb.KV/Put"], (rpc.PutRequest(key=LAST_KEY),), ROOT)
        etcd, actd = (side.send(put, CALL_S) for side in self.sides)
        if not (etcd.responses and actd.responses):
            return etcd[:2], actd[:2]  # during an alarm no event can mark the end, so only the refusals are compared
        watches = []
        for address, side, (written,) in zip(
            self._addresses, self.sides, (etcd.responses, actd.responses), strict=True
        ):
            assert isinstance(written, rpc.PutResponse), "the put of root succeeds"
            last = rpc.WatchCreateRequest(key=LAST_KEY, start_revision=written.header.revision, watch_id=LAST_WATCH)
            before = [message for message in step.messages if isinstance(message, rpc.WatchRequest)]
            watches.append(GrpcWatch(address, last, before, side.token(step.user, CALL_S)))
        received: list[list[rpc.WatchResponse]] = [[], []]
        until = time.monotonic() + WATCH_S
        with ExitStack() as stack:
            for watch in watches:
                stack.enter_context(closing(watch))
            while True:
                for watch, responses in zip(watches, received, strict=True):
                    responses += watch.take(0.02)
                found = _transcript(received[0]), _transcript(received[1])
                over = all(
                    watch.ended or _has_all(responses) for watch, responses in zip(watches, received, strict=True)
                )
                if (over and found[0] == found[1]) or time.monotonic() > until:
                    return found

    def ended(self) -> list[str]:
        """Return the log lines of actd about unexpected process ends."""
        return ended_processes(self._actd)

    def close(self) -> None:
        for side in self.sides:
            side.close()


def _has_all(responses: Sequence[rpc.WatchResponse]) -> bool:
    """Return whether the last watcher has received its event or was refused."""
    return any(
        (response.watch_id == LAST_WATCH and response.events) or response.cancel_reason for response in responses
    )


def _transcript(responses: Sequence[rpc.WatchResponse]) -> dict[int, list[object]]:
    """Return the events of each watcher; how events are grouped into responses depends on timing, and so does progress.

    The events of a watcher that the client has cancelled are left out, for the same reason.
    """
    received: dict[int, list[object]] = {}
    cancelled = {response.watch_id for response in responses if response.canceled and not response.cancel_reason}
    for response in responses:
        if response.created:
            received.setdefault(response.watch_id, []).append("created")
        for event in response.events if response.watch_id not in cancelled else ():
            received.setdefault(response.watch_id, []).append(event.SerializeToString(deterministic=True))
        if response.canceled:
            received.setdefault(response.watch_id, []).append((response.cancel_reason, response.compact_revision))
    return received


@contextmanager
def start_node_pair(directory: Path) -> Iterator[NodePair]:
    """Start one node of etcd and one of actd; both stop when the context ends.

    Raises:
        ClusterFailed: there is no etcd, or a node did not start.
    """
    with ExitStack() as stack:
        targets = []
        for kind in ("etcd", "actd"):
            target = make_target(kind, directory / kind, 1, SETTINGS)
            stack.callback(target.close)
            target.launch_separately()
            targets.append(target)
        for target in targets:
            target.await_leader()
        yield stack.enter_context(closing(NodePair(*targets)))


def compare(
    pair: NodePair, seed: int, steps_max: int, should_continue: Callable[[], bool] = lambda: True
) -> Comparison:
    """Send the steps of a seed to both nodes until a response differs, `steps_max` is reached, or `should_continue`
    returns False.
    """
    generator = RequestGenerator(seed)
    found = Comparison()
    for step in chain(generator.beginning(), iter(generator.step, None)):
        if found.difference is not None or len(found.steps) >= steps_max or not should_continue():
            break
        if skip_reason(step, pair.version):
            continue
        etcd = _ask(pair, step, found)
        for response in etcd if isinstance(etcd, list) else ():
            generator.learn(step, response)
    _check_processes(pair, found)
    return found


def replay(pair: NodePair, steps: Iterable[Step]) -> Comparison:
    """Send these steps to both nodes until a response differs."""
    found = Comparison()
    for step in steps:
        _ask(pair, step, found)
        if found.difference is not None:
            break
    _check_processes(pair, found)
    return found


def _ask(pair: NodePair, step: Step, found: Comparison) -> object:
    found.steps.append(step)
    etcd, actd = pair.ask(step)
    found.answers[step.rpc.name, "OK" if isinstance(etcd, list | dict) else ": ".join(map(str, etcd))] += 1  # type: ignore[call-overload]
    if not are_equivalent(step, etcd, actd):
        found.difference = Difference(step, etcd, actd)
    return etcd


def _check_processes(pair: NodePair, found: Comparison) -> None:
    """Wait until actd's log would show a crashed process; report it as a difference."""
    until = time.monotonic() + MEASURED_S
    while not (ended := pair.ended()) and time.monotonic() < until:
        time.sleep(0.2)
    if ended:
        found.difference = Difference(found.steps[-1], "every process runs", "\n".join(ended))


def shorten(
    steps: Sequence[Step], fails: Callable[[Sequence[Step]], bool], should_continue: Callable[[], bool]
) -> list[Step]:
    """Return a shorter sequence that still fails; it always contains the last step.

    First remove all steps that do not change the store, then blocks of decreasing size, while `should_continue` returns
    True.
    """
    *kept, last = steps
    logged = [step for step in kept if is_logged(step)]
    if should_continue() and fails([*logged, last]):
        kept = logged
    size = len(kept)
    while size:
        start = 0
        while start < len(kept):
            if not should_continue():
                return [*kept, last]
            fewer = kept[:start] + kept[start + size :]
            if fails([*fewer, last]):
                kept = fewer
            else:
                start += size
        size //= 2
    return [*kept, last]
