"""Calls of the v2 API for the workloads, each recorded as the v3 txn with the same effect.

So all checks of v3 histories apply to histories that mix both APIs. What a v2 response shows of a pair becomes a
condition of the txn: its value and its revision.
"""

import http.client
import json
from collections.abc import Sequence
from typing import Any, Final, NamedTuple
from urllib.parse import quote, urlencode

from google.protobuf.message import Message

from protocol.errors import WIRE_ERRORS
from protocol.protobuf import mvcc_pb2 as mvcc
from protocol.protobuf import rpc_pb2 as rpc
from storage.v2.records import INDEXES_PER_REVISION
from testing.chaos.clients.requests import delete, get, if_revision, if_value, put, txn
from testing.chaos.clients.transports import CALL_TIMEOUT_S, CallFailed
from testing.chaos.verdict.call_records import Outcome

_FORM: Final = {"Content-Type": "application/x-www-form-urlencoded"}
_NEVER: Final = "/never written"
"""A deletion of this key makes a txn without other operations linearizable."""
_REFUSED: Final = (404, 412)
"""The condition of a request does not hold."""
_WITHOUT_EFFECT: Final = {error.text for error in WIRE_ERRORS.values() if not error.outcome_unknown}


class V2Call(NamedTuple):
    """One request for a file."""

    method: str
    key: str
    parameters: dict[str, str]
    request: Message
    """The v3 request that does the same, for calls without a response."""


def v2_get(key: str) -> V2Call:
    """Return a linearizable read."""
    return V2Call("GET", key, {"quorum": "true"}, get(key))


def v2_set(key: str, value: str) -> V2Call:
    return V2Call("PUT", key, {"value": value}, txn([], [put(key, value)]))


def v2_create(key: str, value: str) -> V2Call:
    """Return a request that writes a value if the key does not exist."""
    return V2Call("PUT", key, {"value": value, "prevExist": "false"}, txn([if_revision(key, 0)], [put(key, value)]))


def v2_swap(key: str, old: str, value: str) -> V2Call:
    return V2Call("PUT", key, {"value": value, "prevValue": old}, txn([if_value(key, old)], [put(key, value)]))


def v2_delete(key: str) -> V2Call:
    return V2Call("DELETE", key, {}, txn([], [delete(key)]))


class V2Answer(NamedTuple):
    """A response with a meaning for the client: success, or a condition that does not hold."""

    status: int
    etcd_index: int
    body: Any

    @property
    def revision(self) -> int:
        """The revision of the member when it responded, or that of the change."""
        return self.etcd_index // INDEXES_PER_REVISION


def as_txn(call: V2Call, answer: V2Answer) -> tuple[rpc.TxnRequest, rpc.TxnResponse]:
    """Return the txn that would have shown the same as the response, and its response."""
    header = rpc.ResponseHeader(revision=answer.revision)
    response = rpc.TxnResponse(header=header, succeeded=True)
    if call.method == "GET":
        request = txn(_conditions(call.key, answer.body.get("node")), [delete(_NEVER)])
    else:
        assert isinstance(call.request, rpc.TxnRequest), "only reads are no txns"
        request = call.request
        if answer.status in _REFUSED and request.compare:
            response.succeeded = False
            return request, response
        conditions = _conditions(call.key, answer.body.get("prevNode"))
        request = rpc.TxnRequest(compare=[*request.compare, *conditions], success=request.success)
    operation = response.responses.add()
    if request.success[0].HasField("request_put"):
        operation.response_put.header.CopyFrom(header)
    else:
        was_deleted = call.method == "DELETE" and answer.status not in _REFUSED
        operation.response_delete_range.header.CopyFrom(header)
        operation.response_delete_range.deleted = int(was_deleted)
    return request, response


def _conditions(key: str, node: Any) -> list[rpc.Compare]:
    """Return the conditions that a key has what `node` shows; None: it does not exist."""
    if node is None:
        return [if_revision(key, 0)]
    return [if_revision(key, node["modifiedIndex"] // INDEXES_PER_REVISION), if_value(key, node["value"])]


def watch_event(body: Any) -> mvcc.Event:
    """Return the event of a v2 response as v3 clients would get it, without create revision and version."""
    event = mvcc.Event(kv=_pair(body["node"]))
    if "value" not in body["node"]:
        event.type = mvcc.Event.DELETE
    if "prevNode" in body:
        event.prev_kv.CopyFrom(_pair(body["prevNode"]))
    return event


def _pair(node: Any) -> mvcc.KeyValue:
    revision = node["modifiedIndex"] // INDEXES_PER_REVISION
    return mvcc.KeyValue(key=node["key"].encode(), value=node.get("value", "").encode(), mod_revision=revision)


class V2Transport:
    """An HTTP client that uses one node at a time, and the next one after the node has failed."""

    def __init__(self, endpoints: Sequence[str]) -> None:
        self._endpoints = list(endpoints)
        self._connection: http.client.HTTPConnection | None = None

    def call(self, call: V2Call) -> V2Answer:
        """Return the response.

        Raises:
            CallFailed: the call failed or timed out.
        """
        answer = self._send(call.method, call.key, call.parameters, CALL_TIMEOUT_S)
        if answer.status < 300 or answer.status in _REFUSED:
            return answer
        self._use_next_endpoint()
        text = str(answer.body.get("cause", ""))
        outcome: Outcome = "failed" if text in _WITHOUT_EFFECT else "unknown"
        raise CallFailed(outcome, f"{answer.status}: {text}")

    def wait(self, prefix: str, first_index: int, timeout_s: float) -> V2Answer | None:
        """Return the first event below `prefix` from an index on, or None if there is none in time.

        The next call uses another node. A refused wait has the status 400.
        """
        parameters = {"wait": "true", "recursive": "true", "waitIndex": str(first_index)}
        try:
            answer = self._send("GET", prefix, parameters, timeout_s)
        except CallFailed:
            return None
        self._use_next_endpoint()
        # As in etcd, a member that stops ends its waits with an empty body.
        return answer if answer.status in (200, 400) and answer.body else None

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def _send(self, method: str, key: str, parameters: dict[str, str], timeout_s: float) -> V2Answer:
        url, form = f"/v2/keys{quote(key)}", urlencode(parameters)
        try:
            connection = self._connection = self._connection or http.client.HTTPConnection(self._endpoints[0])
            connection.timeout = timeout_s
            if connection.sock is None:
                connection.connect()
            connection.sock.settimeout(timeout_s)
        except OSError as error:
            self._use_next_endpoint()
            raise CallFailed("failed", f"cannot connect: {error}") from error
        try:
            if method == "PUT":
                connection.request(method, url, form, _FORM)
            else:
                connection.request(method, f"{url}?{form}")
            response = connection.getresponse()
            text = response.read()
            index = int(response.headers.get("X-Etcd-Index", 0))
            return V2Answer(response.status, index, json.loads(text) if text else {})
        except (OSError, http.client.HTTPException, ValueError) as error:
            self._use_next_endpoint()
            raise CallFailed("unknown", f"{type(error).__name__}: {error}") from error

    def _use_next_endpoint(self) -> None:
        self.close()
        self._endpoints.append(self._endpoints.pop(0))
