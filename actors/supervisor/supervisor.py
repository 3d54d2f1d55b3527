"""The supervisor is a node's main process: it forks the actors, watches them and restarts them.

It owns the lock of the data directory and the incarnation numbers. It has no ZeroMQ context, thread, event loop or open
store, so that forking is safe.
Invariants: raft, wal and applier are restarted together, after all three are reaped; the gateway is restarted alone; a
fatal failure, or too many restarts in a row, ends the node, unless it is damage that a repair can undo
(`actors/supervisor/repair.py`). An actor is killed only if it hangs
(`actors/supervisor/watchdog.py`), not because it works or waits for a long time.
"""

import errno
import json
import os
import select
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import structlog
from pydantic import TypeAdapter
from setproctitle import setproctitle

from actors.runtime.actor import ActorMetrics
from actors.runtime.bootstrap import (
    ClusterStarted,
    Inquiry,
    JoinedCluster,
    OnlyInBackup,
    ask_members,
    inquire,
    listening_ms,
)
from actors.runtime.process import Role
from actors.runtime.tuning import raise_open_files_limit
from actors.supervisor.backup_check import NOT_CHECKED, reason_not_to_found, reason_not_to_serve
from actors.supervisor.cgroup import Cgroup
from actors.supervisor.children import (
    FEEDER,
    HELPER_REQUESTERS,
    HELPERS,
    RESTART_GROUP,
    STOP_ORDER,
    ActorProcess,
    ActorProcesses,
    RestartPolicy,
)
from actors.supervisor.control import ControlSocket
from actors.supervisor.data_dir import (
    FEEDER_SETTINGS,
    IDENTITY_FILE,
    LOCK_FILE,
    RESTORING_DIR,
    TIMELINE_FILE,
    DataDirectory,
    check_movable,
    new_store_id,
    write_timeline,
)
from actors.supervisor.link import SupervisorGone, SupervisorLink
from actors.supervisor.process import EXIT_FAILED, Stopped, run_in_child_process
from actors.supervisor.repair import Repair, ask_for_repair
from actors.supervisor.sizing import fit
from actors.supervisor.watchdog import PAUSE_S_MIN, STALLED_S_MIN
from actors.tls.certificates import is_self_signed, make_peer_certificate
from actors.tls.peers import PeerTls
from config.cluster import ClusterConfig
from config.node import NodeConfig
from protocol.damage import Damage, Damaged, Departure, outlasts_restart
from protocol.errors import DiskFailed, NodeError, PeerFault, StartRefused, UnsupportedVersion
from protocol.files import exists
from protocol.message import Message
from protocol.messages import gateway_raft, lifecycle, peer, recovery
from protocol.node import InitialCluster
from protocol.sightings import Sightings
from protocol.timeline import EMPTY_LINEAGE, NO_TIMELINE, is_named
from protocol.types import NO_MEMBER, NO_STORE, Incarnation
from protocol.urls import connect_urls, parse_url
from storage.engine.disk import PosixDisk
from storage.volumes import Volumes, volume_bytes

WATCH_INTERVAL_S: Final = 0.5
REWRITE_RETRY_S: Final = 1.0
FEEDER_INTERVAL_S: Final = 1.0
"""Between two starts of the feeder, and two looks for its settings."""


class _RestoreIsDue(Exception):
    """Only the backup has the cluster, and this node is to restore it."""


def _is_fatal(halted: lifecycle.ActorHalted, *, has_more_room: bool) -> bool:
    return halted.fatal and not (has_more_room and os.strerror(errno.ENOSPC) in halted.reason)


def predates_timelines(directory: DataDirectory) -> bool:
    """Return `Repair.predates_timelines`, from whatever part of a damaged directory can still be read."""
    if directory.memory.has_caught_up or is_named(directory.memory.timeline):
        return directory.memory.timeline == EMPTY_LINEAGE[0].id
    with suppress(UnsupportedVersion):
        if log := directory.read_log():
            table = log.configuration  # from version 0.4 on, the first one that binds a store names the timeline
            return not table.timelines and any(each.store != NO_STORE for each in table.members.values())
    return exists(directory.path / IDENTITY_FILE) and not exists(directory.path / TIMELINE_FILE)


class Supervisor:
    """Runs the actors of one node."""

    def __init__(
        self,
        config: ClusterConfig,
        node: NodeConfig,
        data_dir: Path,
        roles: dict[str, Role],
        launcher: SupervisorLink | None,
        founding: InitialCluster | None = None,
        on_message: Callable[[Message], None] | None = None,
    ) -> None:
        """Create the supervisor of `node`; `run` starts it.

        Args:
            config: the configuration, from the cluster file or from flags.
            node: the configuration of this node.
            data_dir: its data directory.
            roles: the entry point of each actor.
            launcher: the link to the process that started this one, which receives leadership changes and the end.
            founding: the initial cluster from flags; a data directory with an initial cluster keeps its own. None: the
                initial cluster is the one of `config`.
            on_message: called with the messages that `launcher` receives.
        """
        volume = min(volume_bytes(data_dir), volume_bytes(Path(node.wal_dir or data_dir)))
        config, self._lowered = fit(config, Cgroup().memory_bytes(), volume)
        self._config = config
        self._volumes = Volumes(data_dir, config.storage)
        self._node = node
        self._launcher = launcher
        self._on_message = on_message
        members = (founding or config.founding()).initial_members
        self._other_peer_urls = [
            initial_member.peer_urls for initial_member in members if initial_member.name != node.name
        ]
        join = self._join if config.initial_cluster_state == "existing" else None
        self._directory = DataDirectory(data_dir, config, node.name, founding, join, self._inquire)
        self._log = structlog.get_logger().bind(node=node.name, actor="supervisor")
        self._children = ActorProcesses(config, node, self._directory, roles, launcher)
        self._control = ControlSocket(data_dir)
        self._restarts = RestartPolicy(config.supervision)
        self._group_incarnation = Incarnation(0)
        self._restart_group_at: float | None = None
        self._restart_gateway_at: float | None = None
        self._start_feeder_at = 0.0
        self._rewritten_at = time.monotonic()
        self._write_error = ""
        self._checked_at = time.monotonic()
        self._gateway_reported_stalled = False
        """Whether raft was notified that the gateway is stalled or not running."""
        self._stopping = False
        self._damaged: Damaged | None = None
        """Why the actors are being stopped for a repair."""
        self._departure: Departure | None = None
        self.on_removed: Callable[[], None] = lambda: None
        """Is called, also in a child process, before the node ends because an operator has removed its member."""
        self.restore: Callable[[ClusterConfig, str, InitialCluster, Path], None] | None = None
        """Makes the directory of the named node from the backup. The owner sets it, because that is a tool's work."""
        self.check_data: Callable[[], None] = lambda: None
        """Is called when the directory has its data, whatever has made that, and can raise `StartRefused`."""
        self._cluster_of_flags = self._directory.founding.cluster
        self._failure = ""
        self._signal_read, self._signal_write = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)

    def note_listed(self, urls: tuple[str, ...]) -> None:
        """Take `NodePlan.listed_urls` before `run`."""
        self._directory.listed_urls = urls

    def run(self) -> int:
        """Run the node until it is stopped or fails; return the exit status."""
        setproctitle(f"actd: {self._node.name} supervisor")
        raise_open_files_limit()
        if self._lowered:
            self._log.info("sizes_fitted", reason="the cgroup's memory limit, or a small volume", **self._lowered)
        try:
            self._catch_signals()
            while (damaged := self._run_actors()) is not None:
                self._repair(damaged)
        except Stopped:
            pass
        except (StartRefused, DiskFailed) as error:
            self._failure = str(error)
        except Exception as error:  # noqa: BLE001 - the actors must be stopped in order
            self._log.exception("supervisor_failed")
            self._failure = f"{type(error).__name__}: {error}"
        self._stopping = True
        self._stop_all()
        self._control.close()
        self._directory.close()
        if self._failure:
            self._log.error("node_failed", reason=self._failure, data_dir=str(self._directory.path))
        self._send_to_launcher(lifecycle.NodeStopped(node=self._node.name, failure=self._failure))
        return EXIT_FAILED if self._failure else 0

    # --- starting ----------------------------------------------------------------------------------

    def _run_actors(self) -> Damaged | None:
        """Run the actors until the node is to stop, or has stopped them because of the damage that is returned."""
        self._release_reserve()
        try:
            self._open_directory()
        except Damaged as damaged:
            return damaged
        self.check_data()
        self._directory.guard_member_path()
        self._make_peer_certificate()
        self._start_group()
        self._start_gateway()
        self._checked_at = time.monotonic()
        while not self._is_ending:
            with suppress(StartRefused):  # another volume is mounted over ours
                self._volumes.keep_reserve(self._directory.check_locked)
            self._watch()
        self._stop_all()
        damaged_now, self._damaged = self._damaged, None
        return None if self._stopping else damaged_now

    def _release_reserve(self) -> bool:
        """Only for a start: while the actors run, the program that fills the volume would take this space too."""
        is_released = self._volumes.release_reserve()
        if is_released:
            remedy = "compact and defragment, or make room; then disarm the alarm NOSPACE"
            self._log.warning("reserve_released", reason="the volume is full", remedy=remedy)
        return is_released

    def _open_directory(self) -> None:
        while not self._open_unless_restore_is_due():
            self._in_child(self._restore)

    def _open_unless_restore_is_due(self) -> bool:
        directory = self._directory
        # Other members can have got data since a restore was killed, so only a node without any repeats it unasked.
        is_alone = len(directory.founding.initial_members) == 1
        if not (self._restores and is_alone and exists(directory.path / RESTORING_DIR)):
            with suppress(_RestoreIsDue):
                directory.open()
                directory.check_address()
                self._check_not_succeeded()
                return True
            if directory.store != NO_STORE:
                raise StartRefused(f"{directory.path}: has never had data; empty it, and the node restores its backup")
            directory.check_locked()
            directory.close()
            (directory.path / LOCK_FILE).unlink()
        return False

    def _restore(self) -> bytes:
        assert self.restore is not None, "this node restores"
        try:
            self.restore(self._config, self._node.name, self._directory.founding, self._directory.path)
        except NodeError as error:
            raise StartRefused(f"this node has no data, and cannot restore its backup: {error}") from error
        return b""

    def _check_not_succeeded(self) -> None:
        backup, directory = self._config.backup, self._directory
        if backup is None or not backup.restore_at_start:
            return
        is_cut = bool(directory.listed_urls) and not self._other_peer_urls
        if self._restores and directory.founding.cluster != self._cluster_of_flags and not is_cut:
            reason = "the initial flags of this node have not founded its cluster"
            self._log.error("no_restore_at_start", reason=reason, remedy="keep its disk, or restore it by hand")
        if reason := self._ask_backup(partial(reason_not_to_serve, backup, directory, self._config.storage)):
            raise StartRefused(reason)

    def _ask_backup(self, question: Callable[[], str]) -> str:
        """Run `question` in a child that has no lock and no port, because it can hang in the backup's volume."""

        def ask() -> bytes:
            self._directory.close_locks()
            return question().encode()

        return self._in_child(ask, can_hang=True).decode()

    @property
    def _restores(self) -> bool:
        """Whether this node restores a lost cluster. Only one member may, and each has the same names."""
        backup, members = self._config.backup, self._directory.founding.initial_members
        is_first = self._node.name == min(each.name for each in members)
        return backup is not None and backup.restore_at_start and is_first and self.restore is not None

    @property
    def _is_ending(self) -> bool:
        return self._stopping or self._damaged is not None

    def _repair(self, damaged: Damaged) -> None:
        """Wait until the cluster grants a repair, and prepare the directory for the next start."""
        node, directory, config = self._node, self._directory, self._config.raft
        initial = [each.peer_urls for each in directory.founding.initial_members if each.name != node.name]
        flags = [] if directory.is_fork else self._other_peer_urls
        departure, self._departure = self._departure or Departure(directory.memory.timeline, (), None), None
        contacts = [url for urls in (departure.peer_urls, directory.peers, *flags, *initial) for url in urls]
        member = directory.member if directory.store != NO_STORE else NO_MEMBER
        old, history = (member, directory.store), (directory.founding.cluster, departure.timeline)
        is_leaving, store = departure.timeline != directory.memory.timeline, new_store_id()
        repair = Repair(
            damaged, old, store, node.peer_urls, contacts, history,
            leaves=directory.memory.timeline if is_leaving else None, awaits_add=departure.awaits_add,
            voters=directory.voters, name=node.name,
        )  # fmt: skip
        repair.on_removed, repair.is_disposable = self.on_removed, config.disposable_disks
        repair.sightings = directory.memory.sightings
        repair.predates_timelines = not is_leaving and predates_timelines(directory)
        with suppress(OSError):
            repair.timeline_age_ms = max(
                0, int(1000 * (time.time() - (directory.path / TIMELINE_FILE).stat().st_mtime))
            )
        repair.patience_s *= max(1, config.election_timeout_ms / 1000)  # the leader's waits are election timeouts
        if self._restores and directory.store == NO_STORE and initial:  # its next start asks them all again
            repair.gives_way_to_backup = initial
        repair.check_allowed(PosixDisk(directory.path), config, int(time.time()))
        log = self._log.warning if damaged.damage is Damage.REMOVED else self._log.error  # an operator has planned that
        log("repair_needed", cause=damaged.damage.value, reason=str(damaged), data_dir=str(directory.path))
        check_movable(directory.path)
        tls = self._peer_tls()

        def ask() -> bytes:
            repair.on_sightings = lambda: directory.remember_sightings(repair.sightings)  # the wait can be long
            report = lambda what: self._log.warning("repair_waits", waits_for=what, asks=repair.contacts)  # noqa: E731
            ask_for_repair(repair, node.peer_listeners, tls, report)
            joined = repair.joined.pack().decode() if repair.joined is not None else ""
            return json.dumps([joined, damaged.unshared_after, repair.sightings]).encode()

        joined, damaged.unshared_after, seen = json.loads(self._in_child(ask))
        repair.sightings = TypeAdapter(Sightings).validate_python(seen)
        if not joined:
            if is_leaving:
                self._log.warning("departure_given_up", reason="the other timeline does not answer; nothing was moved")
            return
        repair.joined = JoinedCluster.unpack(joined)
        story = directory.repair(repair)
        replaced = f"{story.replaced:x}" if story.replaced else ""
        self._log.warning("repair_started", member=f"{directory.member:x}", replaced=replaced, kept=story.kept)

    def _in_child(self, work: Callable[[], bytes], *, can_hang: bool = False) -> bytes:
        """Run a step of the start. End the node if a volume comes meanwhile: it would go on saying that it has none."""

        def stops() -> bool:
            self._directory.check_mounts()
            return self._stopping

        return run_in_child_process(work, stops, can_hang=can_hang)

    def _join(self) -> JoinedCluster:
        """Ask the members of the cluster for this node's member id."""
        node = self._node
        contacts = [url for urls in self._other_peer_urls for url in connect_urls(urls)]
        self._log.info("joining", peer_urls=node.peer_urls, contacts=contacts)
        tls = self._peer_tls()
        answer = self._in_child(lambda: ask_members(node.peer_urls, node.peer_listeners, contacts, tls).pack())
        return JoinedCluster.unpack(answer)

    def _inquire(self) -> None:
        """Find out whether this node can start without data; remember that it has met its cluster."""
        node, directory, backup = self._node, self._directory, self._config.backup
        note = directory.path / TIMELINE_FILE
        reason = f"this node has no data, and has met its cluster before. If that is gone for good, remove {note}"
        # A sidecar can lead from the advertised URL to a port on loopback.
        listens = not all(address.is_local for address in (*node.peer_listeners, *map(parse_url, node.peer_urls)))
        names = [each.name for each in directory.founding.initial_members if each.member != directory.member]
        is_new = directory.store == NO_STORE
        has_met = reason if is_new and exists(note) else ""
        if has_met and not names:
            raise Damaged(Damage.EMPTY, has_met)
        # A late founder with an identity does not ask the members: their quorum may need it before they can answer.
        if backup is None and not (is_new if names else listens):
            return
        self._log.info("asking_whether_cluster_has_started", members=names, has_met_it=bool(has_met))
        tls = self._peer_tls()

        def ask(in_backup: str, *, is_repeated: bool) -> bytes:
            listens_ms = listening_ms(self._config.raft.election_timeout_ms) * (listens or is_repeated)
            founding, member = directory.founding, directory.member
            inquiry = Inquiry(founding, member, listens_ms=listens_ms, has_met=has_met, backup=in_backup)
            try:
                inquire(inquiry, node.peer_listeners, tls)
            except OnlyInBackup:
                if in_backup == NOT_CHECKED:  # meanwhile it has listened, because running members can repair it
                    return b"again"
                unanswered = [each.name for each in inquiry.unanswered]
                if self._restores and not unanswered:
                    return b"restore"
                if not self._restores and (is_new or not names):  # else their quorum may need this late founder
                    raise
                self._log.warning("restore_waits", reason=in_backup, may_have_data=unanswered)
                return b"again"
            except ClusterStarted, Damaged:
                directory.check_locked()
                write_timeline(directory.path, NO_TIMELINE)
                raise
            self._log.info("starting_without_data", not_reached=[each.name for each in inquiry.unanswered])
            return b""

        in_backup, outcome = "" if backup is None else NOT_CHECKED, None
        while outcome in (None, b"again"):
            if backup is not None and in_backup == NOT_CHECKED:
                question = partial(
                    reason_not_to_found, backup, directory.founding.cluster, directory.path, is_alone=not names
                )
                in_backup = self._ask_backup(partial(question, can_be_repeated=not outcome))
            outcome = self._in_child(partial(ask, in_backup, is_repeated=bool(outcome)))
        if outcome:
            raise _RestoreIsDue

    def _peer_tls(self) -> PeerTls:
        """Return what connects this node to other members before its actors run."""
        self._make_peer_certificate()
        node = self._node
        return PeerTls(
            node.peer_transport_security, self._directory.path, ActorMetrics(), node.peer_source_address or None
        )

    def _make_peer_certificate(self) -> None:
        """Create the certificate of `auto_tls` before the first process needs it."""
        if is_self_signed(self._node.peer_transport_security):
            node, path = self._node, self._directory.path
            self._in_child(lambda: make_peer_certificate(node, path))

    def _catch_signals(self) -> None:
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, self._on_stop_signal)
        signal.signal(signal.SIGCHLD, lambda _number, _frame: None)
        signal.set_wakeup_fd(self._signal_write, warn_on_full_buffer=False)

    def _on_stop_signal(self, _number: int, _frame: object) -> None:
        self._stopping = True

    def _start_group(self) -> None:
        self._restart_group_at = None
        self._group_incarnation = self._directory.next_incarnation()
        siblings: dict[str, Incarnation] = dict.fromkeys(RESTART_GROUP, self._group_incarnation)
        gateway = self._children.find("gateway")
        if gateway is not None:
            siblings["gateway"] = gateway.incarnation
            # Announce an actor before it starts, here and below: its peers must know it before its first message.
            for role in RESTART_GROUP:
                gateway.supervisor_link.send(lifecycle.ActorStarted(actor=role, incarnation=self._group_incarnation))
            gateway.stalled = False
        for role in RESTART_GROUP:
            self._children.fork(role, self._group_incarnation, siblings, {})
        if self._gateway_reported_stalled:
            self._send_to_raft(lifecycle.ActorStalled(actor="gateway", stalled=True))

    def _start_gateway(self) -> None:
        self._restart_gateway_at = None
        incarnation = self._directory.next_incarnation()
        siblings = dict.fromkeys(RESTART_GROUP, self._group_incarnation)
        for child in self._children.running.values():
            if child.role in RESTART_GROUP:
                child.supervisor_link.send(lifecycle.ActorStarted(actor="gateway", incarnation=incarnation))
        if self._gateway_reported_stalled:
            self._gateway_reported_stalled = False
            self._send_to_raft(lifecycle.ActorStalled(actor="gateway", stalled=False))
        self._children.fork("gateway", incarnation, siblings, {})

    def _start_helper(self, role: str, arguments: dict[str, object]) -> None:
        if self._replace_lost_sockets() or self._restart_group_at is not None:  # then nobody waits for it
            return
        old = self._children.find(role)
        if old is not None:
            self._children.kill(old)
        requester = HELPER_REQUESTERS.get(role, "raft")
        siblings = {requester: self._group_incarnation}
        gateway = self._children.find("gateway")
        if role == "snapshot_exporter" and gateway is not None:
            siblings["gateway"] = gateway.incarnation
        incarnation = self._directory.next_incarnation()
        self._children.send(requester, lifecycle.ActorStarted(actor=role, incarnation=incarnation))
        self._children.fork(role, incarnation, siblings, arguments)

    def _replace_lost_sockets(self) -> bool:
        """Restart all actors if a cleaner of /tmp has deleted their sockets; call it before a new one needs them."""
        directory, children = self._directory, list(self._children.running.values())
        bound = [(each.role, each.incarnation) for each in children if each.supervisor_link.progress.has_started]
        if self._is_ending or directory.has_sockets([each for each in bound if each[0] not in HELPERS]):
            return False
        self._log.warning("sockets_deleted", directory=str(directory.sockets), action="the actors restart")
        for child in children:
            self._children.kill(child)
        directory.check_locked()
        directory.make_sockets_directory()
        self._restart_group_at = self._restart_gateway_at = time.monotonic()
        return True

    # --- watching ----------------------------------------------------------------------------------

    def _watch(self) -> None:
        poller = select.poll()
        poller.register(self._signal_read, select.POLLIN)
        by_descriptor = {child.supervisor_link.fileno(): child for child in self._children.running.values()}
        commands = self._control.descriptors()
        for descriptor in (*by_descriptor, *commands):
            poller.register(descriptor, select.POLLIN)
        if self._launcher is not None:
            poller.register(self._launcher.fileno(), select.POLLIN)
        for descriptor, _ in poller.poll(self._timeout_ms()):
            if descriptor in by_descriptor:
                self._read(by_descriptor[descriptor])
            elif descriptor == self._signal_read:
                os.read(self._signal_read, 4096)
            elif descriptor in commands:
                for request in self._control.receive():
                    self._send_to_raft(request)
            else:
                self._read_launcher()
        self._reap_all()
        self._check_progress()
        if self._restart_group_at is not None or self._restart_gateway_at is not None:
            self._replace_lost_sockets()
        now = time.monotonic()
        if self._restart_group_at is not None and now >= self._restart_group_at and not self._is_ending:
            self._start_group()
        if self._restart_gateway_at is not None and now >= self._restart_gateway_at and not self._is_ending:
            self._start_gateway()
        self._rewrite_identity(now)
        if now >= self._start_feeder_at and self._children.find(FEEDER) is None:
            self._start_feeder_at = now + FEEDER_INTERVAL_S
            if os.access(self._directory.path / FEEDER_SETTINGS, os.F_OK) and not self._is_ending:
                self._children.fork(FEEDER, self._group_incarnation, {}, {})

    def _timeout_ms(self) -> int:
        due = [at for at in (self._restart_group_at, self._restart_gateway_at) if at is not None]
        wait = min(due, default=time.monotonic() + WATCH_INTERVAL_S) - time.monotonic()
        return max(0, int(min(wait, WATCH_INTERVAL_S) * 1000) + 1)

    def _read(self, child: ActorProcess) -> None:
        if child.pid not in self._children.running:
            return  # killed while another actor's messages were read
        try:
            messages = self._children.receive(child)
        except SupervisorGone:
            # Only the end of the process closes its socket; `waitpid` returns the reason.
            self._reap(child.pid, wait=True)
            return
        except PeerFault as error:
            self._log.error("actor_message_invalid", role=child.role, pid=child.pid, reason=str(error))
            self._children.kill(child)
            self._on_actor_death(child, f"unintelligible: {error}")
            return
        for message in messages:
            if isinstance(message, lifecycle.SpawnRequested) and message.helper in HELPERS:
                self._start_helper(message.helper, message.arguments)
            elif isinstance(message, gateway_raft.LeadershipChanged):
                self._send_to_launcher(message)
            elif isinstance(message, peer.LogState | recovery.Circumstances):
                self._control.send(message)

    def _read_launcher(self) -> None:
        assert self._launcher is not None, "there is a launcher"
        try:
            self._launcher.receive()
        except SupervisorGone:
            self._launcher.close()
            self._launcher = None
            self._stopping = True

    def _send_to_launcher(self, message: Message) -> None:
        if self._on_message is not None:
            self._on_message(message)
        if self._launcher is not None:
            self._launcher.send(message)

    def _send_to_raft(self, message: Message) -> None:
        self._children.send("raft", message)

    def _rewrite_identity(self, now: float) -> None:
        """Write it as often as the store is scrubbed, and soon after the disk has refused it."""
        error = self._directory.write_error
        if error and error != self._write_error:
            remedy = "make room; until then a restart forgets what this member has learned about other histories"
            self._log.warning("identity_not_written", reason=error, remedy=remedy)
        self._write_error = error
        interval_s = REWRITE_RETRY_S if error else self._config.storage.scrub_interval_ms / 1000
        if 0 < interval_s < now - self._rewritten_at:
            self._rewritten_at = now
            self._directory.rewrite()

    def _check_progress(self) -> None:
        """Kill actors that hang, and notify raft of actors that make no progress."""
        now = time.monotonic()
        elapsed, self._checked_at = now - self._checked_at, now
        if elapsed > PAUSE_S_MIN:
            self._log.warning("supervisor_paused", paused_ms=int(elapsed * 1000))
        # While this process was paused, the actors may have been paused too: do not count that time.
        elapsed = min(elapsed, WATCH_INTERVAL_S)
        for child in list(self._children.running.values()):
            if child.pid not in self._children.running:
                continue  # killed together with an earlier one
            watchdog = child.watchdog
            hangs = watchdog.look(elapsed)
            if hangs:
                self._log.error("actor_hangs", role=child.role, pid=child.pid, **watchdog.report())
                self._children.kill(child)
                self._on_actor_death(child, hangs)
                continue
            if watchdog.report_due():
                self._log.warning("actor_busy", role=child.role, pid=child.pid, **watchdog.report())
            stalled = watchdog.no_progress_s > self._stalled_after_s
            if stalled != child.stalled and child.role != "raft":
                child.stalled = stalled
                self._send_to_raft(lifecycle.ActorStalled(actor=child.role, stalled=stalled))

    @property
    def _stalled_after_s(self) -> float:
        return max(STALLED_S_MIN, self._config.raft.election_timeout_ms / 1000)

    # --- restarts ----------------------------------------------------------------------------------

    def _reap_all(self) -> None:
        for pid in list(self._children.running):
            self._reap(pid)

    def _reap(self, pid: int, *, wait: bool = False) -> None:
        ended = self._children.reap(pid, wait=wait)
        if ended is not None:
            self._on_actor_death(*ended)

    def _on_actor_death(self, child: ActorProcess, reason: str) -> None:
        if child.role in HELPERS:
            ended_well = child.halted is not None and not child.halted.failed
            ended = lifecycle.HelperEnded(helper=child.role, failure="" if ended_well else reason)
            self._children.send(HELPER_REQUESTERS.get(child.role, "raft"), ended)
            return
        if self._is_ending:
            return
        if child.role == FEEDER:
            self._log.info("feeder_ended", reason=reason)
            return
        message = child.supervisor_link.progress.last_message
        if child.halted is None or child.halted.damage is not Damage.REMOVED:
            self._log.error("actor_died", role=child.role, pid=child.pid, reason=reason, last_message=message)
        has_more_room = self._release_reserve()
        if child.halted is not None and _is_fatal(child.halted, has_more_room=has_more_room):
            self._on_fatal(child.halted)
            return
        # raft reports that the group has started when the whole log is applied, including the entry that may have
        # caused the previous death.
        role = "gateway" if child.role == "gateway" else "raft"
        starter = child if child.role == role else self._children.find(role)
        has_started = starter is not None and starter.supervisor_link.progress.has_started
        wait = self._restarts.pause_after_death(role, time.monotonic(), is_new=has_started or child.needs_more_time)
        if wait is None:
            when = f", after message {message}" if message else ""
            self._give_up(
                f"{child.role} died {self._config.supervision.max_restarts + 1} times in a row, last: {reason}{when}"
            )
            return
        if child.role == "gateway":
            self._restart_gateway_at = time.monotonic() + wait
            self._gateway_reported_stalled = child.stalled or wait > self._stalled_after_s
            if self._gateway_reported_stalled and not child.stalled:
                self._send_to_raft(lifecycle.ActorStalled(actor="gateway", stalled=True))
            return
        for other in [other for other in self._children.running.values() if other.role not in ("gateway", FEEDER)]:
            self._children.kill(other)
            if other.halted is not None and _is_fatal(other.halted, has_more_room=has_more_room):
                self._on_fatal(other.halted)
        self._restart_group_at = time.monotonic() + wait

    def _on_fatal(self, halted: lifecycle.ActorHalted) -> None:
        reason = f"{halted.actor}: {halted.reason}"
        if halted.damage is None:
            if not halted.failed:
                self.on_removed()
            self._give_up(reason)
        elif self._damaged is None:
            departure = self._departure = halted.departure
            self._damaged = Damaged(halted.damage, reason, departure and departure.unshared_after)
            if departure is not None:  # whom to ask, if the node is killed while it moves its data
                peers = tuple(dict.fromkeys((*self._directory.peers, *departure.peer_urls)))
                self._directory.remember_peers(peers, self._directory.voters)
            if outlasts_restart(halted.damage, departure, self._directory.memory.timeline):
                self._directory.remember_loss(self._damaged)

    def _give_up(self, reason: str) -> None:
        if not self._failure:
            self._failure = reason
        self._stopping = True

    # --- stopping ----------------------------------------------------------------------------------

    def _stop_all(self) -> None:
        """Stop the actors in `STOP_ORDER`; kill those that do not stop in time."""
        for roles in STOP_ORDER:
            for role in roles:
                child = self._children.find(role)
                if child is not None:
                    child.supervisor_link.send(lifecycle.StopActor())
            self._await_end(roles)
        for child in list(self._children.running.values()):
            self._children.kill(child)

    def _await_end(self, roles: tuple[str, ...]) -> None:
        give_up_at = time.monotonic() + self._config.supervision.stop_timeout_ms / 1000
        while any(child.role in roles for child in self._children.running.values()):
            poller = select.poll()
            for child in self._children.running.values():
                poller.register(child.supervisor_link.fileno(), select.POLLIN)
            poller.register(self._signal_read, select.POLLIN)
            wait = give_up_at - time.monotonic()
            if wait <= 0:
                for child in [child for child in self._children.running.values() if child.role in roles]:
                    self._log.error("actor_killed", role=child.role, reason="did not stop in time")
                    self._children.kill(child)
                return
            for descriptor, _ in poller.poll(int(wait * 1000) + 1):
                if descriptor == self._signal_read:
                    os.read(self._signal_read, 4096)
                for child in list(self._children.running.values()):
                    if child.supervisor_link.fileno() == descriptor:
                        self._read(child)
            self._reap_all()
