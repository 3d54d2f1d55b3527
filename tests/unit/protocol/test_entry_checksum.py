"""A changed entry is taken by no follower, leaves no log in memory, and is read from no disk."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from protocol.entries import LOG_START, Entry, EntryKind, has_doubtful_time, time_of, with_time, without_time
from protocol.errors import Corruption, InvariantViolation, PeerFault
from protocol.messages.peer import AppendEntries
from protocol.packer import pack
from protocol.types import Index, Term
from protocol.versions import NEWEST
from raft.follower import check_entries
from raft.log import Log
from storage.wal.format import Frame, unpack_frame

UNIX_MS = 1_800_000_000_000


def entry_of(data: bytes) -> Entry:
    return Entry(Term(1), Index(1), int(EntryKind.COMMANDS), data)


def receive(entry: Entry) -> None:
    message = AppendEntries(term=Term(1), previous=LOG_START, entries=(entry,), commit=Index(0), commit_only=False)
    check_entries(message, NEWEST)


def hand_on(entry: Entry) -> None:
    Log(LOG_START, [entry]).slice(entry.index, 1, 1)


def read_back(entry: Entry) -> None:
    unpack_frame(pack(Frame(restart=False, hard_state=None, mark=None, entries=(entry,))))


@given(st.binary(max_size=40), st.booleans(), st.data())
def test_each_holder_of_an_entry_finds_a_changed_bit(body: bytes, is_doubtful: bool, data: st.DataObject) -> None:
    right = entry_of(with_time(body, UNIX_MS, is_doubtful=is_doubtful, has_checksum=True))
    assert (without_time(right.data), time_of(right), has_doubtful_time(right)) == (body, UNIX_MS, is_doubtful)
    changed = bytearray(right.data)
    changed[data.draw(st.integers(2, len(changed) - 1))] ^= 1 << data.draw(st.integers(0, 7))
    for use, fault in ((receive, PeerFault), (hand_on, InvariantViolation), (read_back, Corruption)):
        use(right)
        with pytest.raises(fault, match="checksum of its author"):
            use(entry_of(bytes(changed)))
