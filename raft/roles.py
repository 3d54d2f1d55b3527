"""The roles of a member and every allowed transition between them, as a table.

A role changes only through a row of `ROLE_AFTER`. Each pair of role and cause is either in `ROLE_AFTER` or in
`IMPOSSIBLE`; a test checks this. Whether a cause has occurred is decided in other modules.
"""

from enum import Enum
from typing import Final

from protocol.errors import InvariantViolation


class Role(Enum):
    """The role of a member in its term."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre_candidate"
    """Asks the other voters whether it could win an election, without a change of its term (thesis, section 9.6)."""
    CANDIDATE = "candidate"
    LEADER = "leader"


class Cause(Enum):
    """Why a role changes."""

    ELECTION_TIMED_OUT = "election_timed_out"
    PRE_VOTE_WON = "pre_vote_won"
    TIMEOUT_NOW_RECEIVED = "timeout_now_received"
    """The leader transfers leadership with `TimeoutNow` (thesis, section 3.10)."""
    VOTE_WON = "vote_won"
    VOTE_LOST = "vote_lost"
    LEADER_DISCOVERED = "leader_discovered"
    HIGHER_TERM_SEEN = "higher_term_seen"
    STEPPED_DOWN = "stepped_down"
    """No majority answers the leader, its disk is stuck, or it is not a voter any more."""


_F, _P, _C, _L = Role.FOLLOWER, Role.PRE_CANDIDATE, Role.CANDIDATE, Role.LEADER

ROLE_AFTER: Final[dict[tuple[Role, Cause], Role]] = {
    (_F, Cause.ELECTION_TIMED_OUT): _P,
    (_P, Cause.ELECTION_TIMED_OUT): _P,
    (_C, Cause.ELECTION_TIMED_OUT): _P,
    (_P, Cause.PRE_VOTE_WON): _C,
    (_F, Cause.TIMEOUT_NOW_RECEIVED): _C,
    (_C, Cause.VOTE_WON): _L,
    (_P, Cause.VOTE_LOST): _F,
    (_C, Cause.VOTE_LOST): _F,
    (_F, Cause.LEADER_DISCOVERED): _F,
    (_P, Cause.LEADER_DISCOVERED): _F,
    (_C, Cause.LEADER_DISCOVERED): _F,
    (_F, Cause.HIGHER_TERM_SEEN): _F,
    (_P, Cause.HIGHER_TERM_SEEN): _F,
    (_C, Cause.HIGHER_TERM_SEEN): _F,
    (_L, Cause.HIGHER_TERM_SEEN): _F,
    (_L, Cause.STEPPED_DOWN): _F,
}

IMPOSSIBLE: Final[frozenset[tuple[Role, Cause]]] = frozenset(
    {
        (_L, Cause.ELECTION_TIMED_OUT),  # a leader has no election timer
        (_F, Cause.PRE_VOTE_WON),
        (_C, Cause.PRE_VOTE_WON),
        (_L, Cause.PRE_VOTE_WON),
        (_P, Cause.TIMEOUT_NOW_RECEIVED),  # only a follower accepts `TimeoutNow`
        (_C, Cause.TIMEOUT_NOW_RECEIVED),
        (_L, Cause.TIMEOUT_NOW_RECEIVED),
        (_F, Cause.VOTE_WON),
        (_P, Cause.VOTE_WON),
        (_L, Cause.VOTE_WON),
        (_F, Cause.VOTE_LOST),
        (_L, Cause.VOTE_LOST),
        (_L, Cause.LEADER_DISCOVERED),  # election safety: no second leader in one term
        (_F, Cause.STEPPED_DOWN),
        (_P, Cause.STEPPED_DOWN),
        (_C, Cause.STEPPED_DOWN),
    }
)
"""Pairs that only a bug can cause."""


def role_after(role: Role, cause: Cause) -> Role:
    """Return the role that follows `role` for `cause`.

    Raises:
        InvariantViolation: the pair is impossible.
    """
    following = ROLE_AFTER.get((role, cause))
    if following is None:
        raise InvariantViolation(f"impossible transition: {cause.value} while {role.value}")
    return following
