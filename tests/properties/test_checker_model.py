"""The checker's model has the same responses and changes as the simulator's, and `undo` reverts its changes."""

from typing import Any

import pytest
from google.protobuf.message import Message
from hypothesis import given, settings
from hypothesis import strategies as st
from kv_requests import admitted, requests

from protocol.errors import ClientError, ErrorCode
from protocol.protobuf.rpc_pb2 import CompactionRequest, RangeRequest
from testing.checker.kv_model import Store
from testing.checker.messages_as_dicts import ANSWERS, CALLS, REQUESTS, message_from_dict, message_to_dict
from testing.simulator.checks.store_model import KvModel

LEASES = {7: 1}


def answer_of_model(model: KvModel, request: Any) -> ErrorCode | Message:
    method = {"delete": "delete_range"}.get(CALLS[type(request)], CALLS[type(request)])
    try:
        return getattr(model, method)(request)  # type: ignore[no-any-return]
    except ClientError as error:
        return error.code


def answer_of_store(store: Store, request: Any) -> ErrorCode | Message:
    """Return the response or the error of the checker's model, and commit the changes."""
    call = CALLS[type(request)]
    if isinstance(request, CompactionRequest):
        error = store.compaction_error(request.revision)
        if error is not None:
            return error
        store.compacted = request.revision
        answer: dict[str, Any] = {}
    else:
        try:
            answer, changes = store.evaluate(call, message_to_dict(request))
        except ClientError as refusal:
            return refusal.code
        if changes:
            store.commit(changes)
    return message_from_dict(ANSWERS[call], {"header": {"revision": store.revision}, **answer})


@pytest.mark.slow
@settings(deadline=None, max_examples=150)
@given(st.lists(requests.filter(admitted), max_size=30))
def test_both_models_have_equal_responses(sent: list[Message]) -> None:
    model, store = KvModel(leases=dict(LEASES)), Store(LEASES)
    for request in sent:
        if isinstance(request, RangeRequest) and request.revision == model.compacted == 0:
            continue
        assert answer_of_store(store, request) == answer_of_model(model, request), request
        assert store.revision == model.revision
        assert {pair["key"] for pair in store.live.values()} == {key.decode("latin-1") for key in model.live}


@pytest.mark.slow
@settings(deadline=None, max_examples=100)
@given(st.lists(requests.filter(admitted), max_size=12), st.lists(requests.filter(admitted), max_size=12))
def test_undo_restores_the_previous_state(kept: list[Message], forgotten: list[Message]) -> None:
    store, twin = Store(LEASES, range(20)), Store(LEASES, range(20))
    for request in kept:
        answer_of_store(store, request)
        answer_of_store(twin, request)
    fingerprint, undos = store.fingerprint, []
    for request in forgotten:
        if isinstance(request, CompactionRequest):
            continue
        try:
            changes = store.evaluate(CALLS[type(request)], message_to_dict(request)).changes
        except ClientError:
            continue
        if changes:
            undos.append(store.commit(changes))
    for undo in reversed(undos):
        store.undo(undo)
    assert store.fingerprint == fingerprint
    everything = {"key": "\0", "range_end": "\0"}
    for revision in range(max(0, store.compacted), store.revision + 1):
        read = {**everything, "revision": revision}
        assert store.evaluate("range", read) == twin.evaluate("range", read)


@settings(deadline=None)
@given(requests)
def test_message_is_equal_after_conversion_to_dict_and_back(request: Message) -> None:
    assert message_from_dict(REQUESTS[CALLS[type(request)]], message_to_dict(request)) == request
