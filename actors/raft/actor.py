"""The raft actor: passes messages to the consensus core `raft.core` and turns its output into effects.

It starts in phases: read the log, open the store, run. Per turn it emits at most one `PersistEntries` (more if the
entries exceed `WRITE_BYTES_MAX`), one `ApplyEntries`, and one append per follower.

The actor itself only carries the core's input and output. Its other parts register their messages, timers and hooks,
so one that is idle costs a turn nothing. `actors.raft.gate` decides which messages of peers reach them.

A leader also needs a working gateway, applier and WAL actor (`NodeHealth`). The supervisor reports actors without
progress. While one is stalled, a leader transfers its leadership, and a follower campaigns only if no other member
does. An applier that works on a long entry makes progress: the next leader would have to apply the same entry.

Invariants: no peer message leaves before the store is open; the applier gets entries and reads in log order; the
gateway gets refusals before the `LeadershipChanged` that explains them.
"""

import random
from collections.abc import Callable
from typing import Final

from actors.raft import metrics
from actors.raft.backup import NOTING_MS, BackupFeed
from actors.raft.effects import ActorEffects
from actors.raft.fence import Fence
from actors.raft.gate import PeerGate
from actors.raft.lost_data import Divergence
from actors.raft.lost_disks import LostDisks
from actors.raft.members import MembershipRequests, OwnRemoval
from actors.raft.peers import PeerAddresses
from actors.raft.probes import PeerProbes
from actors.raft.recovery import Recovery
from actors.raft.repairs import Repairs
from actors.raft.snapshots import SnapshotScheduler, needs_snapshot_or_cut
from actors.raft.store_repair import StoreRepair
from actors.raft.timelines import Timelines
from actors.raft.trace import RaftTrace
from actors.runtime.actor import Source, earlier
from actors.runtime.dispatch import Handlers
from actors.runtime.effects import Effect, Halt, Log, Send, SendOperator, SendPeer
from actors.runtime.scheduler import Timer
from config.cluster import RaftConfig
from protocol import codec
from protocol.damage import Damage, StoreDamage
from protocol.entries import Entry, LogPosition, is_configuration
from protocol.errors import (
    Corruption,
    ErrorCode,
    InvariantViolation,
    UnsupportedVersion,
)
from protocol.message import Message
from protocol.messages import gateway_raft, lifecycle, peer, raft_applier, raft_wal
from protocol.messages.gateway_raft import BatchCommitted
from protocol.messages.lifecycle import ActorStalled
from protocol.messages.raft_backup import BACKUP
from protocol.node import NodeIdentity
from protocol.timeline import timeline_ends
from protocol.types import NO_MEMBER, NO_STORE, Index, MemberId, Millis, StoreId, Term
from protocol.versions import V0_4
from raft import invariants, membership
from raft.configuration import Configuration, LoggedConfigurations, founding_configuration
from raft.core import Raft
from raft.follower import LAG_FACTOR, held_bytes
from raft.log import Log as RaftLog
from raft.pending_writes import NOTHING_READY, Ready
from raft.roles import Role
from raft.snapshot import spill_to
from raft.state import RecoveredState

REPLAY_LOG_INTERVAL_MS: Final = 5000
"""Time between two log lines about the progress."""

RETRY_ELECTION_TIMEOUTS = 5
"""Election timeouts between transfer attempts: if every node is slow, leadership must not move all the time."""
WATCHED_ACTORS = ("gateway", "applier", "wal")
ABSENT_MS: Final = 5000
"""In a pause that outlasts the election timeout by so much, somebody can have run `actd recover`."""


class LogReplay:
    """The log that the WAL actor has recovered, until all its entries are applied."""

    def __init__(self, actor: ActorEffects, config: RaftConfig, started: Callable[[], None]) -> None:
        """`started` is called when the replay is complete."""
        self._actor = actor
        self._started = started
        self.log = RaftLog()
        self.configurations: list[Entry] = []
        self._bytes_max = config.max_log_bytes + LAG_FACTOR * config.max_unapplied_bytes
        """A log that has spilled nothing takes no more memory."""
        self._final_part: raft_wal.LogRecovered | None = None
        self._hook = actor.hook("replay", self._log_progress)
        self._last = Index(0)
        self._logged_at = Millis(0)

    def on_recovered(self, part: raft_wal.LogRecovered) -> None:
        assert self._final_part is None, "the log has one end"
        if self.log.last.index == 0:
            self.log = RaftLog(LogPosition(part.mark.term, part.mark.index))
        log = self.log
        log.append(part.entries)
        log.persisted(log.last)
        self.configurations += filter(is_configuration, part.entries)
        committed = Index(min(part.hard_state.commit, log.last.index))
        if held_bytes(log, log.mark.index, committed) > self._bytes_max:
            spill_to(log, committed, self._bytes_max // 4)
        if part.final:
            self._final_part = part

    def begin(self, applied: Index, now: Millis) -> RecoveredState | None:
        """Return the state that the core starts with. Halt and return None if the store is ahead of the log."""
        end = self._final_part
        if end is None:
            raise InvariantViolation("the store was opened before the log was complete")
        last = self.log.last.index
        if applied > last:
            reason = (
                f"store and log do not belong together: the log holds {end.mark.index + 1}..{last}, the store has "
                f"applied {applied}"
            )
            self._actor.halt(Halt(reason, failed=True, fatal=True, damage=Damage.LOG))
            return None
        self._last = last
        self._logged_at = now
        self._hook.plan()
        return RecoveredState(end.mark, end.hard_state, tuple(self.configurations), applied, self.log)

    def _log_progress(self, core: Raft, now: Millis) -> bool:
        """Log the progress every `REPLAY_LOG_INTERVAL_MS`; call `started` when the replay is complete."""
        # A new leader may have truncated the log.
        end = min(self._last, core.log.last.index)
        if core.applied >= end:
            self._started()
        elif now - self._logged_at >= REPLAY_LOG_INTERVAL_MS:
            self._logged_at = now
            self._actor.log("log_being_applied", {"applied": core.applied, "last": end})
        return core.applied < end


class NodeHealth:
    """The stalled actors of this node."""

    def __init__(self, actor: ActorEffects, store_repair: StoreRepair) -> None:
        self._actor = actor
        self._store_repair = store_repair
        self._stalled: dict[str, bool] = {}
        self._retry_at: Millis | None = None
        self._timer = actor.timer("health", self._on_timer)

    @property
    def avoids_leadership(self) -> bool:
        """Whether another node should lead."""
        return any(self._stalled.values()) or self._store_repair.damage is not None

    def on_stalled(self, message: ActorStalled, core: Raft | None, now: Millis) -> None:
        """Note that another actor of this node is stalled, or makes progress again."""
        if message.actor not in WATCHED_ACTORS:
            return
        self._stalled[message.actor] = message.stalled
        if core is None:
            return
        self.update(core, now)
        if message.stalled:
            self._transfer_leadership(core, now, message.actor)

    def update(self, core: Raft, now: Millis) -> None:
        """Tell the core whether another node should lead, and look again at each `wake` while that is so."""
        core.elections.avoids_leadership = self.avoids_leadership
        self._timer.set(now if self.avoids_leadership else None, deferrable=True)

    def check(self, core: Raft) -> None:
        assert core.elections.avoids_leadership or not self.avoids_leadership, "an unhealthy node avoids leadership"
        assert core.elections.avoids_leadership == (self._timer.due is not None), "its recovery will be noticed"

    def _on_timer(self, core: Raft, now: Millis) -> None:
        self.update(core, now)
        if core.leading is not None and any(self._stalled.values()):
            self._transfer_leadership(core, now, next(name for name in WATCHED_ACTORS if self._stalled.get(name)))

    def _transfer_leadership(self, core: Raft, now: Millis, stalled_actor: str) -> None:
        if core.leading is None or core.transfer.target != NO_MEMBER:
            return
        if self._retry_at is not None and now < self._retry_at:
            return
        self._retry_at = Millis(now + RETRY_ELECTION_TIMEOUTS * core.config.election_timeout_ms)
        if core.transfer.start_to_best():
            self._actor.log("stalled_leader_transfers", {"stalled": stalled_actor})


class RaftActor(ActorEffects):
    """The actor that runs consensus for one node."""

    name = "raft"

    def __init__(
        self,
        identity: NodeIdentity,
        config: RaftConfig,
        rng: random.Random,
        started: Callable[[], None] = lambda: None,
    ) -> None:
        """Create the actor; it calls `started` when all entries that the log had at the start are applied."""
        super().__init__(identity)
        self.config = config
        self._founding = founding_configuration(identity.initial_members, identity.newest_version)
        self.addresses = PeerAddresses(self)
        self.backup = BackupFeed(self)
        self._lost_disks = LostDisks()
        self.probes = PeerProbes(self, self.backup, lambda: self.store_repair.damage is not None, self._after_pings)
        self.timelines = Timelines(self, self.addresses, self.probes, rng.getrandbits, self.backup.highest_ms)
        self.backup.copied_generation = lambda: self.timelines.memory.copied_generation
        self.removal = OwnRemoval(self, self.timelines.on_replaced, lambda member: self.is_connected(member))
        self.repairs = Repairs(self, self.timelines.is_contested)
        self.store_repair = StoreRepair(self, self.repairs)
        self.probes.checksum_error = lambda: self.store_repair.checksum_error
        self.snapshots = SnapshotScheduler(self, self.addresses, self.store_repair)
        self.fence: Fence | None = None
        self.health = NodeHealth(self, self.store_repair)
        self.divergence = Divergence(self)
        self.recovery = Recovery(self, self.addresses, self.timelines, self.repairs, self.store_repair, self.backup)
        self.members = MembershipRequests(self, self.recovery.move_alone)
        self.gate = PeerGate(
            self,
            self.addresses,
            self.removal,
            self.timelines,
            self.divergence,
            self.probes,
            self.snapshots,
            self.recovery,
        )
        self._trace = RaftTrace(identity)
        self._is_traced = False
        """Whether a client watches Raft at this member."""
        self._trace_hook = self.hook("trace", self._report_trace)
        self._ready = NOTHING_READY
        """The core's output in this turn, for the trace."""
        self._rng = rng
        self._replay = LogReplay(self, config, started)
        self._leading_term: Term | None = None
        """The term that the applier knows as led by this member; None: it knows that this member does not lead."""
        self._last_leadership: tuple[int, MemberId, Configuration, bool, bool] | None = None
        self._early_reply: BatchCommitted | None = None
        """To be sent if the next entry for the applier has this index and term."""
        self._previous_leader = NO_MEMBER
        self._transfer_batch_number: int | None = None
        self._stopping_until = Millis(0)
        self._postponed_transfer: tuple[gateway_raft.TransferLeadership, Millis] | None = None
        """With the time at which it has arrived."""
        self._transfer_timer = self.timer("backup", self._resume_transfer)
        self._stop_timer = Timer(self.scheduler)
        self._stop_hook = self.hook("stop", self._stop_when_ready)
        self._handlers: Handlers[[Raft, Millis], None] = Handlers()
        self._add_handlers(self._handlers)

    def _add_handlers(self, handlers: Handlers[[Raft, Millis], None]) -> None:
        handlers.add(raft_wal.EntriesPersisted, self._on_persisted)
        handlers.add(raft_applier.EntriesApplied, self._on_applied)
        handlers.add(raft_applier.EntriesDelayed, self._on_delayed)
        handlers.add(raft_applier.StoreRechecked, self.store_repair.on_rechecked)
        handlers.add(raft_applier.StoreDamageFound, self._on_store_damage_found)
        handlers.add(raft_applier.CopyCompared, self._on_copy_compared)
        handlers.add(raft_applier.LeaseRequestsServed, self._on_lease_requests_served)
        handlers.add(raft_applier.ConfirmLeaseRequests, self._on_confirm_lease_requests)
        handlers.add(raft_applier.ProposeUpkeep, self._on_propose_upkeep)
        handlers.add(gateway_raft.ProposeBatch, self._on_propose)
        handlers.add(gateway_raft.RequestReads, self._on_request_reads)
        handlers.add(gateway_raft.SendLeaseRequests, self._on_lease_requests)
        handlers.add(gateway_raft.ServingClientsChanged, lambda _message, core, now: core.note_clients(now))
        handlers.add(gateway_raft.VolumeFilled, self.probes.on_volume_filled)
        handlers.add(gateway_raft.ListSilentMembers, self.probes.on_list_silent)
        handlers.add(gateway_raft.TransferLeadership, self._on_transfer)
        handlers.add(gateway_raft.TraceRaft, lambda message, _core, _now: self._on_trace_raft(message))
        handlers.add(lifecycle.ActorStarted, self._on_actor_started)
        handlers.add(lifecycle.ActorStalled, self.health.on_stalled)
        handlers.add(lifecycle.PeerGone, lambda message, core, now: core.peer_gone(message.member, now))
        handlers.add(lifecycle.StopActor, self._on_stop)
        self.gate.add_handlers(handlers, self.members, self.repairs)
        self.members.add_handlers(handlers)
        handlers.add(lifecycle.HelperEnded, self._on_helper_ended)
        self.snapshots.add_handlers(handlers)
        self.backup.add_handlers(handlers)
        self.recovery.add_handlers(handlers)
        self.timelines.add_handlers(handlers)

    # --- the actor interface ------------------------------------------------------------------------

    @property
    def deadline(self) -> Millis | None:
        """Return when `wake` has something to do."""
        core = self.core
        if core is None or self._halted or self.backup.is_finishing:
            return None
        # The core has no `Timer`, because almost every message would move it.
        due = core.now if core.can_apply_more() and not self.snapshots.installing else core.deadline
        return earlier(due, self.scheduler.deadline)

    def start(self, now: Millis) -> list[Effect]:
        """Request the log from the WAL actor."""
        return [Send("wal", raft_wal.RecoverLog())]

    def handle(self, message: Message, source: Source, now: Millis) -> list[Effect]:
        """Process one message from a peer or another actor of this node."""
        try:
            if self._halted:
                return []
            if source.member != NO_MEMBER:
                # During the last upload, entries that the backup never gets could be committed.
                core, fence = self.core, self.fence
                if core is not None and not (self.backup.is_finishing or (fence and fence.drops(message, core, now))):
                    self.gate.receive(message, source, core, now)
            elif self.core is not None:
                fence = self.fence
                if fence is None or not (fence.refuses(message, self.core, now) and self._refuse_batch(message)):
                    self._handlers.of(message)(message, self.core, now)
            elif not self._refuse_batch(message):
                self._on_local_while_starting(message, now)
        except (Corruption, UnsupportedVersion) as error:
            self.halt(Halt(str(error), failed=True, fatal=True))
        return self._take_effects()

    def wake(self, now: Millis) -> list[Effect]:
        core = self.core
        if core is None or self._halted or self.backup.is_finishing:
            return []
        if now - core.deadline >= self.config.election_timeout_ms // 2:
            core.process_was_paused(now)
        core.tick(now)
        self.scheduler.now = now
        if now - (self.probes.timer.due or now) >= ABSENT_MS + self.config.election_timeout_ms:
            self.gate.after_absence(core, now, was_paused=True)
        self.scheduler.wake()
        return self._take_effects()

    def _after_pings(self, core: Raft, now: Millis) -> None:
        self._lost_disks.wake(core, now)
        if not self.snapshots.installing:
            self.store_repair.recheck(core, self.probes.checksum_errors(now))
        # No next write notes the commit of an idle cluster. After a power cut, a rollback of the others would hide.
        core.pending_writes.needs_commit |= core.pending_writes.saved.commit < core.commit

    def end_turn(self, now: Millis) -> list[Effect]:
        """Emit the writes, messages and applier input of this turn."""
        core = self.core
        if core is None or self._halted:
            return self._take_effects()
        bindable = core.leading is not None and self.identity.store != NO_STORE
        if bindable and membership.should_bind_store(core, core.member):
            membership.bind_store(core, core.member, self.identity.store)
        ready = self._ready = core.end_turn(now)
        self._send_to_gateway(core)
        if core.configuration is not self.addresses.configuration:
            self.addresses.on_configuration(core)
        leading = core.leading
        begins_to_lead = core.role is not Role.FOLLOWER if leading is None else core.applying < leading.first_own_index
        if begins_to_lead and (ready is not NOTHING_READY or core.can_apply_more()):
            self.probes.hurry(core, now)  # the replies come before the votes, and before the first proposals
        if ready is not NOTHING_READY:
            self._emit_ready(ready)
        if not self.snapshots.installing and not core.lacks_store:
            self._emit_to_applier(core)
        if needs_snapshot_or_cut(core):
            self.snapshots.hook.plan()
        self.scheduler.now = now
        return self._audible(self.scheduler.end_turn())

    def measure(self) -> None:
        if self.core is not None:
            metrics.measure(self.core, self.metrics, self.is_connected)
            self.repairs.measure(self.core)
            self.store_repair.measure(self.core)
            self.backup.measure(self.core)
            self.timelines.measure(self.core)
            self.divergence.measure(self.core)

    def check_invariants(self) -> None:
        core = self.core
        if core is None:
            return
        invariants.check(core)
        if self._halted:
            return  # its last turn was cut short
        self.snapshots.check()
        self.addresses.check(core)
        self.removal.check(core)
        self.timelines.check(core)
        self.health.check(core)
        committed = membership.committed_configuration(core)
        told = (core.term, core.leader, committed, _is_stuck(core), _is_unready(core))
        assert self._last_leadership == told, "the gateway knows the leader and the committed members"
        assert not core.proposals.refused, "no refusal waits for another turn"
        assert self._stop_hook.is_planned or not self.backup.is_finishing, "peers are ignored only before a stop"
        if not self.snapshots.installing and not core.lacks_store:
            assert self._leading_term == self._lessor_term(core), "only a leader expires leases"

    def log(self, event: str, fields: dict[str, object]) -> None:
        """Queue a log line, and keep it for clients that watch Raft."""
        is_futile = event == "election_started" and self.probes.outages.quorum_lost_at is not None
        self.emit(Log("debug" if is_futile else "info", event, fields))
        if self.core is not None:
            self._trace.add_event(event, fields, self.core.now)

    # --- start -------------------------------------------------------------------------------------

    def _refuse_batch(self, message: Message) -> bool:
        """Return whether it has requests of clients, which the gateway then repeats."""
        if isinstance(message, gateway_raft.ProposeBatch):
            self._refuse(gateway_raft.ProposalRefused, message.batch_number, ErrorCode.NO_LEADER)
        elif isinstance(message, gateway_raft.RequestReads):
            self._refuse(gateway_raft.ReadsRefused, message.batch_number, ErrorCode.NO_LEADER)
        elif isinstance(message, gateway_raft.SendLeaseRequests):
            self._refuse(gateway_raft.LeaseRequestsRefused, message.batch_number, ErrorCode.NO_LEADER)
        else:
            return False
        return True

    def _on_local_while_starting(self, message: Message, now: Millis) -> None:
        if isinstance(message, raft_wal.LogRecovered):
            self._replay.on_recovered(message)
            if message.final:
                # Raises `UnsupportedVersion` while the store is untouched: to open it changes its files.
                _, latest = LoggedConfigurations(self._founding, message.mark, self._replay.configurations).entries[-1]
                latest.require_supported(self.identity.member)
                last = self._replay.log.last.index
                timelines = timeline_ends(latest.timelines, last)
                self.emit(Send("applier", raft_applier.OpenStore(mark=message.mark, last=last, timelines=timelines)))
            else:
                self.emit(Send("wal", raft_wal.RecoverLog()))
        elif isinstance(message, raft_applier.StoreOpened):
            self._open(message, now)
        elif isinstance(message, gateway_raft.TransferLeadership):
            self._transfer_batch_number = message.batch_number
            self._end_transfer(ErrorCode.NOT_LEADER)
        elif isinstance(message, gateway_raft.ChangeMembers | gateway_raft.ListMembers):
            self.members.answer(message.batch_number, ErrorCode.NO_LEADER, ())
        elif isinstance(message, gateway_raft.TraceRaft):
            self._on_trace_raft(message)
        elif isinstance(message, lifecycle.ActorStalled):
            self.health.on_stalled(message, None, now)
        elif isinstance(message, lifecycle.StopActor):
            self.halt(Halt("stopped"))
        else:
            # Raises for an unknown kind. The known ones concern only a running core, and are repeated if they matter.
            self._handlers.of(message)

    def _open(self, opened: raft_applier.StoreOpened, now: Millis) -> None:
        recovered = self._replay.begin(opened.applied, now)
        if recovered is None:
            return
        incarnation = self.identity.incarnation
        core = Raft(self.identity.member, self.config, self._founding, recovered, self._rng, now, incarnation)
        core.log_event = self.log
        core.log.note_time(opened.unix_ms)
        core.reports_damage = self.probes.reports_damage
        core.durable_of = self.probes.durable_of
        core.is_unheard = lambda member: self.probes.is_unheard(member) and not self.addresses.planned
        core.wall_clock = self._time_for_entry
        core.replication.observe_round_trip = self._observe_round_trip
        self.health.update(core, now)
        core.is_unverified = opened.is_copy
        self.timelines.sightings.on_marks(opened.newest_mark)
        self.core, self.backup.skipped = core, opened.last_to_skip
        self.backup.highest = opened.applied, opened.highest_ms
        if opened.damage is not None:
            self._on_damage(opened.damage, core, now, is_starting=True)
        self.removal.on_start(core, now)
        self.timelines.on_start(core, now)
        self.divergence.on_start(core, now)
        self.recovery.on_start(core, now)
        self.repairs.measure(core)  # a short repair ends before the next measurement
        self.log("raft_started", {"term": core.term, "commit": core.commit, "applied": opened.applied})

    def _time_for_entry(self, now: Millis) -> tuple[int, bool] | None:
        # Until a snapshot is installed, the time of its last entry is unknown, and a new one could be earlier.
        return None if self.core is None or self.snapshots.installing else self.probes.read_clock(self.core, now)

    def _observe_round_trip(self, member: MemberId, elapsed_ms: int) -> None:
        self.metrics.observe(f'etcd_network_peer_round_trip_time_seconds{{To="{member:x}"}}', elapsed_ms / 1000)

    # --- peers -------------------------------------------------------------------------------------

    def is_known_member(self, member: MemberId, store: StoreId) -> bool:
        """Whether `member` belongs to the cluster and uses the data directory `store`."""
        return self.core is not None and self.gate.admission.is_known_member(self.core, member, store)

    def may_be_replaced(self, member: MemberId) -> bool:
        """Whether a repair has replaced `member`; True until the log is read, or has caught up after a repair."""
        is_repaired = self.identity.repair is not None and not self.timelines.memory.has_caught_up
        return is_repaired or self.core is None or member in self.core.configuration.returning

    # --- other actors of this node -----------------------------------------------------------------

    def _on_persisted(self, message: raft_wal.EntriesPersisted, core: Raft, now: Millis) -> None:
        core.persisted(message.ticket, message.last, now)

    def _on_applied(self, message: raft_applier.EntriesApplied, core: Raft, now: Millis) -> None:
        core.applied_to(message.applied, now)

    def _on_delayed(self, message: raft_applier.EntriesDelayed, core: Raft, _now: Millis) -> None:
        for member in sorted(core.configuration.members.keys() - {core.member}):
            self.send_peer(member, peer.ApplierBehind(behind_ms=message.behind_ms))

    def _on_store_damage_found(self, message: raft_applier.StoreDamageFound, core: Raft, now: Millis) -> None:
        self._on_damage(message.damage, core, now, is_starting=False)

    def _on_damage(self, damage: StoreDamage, core: Raft, now: Millis, *, is_starting: bool) -> None:
        self.store_repair.on_damage(damage, core, is_starting=is_starting)
        self.health.update(core, now)
        self.snapshots.on_damage(now)

    def _on_copy_compared(self, message: raft_applier.CopyCompared, core: Raft, now: Millis) -> None:
        if not any(self.probes.may_hash(member, now) for member in message.missing):
            core.is_unverified = self.snapshots.installing

    def _on_propose(self, message: gateway_raft.ProposeBatch, core: Raft, now: Millis) -> None:
        before = core.log.last.index
        core.submit(message.batch_number, message.data, now, message.wait_ms, message.timeout_ms)
        term, index = core.log.last
        # Raft's part of the condition in `actors.gateway.core.early_replies`: the batch directly follows `after`.
        if message.after == before and index > before:
            self._early_reply = BatchCommitted.make(batch_number=message.batch_number, term=term, index=index)

    def _on_request_reads(self, message: gateway_raft.RequestReads, core: Raft, now: Millis) -> None:
        core.read(message.batch_number, message.data, now)

    def _on_lease_requests(self, message: gateway_raft.SendLeaseRequests, core: Raft, now: Millis) -> None:
        core.submit_lease_requests(message.batch_number, message.data, now)

    def _on_lease_requests_served(self, message: raft_applier.LeaseRequestsServed, core: Raft, now: Millis) -> None:
        core.lease_requests_served(message.requester, message.context, message.results, now)

    def _on_confirm_lease_requests(self, message: raft_applier.ConfirmLeaseRequests, core: Raft, now: Millis) -> None:
        core.confirm_lease_requests(message.requester, message.context, message.data, now)

    def _on_actor_started(self, message: lifecycle.ActorStarted, core: Raft, _now: Millis) -> None:
        """Drop the requests of the previous gateway process; the new one gets the current leadership."""
        if message.actor == "gateway":
            core.forget_batches()
            self.members.moved.clear()
            self._transfer_batch_number = None
            self._last_leadership = None
            self._early_reply = None
            self._is_traced = False
        elif message.actor == BACKUP:
            self.backup.on_started(core)
        elif message.actor == "snapshot_receiver":
            self.snapshots.on_receiver_started()

    def _on_helper_ended(self, message: lifecycle.HelperEnded, core: Raft, now: Millis) -> None:
        if message.helper == BACKUP:
            self.backup.on_ended(message.failure, now)
        else:
            self.snapshots.on_helper_ended(message, core, now)

    def _on_trace_raft(self, message: gateway_raft.TraceRaft) -> None:
        self._is_traced = message.enabled
        self._trace.start()
        self._trace_hook.plan()

    def _on_propose_upkeep(self, message: raft_applier.ProposeUpkeep, core: Raft, now: Millis) -> None:
        if core.propose_upkeep(message.term, message.data, now) is not ErrorCode.OK:
            self.emit(Send("applier", raft_applier.UpkeepRefused(term=message.term)))

    def _on_transfer(self, message: gateway_raft.TransferLeadership, core: Raft, now: Millis) -> None:
        if self._postponed_transfer is not None and self._transfer_timer.due is not None:
            replaced = self._postponed_transfer[0].batch_number
            self.emit(
                Send("gateway", gateway_raft.LeadershipTransferEnded(batch_number=replaced, code=ErrorCode.TIMEOUT))
            )
        self._postponed_transfer = message, now
        self._resume_transfer(core, now)

    def _resume_transfer(self, core: Raft, now: Millis) -> None:
        """The backup first notes a voter that has just joined, because that one can write elsewhere, or nowhere."""
        assert self._postponed_transfer is not None, "only that sets the timer"
        message, since = self._postponed_transfer
        waits = self.backup.lacks_voter(core, message.target) and now - since < NOTING_MS
        self._transfer_timer.set(Millis(now + core.config.heartbeat_interval_ms) if waits else None)
        if not waits:
            self._start_transfer(message, core)

    def _start_transfer(self, message: gateway_raft.TransferLeadership, core: Raft) -> None:
        self._end_transfer(ErrorCode.TIMEOUT)
        self._transfer_batch_number = message.batch_number
        if message.target == core.member and core.leading is not None:
            self._end_transfer(ErrorCode.OK)
        elif not core.transfer.start(message.target):
            code = ErrorCode.NOT_LEADER if core.leading is None else ErrorCode.BAD_LEADER_TRANSFEREE
            self._end_transfer(code)

    def _on_stop(self, _message: lifecycle.StopActor, core: Raft, now: Millis) -> None:
        core.elections.is_stopping = True
        transfers = core.leading is not None and core.transfer.start_to_best()
        self._stopping_until = Millis(now + self.config.election_timeout_ms * transfers)
        self._stop_timer.set(self._stopping_until)
        self._stop_hook.plan()

    # --- the end of a turn -------------------------------------------------------------------------

    def _stop_when_ready(self, core: Raft, now: Millis) -> bool:
        is_due = now >= self._stopping_until
        # At version 0.3 no ping tells the successor what this log has, so an older one would go unnoticed.
        is_known = is_due or core.version >= V0_4 or core.follower.is_known_to_leader()
        if (core.leading is None or is_due) and self.backup.finish(now) and is_known:
            self.halt(Halt("stopped"))
        return True

    def _report_trace(self, core: Raft, _now: Millis) -> bool:
        report = self._trace.end_turn(core, self._ready) if self._is_traced else None
        if report is not None:
            self.emit(Send("gateway", gateway_raft.RaftTraced(report=report)))
        return self._is_traced

    def _emit_ready(self, ready: Ready) -> None:
        encoded_message: peer.PeerMessage | None = None
        body = b""
        for each in ready.messages:
            # Consecutive messages to several followers are often the same object: encode it once.
            if each.message is not encoded_message:
                encoded_message, body = each.message, codec.encode(each.message)
            self.emit(SendPeer(each.to, body, each.bulk))
        for write in ready.writes:
            held = [raft_wal.PeerOutbound(each.to, each.bulk, codec.encode(each.message)) for each in write.held]
            persist = raft_wal.PersistEntries.make(
                ticket=write.ticket,
                hard_state=write.hard_state,
                entries=write.entries,
                last=write.last,
                outbound=tuple(held),
                answer_within_ms=write.answer_within_ms,
            )
            self.emit(Send("wal", persist))

    def _lessor_term(self, core: Raft) -> Term | None:
        return None if core.leading is None or (self.fence is not None and self.fence.was_closed) else core.term

    def _emit_to_applier(self, core: Raft) -> None:
        leading_term = self._lessor_term(core)
        if leading_term != self._leading_term:
            self._send_own_leadership(core, leading_term)
        entries = core.take_committed()
        if entries:
            early, self._early_reply = self._early_reply, None
            answered = None
            # With another term, a later leader has replaced the batch, and the gateway has given it up.
            if early is not None and early.index == entries[0].index and early.term == entries[0].term:
                answered = early.index
                self.emit(Send("gateway", early))  # before the applier's message, because a client waits
            apply = raft_applier.ApplyEntries.make(entries=entries, commit=core.commit, answered=answered)
            self.emit(Send("applier", apply))
        for _, number, data in core.take_reads() if core.reads.released else ():
            self.emit(Send("applier", raft_applier.ServeReads.make(batch_number=number, data=data)))
        for each in core.take_lease_requests() if core.reads.released_lease_requests else ():
            serve = raft_applier.ServeLeaseRequests.make(
                requester=each.requester,
                context=each.context,
                data=each.data,
                confirmed_at=each.confirmed_at,
                had_round=each.had_round,
            )
            self.emit(Send("applier", serve))

    def _send_own_leadership(self, core: Raft, leading_term: Term | None) -> None:
        """Tell the applier whether this member leads, and in which term: its lessor expires leases only as leader."""
        self._leading_term = leading_term
        self.emit(Send("applier", raft_applier.OwnLeadershipChanged(term=core.term, leads=leading_term is not None)))

    def _send_to_gateway(self, core: Raft) -> None:
        if core.proposals.refused:
            for batch_number, code in core.proposals.take_refused():
                self._refuse(gateway_raft.ProposalRefused, batch_number, code)
        if core.reads.refused:
            for batch_number, code in core.reads.take_refused():
                self.metrics.count("etcd_server_read_indexes_failed_total")
                self._refuse(gateway_raft.ReadsRefused, batch_number, code)
        if core.lease_requests.answered or core.lease_requests.refused:
            self._send_lease_answers(core)
        if core.changes.answered or core.changes.refused or self.members.moved:
            self.members.send_answers(core)
        if core.transfer.ended is not None:
            self._end_transfer(ErrorCode.OK if core.transfer.take_ended() else ErrorCode.TIMEOUT)
        last_leadership = self._last_leadership
        # Clients see only committed members: the configuration in force may still be rolled back.
        configuration = membership.committed_configuration(core)
        if (
            last_leadership is None
            or last_leadership[3] != _is_stuck(core)
            or last_leadership[4] != _is_unready(core)
            or last_leadership[0] != core.term
            or last_leadership[1] != core.leader
            or last_leadership[2] is not configuration
        ):
            self._send_leadership(core, configuration)

    def _refuse(self, kind: type[gateway_raft.BatchRefused], batch_number: int, code: ErrorCode) -> None:
        self.emit(Send("gateway", kind(batch_number=batch_number, code=code)))

    def _send_lease_answers(self, core: Raft) -> None:
        for batch_number, code in core.lease_requests.take_refused():
            self._refuse(gateway_raft.LeaseRequestsRefused, batch_number, code)
        for batch_number, results in core.lease_requests.take_answered():
            self.emit(Send("gateway", gateway_raft.LeaseRequestsAnswered(batch_number=batch_number, results=results)))

    def _send_leadership(self, core: Raft, configuration: Configuration) -> None:
        if self._last_leadership is None or self._last_leadership[2] is not configuration:
            others = [record for member, record in configuration.members.items() if member != core.member]
            peer_urls = tuple(sorted([url for record in others for url in record.peer_urls]))
            voters = tuple([voter for voter in configuration.all_voters() if voter != core.member])
            self.emit(SendOperator(lifecycle.MembersChanged(peer_urls=peer_urls, voters=voters)))
        self._last_leadership = (core.term, core.leader, configuration, _is_stuck(core), _is_unready(core))
        if core.leader not in (NO_MEMBER, self._previous_leader):
            self._previous_leader = core.leader
            self.metrics.count("etcd_server_leader_changes_seen_total")
        changed = gateway_raft.LeadershipChanged(
            term=core.term,
            leader=core.leader,
            members=configuration.views(),
            version=configuration.version,
            is_sudden=core.leader == NO_MEMBER and core.elections.has_heard_leader(),
            is_joining=configuration.is_joining(core.member) or _is_unready(core),
            alone_from=core.log.last.index if core.changes.stays_alone() and self.fence is None else None,
            is_stuck=_is_stuck(core),
        )
        self.emit(Send("gateway", changed))
        self.members.publish(core, core.now)
        self.members.tell_binding(core)
        self.timelines.on_committed(core)
        if core.member in configuration.removed:
            self.removal.stop_after_removal(core, core.now, "its own log has the removal")

    def _end_transfer(self, code: ErrorCode) -> None:
        if self._transfer_batch_number is not None:
            ended = gateway_raft.LeadershipTransferEnded(batch_number=self._transfer_batch_number, code=code)
            self.emit(Send("gateway", ended))
            self._transfer_batch_number = None


def _is_stuck(core: Raft) -> bool:
    return core.lacks_store or core.disk_stuck


def _is_unready(core: Raft) -> bool:
    """Whether a rollout must not stop the next member. That can be the only one to contradict a copy."""
    return core.is_rolled_back or core.is_unverified
