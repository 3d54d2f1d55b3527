"""The table of versions lists everything that members send each other or store."""

import pytest

from protocol import commands, entries, v2
from protocol.clocks import CLOCK_CHECK_FORMAT_VERSION
from protocol.message import REGISTRY
from protocol.messages import peer
from protocol.messages.membership import ChangeKind
from protocol.versions import ADDED, NEWEST, RELEASE
from raft.configuration import CONFIGURATION_FORMAT_VERSION
from storage.auth import store as auth
from storage.mvcc import records
from storage.v2 import records as v2_records
from storage.wal.format import WAL_FORMAT_VERSION

KINDS = {
    "command": [kind.name for kind in commands.CommandKind],
    "entry": [kind.name for kind in entries.EntryKind],
    "change": [kind.name for kind in ChangeKind],
    "message": [name for name, kind in REGISTRY.items() if kind.__module__ == peer.__name__],
}
FORMATS = {
    "wal": WAL_FORMAT_VERSION,
    "store": records.FORMAT_VERSION,
    "lease": records._LEASE_FORMAT,
    "auth": auth._STATE_FORMAT,
    "v2-record": v2_records._FORMAT,
    "batch": commands.COMMAND_FORMAT_VERSION,
    "entry-time": entries.TIME_FORMAT_VERSION,
    "upkeep": entries.UPKEEP_FORMAT_VERSION,
    "hash-check": entries.HASH_CHECK_FORMAT_VERSION,
    "clock-check": CLOCK_CHECK_FORMAT_VERSION,
    "store-origin": records.ORIGIN_FORMAT,
    "v2-command": v2.DIRECTORY_FORMAT_VERSION,
    "configuration": CONFIGURATION_FORMAT_VERSION,
}


def listed(category: str) -> list[str]:
    return [name for added in ADDED.values() for name in added.get(category, "").split()]


@pytest.mark.parametrize("category", KINDS)
def test_every_kind_has_exactly_one_version(category: str) -> None:
    assert sorted(listed(category)) == sorted(KINDS[category]), "list new kinds in protocol.versions.ADDED"


def test_the_newest_number_of_every_format_has_a_version() -> None:
    newest = {name: int(number) for name, number in (each.split("/") for each in listed("format"))}
    assert newest == FORMATS, "list new formats in protocol.versions.ADDED"


def test_no_version_is_newer_than_the_release() -> None:
    major, minor = map(int, RELEASE.split(".")[:2])
    assert 100 * major + minor >= NEWEST
