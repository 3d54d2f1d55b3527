"""A node with simple actors for the tests of the supervisor. It runs in its own process.

`python tiny_node.py DIRECTORY CONFIG BEHAVIOUR`: CONFIG is a `ClusterConfig` in JSON; BEHAVIOUR maps roles to their
behaviour, "idle" by default. Each actor appends its events to DIRECTORY/journal, one JSON line per write.
"""

import ctypes
import json
import os
import signal
import sys
import time
from pathlib import Path

from actors.runtime.actor import ActorMetrics, Source
from actors.runtime.effects import Effect, Halt, Send, SpawnHelper
from actors.runtime.logs import configure_logs
from actors.runtime.process import ProcessContext, Role, run_actor_loop
from actors.supervisor import supervisor, watchdog
from actors.supervisor.children import HELPERS, RESTART_GROUP
from actors.supervisor.supervisor import Supervisor
from config.cluster import ClusterConfig
from protocol.message import Message
from protocol.messages import lifecycle, raft_wal
from protocol.node import Memory
from protocol.timeline import TimelineId
from protocol.types import Millis

SECRET = "correct horse battery staple"
"""A local variable of the functions that fail. No log may contain it."""
RELEASE = Path("release")
"""Long work and long waits end when this file exists."""
SLOW_S = 2.0
"""CPU time of the behaviour "slow", which reports no progress."""
CLONE = {"x86_64": 56, "aarch64": 220}
"""The number of the system call `clone`, by machine."""
CLONE_VFORK = 0x4000


def wait_like_a_disk_write() -> None:
    """Wait in the state D, as in a write to a disk that does not answer: only a fatal signal interrupts it.

    The kernel puts a parent into this state while a child made with CLONE_VFORK runs.
    """
    clone = CLONE[os.uname().machine]
    parent = os.getpid()
    if ctypes.CDLL(None).syscall(clone, CLONE_VFORK | signal.SIGCHLD, 0, 0, 0, 0) == 0:
        while not RELEASE.exists() and os.getppid() == parent:
            time.sleep(0.01)
        os._exit(0)


class FakeActor:
    """An actor that writes its events to the journal and behaves as the test says."""

    def __init__(self, role: str, behaviour: str, context: ProcessContext) -> None:
        self.name = role
        self.metrics = ActorMetrics()
        self.deadline: Millis | None = None
        self._behaviour = behaviour
        self._context = context

    def note(self, event: str, **keys: object) -> None:
        line = {"role": self.name, "incarnation": self._context.identity.incarnation, "pid": os.getpid()}
        line |= {"event": event, "siblings": self._context.siblings, **keys}
        journal = os.open("journal", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        os.write(journal, json.dumps(line).encode() + b"\n")
        os.close(journal)

    def start(self, now: Millis) -> list[Effect]:
        """Write which processes of earlier incarnations still run; then behave as the test says."""
        self.note("started", running_earlier=self._running_earlier(), memory=self._context.identity.memory._asdict())
        match self._behaviour:
            case "crash":
                password = SECRET
                raise ValueError("test failure" if password else "")
            case "fatal":
                return [Halt("the disk is full: /somewhere", failed=True, fatal=True)]
            case "spawn":
                return [SpawnHelper("snapshot_sender", {"name": "s"})]
            case "greet":
                return [Send("raft", raft_wal.LogCut(ticket=1))]
            case "done":
                return [Halt("done")]
            case "loop":
                while True:
                    pass
            case "slow":
                while time.process_time() < SLOW_S:
                    pass
                self.note("finished")
            case "work":
                while not RELEASE.exists():
                    self._context.supervisor_link.progress.step()
            case "disk":
                wait_like_a_disk_write()
        return []

    def _running_earlier(self) -> list[int]:
        """Return the running processes of earlier incarnations of wal, applier and raft."""
        lines = Path("journal").read_text().splitlines() if Path("journal").exists() else []
        earlier = [json.loads(line) for line in lines]
        pids = {
            line["pid"]
            for line in earlier
            if line["role"] in RESTART_GROUP and line["incarnation"] < self._context.identity.incarnation
        }
        return [pid for pid in sorted(pids) if Path(f"/proc/{pid}").exists()] if self.name in RESTART_GROUP else []

    def handle(self, message: Message, source: Source, now: Millis) -> list[Effect]:
        """Write the message to the journal, and stop if it is `StopActor`."""
        self.note("received", kind=message.kind, source=source.actor, message=message.model_dump())
        if isinstance(message, lifecycle.StopActor) and self._behaviour != "deaf":
            return [Halt("stopped")]
        return []

    def wake(self, now: Millis) -> list[Effect]:
        """Do nothing: there are no timers."""
        return []

    def end_turn(self, now: Millis) -> list[Effect]:
        """Do nothing: no effects are batched."""
        return []

    def measure(self) -> None:
        """Do nothing: there are no gauges."""

    def check_invariants(self) -> None:
        """Do nothing: there are no invariants."""


def role(name: str, behaviour: str) -> Role:
    """Return an entry point that runs a `FakeActor`."""

    def run(context: ProcessContext) -> int:
        if behaviour == "late" and context.identity.incarnation == 1:
            while not RELEASE.exists():
                time.sleep(0.01)
            context.supervisor_link.send(lifecycle.Remember(memory=Memory(withdrawn_for=TimelineId(7))))
            RELEASE.unlink()
        if behaviour == "broken":
            password = SECRET
            raise OSError(98, "Address already in use" if password else "", "127.0.0.1:1")
        if behaviour == "ready":
            context.supervisor_link.progress.started()
        if behaviour == "hung":
            time.sleep(3600)
        return run_actor_loop(
            context, FakeActor(name, behaviour, context), connects_to_peers=False, listens_to_peers=False
        )

    return run


def main() -> int:
    """Run a supervisor with these actors."""
    configure_logs("json", "info")
    config = ClusterConfig.model_validate_json(sys.argv[2])
    behaviours: dict[str, str] = json.loads(sys.argv[3])
    if "slow" in behaviours.values():  # with the shortest times that a user can set, the test would take half a minute
        vars(watchdog)["NO_PROGRESS_S_MIN"], vars(supervisor)["WATCH_INTERVAL_S"] = 0, 0.02
        vars(config.supervision)["watchdog_timeout_ms"] = 600
        vars(watchdog)["BUSY_STATES"] = frozenset("RDS")  # an idle actor reports only once a second
    roles = {name: role(name, behaviours.get(name, "idle")) for name in (*RESTART_GROUP, "gateway", *HELPERS)}
    return Supervisor(config, config.nodes[0], Path(sys.argv[1]), roles, None).run()


if __name__ == "__main__":
    sys.exit(main())
