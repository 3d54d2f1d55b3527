"""The table of role changes is complete and follows the Raft rules."""

import itertools

import pytest

from protocol.errors import InvariantViolation
from raft.roles import IMPOSSIBLE, ROLE_AFTER, Cause, Role, role_after

PAIRS = list(itertools.product(Role, Cause))


@pytest.mark.parametrize(("role", "cause"), PAIRS)
def test_each_pair_is_in_one_table(role: Role, cause: Cause) -> None:
    assert ((role, cause) in ROLE_AFTER) != ((role, cause) in IMPOSSIBLE)


def test_tables_contain_only_existing_pairs() -> None:
    assert set(ROLE_AFTER) | IMPOSSIBLE == set(PAIRS)


@pytest.mark.parametrize(("role", "cause"), sorted(IMPOSSIBLE, key=str))
def test_impossible_transition_raises(role: Role, cause: Cause) -> None:
    with pytest.raises(InvariantViolation, match=f"{cause.value} while {role.value}"):
        role_after(role, cause)


def test_only_winning_candidate_becomes_leader() -> None:
    assert [pair for pair, after in ROLE_AFTER.items() if after is Role.LEADER] == [(Role.CANDIDATE, Cause.VOTE_WON)]


@pytest.mark.parametrize("role", list(Role))
def test_higher_term_makes_every_role_follower(role: Role) -> None:
    assert role_after(role, Cause.HIGHER_TERM_SEEN) is Role.FOLLOWER
