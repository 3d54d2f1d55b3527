"""The plan for a cluster that has lost its quorum or its addresses, made from what the reachable members say.

Members that are a quorum need only each other's addresses, and lose nothing. Otherwise the member with the newest log
continues alone, and all others return as new members, also those that still run. If they kept their ids, one that has
not got the new configuration yet could elect a leader together with lost members that come back, and that leader would
overwrite the recovered log. With new ids, no member of the old configuration is ever heard again.
"""

from collections.abc import Collection
from dataclasses import dataclass

from protocol.entries import LogPosition
from protocol.errors import NodeError
from protocol.messages.peer import DamagedLogState, LogState
from protocol.types import NO_MEMBER, MemberId
from protocol.urls import parse_url
from protocol.versions import NEWEST, V0_4
from raft.configuration import Configuration, MemberRecord
from raft.quorum import VoteResult, vote_result

Moves = dict[MemberId, tuple[str, ...]]
"""New peer URLs of members."""


class RecoveryRefused(NodeError):
    """A recovery is needless or would do harm; the text says why, and what to do."""


@dataclass(frozen=True)
class Move:
    """A quorum answers, but some members are not where the member table says."""

    peer_urls: Moves


@dataclass(frozen=True)
class Restart:
    """No quorum answers: `survivor`, whose log ends at `last`, continues alone."""

    survivor: MemberId
    last: LogPosition
    removed: frozenset[MemberId]
    reached: frozenset[MemberId]


def configuration_of(state: LogState) -> Configuration:
    return Configuration.received(state.configuration, NEWEST)


def newest(states: Collection[LogState]) -> LogState:
    """Return the state with the most up-to-date log (thesis, section 3.6.1); among equal ones, a whole store.

    Then a voter goes first, because the store of a learner can be a copy that is not verified.
    """

    def rank(state: LogState) -> tuple[LogPosition, int, bool, int, int]:
        is_voter = configuration_of(state).is_voter(state.member)
        return state.last, store_rank(state), is_voter, state.commit, -state.member

    return max(states, key=rank)


def moved_urls(record: MemberRecord, own_urls: tuple[str, ...]) -> tuple[str, ...]:
    """Return the peer URLs for the member table, for a member whose own settings say `own_urls`."""
    if not own_urls or not set(own_urls).isdisjoint(record.peer_urls):
        return record.peer_urls
    # A member that was restarted without its initial flags advertises their default, which is localhost.
    is_default = all(parse_url(url).is_local for url in own_urls) and not parse_url(record.peer_urls[0]).is_local
    return record.peer_urls if is_default else own_urls


def named_urls(candidates: tuple[str, ...], given: tuple[str, ...]) -> tuple[str, ...]:
    """Return the URLs that an operator has given for a member, if they are among its own; otherwise none."""
    return given if set(given) <= set(candidates) else ()


def displaced(members: dict[MemberId, MemberRecord], moves: Moves) -> Moves:
    """Return URLs that lead nowhere for the members whose address `moves` gives to another: no two can have one."""
    found: Moves = {}
    for member, record in members.items():
        if any(other != member and set(urls) & set(record.peer_urls) for other, urls in moves.items()):
            found[member] = (f"https://{member:x}.invalid:2380",)
    return found


def is_quorum(configuration: Configuration, members: Collection[MemberId]) -> bool:
    return vote_result(configuration.voters, configuration.outgoing, dict.fromkeys(members, True)) is VoteResult.WON


def _may_lack_writes(state: LogState, best: LogPosition) -> bool:
    """The first entry of a term is no write. A leader that is elected while the members stop leaves one.

    Only a committed end shows that the newest log has the same entries before its last.
    """
    own = state.last
    return own < best and not (own.term < best.term and state.commit == own.index == best.index - 1)


def _moves(members: dict[MemberId, MemberRecord], reached: Moves) -> Moves:
    urls = {member: moved_urls(members[member], own) for member, own in reached.items() if member in members}
    return {member: each for member, each in urls.items() if each != members[member].peer_urls}


def uncounted(configuration: Configuration, reached: Moves, *, has_leader: bool = False) -> Moves:
    """Return those of the members, `reached` at these URLs, that count for no quorum because they can be copies.

    Their originals can work with a silent voter. Or these can be a quorum themselves, from which a move would take the
    members that stay: only a new timeline shows that, and version 0.3 has none. A move of all members looks the same
    after its first update, but then it `has_leader` among them.
    """
    members = configuration.members
    moves = _moves(members, reached)
    if any(voter not in reached for voter in configuration.all_voters()):
        return moves
    originals = moves.keys() - displaced(members, moves)  # none runs where another member has answered
    can_split = is_quorum(configuration, originals) and any(each in members for each in reached.keys() - moves)
    return moves if can_split and configuration.version >= V0_4 and not has_leader else {}


def make_plan(asker: MemberId, states: dict[MemberId, LogState], *, has_plan: bool = False) -> Move | Restart:
    """Return what restores the cluster, given the answers that `asker` has got, its own among them.

    The `uncounted` members are no part of a quorum. Nor is an only voter that has moved: its learners cannot show that
    it has all entries.
    If the asker `has_plan` from an interrupted command, a leader may depend on addresses that are not in the table yet.

    Raises:
        RecoveryRefused: nothing needs to be done, or not from this member.
    """
    best = newest(states.values())
    configuration = configuration_of(best)
    members = configuration.members
    if not set(members) <= set(configuration_of(states[asker]).members):
        raise RecoveryRefused(f"this member's log lacks some members, so it cannot ask them; run this on {best.name}")
    urls = {member: state.peer_urls for member, state in states.items()}
    moves, has_leader = _moves(members, urls), any(state.leader == member for member, state in states.items())
    has_quorum = is_quorum(configuration, states.keys() - uncounted(configuration, urls, has_leader=has_leader))
    led = [state.name for state in states.values() if state.leader != NO_MEMBER]
    longest = max(states.values(), key=lambda state: state.commit)
    if best.last.index < longest.commit:
        raise RecoveryRefused(
            f"{best.name} has the newest term, but lacks entries that {longest.name} has committed, so they have two "
            "histories. Stop the members whose history you give up, and try again"
        )
    # Old copies could elect each other. The stored commit index lags, so it may not show what they lack.
    behind = [
        member
        for member, state in states.items()
        if state.last.index < longest.commit or (moves and _may_lack_writes(state, best.last))
    ]
    if not led and is_quorum(configuration, behind):
        has_quorum = False
    for member, state in states.items() if not led else ():
        if configuration.witnesses_of(member) and member in moves:
            has_quorum, best = False, state if state.last == best.last else best
    if led and not is_quorum(configuration, states):
        raise RecoveryRefused(
            f"{led[0]} has a leader, so the cluster has a quorum that this member does not reach; repair the "
            "network. If the members were lost only seconds ago, try again"
        )
    if led or has_quorum:
        # With a leader the table's URLs work. Nothing shows that of the others, which can be guessed, or a drill's.
        if (led and not (has_plan and has_quorum)) or not moves:
            raise RecoveryRefused(
                "the cluster has a quorum and needs no recovery; `actdctl doctor` finds other faults. For a member "
                "that has moved, use `actdctl member update`; for a copy, `actd fork`"
            )
        return Move({each: nowhere for each, nowhere in displaced(members, moves).items() if each not in urls} | moves)
    if best.last.index == 0:
        raise RecoveryRefused("no member that answers has data; run this on one that has, or restore a backup")
    if best.member not in members:
        raise RecoveryRefused(f"{best.name} has the newest log, but was being removed; stop it, and try again")
    _check_store(best, states.values())
    return Restart(best.member, best.last, frozenset(members) - {best.member}, frozenset(states))


def store_rank(state: LogState) -> int:
    """Return 2 for a whole store, 1 for a damaged one, and 0 for none."""
    return int(state.has_store) if isinstance(state, DamagedLogState) else 2


def _check_store(best: LogState, states: Collection[LogState]) -> None:
    """Raise `RecoveryRefused` if the member with the newest log has no store, or another one has a better one."""
    if better := [each for each in states if store_rank(each) > store_rank(best) and each.last.index]:
        raise RecoveryRefused(
            f"{best.name} has the newest log, but a damaged store, which would replace the better one of "
            f"{newest(better).name}. Stop {best.name}, and try again. The entries after {newest(better).last.index} "
            "are then only in its directory"
        )
    if not store_rank(best):
        raise RecoveryRefused("no member that answers can use its store; start one that can, or restore a backup")
