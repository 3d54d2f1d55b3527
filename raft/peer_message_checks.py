"""Checks of the terms and entries that other members send: what no correct member sends raises `PeerFault`.

The checks change nothing. `actors.raft.peer_admission` has accepted the sender before.
"""

from typing import Final

from protocol.errors import PeerFault
from protocol.log_entries.entry_and_hard_state import Entry, EntryKind
from protocol.messages.peer import AppendEntries, PeerMessage
from protocol.types import Index, MemberId, Term
from raft.member_state import MemberState
from raft.membership.configuration import Configuration

TERM_STEP_MAX: Final = 1 << 32
"""The most that the term of a message may be ahead of ours. One election a second takes 136 years to get there. Terms
end at 2^63: a message with a term close to that would prevent all further elections."""
_COMMANDS: Final = int(EntryKind.COMMANDS)
_KINDS: Final = frozenset(int(kind) for kind in EntryKind)


def check_term_step(state: MemberState, sender: MemberId, message: PeerMessage) -> None:
    """Refuse a message whose term is more than `TERM_STEP_MAX` ahead of ours."""
    if message.term > state.term + TERM_STEP_MAX:
        raise PeerFault(f"{sender:x} is in term {message.term}, this member in {state.term}")


def check_entries(message: AppendEntries) -> None:
    """Refuse entries with a gap in their indexes, an impossible term, or an invalid kind or configuration."""
    term, index = message.previous
    for entry in message.entries:
        if entry.index != index + 1 or not term <= entry.term <= message.term:
            raise PeerFault(f"entry {entry.index} of term {entry.term} follows {index} of term {term}")
        if entry.kind != _COMMANDS:
            _check_rare(entry)
        term, index = entry.term, entry.index


def _check_rare(entry: Entry) -> None:
    """Refuse an entry that this build cannot follow or apply."""
    if entry.kind not in _KINDS:
        raise PeerFault(f"entry {entry.index} is of kind {entry.kind}, which this build does not know")
    if entry.kind == EntryKind.CONFIGURATION:
        Configuration.received(entry.data)


def check_against_committed(state: MemberState, message: AppendEntries) -> None:
    """Refuse a message that contradicts an entry committed here: no elected leader sends one.

    Source: thesis, section 3.6.
    """
    term, index = message.previous
    commit = state.commit
    if index > commit or message.term < state.term:
        return
    _check_same(state, index, term)
    for entry in message.entries if index < commit else ():
        if entry.index > commit:
            return
        _check_same(state, entry.index, entry.term)


def _check_same(state: MemberState, index: Index, term: Term) -> None:
    existing_term = state.log.term_at(index)
    if existing_term is not None and existing_term != term:
        raise PeerFault(f"committed entry {index} of term {existing_term} would become one of term {term}")
