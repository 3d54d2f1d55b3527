"""The replay of the log detects every kind of wrong response in made-up histories."""

import pytest

from protocol.commands import CommandKind, Origin, encode_batch
from protocol.entries import Entry, EntryKind
from protocol.errors import ErrorCode
from protocol.protobuf.rpc_pb2 import PutRequest, PutResponse, RangeRequest, RangeResponse
from protocol.types import Incarnation, Index, MemberId, Term
from testing.simulator.checks.log_replay import check_history
from testing.simulator.clients.history import Call, History
from testing.simulator.clients.kv_workload import Request
from testing.simulator.runs.failures import SimulationFailed

GATEWAY = ("n1", 1)
OTHER_GATEWAY = ("n2", 1)


class _MadeUpHistory:
    """A made-up log and history."""

    def __init__(self) -> None:
        self.history = History()
        self.entries: dict[int, Entry] = {}

    def begin_put(self, value: bytes, key: bytes = b"k") -> Call:
        message = PutRequest(key=key, value=value)
        return self._begin(Request("put", message, message.SerializeToString(), writes=True))

    def begin_get(self, *, serializable: bool = False, revision: int = 0, gateway: tuple[str, int] = GATEWAY) -> Call:
        message = RangeRequest(key=b"k", serializable=serializable, revision=revision)
        request = Request("range", message, message.SerializeToString(), writes=False, serializable=serializable)
        return self._begin(request, gateway)

    def commit(self, *calls: Call, batch_number: int | None = None) -> None:
        index = len(self.entries) + 1
        flat = [part for call in calls for part in (int(CommandKind.PUT), call.request.body)]
        origin = Origin(MemberId(1), Incarnation(1), batch_number or index)
        data = encode_batch(origin, flat)
        self.entries[index] = Entry(Term(1), Index(index), EntryKind.COMMANDS, data)

    def put_answered(self, call: Call, revision: int) -> None:
        self._end(call, PutResponse(), revision)

    def get_answered(
        self, call: Call, revision: int, value: bytes | None, mod_revision: int = 0, version: int = 1
    ) -> None:
        response = RangeResponse(count=int(value is not None))
        if value is not None:
            pair = response.kvs.add(key=b"k", value=value, mod_revision=mod_revision, version=version)
            pair.create_revision = mod_revision - version + 1
        self._end(call, response, revision)

    def refused(self, call: Call, code: ErrorCode) -> None:
        self.history.end(call, int(code), b"")

    def check(self) -> None:
        check_history(self.history, self.entries)

    def _begin(self, request: Request, gateway: tuple[str, int] = GATEWAY) -> Call:
        call = self.history.begin(0, request, 1000)
        call.gateway = gateway
        return call

    def _end(self, call: Call, response: PutResponse | RangeResponse, revision: int) -> None:
        response.header.cluster_id = response.header.member_id = response.header.raft_term = 1
        response.header.revision = revision
        self.history.end(call, 0, response.SerializeToString())


@pytest.fixture
def made_up() -> _MadeUpHistory:
    """Return a history with one put of ``a``, committed and acknowledged at revision 2."""
    made_up = _MadeUpHistory()
    call = made_up.begin_put(b"a")
    made_up.commit(call)
    made_up.put_answered(call, 2)
    return made_up


def _broken(rule: str) -> pytest.RaisesExc[SimulationFailed]:
    return pytest.raises(SimulationFailed, match=rule)


def test_correct_history_passes(made_up: _MadeUpHistory) -> None:
    """Concurrent reads, an old serializable read, a refused write and an unknown outcome are all allowed."""
    stale = made_up.begin_get(serializable=True, gateway=OTHER_GATEWAY)
    fresh = made_up.begin_get()
    refused, unknown = made_up.begin_put(b"r"), made_up.begin_put(b"u")
    made_up.commit(unknown)
    made_up.get_answered(fresh, 2, b"a", 2)
    made_up.refused(refused, ErrorCode.TOO_MANY_REQUESTS)
    made_up.refused(unknown, ErrorCode.TIMEOUT)
    made_up.get_answered(stale, 1, None)
    made_up.check()


def test_lost_acknowledged_write_is_detected(made_up: _MadeUpHistory) -> None:
    made_up.put_answered(made_up.begin_put(b"b"), 3)
    with _broken("acknowledged write is in the log"):
        made_up.check()


def test_refused_write_in_log_is_detected(made_up: _MadeUpHistory) -> None:
    call = made_up.begin_put(b"b")
    made_up.commit(call)
    made_up.refused(call, ErrorCode.TOO_MANY_REQUESTS)
    with _broken("refused write is not in the log"):
        made_up.check()


def test_write_applied_twice_is_detected(made_up: _MadeUpHistory) -> None:
    """A command with two batch numbers is applied twice; with one number it is a repetition."""
    call = made_up.begin_put(b"b")
    made_up.commit(call, batch_number=9)
    made_up.commit(call, batch_number=9)
    made_up.put_answered(call, 3)
    made_up.check()
    made_up.commit(call, batch_number=10)
    with _broken("at most once"):
        made_up.check()


def test_unrequested_write_is_detected(made_up: _MadeUpHistory) -> None:
    call = made_up.begin_put(b"b")
    made_up.commit(call)
    made_up.history.calls.remove(call)
    with _broken("every write in the log was requested"):
        made_up.check()


def test_wrong_response_is_detected(made_up: _MadeUpHistory) -> None:
    call = made_up.begin_put(b"b")
    made_up.commit(call)
    made_up.put_answered(call, 4)
    with _broken("responses match the model"):
        made_up.check()


def test_stale_linearizable_read_is_detected(made_up: _MadeUpHistory) -> None:
    made_up.get_answered(made_up.begin_get(gateway=OTHER_GATEWAY), 1, None)
    with _broken("linearizable reads are fresh"):
        made_up.check()


def test_read_of_uncommitted_revision_is_detected(made_up: _MadeUpHistory) -> None:
    made_up.get_answered(made_up.begin_get(), 3, b"a", 2)
    with _broken("reads show what is committed"):
        made_up.check()


def test_read_with_wrong_value_is_detected(made_up: _MadeUpHistory) -> None:
    made_up.get_answered(made_up.begin_get(), 2, b"z", 2)
    with _broken("responses match the model"):
        made_up.check()


def test_write_before_earlier_acknowledged_write_is_detected(made_up: _MadeUpHistory) -> None:
    """A write that began after another was acknowledged must follow it in the log."""
    late = made_up.begin_put(b"b")
    made_up.commit(late)
    made_up.entries[1], made_up.entries[2] = (
        made_up.entries[2]._replace(index=Index(1)),
        made_up.entries[1]._replace(index=Index(2)),
    )
    made_up.put_answered(late, 2)
    with _broken("real-time order|responses match the model"):
        made_up.check()


def test_wrongly_refused_read_is_detected(made_up: _MadeUpHistory) -> None:
    """FUTURE_REVISION for a revision that was acknowledged before the read began is wrong."""
    made_up.refused(made_up.begin_get(revision=2), ErrorCode.FUTURE_REVISION)
    with _broken("linearizable reads are fresh"):
        made_up.check()


def test_missing_log_entry_is_detected(made_up: _MadeUpHistory) -> None:
    made_up.entries[3] = made_up.entries[1]._replace(index=Index(3))
    with _broken("no holes"):
        made_up.check()
