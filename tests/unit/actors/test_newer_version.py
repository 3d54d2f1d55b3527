"""A build that is too old for its data or its cluster stops with the reason, and changes nothing."""

import msgpack
import pytest
from test_lost_data import FIRST, THREE, ask, halts, with_entry
from test_raft import N2, RaftDriver, offer

from actors.runtime.bootstrap import Inquiry
from actors.runtime.effects import Send, SpawnHelper
from protocol import codec
from protocol.entries import LOG_START, Entry, EntryKind, HardState, LogMark
from protocol.errors import StartRefused
from protocol.messages import peer, raft_wal
from protocol.types import NO_MEMBER, Index, Term
from protocol.versions import NEWEST, V0_1, too_old_reason

LATER = msgpack.packb((17, NEWEST + 1, False, {1: "a layout that nobody knows yet"}))
ENTRY = Entry(Term(1), Index(1), int(EntryKind.CONFIGURATION), LATER)
REASON = too_old_reason(NEWEST + 1, NEWEST)


def assert_halted_without_effect(driver: RaftDriver) -> None:
    assert halts(driver) == [REASON]
    assert not [effect for effect in driver.effects if isinstance(effect, Send | SpawnHelper)]


@pytest.mark.parametrize("is_in_mark", [False, True])
def test_newer_log_is_refused_before_the_store_is_opened(is_in_mark: bool) -> None:
    driver = RaftDriver()
    driver.forget()
    mark = LogMark(Index(1), Term(1), LATER, "") if is_in_mark else LogMark(Index(0), Term(0), b"", "")
    state, entries = HardState(Term(1), NO_MEMBER, Index(0)), () if is_in_mark else (ENTRY,)
    driver.turn(raft_wal.LogRecovered(mark=mark, hard_state=state, entries=entries, final=True))
    assert_halted_without_effect(driver)


@pytest.mark.parametrize("is_snapshot", [False, True])
def test_newer_entry_or_snapshot_of_the_leader_is_not_stored(is_snapshot: bool) -> None:
    driver = RaftDriver()
    driver.open()
    driver.follow()
    driver.forget()
    append = peer.AppendEntries(term=Term(1), previous=LOG_START, entries=(ENTRY,), commit=Index(1), commit_only=False)
    driver.turn(offer(50).model_copy(update={"configuration": LATER}) if is_snapshot else append, sender=N2)
    assert_halted_without_effect(driver)


@pytest.mark.parametrize("founds", [None, THREE.cluster])
def test_older_node_without_data_is_refused_with_the_reason(founds: int | None) -> None:
    inquiry = Inquiry(THREE, N2)
    inquiry.request = codec.encode(peer.JoinRequest(peer_urls=("http://n2:2380",), founds=founds, newest_version=V0_1))
    with pytest.raises(StartRefused, match=too_old_reason(NEWEST, V0_1)):
        ask(with_entry(EntryKind.CONFIGURATION, FIRST.encode()), inquiry)
