"""History files: reading returns what was written, and errors name the line."""

import io

import pytest

from protocol.errors import ErrorCode
from protocol.protobuf.rpc_pb2 import PutRequest, PutResponse, RangeRequest
from testing.checker.history_file import (
    History,
    InvalidHistory,
    Operation,
    Outcome,
    answered,
    code_of,
    header_line,
    lost,
    read_history,
    refused,
    write_history,
)

PUT = PutRequest(key=b"\x00\xffk", value=b"v")


def _answer(revision: int) -> PutResponse:
    response = PutResponse()
    response.header.revision = revision
    response.header.member_id = 7
    return response


def test_read_history_equals_the_written_one() -> None:
    operations = [
        answered("c1", PUT, _answer(2), 1, 5, server="n1/1", tag="t"),
        refused("c2", RangeRequest(key=b"k", revision=9), ErrorCode.FUTURE_REVISION, 2, 3),
        refused("c2", PUT, ErrorCode.TIMEOUT, 4, 5),
        lost("c3", PUT, 2, None, why="connection reset"),
    ]
    file = io.StringIO()
    write_history(file, History(operations, "ms", frozenset({4, 3})))
    read = read_history(file.getvalue().splitlines())
    assert read == History(operations, "ms", frozenset({3, 4}))
    assert [operation.outcome for operation in read.operations] == ["ok", "failed", "unknown", "unknown"]
    assert read.operations[0].answer == {"header": {"revision": 2}}


GOOD = '{"client":"c","call":"put","request":{"key":"k"},"invoked":1,"returned":2,"outcome":"failed"}'


@pytest.mark.parametrize(
    "line",
    [
        "[]",
        "{",
        GOOD.replace("failed", "maybe"),
        GOOD.replace('"put"', '"watch"'),
        GOOD.replace('"returned":2', '"returned":0'),
        GOOD.replace("failed", "ok"),
        GOOD.replace('"failed"', '"ok","answer":{"header":{}}'),
        GOOD.replace('"failed"', '"failed","answer":{"header":{"revision":2}}'),
        GOOD.replace('"client"', '"who"'),
        GOOD.replace('"invoked":1', '"invoked":"1"'),
        GOOD.replace('"request":{"key":"k"}', '"request":{"kye":"k"}'),
        GOOD.replace('"request":{"key":"k"}', '"request":{"key":5}'),
    ],
)
def test_invalid_operation_is_refused_with_its_line(line: str) -> None:
    """The third line is invalid."""
    with pytest.raises(InvalidHistory, match="line 3"):
        read_history([header_line(), GOOD, line])


def test_file_without_header_is_refused() -> None:
    for lines in ([], [GOOD], ['{"history": 2}']):
        with pytest.raises(InvalidHistory, match="line 1"):
            read_history(lines)


def test_error_text_of_a_server_has_a_code() -> None:
    """Recorders outside of actd know only the text; unknown texts have no code."""
    assert code_of("etcdserver: mvcc: required revision has been compacted") == ErrorCode.COMPACTED
    assert code_of("etcdserver: request timed out") == ErrorCode.TIMEOUT
    assert code_of("connection refused") is None
    assert Operation.from_plain({"client": "c", "call": "put", "request": {}, "invoked": 1, "returned": None,
                                 "outcome": "unknown"}).outcome == Outcome.UNKNOWN  # fmt: skip
