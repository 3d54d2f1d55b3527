"""A build that is too old or too new for its data or its cluster stops with the reason, and changes nothing."""

import json
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import msgpack
import pytest
from test_force_new_cluster import NODES
from test_lost_data import FIRST, THREE, ask, halts, with_entry
from test_raft import N1, N2, RaftDriver, offer

from actors.runtime.bootstrap import Inquiry
from actors.runtime.effects import Halt, Send, SpawnHelper
from actors.supervisor.data_dir import IDENTITY_FILE, LOCK_FILE, DataDirectory
from config.cluster import ClusterConfig
from protocol import codec
from protocol.entries import LOG_START, Entry, EntryKind, HardState, LogMark
from protocol.errors import StartRefused, UnsupportedVersion
from protocol.messages import peer, raft_wal
from protocol.types import NO_MEMBER, Index, Term
from protocol.versions import NEWEST, OLDEST, too_old_reason
from raft.configuration import Configuration, founding_configuration
from storage.engine.disk import PosixDisk
from storage.wal.writer import Wal, WalOwner

LATER = msgpack.packb((17, NEWEST + 1, False, {1: "a layout that nobody knows yet"}))
ENTRY = Entry(Term(1), Index(1), int(EntryKind.CONFIGURATION), LATER)
REASON = too_old_reason(NEWEST + 1, NEWEST)
EARLIER = replace(FIRST, version=OLDEST - 1)
EARLIER_REASON = "the cluster version is 0.2, and this build of actd needs 0.3 or later. First run this member and all "
"""Its beginning."""


def assert_halted_without_effect(driver: RaftDriver, reason: str = REASON) -> None:
    (halt,) = [effect for effect in driver.effects if isinstance(effect, Halt)]
    assert (halt.reason[: len(reason)], halt.fatal, halt.damage) == (reason, True, None)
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
    driver = follower_after(offer(50, configuration=LATER) if is_snapshot else (ENTRY,))
    assert_halted_without_effect(driver)


@pytest.mark.parametrize("founds", [None, THREE.cluster])
def test_older_node_without_data_is_refused_with_the_reason(founds: int | None) -> None:
    inquiry = Inquiry(THREE, N2)
    inquiry.request = codec.encode(
        peer.JoinRequest(peer_urls=("http://n2:2380",), founds=founds, newest_version=NEWEST - 1)
    )
    with pytest.raises(StartRefused, match=too_old_reason(NEWEST, NEWEST - 1)):
        ask(with_entry(EntryKind.CONFIGURATION, FIRST.encode()), inquiry)


def entries_of(*configurations: Configuration) -> tuple[Entry, ...]:
    kind = int(EntryKind.CONFIGURATION)
    return tuple(Entry(Term(1), Index(at), kind, each.encode()) for at, each in enumerate(configurations, 1))


def follower_after(message: peer.OfferSnapshot | tuple[Entry, ...]) -> RaftDriver:
    driver = RaftDriver()
    driver.open()
    driver.follow()
    driver.forget()
    if isinstance(message, tuple):
        message = peer.AppendEntries(
            term=Term(1), previous=LOG_START, entries=message, commit=Index(1), commit_only=False
        )
    driver.turn(message, sender=N2)
    return driver


@pytest.mark.parametrize("is_snapshot", [False, True])
def test_node_that_joins_an_older_cluster_stores_nothing(is_snapshot: bool) -> None:
    driver = follower_after(offer(50, configuration=EARLIER.encode()) if is_snapshot else entries_of(EARLIER))
    assert_halted_without_effect(driver, EARLIER_REASON)


@pytest.mark.parametrize("is_added", [False, True])
def test_node_that_joins_an_upgraded_cluster_accepts_its_older_entries(is_added: bool) -> None:
    before = founding_configuration(THREE.initial_members[1:], EARLIER.version)
    assert N1 not in before.members
    entries = entries_of(before, FIRST) if is_added else entries_of(before)
    driver = follower_after(entries)
    assert not halts(driver)
    assert driver.sent(raft_wal.PersistEntries)[0].entries == entries


def test_older_log_is_refused_before_the_store_is_opened() -> None:
    driver = RaftDriver()
    driver.forget()
    mark, state = LogMark(Index(1), Term(1), EARLIER.encode(), ""), HardState(Term(1), NO_MEMBER, Index(1))
    driver.turn(raft_wal.LogRecovered(mark=mark, hard_state=state, entries=(), final=True))
    assert_halted_without_effect(driver, EARLIER_REASON)


def left_by_another_release(path: Path, *versions: int) -> DataDirectory:
    """Return the directory of a killed node whose log has a configuration of each of these versions."""
    config = ClusterConfig.model_validate({"nodes": NODES, "storage": {"wal_segment_bytes": 1 << 16}})
    directory = DataDirectory(path, config, "n1")
    directory.open()
    directory.close()
    entries = entries_of(*(founding_configuration(directory.founding.initial_members, each) for each in versions))
    owner = WalOwner(directory.founding.cluster, directory.member, directory.store)
    with closing(Wal.open(PosixDisk(path), owner, 1 << 16)) as wal:
        wal.append(HardState(Term(1), NO_MEMBER, Index(1)), entries)
    identity = json.loads((path / IDENTITY_FILE).read_text())
    del identity["oldest_version"]
    (path / IDENTITY_FILE).write_text(json.dumps(identity))
    (path / LOCK_FILE).write_text("1:2 /its/sockets")
    return DataDirectory(path, config, "n1")


def test_older_directory_is_refused_with_the_release_that_upgrades_it_and_no_byte_changes(tmp_path: Path) -> None:
    directory = left_by_another_release(tmp_path, OLDEST - 1)
    before = {path: path.is_file() and path.read_bytes() for path in tmp_path.rglob("*")}
    with pytest.raises(UnsupportedVersion, match=EARLIER_REASON + r"others with release 0\.3\.0"), closing(directory):
        directory.open()
    assert {path: path.is_file() and path.read_bytes() for path in tmp_path.rglob("*")} == before


def test_upgraded_directory_opens_with_older_entries_in_its_log(tmp_path: Path) -> None:
    """Also if it has not noted yet that the last entry is committed."""
    with closing(left_by_another_release(tmp_path, OLDEST - 1, OLDEST)) as directory:
        directory.open()
