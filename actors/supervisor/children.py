"""The processes of a node's actors: how one is started, killed and reaped, and how long a restart waits.

Invariant: an actor is gone before its next incarnation starts.
"""

import os
import signal
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import structlog
from setproctitle import setproctitle

from actors.runtime.loop import REASON_CHARS_MAX
from actors.runtime.process import ProcessContext, Role
from actors.supervisor.cgroup import Cgroup
from actors.supervisor.data_dir import DataDirectory
from actors.supervisor.link import SupervisorGone, SupervisorLink
from actors.supervisor.process import EXIT_FAILED, die_with_parent, kill
from actors.supervisor.watchdog import Watchdog
from config.cluster import ClusterConfig, SupervisionConfig
from config.node import NodeConfig
from protocol.errors import PeerFault
from protocol.message import Message
from protocol.messages import lifecycle
from protocol.messages.peer import HELPER_KINDS
from protocol.node import NodeIdentity
from protocol.types import Incarnation

HELPERS: Final = (*HELPER_KINDS, "snapshot_exporter", "backup")
"""All helpers: actors that run for one task."""
STOP_ORDER: Final = (("gateway", *HELPER_KINDS, "snapshot_exporter"), ("raft",), ("backup", "wal", "applier"))
"""raft itself stops the backup, when it commits nothing more."""
FEEDER: Final = "feeder"
"""It is a client of the gateway, and starts and ends by itself. It has nothing to finish at a stop."""
_USING_BUCKETS: Final = ("backup", FEEDER)
HELPER_REQUESTERS: Final = {"snapshot_exporter": "applier"}
"""The actor that starts a helper and receives `HelperEnded`, if it is not raft."""

RESTART_GROUP: tuple[str, ...] = ("wal", "applier", "raft")
"""Actors that are restarted together."""


@dataclass(slots=True)
class ActorProcess:
    """One running actor."""

    role: str
    pid: int
    incarnation: Incarnation
    supervisor_link: SupervisorLink
    watchdog: Watchdog
    halted: lifecycle.ActorHalted | None = None
    stalled: bool = False

    @property
    def needs_more_time(self) -> bool:
        """Whether it was killed in work that may only be slow, and that its successor cannot skip: an entry."""
        return self.role == "applier" and self.watchdog.is_out_of_cpu_time


class ActorProcesses:
    """The running actors of one node."""

    def __init__(
        self,
        config: ClusterConfig,
        node: NodeConfig,
        directory: DataDirectory,
        roles: dict[str, Role],
        launcher: SupervisorLink | None,
    ) -> None:
        """`launcher` is a link of this process that the actors do not use."""
        self.running: dict[int, ActorProcess] = {}
        """By process id."""
        self._config = config
        self._node = node
        self._directory = directory
        self._roles = roles
        self._launcher = launcher
        self._slow_kills: Counter[str] = Counter()
        """By role. A successful start does not reset it: a follower may get the slow entry only after its start."""
        self._cgroup = Cgroup()
        self._start_directory = Path.cwd()
        self._log = structlog.get_logger().bind(node=node.name, actor="supervisor")

    def find(self, role: str) -> ActorProcess | None:
        """Return the process of an actor, or None if it does not run."""
        return next((child for child in self.running.values() if child.role == role), None)

    def send(self, role: str, message: Message) -> None:
        """Send a message to an actor if it runs."""
        child = self.find(role)
        if child is not None:
            child.supervisor_link.send(message)

    def receive(self, child: ActorProcess) -> list[Message]:
        """Return an actor's messages, and keep what must outlive it. Raises as `SupervisorLink.receive`."""
        messages = child.supervisor_link.receive()
        for message in messages:
            if isinstance(message, lifecycle.ActorHalted):
                child.halted = message
            elif isinstance(message, lifecycle.MembersChanged):
                self._directory.remember_peers(message.peer_urls, message.voters)
            elif isinstance(message, lifecycle.Remember):
                self._directory.remember(message.memory)
            elif isinstance(message, lifecycle.IncarnationRaised):
                self._directory.remember_incarnation(message.incarnation)
        return messages

    # --- start -------------------------------------------------------------------------------------

    def fork(
        self, role: str, incarnation: Incarnation, siblings: dict[str, Incarnation], arguments: dict[str, object]
    ) -> None:
        """Start an actor. `siblings` are the incarnations of the actors that it exchanges messages with."""
        ours, theirs = SupervisorLink.pair()
        parent = os.getpid()
        pid = os.fork()
        if pid == 0:
            status = EXIT_FAILED
            try:
                die_with_parent(parent, signal.SIGKILL)
                ours.close()
                self._enter_child(role)
                others = {name: number for name, number in siblings.items() if name != role}
                context = self._context(incarnation, theirs, others, arguments)
                status = self._roles[role](context)
            except BaseException as error:  # noqa: BLE001 - a forked child never returns into the supervisor's frames
                self._log.exception("actor_failed", actor=role)
                reason = f"{type(error).__name__}: {error}"[:REASON_CHARS_MAX]
                theirs.send(
                    lifecycle.ActorHalted(actor=role, reason=reason, failed=True, fatal=False, recent_events=())
                )
            finally:
                os._exit(status)
        theirs.close()
        timeout_s = self._config.supervision.watchdog_timeout_ms / 1000
        watchdog = Watchdog(pid, ours.progress, timeout_s, self._slow_kills[role])
        self.running[pid] = ActorProcess(role, pid, incarnation, ours, watchdog)

    def _enter_child(self, role: str) -> None:
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        # Ctrl-C in a terminal reaches the whole process group. Only the supervisor handles it, and stops them in order.
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        for child in self.running.values():
            child.supervisor_link.close()
        if self._launcher is not None:
            self._launcher.close()
        if role in _USING_BUCKETS:  # a mount that hangs can keep it from dying
            self._directory.close_locks()
        os.chdir(self._directory.path)
        setproctitle(f"actd: {self._node.name} {role}")
        structlog.contextvars.bind_contextvars(node=self._node.name)

    def _context(
        self,
        incarnation: Incarnation,
        supervisor_link: SupervisorLink,
        siblings: dict[str, Incarnation],
        arguments: dict[str, object],
    ) -> ProcessContext:
        identity = NodeIdentity(
            self._directory.founding.cluster,
            self._directory.member,
            self._node.name,
            self._directory.store,
            incarnation,
            self._directory.founding.initial_members,
            self._node.client_urls,
            self._node.served_peer_urls,
            repair=self._directory.last_repair,
            memory=self._directory.memory,
            guesses_peer_urls=self._directory.guesses_peer_urls,
            listed_urls=self._directory.listed_urls,
            joins=self._config.initial_cluster_state == "existing",
        )
        directory = self._directory
        return ProcessContext(
            identity,
            self._config,
            self._node,
            directory.path,
            directory.sockets,
            supervisor_link,
            siblings,
            arguments,
            directory.umask,
            self._start_directory,
        )

    # --- end ---------------------------------------------------------------------------------------

    def kill(self, child: ActorProcess) -> None:
        """Kill and reap an actor."""
        if self.running.pop(child.pid, None) is None:
            return
        kill(child.pid, can_hang=child.role in _USING_BUCKETS)
        self._slow_kills[child.role] += child.needs_more_time
        self._read_last_messages(child)

    def reap(self, pid: int, *, wait: bool = False) -> tuple[ActorProcess, str] | None:
        """Return a process that has ended and the reason; None if it runs or was reaped before."""
        if pid not in self.running:
            return None
        done, status = os.waitpid(pid, 0 if wait else os.WNOHANG)
        if done == 0:
            return None
        child = self.running.pop(pid)
        self._read_last_messages(child)
        code = os.waitstatus_to_exitcode(status)
        if child.halted is not None:
            return child, child.halted.reason
        if code == -signal.SIGKILL and (cause := self._cgroup.cause_of_kill()):
            return child, f"killed by signal {-code}, {cause}"
        return child, f"killed by signal {-code}" if code < 0 else f"exit status {code}"

    def _read_last_messages(self, child: ActorProcess) -> None:
        """Read the remaining messages of a dead child and remove its socket."""
        with suppress(SupervisorGone, PeerFault):
            self.receive(child)
        child.supervisor_link.close()
        self._directory.clear_socket(child.role, child.incarnation)


class RestartPolicy:
    """The deaths of a node's actors. raft, wal and applier die and start together, and count as raft."""

    def __init__(self, supervision: SupervisionConfig) -> None:
        self._supervision = supervision
        self._deaths: list[float] = []
        """The times of deaths within `restart_window_ms`."""
        self._deaths_in_a_row = {"gateway": 0, "raft": 0}
        """Deaths since the last successful start."""

    def pause_after_death(self, role: str, now: float, *, is_new: bool) -> float | None:
        """Return how many seconds to wait before the restart of "gateway" or "raft"; None: the node must stop.

        `is_new`: this death is no repetition, because the start before it was successful or the next gets more time.
        """
        supervision = self._supervision
        self._deaths = [at for at in self._deaths if now - at < supervision.restart_window_ms / 1000]
        self._deaths.append(now)
        self._deaths_in_a_row[role] = 1 if is_new else self._deaths_in_a_row[role] + 1
        if self._deaths_in_a_row[role] > supervision.max_restarts:
            return None
        doublings = min(len(self._deaths) - 1, 30)
        return min(supervision.initial_backoff_ms << doublings, supervision.max_backoff_ms) / 1000
