"""A builder for histories with etcd's own messages; every call of `tick` is a new time."""

from typing import Any

from google.protobuf.message import Message

from protocol.errors import ErrorCode
from protocol.protobuf.mvcc_pb2 import KeyValue
from protocol.protobuf.rpc_pb2 import (
    CompactionRequest,
    CompactionResponse,
    DeleteRangeRequest,
    DeleteRangeResponse,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    TxnRequest,
    TxnResponse,
)
from testing.checker.history_file import History, Operation, answered, lost, refused
from testing.checker.linearization_search import SearchOutcome, SearchVerdict, find_linearization
from testing.checker.search_items import problem_of


def pair(key: str, value: str, mod: int, *, create: int = 0, version: int = 1) -> KeyValue:
    """Return a pair; by default, its newest put created it."""
    return KeyValue(
        key=key.encode(), value=value.encode(), mod_revision=mod, create_revision=create or mod, version=version
    )


class Call:
    """A call that has begun; it ends once or never."""

    def __init__(self, builder: HistoryBuilder, client: str, request: Any) -> None:
        self._builder = builder
        self._client = client
        self.request = request
        self.invoked = builder.tick()

    def ok(self, revision: int, response: Any = None, **fields: Any) -> Operation:
        answers: dict[type[Message], type[Any]] = {
            PutRequest: PutResponse,
            RangeRequest: RangeResponse,
            DeleteRangeRequest: DeleteRangeResponse,
            CompactionRequest: CompactionResponse,
            TxnRequest: TxnResponse,
        }
        response = response if response is not None else answers[type(self.request)](**fields)
        response.header.revision = revision
        return self._builder.add(answered(self._client, self.request, response, self.invoked, self._builder.tick()))

    def shows(self, revision: int, *pairs: KeyValue) -> Operation:
        """End a read with exactly these pairs."""
        return self.ok(revision, RangeResponse(kvs=pairs, count=len(pairs)))

    def refused(self, code: ErrorCode) -> Operation:
        return self._builder.add(refused(self._client, self.request, code, self.invoked, self._builder.tick()))

    def lost(self) -> Operation:
        return self._builder.add(lost(self._client, self.request, self.invoked, self._builder.tick()))


class HistoryBuilder:
    """Builds a history."""

    def __init__(self) -> None:
        self.history = History()
        self._now = 0

    def tick(self) -> int:
        self._now += 1
        return self._now

    def add(self, operation: Operation) -> Operation:
        self.history.operations.append(operation)
        return operation

    def call(self, request: Any, client: str = "c") -> Call:
        return Call(self, client, request)

    def put(self, key: str, value: str, client: str = "c", **options: Any) -> Call:
        return self.call(PutRequest(key=key.encode(), value=value.encode(), **options), client)

    def get(self, key: str, client: str = "c", **options: Any) -> Call:
        return self.call(RangeRequest(key=key.encode(), **options), client)

    def list(self, client: str = "c", **options: Any) -> Call:
        return self.call(RangeRequest(key=b"\0", range_end=b"\0", **options), client)

    def delete(self, key: str, client: str = "c", **options: Any) -> Call:
        return self.call(DeleteRangeRequest(key=key.encode(), **options), client)

    def compact(self, revision: int, client: str = "c") -> Call:
        return self.call(CompactionRequest(revision=revision), client)

    def verdict(self) -> SearchVerdict:
        return find_linearization(problem_of(self.history))

    def holds(self) -> bool:
        """Return whether the history is linearizable; fail if the search gives up."""
        verdict = self.verdict()
        assert verdict.answer != SearchOutcome.GAVE_UP, verdict
        return verdict.answer == SearchOutcome.LINEARIZABLE
