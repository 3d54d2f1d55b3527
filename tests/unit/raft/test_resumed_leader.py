"""A leader whose machine is set back with its memory leads its term a second time."""

from contextlib import suppress
from copy import deepcopy
from dataclasses import replace
from unittest import mock

import pytest

from protocol.errors import LogsDiverged
from protocol.messages.peer import AppendEntries
from protocol.types import MemberId
from protocol.versions import V0_3, V0_4, Version
from testing.simulator.raft_core.cluster import CoreCluster

pytestmark = pytest.mark.sources


def set_back(size: int, writes: int, version: Version = V0_4) -> CoreCluster:
    """Return a cluster whose leader, member 1, has forgotten its last writes and is cut off."""
    cluster = CoreCluster(size)
    cluster.founding = replace(cluster.founding, version=version, is_held=version < V0_4)
    cluster.safety = mock.Mock(**{"committed.last": 0})  # its rules know no such leader
    for number in cluster.members:
        cluster.restart(number)
    cluster.elect(1)
    cluster.advance(100)
    image = deepcopy(cluster[1], {id(cluster): cluster})
    for number in range(writes):
        cluster.propose(1, b"acknowledged", number + 1)
        cluster.advance(100)
    cluster.members[image.member] = image
    cluster.isolate(1)
    for progress in image.core.leading.progress.values():
        progress.last_reply_at = cluster.now  # its clock has stood still
    return cluster


@pytest.mark.parametrize("again", [1, 2, 3])
@pytest.mark.parametrize("writes", [1, 2, 3])
@pytest.mark.parametrize("is_probe_lost", [False, True])
@pytest.mark.parametrize("version", [V0_3, V0_4])
def test_it_applies_no_entry_in_the_place_of_an_acknowledged_one(
    writes: int, again: int, version: Version, *, is_probe_lost: bool
) -> None:
    cluster = set_back(3, writes, version)
    for number in range(again):
        cluster.propose(1, b"other", number + 1)
    cluster.settle()
    if not is_probe_lost:
        cluster.heal()
    with suppress(LogsDiverged):
        cluster.elect_among(2, 3)
        cluster.heal()
        cluster.advance(2000)
    assert b"other" not in cluster.commands(1)


@pytest.mark.parametrize("again", [1, 2, 3])
@pytest.mark.parametrize(("away_ms", "version"), [(0, V0_4), (5000, V0_4), (300, V0_3), (5000, V0_3)])
def test_it_commits_no_such_entry_if_its_append_was_lost_or_it_is_elected_again(
    again: int, away_ms: int, version: Version
) -> None:
    cluster = set_back(2, 1, version)
    for number in range(again):
        cluster.propose(1, b"other", number + 1)
    cluster.advance(away_ms)
    cluster.heal()
    with suppress(LogsDiverged):
        if away_ms > 300:
            cluster.elect(1)
        cluster.advance(900)
    assert b"other" not in cluster.commands(1)


@pytest.mark.parametrize("writes", [0, 2])
@pytest.mark.parametrize("restarts", [False, True])
def test_no_follower_confirms_its_reads_if_it_has_forgotten_a_commit(writes: int, *, restarts: bool) -> None:
    cluster = set_back(2, writes)
    if restarts:  # after a kill, before it has stored the commit index
        cluster[2].disk.hard_state = cluster[2].disk.hard_state._replace(commit=0)
        del cluster[2].applied[1:]
        cluster.restart(2)
    cluster.heal()
    cluster.read(1, 7)
    cluster.advance(500)
    assert bool(cluster[1].reads) == (not writes)
    cluster.read(2, 8)
    cluster.settle()
    assert all(max(read.index, cluster[2].applied_index) > writes for read in cluster[2].reads)
    cluster.advance(10_000)
    assert restarts or cluster.commands(1) == [b"acknowledged"] * writes


@pytest.mark.parametrize("away_ms", [300, 5000])
def test_no_read_is_confirmed_if_only_an_append_has_had_the_forgotten_commit(away_ms: int) -> None:
    cluster = CoreCluster(2)
    cluster.elect(1)
    cluster.advance(100)
    image, cluster.safety = deepcopy(cluster[1], {id(cluster): cluster}), mock.Mock(**{"committed.last": 0})
    cluster.propose(1, b"acknowledged")
    cluster.settle()
    cluster.crash(1)
    cluster.advance(away_ms)
    cluster.members[image.member] = image
    for progress in image.core.leading.progress.values():
        progress.last_reply_at = cluster.now
    cluster.read(1, 7)
    cluster.advance(500)
    assert not image.reads


@pytest.mark.parametrize("version", [V0_3, V0_4])
def test_former_leader_follows_one_that_has_cut_the_entry_which_it_would_compare(version: Version) -> None:
    cluster = set_back(3, 0, version)
    cluster.propose(1, b"last")
    cluster.settle()
    last = cluster.core(1).log.last
    append = AppendEntries(term=last.term + 1, previous=last, entries=(), commit=last.index, commit_only=False)
    for _ in range(2):
        cluster.step(cluster[1], MemberId(2), append)
    assert cluster.core(1).commit == last.index


@pytest.mark.parametrize("version", [V0_3, V0_4])
def test_a_leader_whose_heartbeats_seem_to_be_missed_commits_at_once(version: Version) -> None:
    cluster = set_back(2, 0, version)
    cluster.heal()
    cluster.core(2).follower._silence_ms = 1
    for number in range(1, 4):
        cluster.advance(150)
        cluster.propose(1, b"write", number)
        cluster.settle()
        assert cluster.commands(1) == [b"write"] * number
