"""The bursts of `testing.bursts` while clients watch: each call may fail only itself.

Checks: no call ends with a bug or with an error that its neighbours have caused, a put that was refused is not applied,
every watch gets every event, and a snapshot of the store arrives. The simulator checks the contents of responses; this
workload adds the real links, files and transports.
"""

import http.client
import threading
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from random import Random
from time import monotonic
from typing import Any, Final

import grpc
from google.protobuf.message import Message

from protocol.errors import WIRE_ERRORS, ErrorCode
from protocol.protobuf import rpc_pb2 as rpc
from protocol.v2 import V2Read
from testing.bursts import PREFIX, PREFIX_END, Burst, Bursts
from testing.chaos.random_requests.requests_to_all_rpcs import NO_MEMBER, Step
from testing.chaos.random_requests.rpc_list import RPC_OF, RPCS
from testing.chaos.random_requests.rpc_transports import CallResult
from testing.chaos.verdict.node_log_checks import ended_processes
from testing.chaos.workloads.unrecorded import UnrecordedWorkload

CALL_S: Final = 60.0
"""Time limit of a call, and for the last events. Nothing is killed, so only a fault reaches it."""
CALLS_AT_ONCE: Final = 300
ROUNDS_PER_SEED: Final = 2
"""After these, the run takes other sizes and kinds of bursts."""
END: Final = PREFIX + b"end"
_TOO_LARGE: Final = WIRE_ERRORS[ErrorCode.RESPONSE_TOO_LARGE].text
_DEFINITE: Final = {error.text for error in WIRE_ERRORS.values() if not error.outcome_unknown}


def _can_be_too_large(request: Message | V2Read) -> bool:
    """Return whether a request is a read that can exceed a limit by itself: a txn of ranges, or a sort by value."""
    if isinstance(request, rpc.TxnRequest):
        return all(each.HasField("request_range") for each in request.success)
    return isinstance(request, rpc.RangeRequest) and request.sort_target == rpc.RangeRequest.VALUE


class _Watcher(threading.Thread):
    """Watches all keys of the bursts from the first revision up to the key `END`."""

    def __init__(self, address: str, *, prev_kv: bool, fragment: bool) -> None:
        super().__init__(name=f"watch at {address} with {prev_kv=}, {fragment=}", daemon=True)
        self.events: list[tuple[int, bytes, bytes]] = []
        """Revision, key and value."""
        self.error = ""
        self._request = rpc.WatchCreateRequest(key=PREFIX, range_end=PREFIX_END, prev_kv=prev_kv, fragment=fragment)
        self._channel = grpc.insecure_channel(address, [("grpc.max_receive_message_length", -1)])
        self.start()

    def run(self) -> None:
        method = RPCS["etcdserverpb.Watch/Watch"]
        watch: Any = self._channel.stream_stream(
            method.path, method.request.SerializeToString, method.response.FromString
        )
        self._request.start_revision = 1
        try:
            for response in watch(iter([rpc.WatchRequest(create_request=self._request)])):
                self.events += [(each.kv.mod_revision, each.kv.key, each.kv.value) for each in response.events]
                if self.events and self.events[-1][1] == END:
                    return
            self.error = "the stream has ended"
        except grpc.RpcError as error:
            self.error = " ".join(str(error).split())

    def close(self) -> None:
        self._channel.close()


class BurstsWorkload(UnrecordedWorkload):
    """Up to `CALLS_AT_ONCE` small requests at once, whose responses and events are large."""

    def prepare(self) -> None:
        """Begin to watch, and send the first bursts: even the shortest run must have some."""
        self._rng = Random(self.seed)
        self._bursts = Bursts(self._rng)
        self._pool = self.resources.enter_context(ThreadPoolExecutor(CALLS_AT_ONCE))
        self._endpoints = self.endpoints()
        self._watchers: list[_Watcher] = []
        self._refused_values: dict[bytes, str] = {}
        for endpoint in self._endpoints.values():  # a late member would refuse the connection of its watch
            self.ask(endpoint, rpc.StatusRequest(), NO_MEMBER)
        self._watch()
        self._send_rounds()

    def clients(self) -> list[Callable[[], None]]:
        return [self._send_other_kinds]

    def conclude(self) -> None:
        """Check the watches, also new ones that catch up, and a snapshot."""
        self._watch()
        self.ask(self._endpoints["n1"], rpc.PutRequest(key=END), NO_MEMBER, CALL_S)
        self._check_watchers()
        snapshot = Step(RPCS["etcdserverpb.Maintenance/Snapshot"], (rpc.SnapshotRequest(),), NO_MEMBER)
        if (answer := self._endpoints["n1"].send(snapshot, CALL_S)).status != "OK":
            self.failures.append(f"Snapshot ended with {answer.status}: {answer.text}")

    def _send_other_kinds(self) -> None:
        self._send([rpc.DeleteRangeRequest(key=PREFIX, range_end=PREFIX_END)], "n1")
        self._bursts.draw_kinds()
        self._send_rounds()

    def _send_rounds(self) -> None:
        for burst in self._bursts:
            self._send(burst, self._rng.choice(self.target.names))
            if self._bursts.rounds == ROUNDS_PER_SEED or self.failures or ended_processes(self.target):
                return

    def _watch(self) -> None:
        for name, (prev_kv, fragment) in zip(self.target.names, ((1, 0), (1, 1), (0, 0)), strict=True):
            watcher = _Watcher(self.target.client_address(name), prev_kv=bool(prev_kv), fragment=bool(fragment))
            self._watchers.append(self.resources.enter_context(closing(watcher)))

    def _send(self, burst: Burst, name: str) -> None:
        transport = self._rng.choice(("grpc", "grpc", "zmq", "json"))
        call = partial(self._call, name, transport)
        self._endpoints[name].connect(transport, NO_MEMBER)
        for request, answer in zip(burst, self._pool.map(call, burst), strict=True):
            kind = type(request).__name__
            self.count(kind, answer.status)
            if answer.status == "OK":
                continue
            if isinstance(request, rpc.PutRequest) and answer.text in _DEFINITE:
                self._refused_values[request.value] = answer.text
            if answer.status == "INTERNAL" or (_TOO_LARGE in answer.text and not _can_be_too_large(request)):
                self.failures.append(f"{kind} at {name} over {transport} got {answer.status}: {answer.text}")
                return

    def _call(self, name: str, transport: str, request: Message | V2Read) -> CallResult:
        if not isinstance(request, V2Read):
            return self._endpoints[name].send(Step(RPC_OF[type(request)], (request,), NO_MEMBER, transport), CALL_S)
        with closing(http.client.HTTPConnection(self.target.client_address(name), timeout=CALL_S)) as connection:
            try:
                connection.request("GET", f"/v2/keys{request.path.decode()}?recursive={request.recursive}")
                response = connection.getresponse()
                text = response.read().decode()
            except (OSError, http.client.HTTPException) as error:
                return CallResult("NO_ANSWER", str(error))
        return CallResult("OK" if response.status in (200, 404) else str(response.status), text)

    def _check_watchers(self) -> None:
        until = monotonic() + CALL_S
        for watcher in self._watchers:
            watcher.join(max(0, until - monotonic()))
            if watcher.is_alive() or watcher.error or watcher.events != self._watchers[0].events:
                self.failures.append(f"{watcher.name} got {len(watcher.events)} events: {watcher.error}")
        applied = Counter(self._refused_values.get(value) for _, _, value in self._watchers[0].events)
        self.failures += [f"{count} puts were applied, but got {text!r}" for text, count in applied.items() if text]
