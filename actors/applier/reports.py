"""What the applier tells raft and the gateway about its store, and when."""

from contextlib import suppress
from typing import Final

from actors.runtime.effects import Effect, Log, Send
from config.cluster import ClusterConfig
from protocol.clocks import ClockCheck, ended, lasts, pack_errors, unpack_errors
from protocol.documents.status import Deletion
from protocol.errors import StoreDamaged
from protocol.messages.gateway_applier import (
    AuthChanged,
    StoreProgressed,
)
from protocol.messages.raft_applier import (
    EntriesApplied,
)
from protocol.messages.raft_backup import PointApplied, RecordClocks
from protocol.types import Index, Millis, Revision
from protocol.versions import V0_4
from storage.engine.errors import classifying
from storage.mvcc.records import LARGE_DELETION, LARGE_DELETION_KEY
from storage.mvcc.stamps import revisions_before, stamp_of
from storage.mvcc.store import MvccStore, terms_of
from storage.v2.records import next_expiry

GATEWAY_INTERVAL_MS: Final = 1000
"""Time between progress updates to the gateway."""
GATEWAY_GROWTH_BYTES: Final = 1024 * 1024
"""The gateway gets an update at once when the store has grown by this much: requests do not show what they store."""
AGES_PER_RETENTION: Final = 40
LEAPS_MAX: Final = 4
"""So many steps are not counted for an age, because a leap of the clock looks like one."""
REPORT_ENTRIES: Final = 64
REPORT_BYTES: Final = 4 * 1024 * 1024
REPORT_DELAY_MS: Final = 100
"""The applier reports to raft after this many entries or bytes, or after this delay. raft needs the report only for
its limits, and one wake-up of raft per entry would be the largest cost of a single put."""


class AppliedReports:
    """What was reported last, and when the next report is due."""

    def __init__(self, config: ClusterConfig) -> None:
        raft = config.raft
        self._reuses_space = config.storage.auto_disarm_nospace
        self._has_backup = config.backup is not None
        self._age_step_ms = config.compaction.auto_retention_ms // AGES_PER_RETENTION
        # A quarter of raft's limits: raft refuses requests when it sees too many unapplied entries.
        self._entries_max = min(REPORT_ENTRIES, max(1, raft.max_unapplied_entries // 4))
        self._bytes_max = min(REPORT_BYTES, raft.max_unapplied_bytes // 4)
        self.unreported_bytes = 0
        """Bytes of the entries applied since the last report to raft."""
        self.opened_at = Index(0)
        """The last entry that the store had when it was opened or installed."""
        self.raft_knows = Index(0)
        self._raft_due = Millis(0)
        self._gateway_knows = Index(0)
        self._gateway_due = Millis(0)
        self._alarm_changes_reported = 0
        self._size_reported = self._term_reported = 0

    def start(self, now: Millis) -> None:
        """Begin to count the interval of the gateway's updates."""
        self._gateway_due = Millis(now + GATEWAY_INTERVAL_MS)

    def deadline(self, applied: Index) -> Millis | None:
        """Return when `end_turn` has something to report."""
        due = self._gateway_due if applied != self._gateway_knows else None
        return self._raft_due if applied != self.raft_knows and (due is None or self._raft_due < due) else due

    def end_turn(self, store: MvccStore, now: Millis, effects: list[Effect]) -> None:
        applied = store.applied
        if applied != self.raft_knows and (
            now >= self._raft_due
            or applied - self.raft_knows >= self._entries_max
            or self.unreported_bytes >= self._bytes_max
        ):
            self.raft_knows = applied
            self._raft_due = Millis(now + REPORT_DELAY_MS)
            self.unreported_bytes = 0
            effects.append(Send("raft", EntriesApplied.make(applied=applied)))
            if store.large_deletions:
                effects.append(_log_deletions(store))
            if self._has_backup:
                point = (applied, store.term, store.revision, store.unix_ms, store.doubts)
                applied_point = PointApplied.make(
                    point=point,
                    highest_ms=store.highest_ms,
                    headroom_bytes=store.keys.headroom_bytes,
                    clock_errors=store.clock_errors,
                    terms=b"" if store.term == self._term_reported else terms_of(store.engine, store.term),
                )
                self._term_reported = store.term
                effects.append(Send("raft", applied_point))
            elif store.clock_errors and lasts(store.clock_errors):  # no measurement will end it
                check = ClockCheck(pack_errors(ended(unpack_errors(store.clock_errors), store.revision)))
                effects.append(Send("gateway", RecordClocks(check=check.pack())))
        if applied != self._gateway_knows and now >= self._gateway_due:
            effects.append(self.update_gateway(store, now))

    def update_gateway(self, store: MvccStore, now: Millis, *, is_first: bool = False) -> Effect:
        """Return the store's progress for the gateway."""
        if self._reuses_space:
            store.defragmented()  # RocksDB gives the space back by itself; only etcd's way of counting keeps it
        self._gateway_knows = store.applied
        self._gateway_due = Millis(now + GATEWAY_INTERVAL_MS)
        self._alarm_changes_reported = store.alarms.change_count
        self._size_reported = store.size_in_use
        progressed = StoreProgressed(
            applied=store.applied,
            revision=Revision(store.revision),
            compacted=Revision(store.compacted),
            logical_bytes=store.size,
            headroom_bytes=store.keys.headroom_bytes,
            alarms=tuple(store.alarms.raised),
            v2_expiry_ns=0 if store.follows else next_expiry(store.engine),
            copied_at=self.opened_at if store.is_copy else None,
            is_doubted=store.is_doubted,
            last_batch=store.last_batch,
            has_followed=store.source.has_followed,
            is_following=store.follows,
            differs=store.source.differs,
            is_first=is_first,
            ages=self._ages(store) if is_first and self._age_step_ms else (),
        )
        return Send("gateway", progressed)

    def _ages(self, store: MvccStore) -> tuple[tuple[int, int], ...]:
        try:
            revisions = revisions_before(store.engine, store.state(), self._age_step_ms, AGES_PER_RETENTION + LEAPS_MAX)
        except StoreDamaged:  # the scrub reports that
            return ()
        return tuple([(each, steps * self._age_step_ms) for steps, each in enumerate(revisions[LEAPS_MAX:], 1)])

    def has_news(self, store: MvccStore) -> bool:
        """Return whether the gateway needs an update immediately: an alarm has changed, or the store has grown."""
        has_grown = store.size_in_use - self._size_reported >= GATEWAY_GROWTH_BYTES
        return has_grown or store.alarms.change_count != self._alarm_changes_reported


def _log_deletions(store: MvccStore) -> Log:
    """They share a line, so that no client floods the log."""
    deletions = store.take_large_deletions()
    commands = "; ".join([f"actdctl undo --revision {revision}" for revision in deletions])
    fields: dict[str, object] = {"keys": sum(deletions.values()), "remedy": f"if that was a mistake: {commands}"}
    return Log("warning", "large_deletion", fields)


def last_deletion(store: MvccStore) -> Deletion | None:
    """Return the last large deletion, unless its time is compacted."""
    with suppress(StoreDamaged), classifying(store.engine):
        revision, keys = LARGE_DELETION.unpack(store.engine.get(LARGE_DELETION_KEY) or bytes(LARGE_DELETION.size))
        if keys and (stamp := stamp_of(store.engine, revision)):
            return Deletion(revision=revision, keys=keys, time=stamp.unix_ms // 1000)
    return None


def auth_update(store: MvccStore, *, is_of_entry: bool = False) -> Effect:
    """Return the message that gives the gateway the authentication state. It precedes answers that depend on it."""
    auth = store.auth
    restrictions = auth.take_restrictions()
    changed = AuthChanged(
        applied=store.applied,
        enabled=auth.enabled,
        revision=auth.revision,
        root_users=auth.root_users,
        token_changes=tuple([(change.user, change.token) for change in auth.take_token_changes()]),
        refuses_plain_tokens=store.version >= V0_4,
        restricted_since=restrictions.since,
        restricted_users=restrictions.users,
        password_ids=auth.take_password_ids(of_all=not is_of_entry),
        has_all_users=not is_of_entry,
        has_branched=store.has_branched,
    )
    return Send("gateway", changed)
