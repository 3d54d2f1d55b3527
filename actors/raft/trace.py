"""`RaftTrace`: describes this member's part in Raft for a live view, while a client watches.

A report is a JSON object: the member, its clock in milliseconds, and records of three types:

- `state`: role, term, election timer and log; the last record of each report;
- `message`: a message to another member. Reports have all messages of elections, and samples of the others;
- `event`: an event of the log, such as `leader_elected`. The last `EVENTS_KEPT_MAX` are also in the first report.

Member ids are hexadecimal. The recordings of `tools.simulate --record` have the same records.
"""

import json
from collections import deque
from collections.abc import Mapping
from typing import Final

from protocol.entries import LogPosition
from protocol.messages.peer import PeerMessage
from protocol.node import NodeIdentity
from protocol.types import NO_MEMBER, Index, MemberId, Millis
from raft.core import Raft
from raft.pending_writes import Ready

REPORT_INTERVAL_MS: Final = 100
"""Time between two reports, unless an election is in progress."""
BUSY_ENTRIES_MIN: Final = 10
BUSY_INTERVAL_MS: Final = 600
"""The time instead if `BUSY_ENTRIES_MIN` entries were added since the last report. Each report wakes four processes."""
EVENTS_KEPT_MAX: Final = 100
TERMS_MAX: Final = 6
"""A state has the terms of this many entries at the end of the log."""
MESSAGES_MAX: Final = 200
"""Limit of message records in one report."""
ELECTION_KINDS: Final = frozenset({"RequestVote", "RequestVoteReply", "TimeoutNow"})
"""Messages that are reported immediately."""

Record = dict[str, object]


def id_text(member: MemberId) -> str:
    """Return a member id as in reports; "" for NO_MEMBER."""
    return f"{member:x}" if member != NO_MEMBER else ""


def describe_state(core: Raft) -> Record:
    configuration, log, leading = core.configuration, core.log, core.leading
    tail = log.between(Index(max(log.first_index, log.last.index - TERMS_MAX + 1)), log.last.index)
    return {
        "type": "state",
        "role": core.role.value,
        "term": core.term,
        "leader": id_text(core.leader),
        "voted_for": id_text(core.voted_for),
        "election_timeout_ms": core.config.election_timeout_ms,
        "timeout_in_ms": max(0, core.elections.due - core.now) if leading is None else None,
        "first": log.first_index,
        "last": log.last.index,
        "terms": [entry.term for entry in tail],
        "durable": log.durable,
        "committed": core.commit,
        "applied": core.applied,
        "members": [
            {"id": id_text(member), "name": record.name, "votes": configuration.is_voter(member)}
            for member, record in sorted(configuration.members.items())
        ],
        "matched": {id_text(member): each.matched for member, each in leading.progress.items()} if leading else {},
    }


def describe_message(to: MemberId, message: PeerMessage) -> Record:
    """Return the record of a message, without its data. The variant of a later version has the kind of its base."""
    base = next(each for each in type(message).__mro__ if PeerMessage in each.__bases__)
    record: Record = {"type": "message", "to": id_text(to), "kind": base.__name__}
    for name, value in message.__dict__.items():
        if name == "entries":
            record[name] = len(value)
        elif isinstance(value, int | LogPosition):
            record[name] = value
    return record


class RaftTrace:
    """The events that a watching client has not got yet, and the time of the last report."""

    def __init__(self, identity: NodeIdentity) -> None:
        self._identity = identity
        self._events: deque[Record] = deque(maxlen=EVENTS_KEPT_MAX)
        self._unreported_events = 0
        self._due = Millis(0)
        self._reported_index: int | None = None

    def start(self) -> None:
        """Report all kept events again, because a client has begun to watch."""
        self._unreported_events = len(self._events)
        self._due = Millis(0)

    def add_event(self, event: str, fields: Mapping[str, object], now: Millis) -> None:
        self._events.append({"type": "event", "at": now, "event": event, "fields": dict(fields)})
        self._unreported_events = min(self._unreported_events + 1, len(self._events))

    def end_turn(self, core: Raft, ready: Ready) -> bytes | None:
        """Return a report about this turn if one is due or the turn belongs to an election."""
        now = core.now
        has_leader = core.leader != NO_MEMBER and core.transfer.target == NO_MEMBER
        if has_leader and now < self._due and not self._unreported_events:
            return None
        messages = ready.messages + [outbound for write in ready.writes for outbound in write.held]
        is_election = any(outbound.message.kind in ELECTION_KINDS for outbound in messages)
        if (
            not is_election
            and not self._unreported_events
            and now < self._due + (0 if messages else REPORT_INTERVAL_MS)
        ):
            return None  # a turn with messages shows more
        last = core.log.last.index
        is_busy = self._reported_index is not None and last - self._reported_index >= BUSY_ENTRIES_MIN
        self._due = Millis(now + (BUSY_INTERVAL_MS if is_busy else REPORT_INTERVAL_MS))
        self._reported_index = last
        events = list(self._events)[len(self._events) - self._unreported_events :]
        self._unreported_events = 0
        sent = [describe_message(outbound.to, outbound.message) for outbound in messages[:MESSAGES_MAX]]
        records = events + [{**record, "at": now} for record in [*sent, describe_state(core)]]
        identity = self._identity
        report = {"member": id_text(identity.member), "name": identity.name, "now": now, "records": records}
        return json.dumps(report, separators=(",", ":")).encode()
