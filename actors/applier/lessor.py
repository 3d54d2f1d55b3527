"""Lease expiry on the leader: one timer per lease.

Every applier has a `Lessor`, because the applier sees grants and revokes in log order. The lessor is active only while
this member leads. Its timers start when the first entry of the leader's term is applied: by then the store contains all
leases of earlier leaders. Time is an argument; the store is read through a `Reader`.

How it works:
* A grant or a keep-alive sets the timer to the full TTL.
* A new leader does not know the last keep-alive. It starts each timer with the checkpointed remaining TTL, or with the
  full TTL if there is no checkpoint, and adds one election timeout. So a lease never expires early, even if the former
  leader has renewed it shortly after the election (docs/decisions/0050).
* The leader checkpoints the remaining TTL of leases longer than `checkpoint_interval_ms`, so that a new leader does not
  extend them by much. A keep-alive makes the checkpoint wrong: an entry clears it before the keep-alive is answered.
  Leases that are renewed more often than they are checkpointed need no entry.
* While this process is paused, or applies a long entry, clients cannot renew their leases. After a pause longer than an
  election timeout, no lease expires for another election timeout.
* While an only voter holds writes for its backup, nobody gets a simple token. Where clients need one, that time does
  not count for any lease.

`LeaseRequests` connects the lessor with the store, with raft and with the requests of clients.

Invariants: the lessor receives every lease change in log order, from the first entry of the leader's term on; a lease
whose expiry is proposed cannot be renewed; a keep-alive succeeds only if leadership was confirmed within the last
election timeout, not counting its wait in the `Inbox`; at most one upkeep entry is in progress, with at most
`UPKEEP_ITEMS_MAX` leases.
"""

from collections import deque
from heapq import heapify, heappop, heappush
from typing import Final

from google.protobuf.message import DecodeError

from actors.runtime.effects import Effect, Log, Send
from actors.runtime.internal_errors import InternalErrors
from actors.runtime.scheduler import WAIT_S_MAX
from config.auth import SIMPLE
from config.cluster import ClusterConfig, LeasesConfig
from protocol.caller import NO_IDENTITY, Identity, decode_with_identity
from protocol.commands import ReadKind, decode_batch
from protocol.entries import UPKEEP_ITEMS_MAX, Entry, EntryKind, GrantedLease, LeaseUpkeep, RemainingTtl, encode_upkeep
from protocol.errors import ClientError, ErrorCode
from protocol.messages.gateway_raft import LeaseRequestsAnswered
from protocol.messages.raft_applier import (
    ConfirmLeaseRequests,
    LeaseRequestsServed,
    OwnLeadershipChanged,
    ProposeUpkeep,
    ServeLeaseRequests,
    UpkeepRefused,
    WritesHeld,
)
from protocol.protobuf.rpc_pb2 import (
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
)
from protocol.types import Index, LeaseId, Millis, Term
from storage.engine.engine import SLICE_ROWS
from storage.leases import attached_count, lease_record, leases_from
from storage.mvcc.apply import Result
from storage.mvcc.records import LeaseRecord
from storage.mvcc.store import MvccStore
from storage.mvcc.write_batch import Reader

ENTRIES_PER_SECOND: Final = 50
"""Upkeep entries per second during a mass expiry. Small entries delay puts less."""
CHECKPOINTS_PER_EXPIRY: Final = 4
"""This many checkpoints cost the store as much as one expiry."""
SLOW_CHECK_S: Final = 0.002
OWED_S_MAX: Final = 2.0
REFUSED_PAUSE_MS: Final = 100
HEAP_SLACK: Final = 1000
"""A heap is rebuilt when it has more than twice as many items as there are leases, plus this number."""

_RETRY: Result = (int(ErrorCode.NOT_LEADER), b"")


class LeaseTimer:
    """The timer of one lease."""

    __slots__ = ("checkpoint_at", "expires_at", "granted", "is_expiring", "recorded", "ttl_ms")

    def __init__(self, record: LeaseRecord, expires_at: Millis, checkpoint_at: Millis) -> None:
        self.granted: Index = record.granted
        self.ttl_ms = record.ttl_s * 1000
        self.expires_at = expires_at
        self.checkpoint_at = checkpoint_at
        """The time of the next checkpoint."""
        self.recorded = record.remaining_ms >= 0
        """Whether the store has a checkpoint, or will have one when the proposed upkeep is applied."""
        self.is_expiring = False
        """Whether the expiry is proposed."""


class Lessor:
    """The lease timers of one term of leadership. It is empty while another member leads."""

    def __init__(self, config: LeasesConfig, election_timeout_ms: int) -> None:
        self._rate = config.max_expiries_per_second
        self._extension_ms = election_timeout_ms
        # Shorter than the configured interval, because an election takes time too.
        interval = config.checkpoint_interval_ms
        self._checkpoint_ttl_ms_min = interval
        self._checkpoint_interval_ms = max(interval // 2, interval - 2 * election_timeout_ms)
        self.renewed = 0
        """Number of successful keep-alives."""
        self.leader_term: Term | None = None
        """The term in which this member leads; None if it does not lead."""
        self.timers_started_at: Millis | None = None
        """When the first entry of the term was applied; None if it is not applied yet."""
        self.clear()

    def clear(self) -> None:
        self.timers_started_at = None
        self._timers: dict[LeaseId, LeaseTimer] = {}
        self._expiry_heap: list[tuple[Millis, LeaseId, Index]] = []
        self._checkpoint_heap: list[tuple[Millis, LeaseId, Index]] = []
        self._expired_leases: deque[GrantedLease] = deque()
        self._checkpoints_to_clear: dict[LeaseId, Index] = {}
        self._cursor: bytes | None = None
        """The last lease loaded from the store; None if all are loaded."""
        self._proposed: LeaseUpkeep | None = None
        self._next_upkeep_at = Millis(0)
        """The earliest time of the next expiries and checkpoints. Clearing a checkpoint does not wait for it."""
        self._ran_at = Millis(0)
        """The last time at which this process was running."""

    # --- leadership --------------------------------------------------------------------------------

    def became_leader(self, term: Term) -> None:
        """Note that this member leads `term`. Timers start with `start_timers`."""
        self.clear()
        self.leader_term = term

    def stepped_down(self) -> None:
        self.clear()
        self.leader_term = None

    def start_timers(self, now: Millis) -> None:
        """Start the timers: all entries of earlier terms are applied."""
        assert self.leader_term is not None, "only a leader has timers"
        assert self.timers_started_at is None, "timers start once per term"
        self.timers_started_at = self._ran_at = now
        self._cursor = b""

    def postpone(self, duration_ms: int) -> None:
        """Take a time in which holders could not renew out of every timer."""
        for timer in self._timers.values():
            timer.expires_at = Millis(timer.expires_at + duration_ms)

    # --- client requests ---------------------------------------------------------------------------

    def keep_alive(self, lease: int, reader: Reader, confirmed_at: Millis, now: Millis) -> int | None:
        """Reset the timer of a lease to the full TTL.

        Args:
            lease: the lease id.
            reader: the store.
            confirmed_at: when leadership was last confirmed.
            now: the current time.

        Returns:
            The TTL in seconds; 0 if the lease does not exist or its expiry is proposed; None if the caller must retry.
        """
        if self.timers_started_at is None:
            return None
        self._note_run(now)
        if now - confirmed_at > self._extension_ms:
            # There may be a new leader, which does not know of this keep-alive.
            return None
        timer = self._timer(LeaseId(lease), reader, now)
        if timer is None or timer.is_expiring:
            return 0
        if timer.recorded:
            self._checkpoints_to_clear[LeaseId(lease)] = timer.granted
            return None
        # Never earlier than before, even if an election extended the lease: items of the heap can only be postponed.
        timer.expires_at = max(timer.expires_at, Millis(now + timer.ttl_ms))
        timer.checkpoint_at = Millis(now + self._checkpoint_interval_ms)
        self.renewed += 1
        return timer.ttl_ms // 1000

    def remaining(self, lease: int, reader: Reader, confirmed_at: Millis, now: Millis) -> tuple[int, int] | None:
        """Return the remaining and the granted TTL in seconds; (-1, 0) if the lease does not exist.

        None if the caller must retry, as in `keep_alive`.
        """
        if self.timers_started_at is None or now - confirmed_at > self._extension_ms:
            return None
        timer = self._timer(LeaseId(lease), reader, now)
        if timer is None:
            return -1, 0
        # After an election the timer can exceed the granted TTL; clients do not see the extension.
        left_ms = min(max(0, timer.expires_at - now), timer.ttl_ms)
        return left_ms // 1000, timer.ttl_ms // 1000

    def expires_at(self, lease: LeaseId) -> int:
        """Return the expiry time of a lease as a sort key. Leases that are not loaded yet sort last."""
        timer = self._timers.get(lease)
        return 1 << 62 if timer is None else timer.expires_at

    # --- applied entries ---------------------------------------------------------------------------

    def lease_changed(self, lease: LeaseId, record: LeaseRecord | None, now: Millis) -> None:
        """Update the timer after an entry granted, ended or checkpointed a lease."""
        if self.timers_started_at is None:
            return
        if not self._timers:
            self._ran_at = now
        timer = self._timers.get(lease)
        if record is None:
            self._timers.pop(lease, None)
            self._checkpoints_to_clear.pop(lease, None)
            self._bound_heaps()
        elif timer is not None and timer.granted == record.granted:
            timer.recorded = record.remaining_ms >= 0
        else:
            self._add(lease, record, Millis(now + record.ttl_s * 1000), Millis(now + self._checkpoint_interval_ms))

    def upkeep_applied(self) -> None:
        proposed, self._proposed = self._proposed, None
        if proposed is not None:
            self._schedule_checkpoints(proposed)

    def upkeep_refused(self, term: Term, now: Millis) -> None:
        """Schedule the leases of the proposed upkeep again: raft did not append it."""
        proposed = self._proposed
        if proposed is None or term != self.leader_term:
            return
        self._proposed = None
        self._next_upkeep_at = max(self._next_upkeep_at, Millis(now + REFUSED_PAUSE_MS))
        for name in reversed(proposed.expired):
            timer = self._matching_timer(name.lease, name.granted)
            if timer is not None:
                timer.is_expiring = False
                self._expired_leases.appendleft(name)
        for lease, granted, remaining_ms in proposed.recorded:
            timer = self._matching_timer(lease, granted)
            if timer is not None and remaining_ms < 0:
                self._checkpoints_to_clear[lease] = granted
            elif timer is not None:
                timer.checkpoint_at = now
        self._schedule_checkpoints(proposed)

    # --- timers ------------------------------------------------------------------------------------

    @property
    def deadline(self) -> Millis | None:
        """The time at which `advance` has work."""
        if self.timers_started_at is None:
            return None
        if self._cursor is not None or (self._checkpoints_to_clear and self._proposed is None):
            return self.timers_started_at
        # Often enough to detect a pause of the process.
        due = Millis(self._ran_at + self._extension_ms // 2)
        if self._proposed is not None:
            return due
        if self._expired_leases:
            return min(due, self._next_upkeep_at)
        for heap in (self._expiry_heap, self._checkpoint_heap):
            if heap:
                due = min(due, max(heap[0][0], self._next_upkeep_at))
        return due if self._timers else None

    def advance(self, reader: Reader, now: Millis) -> LeaseUpkeep | None:
        """Return the next upkeep to propose; None while one is in progress or nothing is due."""
        if self.timers_started_at is None:
            return None
        self._note_run(now)
        if self._cursor is not None:
            self._load_leases(reader)
        self._find_due(now)
        if self._proposed is not None:
            return None
        upkeep = self._next_upkeep(reader, now)
        if upkeep is not None:
            self._proposed = upkeep
        return upkeep

    def check(self) -> None:
        if self.timers_started_at is None:
            assert not self._timers, "there are no timers before they start"
            return
        assert self.leader_term is not None, "only a leader has timers"
        ending = [lease for lease, timer in self._timers.items() if timer.is_expiring]
        proposed = [] if self._proposed is None else [name.lease for name in self._proposed.expired]
        assert not set(ending) - set(proposed), "each proposed expiry is in the upkeep in progress"
        for name, heap in (("expiries", self._expiry_heap), ("checkpoints", self._checkpoint_heap)):
            assert len(heap) <= 2 * len(self._timers) + HEAP_SLACK, f"{len(heap)} {name} of {len(self._timers)} leases"

    # --- internals ---------------------------------------------------------------------------------

    def _note_run(self, now: Millis) -> None:
        """Note that this process runs. After a pause, postpone expiries so that clients can renew first."""
        if now - self._ran_at > self._extension_ms:
            self._next_upkeep_at = max(self._next_upkeep_at, Millis(now + self._extension_ms))
        self._ran_at = now

    def _timer(self, lease: LeaseId, reader: Reader, now: Millis) -> LeaseTimer | None:
        """Return the timer of a lease; load it from the store if necessary."""
        timer = self._timers.get(lease)
        if timer is None and self._cursor is not None:
            record = lease_record(reader, lease)
            if record is not None:
                timer = self._add_from_store(lease, record)
        return timer

    def _load_leases(self, reader: Reader) -> None:
        """Create timers for the next `SLICE_ROWS` leases of the store."""
        assert self._cursor is not None, "all leases are loaded"
        found, after = leases_from(reader, self._cursor, SLICE_ROWS)
        for lease, record in found:
            if lease not in self._timers:
                self._add_from_store(lease, record)
        self._cursor = after or None

    def _add_from_store(self, lease: LeaseId, record: LeaseRecord) -> LeaseTimer:
        assert self.timers_started_at is not None, "timers have started"
        left_ms = record.remaining_ms if record.remaining_ms >= 0 else record.ttl_s * 1000
        # Spread over the interval, so that a new leader does not checkpoint all leases at the same time.
        checkpoint_in_ms = (lease * 0x9E3779B1 & 0xFFFFFFFF) * self._checkpoint_interval_ms >> 32
        return self._add(
            lease,
            record,
            Millis(self.timers_started_at + left_ms + self._extension_ms),
            Millis(self.timers_started_at + checkpoint_in_ms),
        )

    def _add(self, lease: LeaseId, record: LeaseRecord, expires_at: Millis, checkpoint_at: Millis) -> LeaseTimer:
        timer = self._timers[lease] = LeaseTimer(record, expires_at, checkpoint_at)
        heappush(self._expiry_heap, (expires_at, lease, record.granted))
        if timer.ttl_ms > self._checkpoint_ttl_ms_min:
            heappush(self._checkpoint_heap, (checkpoint_at, lease, record.granted))
        self._bound_heaps()
        return timer

    def _bound_heaps(self) -> None:
        """Rebuild a heap when most of its items belong to leases that no longer exist."""
        bound = 2 * len(self._timers) + HEAP_SLACK
        if len(self._expiry_heap) > bound:
            self._expiry_heap = [
                (timer.expires_at, lease, timer.granted)
                for lease, timer in self._timers.items()
                if not timer.is_expiring
            ]
            self._expired_leases.clear()
            heapify(self._expiry_heap)
        if len(self._checkpoint_heap) > bound:
            self._checkpoint_heap = [
                (timer.checkpoint_at, lease, timer.granted)
                for lease, timer in self._timers.items()
                if timer.ttl_ms > self._checkpoint_ttl_ms_min
            ]
            heapify(self._checkpoint_heap)

    def _matching_timer(self, lease: LeaseId, granted: Index) -> LeaseTimer | None:
        timer = self._timers.get(lease)
        return timer if timer is not None and timer.granted == granted else None

    def _find_due(self, now: Millis) -> None:
        """Queue the leases that have expired. Put renewed leases back into the heap."""
        heap = self._expiry_heap
        while heap and heap[0][0] <= now:
            _, lease, granted = heappop(heap)
            timer = self._matching_timer(lease, granted)
            if timer is None:
                continue
            if timer.expires_at > now:
                heappush(heap, (timer.expires_at, lease, granted))
            else:
                self._expired_leases.append(GrantedLease(lease, granted))

    def _next_upkeep(self, reader: Reader, now: Millis) -> LeaseUpkeep | None:
        """Return the next upkeep: first the checkpoints to clear, then expiries and checkpoints at the limited rate."""
        assert self.leader_term is not None, "only a leader proposes"
        recorded = self._clear_checkpoints(now)
        expired: list[GrantedLease] = []
        if now >= self._next_upkeep_at:
            cost_max = max(1, self._rate // ENTRIES_PER_SECOND)
            expired, cost = self._expire_some(reader, now, cost_max, UPKEEP_ITEMS_MAX - len(recorded))
            room = UPKEEP_ITEMS_MAX - len(recorded) - len(expired)
            more = self._checkpoint_some(now, min(room, max(0, cost_max - cost) * CHECKPOINTS_PER_EXPIRY))
            recorded += more
            cost += -(-len(more) // CHECKPOINTS_PER_EXPIRY)
            self._next_upkeep_at = Millis(now + cost * 1000 // self._rate)
        if not expired and not recorded:
            return None
        return LeaseUpkeep(self.leader_term, tuple(expired), tuple(recorded))

    def _clear_checkpoints(self, now: Millis) -> list[RemainingTtl]:
        cleared: list[RemainingTtl] = []
        while self._checkpoints_to_clear and len(cleared) < UPKEEP_ITEMS_MAX:
            lease = next(iter(self._checkpoints_to_clear))
            granted = self._checkpoints_to_clear.pop(lease)
            timer = self._matching_timer(lease, granted)
            if timer is not None:
                # No new checkpoint in the same entry: a keep-alive is about to follow.
                timer.checkpoint_at = Millis(now + self._checkpoint_interval_ms)
                cleared.append(RemainingTtl(lease, granted, -1))
        return cleared

    def _expire_some(self, reader: Reader, now: Millis, cost_max: int, room: int) -> tuple[list[GrantedLease], int]:
        """Return leases to expire, and their cost: one per attached key, and at least one per lease."""
        expired: list[GrantedLease] = []
        cost = 0
        while self._expired_leases and cost < cost_max and len(expired) < room:
            name = self._expired_leases.popleft()
            timer = self._matching_timer(name.lease, name.granted)
            if timer is None or timer.is_expiring:
                continue
            if timer.expires_at > now:
                heappush(self._expiry_heap, (timer.expires_at, name.lease, name.granted))
                continue
            timer.is_expiring = True
            expired.append(name)
            cost += max(1, attached_count(reader, name.lease, self._rate))
        return expired, cost

    def _checkpoint_some(self, now: Millis, room: int) -> list[RemainingTtl]:
        recorded: list[RemainingTtl] = []
        heap = self._checkpoint_heap
        while heap and heap[0][0] <= now and len(recorded) < room:
            _, lease, granted = heappop(heap)
            timer = self._matching_timer(lease, granted)
            if timer is None or timer.is_expiring:
                continue
            if timer.expires_at <= now:
                # It is about to expire, unless a keep-alive arrives first.
                timer.checkpoint_at = Millis(now + self._checkpoint_interval_ms)
            if timer.checkpoint_at > now:
                heappush(heap, (timer.checkpoint_at, lease, granted))
                continue
            timer.checkpoint_at = Millis(now + self._checkpoint_interval_ms)
            timer.recorded = True
            recorded.append(RemainingTtl(lease, granted, timer.expires_at - now))
        return recorded

    def _schedule_checkpoints(self, upkeep: LeaseUpkeep) -> None:
        for lease, granted, remaining_ms in upkeep.recorded:
            timer = self._matching_timer(lease, granted)
            if timer is not None and remaining_ms >= 0:
                heappush(self._checkpoint_heap, (timer.checkpoint_at, lease, granted))


class _RightsChecks:
    """The checks of one batch. They read a lease's keys, so a user can make them costly."""

    def __init__(self, store: MvccStore, owes_until: dict[str, float]) -> None:
        """`owes_until` outlives the batch: for each user, when its slow checks have been a quarter of the time."""
        self._store, self._owes_until = store, owes_until
        self._passed: set[tuple[Identity, int, bytes]] = set()
        self._spent_s: dict[str, float] = {}

    def has_passed(self, identity: Identity, kind: int, body: bytes) -> bool:
        """Return False if the user has no time left in this batch. Raises `ClientError` for a missing right."""
        if (identity, kind, body) in self._passed:
            return True
        store, spent_s = self._store, self._spent_s.get(identity.user, 0.0)
        began = store.clock()
        owed_s = max(0.0, self._owes_until.get(identity.user, 0.0) - began)
        if spent_s > WAIT_S_MAX / 3 or owed_s > OWED_S_MAX:  # a batch is served up to three times
            return False
        try:
            store.permissions.check_read(identity, kind, body, store.engine)
        finally:
            took_s = store.clock() - began
            self._spent_s[identity.user] = spent_s + took_s
            if took_s > SLOW_CHECK_S:  # it can also be a pause of the process
                self._owes_until[identity.user] = began + owed_s + min(4 * took_s, OWED_S_MAX)
        self._passed.add((identity, kind, body))
        return True


class LeaseRequests:
    """Passes lease changes to the lessor, and its proposals and answers to raft."""

    def __init__(self, config: ClusterConfig, errors: InternalErrors) -> None:
        self._errors = errors
        self._owes_until: dict[str, float] = {}
        self._logs_logins = config.auth.token_options.kind == SIMPLE
        self.lessor = Lessor(config.leases, config.raft.election_timeout_ms)

    @property
    def deadline(self) -> Millis | None:
        """The time at which `advance` has work."""
        return self.lessor.deadline

    def on_own_leadership_changed(self, message: OwnLeadershipChanged, store: MvccStore) -> None:
        """Start or stop the lessor when this member gains or loses leadership."""
        if message.leads:
            self.lessor.became_leader(message.term)
        else:
            self.lessor.stepped_down()
        lease_store = store.leases
        lease_store.followed = False
        lease_store.order = int
        lease_store.take_changes()

    def on_applied(self, store: MvccStore, entry: Entry, now: Millis) -> Effect | None:
        """Pass the lease changes of an applied entry to the lessor, while this member leads."""
        lessor, lease_store = self.lessor, store.leases
        if store.follows:
            lessor.clear()
            lease_store.followed = False
            lease_store.take_changes()
            return None
        if lessor.timers_started_at is None:
            if entry.term != lessor.leader_term:
                return None
            lessor.start_timers(now)
            lease_store.followed = True
            lease_store.order = lessor.expires_at
            return Log("info", "lessor_started", {"term": entry.term, "index": entry.index})
        for lease, record in lease_store.take_changes():
            lessor.lease_changed(lease, record, now)
        if entry.kind == EntryKind.LEASE_UPKEEP and entry.term == lessor.leader_term:
            lessor.upkeep_applied()
        return None

    def on_serve_calls(self, message: ServeLeaseRequests, store: MvccStore, now: Millis) -> Effect:
        """Return the answers to a batch of keep-alive and time-to-live requests, or raft's order to confirm it."""
        origin, commands = decode_batch(message.data)
        requester, context, confirmed_at = message.requester, message.context, message.confirmed_at
        renewed_before = self.lessor.renewed
        results: list[Result] = []
        checks = _RightsChecks(store, self._owes_until)
        for command_kind, command_body in commands:
            kind, body = command_kind, command_body
            try:
                identity = NO_IDENTITY
                if kind == ReadKind.AS_USER:
                    identity, kind, body = decode_with_identity(body)
                if store.follows:
                    results.append((int(ErrorCode.FOLLOWING), b""))
                elif store.auth.enabled and not checks.has_passed(identity, kind, body):
                    results.append(_RETRY)
                elif kind == ReadKind.LEASE_KEEP_ALIVE:
                    results.append(self._keep_alive(body, store, confirmed_at, now))
                elif kind == ReadKind.LEASE_TIME_TO_LIVE:
                    results.append(self._time_to_live(body, store, confirmed_at, now))
                else:
                    results.append((int(ErrorCode.UNIMPLEMENTED), b""))
            except ClientError as error:
                results.append((int(error.code), b""))
            except DecodeError:
                results.append((int(ErrorCode.MALFORMED), b""))
            except Exception as error:  # noqa: BLE001 - only this request fails
                self._errors.report(error, "lease request")
                results.append((int(ErrorCode.INTERNAL), b""))
        if not message.had_round and self.lessor.renewed - renewed_before < len(commands):
            # There may be a new leader, with leases, times and permissions that this one does not know.
            self.lessor.renewed = renewed_before
            return Send("raft", ConfirmLeaseRequests(requester=requester, context=context, data=message.data))
        if requester is not None:
            return Send("raft", LeaseRequestsServed.make(requester=requester, context=context, results=tuple(results)))
        own = LeaseRequestsAnswered.make(batch_number=context, results=tuple(results), incarnation=origin.incarnation)
        return Send("gateway", own)

    def on_writes_held(self, message: WritesHeld, store: MvccStore) -> None:
        if store.auth.enabled and self._logs_logins:
            self.lessor.postpone(message.held_ms)

    def on_upkeep_refused(self, message: UpkeepRefused, now: Millis) -> None:
        self.lessor.upkeep_refused(message.term, now)

    def advance(self, store: MvccStore, now: Millis) -> list[Effect]:
        """Return the lessor's next proposal to raft, if one is due."""
        upkeep = self.lessor.advance(store.engine, now)
        if upkeep is None:
            return []
        return [Send("raft", ProposeUpkeep(term=upkeep.term, data=encode_upkeep(upkeep)))]

    def _keep_alive(self, body: bytes, store: MvccStore, confirmed_at: Millis, now: Millis) -> Result:
        lease = LeaseKeepAliveRequest.FromString(body).ID
        ttl_s = self.lessor.keep_alive(lease, store.engine, confirmed_at, now)
        if ttl_s is None:
            return _RETRY
        return int(ErrorCode.OK), LeaseKeepAliveResponse(ID=lease, TTL=ttl_s).SerializeToString()

    def _time_to_live(self, body: bytes, store: MvccStore, confirmed_at: Millis, now: Millis) -> Result:
        request = LeaseTimeToLiveRequest.FromString(body)
        ttls = self.lessor.remaining(request.ID, store.engine, confirmed_at, now)
        if ttls is None:
            return _RETRY
        response = LeaseTimeToLiveResponse(ID=request.ID, TTL=ttls[0], grantedTTL=ttls[1])
        return int(ErrorCode.OK), response.SerializeToString()
