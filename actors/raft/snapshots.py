"""Which follower gets a snapshot and when, which offers are accepted, and the steps of an installation.

Helper processes transfer the data; at most one sender and one receiver run at a time. The cuts that `raft.snapshot`
asks for also start here, because they wait for installations. Invariants: the WAL mark is durable before the store is
replaced; while a snapshot is installed the applier gets no entries.
"""

from typing import Final, NamedTuple

from actors.raft.backlog import Backlog
from actors.raft.effects import ActorEffects
from actors.raft.metrics import Direction, SnapshotTransferMetrics
from actors.raft.peers import PeerAddresses
from actors.raft.store_repair import StoreRepair
from actors.runtime.dispatch import Handlers
from actors.runtime.effects import Send, SpawnHelper
from protocol.damage import Damage
from protocol.entries import LogMark, LogPosition
from protocol.messages import lifecycle, peer, raft_applier, raft_wal
from protocol.types import NO_MEMBER, MemberId, Millis
from raft import snapshot
from raft.configuration import Configuration
from raft.core import Raft

RETRY_ELECTION_TIMEOUTS: Final = 2
"""Election timeouts until the next snapshot for a follower after a failed transfer."""
SILENT_ELECTION_TIMEOUTS: Final = 10
"""Election timeouts after which the transfer to a silent follower gives way to that for another one."""
FAILED_BUILDS_MAX: Final = 5
"""After so many failed checkpoints in a row, another member is to lead and to send its store."""
INSTALLING_METRIC: Final = "etcd_server_snapshot_apply_in_progress_total"
INSTALL_ELECTION_TIMEOUTS: Final = 10
"""Election timeouts until the next snapshot after a successful transfer: the follower needs time to install it."""


class OutgoingSnapshot(NamedTuple):
    """A snapshot that is built for `to`, or sent if `spawned`."""

    to: MemberId
    name: str
    spawned: bool


class SnapshotScheduler:
    """The state of cuts, transfers and installations."""

    def __init__(self, actor: ActorEffects, addresses: PeerAddresses, repair: StoreRepair) -> None:
        self._repair = repair
        self._actor = actor
        self._addresses = addresses
        self._backlog = Backlog(actor)
        self.installing = False
        self.is_contradicted = False
        """As in `InstallSnapshot`. Another leader's snapshot of that history can have the same terms as this log."""
        self._staged: raft_applier.SnapshotStaged | None = None
        self._outgoing: OutgoingSnapshot | None = None
        self._sender_runs = False
        self._receiving: tuple[MemberId, int] | None = None
        """The transfer (sender, number) of the running receiver."""
        self._offer: peer.OfferSnapshot | None = None
        """For the receiver, when it has started."""
        self._send_metrics: SnapshotTransferMetrics | None = None
        self._receive_metrics: SnapshotTransferMetrics | None = None
        self._retry_at: dict[MemberId, Millis] = {}
        self._delivered: dict[MemberId, None] = {}
        """Followers that have received their last snapshot and may still install it."""
        self._flushing = False
        self._cut_ticket = 0
        self._install_ticket = 0
        self._snapshots_named = 0
        self._failed_builds = 0
        self._repair_timer = actor.timer("snapshots", self._continue_repair)
        self._retry_timer = actor.timer("snapshots", self._end_retry_delays)
        self.hook = actor.hook("snapshots", self._end_turn)
        """The actor plans it when the core `needs_snapshot_or_cut`."""

    def on_damage(self, now: Millis) -> None:
        """Go on with the repair of the store at each `wake`, until it has ended."""
        self._repair_timer.set(now, deferrable=True)

    def _continue_repair(self, core: Raft, now: Millis) -> None:
        if self._repair.damage is not None:
            self.on_damage(now)
            if not self.installing:
                self._repair.wake(core, is_receiving=self._receiving is not None, lacks_room=self._backlog.lacks_room)

    def _end_retry_delays(self, _core: Raft, now: Millis) -> None:
        self._retry_at = {member: at for member, at in self._retry_at.items() if at > now}
        self._set_retry_timer()

    def _set_retry_timer(self) -> None:
        self._retry_timer.set(min(self._retry_at.values(), default=None))

    def _end_turn(self, core: Raft, _now: Millis) -> bool:
        self._advance(core)
        return self._serves_followers()

    def _serves_followers(self) -> bool:
        return self._outgoing is not None or self._backlog.is_needed or bool(self._delivered)

    def _advance(self, core: Raft) -> None:
        """Start a snapshot for a follower, or a cut, if one is needed."""
        sending_to = None if self._outgoing is None else self._outgoing.to
        self._backlog.end_turn(core, sending_to, is_damaged=self._repair.damage is not None)
        if self.installing:
            return
        if self._delivered:
            self._forget_installed(core)
        if self._outgoing is not None and self._outgoing.spawned and _is_in_the_way(core, self._outgoing.to):
            # Its files are dropped when it has ended, so that it never lists a part of them.
            self._actor.emit(Send("snapshot_sender", lifecycle.StopActor()))
        if self._outgoing is None and not self._sender_runs and core.leading is not None and not self._repair.damage:
            for member in _followers_needing_snapshot(core):
                if member not in self._retry_at:
                    self._begin_sending(core, member)
                    break
        if self._flushing or core.lacks_store:
            return
        if snapshot.should_cut(core) or snapshot.should_cut_spilled(core, self._backlog.needed_after()):
            self._flushing = True
            self._actor.emit(Send("applier", raft_applier.FlushStore()))

    def _forget_installed(self, core: Raft) -> None:
        """Drop the retry delay of followers that have installed their snapshot: they can get another one now."""
        for member in list(self._delivered):
            if not _needs_snapshot(core, member):
                del self._delivered[member]
                self._retry_at.pop(member, None)
                self._set_retry_timer()

    def check(self) -> None:
        assert self.installing == (self._staged is not None), "only a staged snapshot is installed"
        assert self._outgoing is None or not self._outgoing.spawned or self._sender_runs, "a spawned sender runs"
        assert self.hook.is_planned == self._serves_followers(), "each transfer is followed to its end"
        assert self._retry_timer.due == min(self._retry_at.values(), default=None), "each retry delay ends"
        assert self._repair.damage is None or self._repair_timer.due is not None, "a repair goes on"

    def add_handlers(self, handlers: Handlers[[Raft, Millis], None]) -> None:
        handlers.add(raft_applier.StoreFlushed, self._on_flushed)
        handlers.add(raft_wal.LogCut, self._on_log_cut)
        handlers.add(raft_wal.LogDamaged, self._on_log_damaged)
        handlers.add(raft_applier.SnapshotBuilt, self._on_built)
        self._backlog.add_handlers(handlers)
        handlers.add(raft_applier.SnapshotSendEnded, self._on_send_ended)
        handlers.add(
            raft_applier.CheckpointDamaged, lambda found, _core, _now: self._actor.emit(Send("applier", found))
        )
        handlers.add(raft_applier.SnapshotReceiveFailed, self._on_receive_failed)
        handlers.add(raft_applier.SnapshotStaged, self._on_staged)
        handlers.add(raft_applier.SnapshotInstalled, self._on_installed)

    # --- log cuts ----------------------------------------------------------------------------------

    def _on_flushed(self, message: raft_applier.StoreFlushed, core: Raft, _now: Millis) -> None:
        self._flushing = message.durable is None  # another flush would not help
        if self.installing or message.durable is None:
            return
        mark = snapshot.cut(core, message.durable, self._backlog.needed_after())
        if core.log.start != core.log.mark:
            self._backlog.measure(core)
        if mark is not None:
            self._emit_cut(mark)
            self._actor.log("log_cut", {"index": mark.index, "durable": message.durable})

    def _on_log_damaged(self, message: raft_wal.LogDamaged, core: Raft, _now: Millis) -> None:
        core.damaged_until = message.until

    def _emit_cut(self, mark: LogMark) -> None:
        self._cut_ticket += 1
        self._actor.emit(Send("wal", raft_wal.CutLog(ticket=self._cut_ticket, mark=mark)))

    def _on_log_cut(self, message: raft_wal.LogCut, core: Raft, _now: Millis) -> None:
        staged = self._staged
        if staged is not None and message.ticket == self._install_ticket:
            snapshot.mark_durable(core)
            self._install(staged)

    def _install(self, staged: raft_applier.SnapshotStaged) -> None:
        install = raft_applier.InstallSnapshot(
            stage=staged.stage,
            index=staged.index,
            term=staged.term,
            sender=staged.sender,
            is_contradicted=self.is_contradicted,
        )
        self.is_contradicted = False
        self._actor.emit(Send("applier", install))

    # --- sent snapshots ----------------------------------------------------------------------------

    def _begin_sending(self, core: Raft, to: MemberId) -> None:
        self._backlog.end(to)
        self._snapshots_named += 1
        name = f"{core.term}-{core.applied}-{self._actor.identity.incarnation}-{self._snapshots_named}"
        self._outgoing = OutgoingSnapshot(to, name, spawned=False)
        self._send_metrics = SnapshotTransferMetrics(Direction.SENT, to, core.now, self._actor.metrics)
        self._actor.log("snapshot_requested", {"peer": f"{to:x}", "name": name})
        self._actor.emit(Send("applier", raft_applier.BuildSnapshot(name=name)))

    def _on_built(self, message: raft_applier.SnapshotBuilt, core: Raft, now: Millis) -> None:
        self.hook.plan()
        outgoing = self._outgoing
        if outgoing is None or outgoing.name != message.name:
            self._actor.emit(Send("applier", raft_applier.DropSnapshot(name=message.name)))
            return
        index = message.index
        self._failed_builds = 0 if index is not None else self._failed_builds + 1
        rounds, rest = divmod(self._failed_builds, FAILED_BUILDS_MAX)
        # The pause doubles, because the others can fail too, and each new leader prolongs all leases.
        if not rest and rounds.bit_count() == 1 and core.transfer.start_to_whole():
            self._actor.log("stalled_leader_transfers", {"stalled": "checkpoints"})
        configuration = None if index is None else snapshot.configuration_for(core, index, message.term)
        if index is None or configuration is None or core.leading is None:
            self._end_sending(core, now, delivered=False)
            return
        self._backlog.keep_for(core, outgoing.to, index, message.store_bytes)
        self._outgoing = outgoing._replace(spawned=True)
        self._sender_runs = True
        arguments: dict[str, object] = {
            "to": outgoing.to,
            "name": outgoing.name,
            "index": message.index,
            "term": message.term,
            "terms": message.terms,
            "configuration": configuration,
        }
        self._actor.emit(SpawnHelper("snapshot_sender", arguments | self._addresses.address_of(core, outgoing.to)))

    def _on_send_ended(self, message: raft_applier.SnapshotSendEnded, core: Raft, now: Millis) -> None:
        self._end_sending(core, now, delivered=message.delivered)

    def _end_sending(self, core: Raft, now: Millis, *, delivered: bool) -> None:
        outgoing, self._outgoing = self._outgoing, None
        if outgoing is None:
            return
        if self._send_metrics is not None:
            self._send_metrics.ended(now, succeeded=delivered)
        if delivered:
            self._delivered[outgoing.to] = None
        else:
            self._delivered.pop(outgoing.to, None)
        timeouts = INSTALL_ELECTION_TIMEOUTS if delivered else RETRY_ELECTION_TIMEOUTS
        self._retry_at[outgoing.to] = Millis(now + timeouts * core.config.election_timeout_ms)
        self._set_retry_timer()
        self._actor.log("snapshot_sent", {"peer": f"{outgoing.to:x}", "delivered": delivered})
        self._actor.emit(Send("applier", raft_applier.DropSnapshot(name=outgoing.name)))

    def on_helper_ended(self, message: lifecycle.HelperEnded, core: Raft, now: Millis) -> None:
        if message.helper == "snapshot_sender":
            self._sender_runs = False
            if self._outgoing is not None and self._outgoing.spawned:
                self._end_sending(core, now, delivered=False)
        elif message.helper == "snapshot_receiver":
            self._receiving = None
            if not self.installing:
                self._repair.resume(core)
            self._end_receiving(now, succeeded=False)

    # --- received snapshots ------------------------------------------------------------------------

    def _end_receiving(self, now: Millis, *, succeeded: bool) -> None:
        metrics, self._receive_metrics = self._receive_metrics, None
        if metrics is not None:
            metrics.ended(now, succeeded=succeeded)

    def on_offer(self, core: Raft, sender: MemberId, offer: peer.OfferSnapshot) -> None:
        """Start a receiver if this member needs the leader's snapshot.

        Raises:
            PeerFault: the offer has an invalid configuration, or one that cannot follow ours.
            UnsupportedVersion: the snapshot is too new or too old for this build.
        """
        configuration = Configuration.received(offer.configuration, core.newest_version)
        if offer.term > core.term:
            return  # it has overtaken the leader's first heartbeat, and is repeated
        is_in_log = offer.index <= core.commit or core.log.holds(LogPosition(offer.term, offer.index))
        if is_in_log and core.wants_store and sender == core.leader and not self.installing:
            self._repair.pause(core)
        if is_in_log and not (core.wants_store and offer.index >= core.applying):
            # The log needs no snapshot, or the store a newer one: report our position, and end the transfer.
            snapshot.report_position(core)
            refusal = peer.SnapshotProgress(transfer=offer.transfer, next_chunk=0, state="refused")
            self._actor.send_peer(sender, refusal, "snapshot_sender")
            return
        if self.installing or sender != core.leader:
            # A snapshot replaces all data of this member, so only the leader's is accepted. The leader repeats its
            # offer.
            return
        configuration.require_supported(core.member)
        if not is_in_log:
            snapshot.check_later(core, configuration)
        terms = offer.terms if isinstance(offer, peer.ChainedOffer) else b""
        snapshot.check_committed(core, terms, LogPosition(offer.term, offer.index))
        if not (core.lacks_store or core.wants_store) and core.applying < core.commit:
            return  # the log is discarded, and only the store is left to show writes that the snapshot lacks
        offer = peer.OfferSnapshot(**offer.model_dump(exclude={"terms"}))
        if self._receiving == (sender, offer.transfer):
            # The reply was lost: the receiver repeats it.
            self._actor.emit(Send("snapshot_receiver", offer))
        elif self._receiving is not None:
            # End an older transfer; the leader repeats its offer.
            self._actor.emit(Send("snapshot_receiver", lifecycle.StopActor()))
        else:
            self._receiving = (sender, offer.transfer)
            self._receive_metrics = SnapshotTransferMetrics(Direction.RECEIVED, sender, core.now, self._actor.metrics)
            self._actor.log("snapshot_offered", {"peer": f"{sender:x}", "index": offer.index, "name": offer.name})
            self._offer, self._backlog.copy_bytes = offer, sum(size for _, size, _ in offer.files)
            arguments = offer.model_dump(exclude={"files"}) | self._addresses.address_of(core, sender)
            repair = self._actor.identity.repair
            is_repair = core.wants_store or (core.applied == 0 and repair is not None and bool(repair.kept))
            arguments |= {"sender": sender, "is_repair": is_repair}
            self._actor.emit(SpawnHelper("snapshot_receiver", arguments))

    def on_receiver_started(self) -> None:
        offer, self._offer = self._offer, None
        if offer is not None:
            self._actor.emit(Send("snapshot_receiver", offer))

    def on_probe(self, sender: MemberId, probe: peer.ProbeSnapshot) -> None:
        """Pass a probe on to the receiver of its transfer."""
        if self._receiving == (sender, probe.transfer):
            self._actor.emit(Send("snapshot_receiver", probe))

    def _on_receive_failed(self, message: raft_applier.SnapshotReceiveFailed, core: Raft, now: Millis) -> None:
        self._repair.on_receive_failed(message, core, now)
        if message.lacks_room:
            self._actor.emit(Send("applier", message))

    def _on_staged(self, message: raft_applier.SnapshotStaged, core: Raft, _now: Millis) -> None:
        self._end_receiving(core.now, succeeded=True)
        if self.installing:
            return
        position = LogPosition(message.term, message.index)
        keeps_log = snapshot.replaces_only_store(core, position)
        mark = None if keeps_log else snapshot.install(core, message.stage, position, message.configuration)
        if mark is None and not keeps_log:
            snapshot.report_position(core)
            return
        self.installing = core.is_unverified = True
        self._backlog.copy_bytes = 0
        self._actor.metrics.gauge(INSTALLING_METRIC, 1)
        self._staged = message
        if mark is None:
            self._install(message)  # without a mark: if this is interrupted, the member asks again
        else:
            self._emit_cut(mark)
            self._install_ticket = self._cut_ticket
        self._actor.log("snapshot_install_started", {"index": message.index, "term": message.term})

    def _on_installed(self, message: raft_applier.SnapshotInstalled, core: Raft, _now: Millis) -> None:
        if self._staged is None or message.index != self._staged.index:
            return
        self.installing = self._flushing = False  # an applier without a store has not answered
        damage = self._repair.damage
        # A wrong entry in this log can be why the store differed. It must not reach other members.
        mark = snapshot.cut_at(core, message.index) if damage is not None and damage.cause is Damage.DIFFERS else None
        if mark is not None:
            self._emit_cut(mark)
        self._repair.on_installed(message, core)
        core.log.note_time(message.unix_ms)
        self._actor.metrics.gauge(INSTALLING_METRIC, 0)
        self._staged = None
        self._actor.log("snapshot_installed", {"index": message.index})
        snapshot.report_position(core)


def needs_snapshot_or_cut(core: Raft) -> bool:
    """Whether the core has work for the `SnapshotScheduler`. Each turn asks, so this builds no list."""
    if core.leading is not None:
        for progress in core.leading.progress.values():
            if progress.needs_snapshot:
                return True
    return core.log.start.index < core.log.mark.index or core.lacks_store or snapshot.should_cut(core)


def _followers_needing_snapshot(core: Raft) -> list[MemberId]:
    """Return the active followers that need a snapshot, sorted."""
    if core.leading is None:
        return []
    waiting = [progress for progress in core.leading.progress.values() if progress.needs_snapshot]
    since = Millis(core.now - core.config.election_timeout_ms)
    return sorted(progress.member for progress in waiting if progress.replied_since(since))


def _is_in_the_way(core: Raft, to: MemberId) -> bool:
    """Whether the transfer to `to` must end now: another leader needs the link, or another follower the sender.

    Otherwise it outlasts an outage, also one in which this member loses its leadership and is elected again.
    """
    if core.leading is None:
        return core.leader != NO_MEMBER
    progress = core.leading.progress.get(to)
    if progress is None:
        return True
    since = Millis(core.now - SILENT_ELECTION_TIMEOUTS * core.config.election_timeout_ms)
    return not progress.replied_since(since) and bool(_followers_needing_snapshot(core))


def _needs_snapshot(core: Raft, member: MemberId) -> bool:
    progress = core.leading.progress.get(member) if core.leading is not None else None
    return progress is not None and progress.needs_snapshot
