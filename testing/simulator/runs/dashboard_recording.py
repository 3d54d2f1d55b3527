"""`Recording`: writes what Raft does in a run to a file, for the dashboard's Raft view.

The file has one JSON object per line, in the order of `at`, the virtual time in milliseconds. The first line describes
the run, the last one its result. The others are the records of `actors.raft.trace`, with these differences:

- each has its `member`; a `state` has only what has changed, and `is_running` if raft has started or ended;
- a `message` has the times at which it `arrives`: none if it is lost;
- `fault` is an event of the fault injector or of a supervisor.
"""

import heapq
import json
from typing import IO, Final

from actors.raft.actor import RaftActor
from actors.raft.trace import Record, describe_message, describe_state, id_text
from actors.runtime.effects import Log, SendPeer
from protocol import codec
from protocol.messages.peer import PeerMessage
from protocol.types import NO_MEMBER
from testing.simulator.cluster.actor_process import Process
from testing.simulator.cluster.cluster import RunObserver, SimCluster
from testing.simulator.runs.report import Report

FORMAT_VERSION: Final = 1
SHOWN_ACTORS: Final = frozenset({"fault", "supervisor", "disk", "raft", "wal", "applier", "gateway"})
"""Events of other actors, such as clients, are not recorded."""


class Recording(RunObserver):
    """Writes the records of one run."""

    def __init__(self, file: IO[str]) -> None:
        self._file = file
        self._states: dict[str, Record] = {}
        """The last state of each member."""
        self._waiting: list[tuple[int, int, Record]] = []
        """Records whose time has not come: a turn takes time, and its messages leave at its end."""
        self._count = 0

    def begin(self, seed: int, command: str) -> None:
        self._write({"type": "run", "version": FORMAT_VERSION, "seed": seed, "command": command})

    def end(self, report: Report) -> None:
        """Write the remaining records and the result."""
        self._write_until(report.virtual_us)
        failure = None if report.failure is None else str(report.failure)
        self._write({"type": "end", "at": report.virtual_us / 1000, "failure": failure})

    # --- methods of `RunObserver` -------------------------------------------------------------------

    def event(self, world: SimCluster, node: str, actor: str, what: str) -> None:
        """Record a fault, or a start or end of a process."""
        if actor in SHOWN_ACTORS:
            self._add(world, world.now_us, {"type": "fault", "node": node, "actor": actor, "what": what})
        self._note_running(world)

    def log(self, world: SimCluster, process: Process, effect: Log) -> None:
        if process.name == "raft":
            member = id_text(process.node.member)
            self._add(
                world,
                world.now_us,
                {"type": "event", "member": member, "event": effect.event, "fields": effect.fields},
            )

    def sent(
        self, world: SimCluster, process: Process, effect: SendPeer, leave_us: int, arrivals_us: list[int]
    ) -> None:
        message = codec.decode(effect.body) if effect.actor == "raft" else None
        if isinstance(message, PeerMessage):
            arrives = [at_us / 1000 for at_us in arrivals_us]
            record = {**describe_message(effect.to, message), "member": id_text(process.node.member)}
            self._add(world, leave_us, {**record, "arrives": arrives})

    def turn_ended(self, world: SimCluster, process: Process) -> None:
        """Record the state of a member if it has changed."""
        actor = process.actor
        if isinstance(actor, RaftActor) and actor.core is not None:
            self._add_changes(world, id_text(process.node.member), describe_state(actor.core))
        self._note_running(world)

    # --- writing ------------------------------------------------------------------------------------

    def _note_running(self, world: SimCluster) -> None:
        for node in world.nodes:
            if node.member != NO_MEMBER:
                self._add_changes(
                    world, id_text(node.member), {"name": node.name, "is_running": "raft" in node.processes}
                )

    def _add_changes(self, world: SimCluster, member: str, state: Record) -> None:
        known = self._states.setdefault(member, {})
        changes = {name: value for name, value in state.items() if name not in known or known[name] != value}
        # The election timer runs all the time. It is a change only if it was set again.
        if changes.keys() - {"timeout_in_ms"} or _was_set(known, changes):
            known.update(changes)
            self._add(world, world.now_us, {"type": "state", "member": member, **changes})
        elif changes:
            known.update(changes)

    def _add(self, world: SimCluster, at_us: int, record: Record) -> None:
        self._count += 1
        heapq.heappush(self._waiting, (at_us, self._count, {**record, "at": at_us / 1000}))
        self._write_until(world.now_us)

    def _write_until(self, until_us: int) -> None:
        while self._waiting and self._waiting[0][0] <= until_us:
            self._write(heapq.heappop(self._waiting)[2])

    def _write(self, record: Record) -> None:
        self._file.write(json.dumps(record, separators=(",", ":")) + "\n")


def _was_set(known: Record, changes: Record) -> bool:
    """Return whether an election timer has more time left than before."""
    before, now = known.get("timeout_in_ms"), changes.get("timeout_in_ms")
    return isinstance(before, int) and isinstance(now, int) and now > before
