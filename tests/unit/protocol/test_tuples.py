"""Named tuples in messages: decoded by position, and validated."""

from typing import Any

import pytest

from protocol import codec
from protocol.entries import Entry, EntryKind, LogPosition
from protocol.errors import PeerFault
from protocol.message import REGISTRY
from protocol.messages import peer
from protocol.messages.peer import PEER_KINDS, PeerMessage
from protocol.packer import pack
from protocol.types import Index, Term

ENTRY = (3, 8, int(EntryKind.COMMANDS), b"data")


def append(entries: list[Any], previous: Any = (3, 7)) -> bytes:
    fields = {"term": 3, "previous": previous, "entries": entries, "commit": 7, "commit_only": False}
    return pack(("AppendEntries", fields))


def test_tuples_are_decoded_as_named_tuples() -> None:
    message = codec.decode(append([ENTRY]))
    assert isinstance(message, peer.AppendEntries)
    assert message.previous == LogPosition(Term(3), Index(7))
    assert type(message.entries[0]) is Entry
    assert message.entries[0].position == LogPosition(Term(3), Index(8))


@pytest.mark.parametrize("entry", [ENTRY[:3], (*ENTRY, 0), ("x", *ENTRY[1:]), (*ENTRY[:3], 5), {"term": 3}, None])
def test_tuple_with_wrong_items_is_refused(entry: Any) -> None:
    with pytest.raises(PeerFault, match="invalid AppendEntries"):
        codec.decode(append([entry]))


def test_raft_accepts_every_variant_of_a_message() -> None:
    assert {kind for kind, each in REGISTRY.items() if issubclass(each, PeerMessage)} - {"PeerMessage"} <= PEER_KINDS
