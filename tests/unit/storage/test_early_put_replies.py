"""Early replies to plain puts equal the responses after apply, byte for byte; other commands have none."""

from typing import Any

import pytest
from auth_world import AuthStoreDriver
from hypothesis import given
from hypothesis import strategies as st

from protocol.commands import CommandKind, Origin, encode_batch
from protocol.entries import EntryKind
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import Incarnation, Revision, Term
from storage.mvcc.encoding import can_reply_early, early_put_results, header_prefix
from testing.simulator.storage.store_driver import CLUSTER, MEMBER


def put(key: bytes = b"k", value: bytes = b"v", **fields: Any) -> bytes:
    return rpc.PutRequest(key=key, value=value, **fields).SerializeToString()


def commands(*bodies: bytes, kind: int = CommandKind.PUT) -> list[int | bytes]:
    return [part for body in bodies for part in (int(kind), body)]


PAIRS = st.tuples(st.binary(min_size=1, max_size=127), st.binary(min_size=1, max_size=300))


@given(
    st.lists(st.lists(PAIRS, min_size=1, max_size=6), min_size=1, max_size=4),
    st.integers(1, 1 << 40),
    st.integers(1, 1 << 40),
)
def test_early_results_of_plain_puts_equal_applied_results(
    batches: list[list[tuple[bytes, bytes]]], term: int, revision: int
) -> None:
    driver = AuthStoreDriver()
    driver.term = Term(term)
    store = driver.store
    store.revision = revision
    for batch_number, pairs in enumerate(batches, 1):
        kinds_and_bodies = commands(*[put(key, value) for key, value in pairs])
        assert can_reply_early(kinds_and_bodies)
        through = Revision(store.revision + len(pairs))
        early = early_put_results(header_prefix(CLUSTER, MEMBER), through, driver.term, len(pairs))
        data = encode_batch(Origin(MEMBER, Incarnation(1), batch_number), kinds_and_bodies)
        applied = driver.apply(EntryKind.COMMANDS, data)
        assert (applied.results, store.revision) == (early, through)


@pytest.mark.parametrize(
    "kinds_and_bodies",
    [
        commands(put(lease=7)),
        commands(put(prev_kv=True)),
        commands(put(), put(value=b"", ignore_value=True)),
        commands(put(key=b"")),
        commands(rpc.DeleteRangeRequest(key=b"k").SerializeToString(), kind=CommandKind.DELETE_RANGE),
        commands(put(), kind=CommandKind.AS_USER),
    ],
    ids=["lease", "previous", "one of two", "no key", "delete", "with identity"],
)
def test_other_commands_get_no_early_reply(kinds_and_bodies: list[int | bytes]) -> None:
    """Only apply knows their responses."""
    assert not can_reply_early(kinds_and_bodies)
