"""The linearizability check of simulated runs, with made-up histories."""

import pytest
from google.protobuf.message import Message

from protocol.errors import ErrorCode
from protocol.protobuf.rpc_pb2 import PutRequest, PutResponse, RangeRequest, RangeResponse
from testing.simulator.checks.linearizability import STEPS_WITHOUT_LOG_MAX, check_linearizable
from testing.simulator.checks.log_replay import Outcome, Replay
from testing.simulator.clients.history import Call, History
from testing.simulator.clients.kv_workload import Request
from testing.simulator.runs.failures import SimulationFailed


class _MadeUpHistory:
    """A made-up history. Each client has at most one open call."""

    def __init__(self) -> None:
        self.history = History()
        self.replay = Replay()

    def ask(self, client: int, request: PutRequest | RangeRequest) -> Call:
        writes = isinstance(request, PutRequest)
        method = "put" if writes else "range"
        made = Request(method, request, request.SerializeToString(), writes)
        call = self.history.begin(client, made, 100)
        call.gateway = ("n1", 1)
        return call

    def put(self, client: int, value: bytes) -> Call:
        return self.ask(client, PutRequest(key=b"k", value=value))

    def answer(self, call: Call, revision: int, value: bytes | None = None, mod_revision: int = 0) -> None:
        response: Message
        if value is None:
            response = put_response(revision)
        else:
            response = RangeResponse(count=1)
            response.header.revision = revision
            pair = response.kvs.add(key=b"k", value=value, create_revision=2, mod_revision=mod_revision)
            pair.version = mod_revision - 1
        self.history.end(call, ErrorCode.OK, response.SerializeToString())


def put_response(revision: int) -> PutResponse:
    response = PutResponse()
    response.header.revision = revision
    return response


def test_linearizable_history_passes_without_log() -> None:
    """Two concurrent writes, one with an unknown outcome, and a read that sees both."""
    made_up = _MadeUpHistory()
    first, second = made_up.put(1, b"a"), made_up.put(2, b"b")
    made_up.answer(first, 2)
    made_up.history.end(second, None, b"")
    read = made_up.ask(3, RangeRequest(key=b"k"))
    made_up.answer(read, 3, b"b", 3)
    assert not check_linearizable(made_up.history, made_up.replay), "the log was not needed"


def test_stale_read_is_detected_without_log() -> None:
    made_up = _MadeUpHistory()
    made_up.answer(made_up.put(1, b"a"), 2)
    made_up.answer(made_up.put(1, b"b"), 3)
    made_up.answer(made_up.ask(2, RangeRequest(key=b"k")), 2, b"a", 2)
    with pytest.raises(SimulationFailed, match="linearizable"):
        check_linearizable(made_up.history, made_up.replay)


@pytest.mark.parametrize("is_correct", [True, False])
def test_history_with_many_unknown_outcomes_is_checked_with_log(*, is_correct: bool) -> None:
    """With too many unknown outcomes the log says which writes were applied. A wrong response is still detected."""
    made_up = _MadeUpHistory()
    unknown = [made_up.put(client, b"u%d" % client) for client in range(14)]
    for call in unknown:
        made_up.history.end(call, None, b"")
    for position, call in enumerate(reversed(unknown), 1):
        outcome = Outcome(position, ErrorCode.OK, put_response(1 + position))
        made_up.replay.outcomes[call.request.body] = [outcome]
    read = made_up.ask(20, RangeRequest(key=b"k"))
    made_up.answer(read, 15, b"u0" if is_correct else b"u5", 15)
    late = made_up.ask(20, RangeRequest(key=b"k"))
    made_up.answer(late, 15 if is_correct else 14, b"u0", 15)
    assert STEPS_WITHOUT_LOG_MAX < 14 * 13 * 12 * 11, "the search cannot try all orders"
    if is_correct:
        check_linearizable(made_up.history, made_up.replay)
    else:
        with pytest.raises(SimulationFailed, match="linearizable"):
            check_linearizable(made_up.history, made_up.replay)
