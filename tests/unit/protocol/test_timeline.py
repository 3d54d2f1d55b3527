"""How two histories are related, and where a lineage is stored."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from protocol.entries import LOG_START, LogPosition
from protocol.errors import Corruption
from protocol.node import InitialMember
from protocol.timeline import (
    EMPTY_LINEAGE,
    LINEAGE_MAX,
    History,
    Lineage,
    Origin,
    Relation,
    branched,
    compare,
    have_parted_by_fork,
    is_forked_from,
    may_be_same,
    packed_lineage_in,
    timeline_ends,
    unnamed_id,
    unpack_lineage,
)
from protocol.versions import V0_3
from raft.configuration import Configuration, founding_configuration

FIRST = (EMPTY_LINEAGE[0].named(2, 1000),)
OTHER = (EMPTY_LINEAGE[0].named(4, 1000),)
MIRRORED = {Relation.CONTINUES: Relation.IS_CONTINUED, Relation.IS_CONTINUED: Relation.CONTINUES}


def child(parent: Lineage, number: int, index: int = 10) -> Lineage:
    """Return a recovery after entry `index` of term 3, of which the last two were not known to be committed."""
    return branched(parent, Origin.RECOVERY, LogPosition(3, index), index - 2, number << 33, 2000)


@pytest.mark.parametrize(
    ("lineage", "last", "relation"),
    [
        (child(FIRST, 1), (9, 99), Relation.SAME),
        (FIRST, (3, 10), Relation.CONTINUES),
        (FIRST, (2, 8), Relation.CONTINUES),
        (EMPTY_LINEAGE, (1, 1), Relation.CONTINUES),
        (FIRST, (3, 11), Relation.DIVERGED),
        (FIRST, (4, 9), Relation.DIVERGED),
        (child(FIRST, 2), (4, 11), Relation.DIVERGED),
        (child(child(FIRST, 1), 2, 20), (5, 21), Relation.IS_CONTINUED),
        (OTHER, (3, 10), Relation.UNRELATED),
        (child(OTHER, 2), (4, 11), Relation.UNRELATED),
    ],
)
def test_recovered_history_compared_with_another(lineage: Lineage, last: tuple[int, int], relation: Relation) -> None:
    ours = History(child(FIRST, 1), LogPosition(3, 15))
    assert compare(ours, History(lineage, LogPosition(*last))).relation is relation


@given(st.lists(st.tuples(st.integers(0, 20), st.integers(2, 30)), max_size=8), st.data())
def test_both_sides_find_the_same_relation_and_point(branches: list[tuple[int, int]], data: st.DataObject) -> None:
    lineages = [FIRST, OTHER]
    for number, (parent, index) in enumerate(branches, 1):
        lineages.append(child(lineages[parent % len(lineages)], number, index))
    histories = st.builds(History, st.sampled_from(lineages), st.builds(LogPosition, *[st.integers(2, 12)] * 2))
    one, other = data.draw(histories), data.draw(histories)
    here, there = compare(one, other), compare(other, one)
    assert there.relation is MIRRORED.get(here.relation, here.relation)
    assert (here.parting and here.parting.branch) == (there.parting and there.parting.branch)
    assert (here.relation is Relation.SAME) == (one.lineage == other.lineage)
    assert (here.relation is Relation.UNRELATED) == (one.lineage[0] != other.lineage[0])


def test_members_from_one_source_belong_together_until_leaders_have_named_their_timelines() -> None:
    assert may_be_same(EMPTY_LINEAGE[0].id, FIRST[0].id)
    assert may_be_same(2**31, FIRST[0].id), "release 0.3 sends an incarnation"
    assert not may_be_same(OTHER[0].id, FIRST[0].id)
    assert not may_be_same(unnamed_id(b"one file"), unnamed_id(b"another file"))
    assert not may_be_same(unnamed_id(b"one file"), FIRST[0].id)


def test_lineage_is_bounded_and_reaches_the_store_but_not_a_cluster_of_version_0_3() -> None:
    plain = configuration = founding_configuration((InitialMember(1, "n1", ("http://n1:2380",), ()),))
    for number in range(2 * LINEAGE_MAX):
        configuration = configuration.branched(Origin.FORCE, LogPosition(1, number), 0, number << 33, 5)
    assert len(configuration.timelines) == LINEAGE_MAX
    assert Configuration.decode(configuration.encode()) == configuration
    assert unpack_lineage(packed_lineage_in(configuration.encode())) == configuration.timelines
    old = replace(plain, version=V0_3)
    assert packed_lineage_in(old.branched(Origin.FORCE, LogPosition(1, 1), 0, 7, 5).encode()) is None


@pytest.mark.parametrize("packed", [b"\xc1", b"\x05", b"\x91\x91\x01", b"\x91\x96\x01\x63\x01\x92\x01\x01\x01\x01"])
def test_undecodable_lineage_is_corruption(packed: bytes) -> None:
    with pytest.raises(Corruption):
        unpack_lineage(packed)


def test_store_of_a_parent_ends_where_an_entry_begins_the_child() -> None:
    lineage: Lineage = EMPTY_LINEAGE
    for origin, index in ((Origin.RESTORE, 5), (Origin.RECOVERY, 9)):
        lineage = branched(lineage, origin, LogPosition(1, index), index, index << 32, 0)
    assert [end for _, end in timeline_ends(lineage, 20)] == [20, 9, 20]
    assert timeline_ends((), 20) == ()


@pytest.mark.parametrize(("later", "is_fork"), [(Origin.RECOVERY, True), (Origin.RESTORE, False)])
def test_fork_is_another_cluster_until_its_data_is_restored(later: Origin, *, is_fork: bool) -> None:
    fork = branched(EMPTY_LINEAGE, Origin.FORK, LOG_START, 0, 2, 0)
    child = branched(fork, later, LOG_START, 0, 4, 0)
    assert (is_forked_from(child, EMPTY_LINEAGE), is_forked_from(child, fork)) == (is_fork, False)


def test_a_fork_has_parted_only_from_its_relatives() -> None:
    original, stranger = ((EMPTY_LINEAGE[0].named(bits, 1),) for bits in (2, 4))
    fork = branched(original, Origin.FORK, LOG_START, LOG_START.index, 7, 2)
    assert [have_parted_by_fork(each, fork) for each in (original, stranger, fork)] == [True, False, False]
