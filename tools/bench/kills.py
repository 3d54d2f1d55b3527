"""Kills the leader again and again under load, and reports the gaps, the errors, and whether nothing was lost.

Each member has its own clients, which read, write and swap a few keys. The gap of a kill is the longest time in which
no surviving member acknowledges a write. Their clients' errors are counted; those of the killed member are expected.
A lost request keeps such a client waiting long after the election, so each member also has an impatient one that only
puts. Its timeouts do not count as errors.
"""

import itertools
import shutil
import signal
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from enum import StrEnum
from pathlib import Path
from typing import Annotated, Final, NamedTuple

import typer
from rich.console import Console
from rich.progress import track

from commands.command import Command
from testing.chaos.clients.all_keys_watcher import FeedWatcher
from testing.chaos.clients.recording import ChaosClient
from testing.chaos.clients.requests import get, put, writes_of
from testing.chaos.clients.transports import GrpcTransport, call_once
from testing.chaos.verdict.call_records import History, Record, now_us
from testing.chaos.verdict.linearizability_checks import linearizability
from testing.chaos.workloads.register import RegisterWorkload
from testing.launcher.cluster import Cluster
from testing.launcher.process import WAIT_S, send_signal, wait_for
from tools.bench.target import Actd, Etcd, Tls

CLIENTS_PER_MEMBER: Final = 4
PAUSE_S: Final = 0.01
"""Of each client between its steps, which bounds the size of the history."""
IMPATIENT: Final = "impatient"
IMPATIENT_TIMEOUT_S: Final = 0.025
WRITES_AROUND_KILL: Final = 5
"""What each member acknowledges before a kill, and each survivor after it."""
PERCENTILES: Final = (0, 50, 90, 99, 100)

app = Command("kills", __doc__)


class Signal(StrEnum):
    """How the leader ends: SIGKILL for all its processes, or SIGTERM for the first one."""

    KILL = "KILL"
    TERM = "TERM"


class Kill(NamedTuple):
    """One kill. Times are those of the history; at `ended_us` both survivors have acknowledged new writes."""

    victim: str
    began_us: int
    ended_us: int


class Outcome(NamedTuple):
    """What the clients of surviving members saw."""

    gaps_ms: list[float]
    errors: Counter[str]


def is_write(record: Record) -> bool:
    """Return whether a call was acknowledged and has changed a key."""
    return record.response is not None and bool(writes_of(record.request, record.response))


def outcome_of(records: Sequence[Record], member_of: dict[str, str], kills: Sequence[Kill]) -> Outcome:
    """Return the gap of each kill, and the errors of calls that began between the previous kill and its end."""
    outcome, since_us = Outcome([], Counter()), 0
    for kill in kills:
        survived = [
            record
            for record in records
            if since_us <= record.invoked_us < kill.ended_us and member_of[record.client] != kill.victim
        ]
        outcome.errors.update(record.error for record in survived if record.error and record.workload != IMPATIENT)
        acknowledged_us = sorted(each.returned_us for each in survived if is_write(each))
        times_us = [kill.began_us, *(at_us for at_us in acknowledged_us if kill.began_us < at_us <= kill.ended_us)]
        outcome.gaps_ms.append(max(after - before for before, after in itertools.pairwise(times_us)) / 1000)
        since_us = kill.ended_us
    return outcome


def put_impatiently(client: ChaosClient) -> None:
    client.record(IMPATIENT, put(IMPATIENT, client.unique()), IMPATIENT_TIMEOUT_S)


class Load:
    """The clients of all members, and their history."""

    def __init__(self, cluster: Cluster) -> None:
        self.history = History()
        self.member_of: dict[str, str] = {}
        """By the name of a client."""
        self._cluster = cluster
        self._running: dict[str, tuple[threading.Event, list[threading.Thread]]] = {}

    def now_us(self) -> int:
        return now_us() - self.history.began_us

    def start(self, member: str) -> None:
        """Wait until a member serves, and give it new clients."""
        address = self._cluster.client_address(member)
        wait_for(lambda: call_once(address, get("ready")), f"{member} serves; see {self._cluster.directory}")
        stopping, threads = self._running[member] = threading.Event(), list[threading.Thread]()
        no_pauses = threading.Event()
        no_pauses.set()  # a client pauses after a failure only until its event is set
        for number in range(CLIENTS_PER_MEMBER):
            step, event = (RegisterWorkload().step, stopping) if number else (put_impatiently, no_pauses)
            client = ChaosClient(len(self.member_of), 0, GrpcTransport([address]), self.history, event)
            self.member_of[client.name] = member
            threads.append(threading.Thread(target=self._run, args=(client, step, stopping), daemon=True))
            threads[-1].start()

    def _run(self, client: ChaosClient, step: Callable[[ChaosClient], None], stopping: threading.Event) -> None:
        with closing(client):
            while not stopping.wait(PAUSE_S):
                step(client)

    def stop(self, member: str) -> None:
        stopping, threads = self._running.pop(member)
        stopping.set()
        for thread in threads:
            thread.join()

    def await_writes(self) -> None:
        """Wait until each member with clients has acknowledged `WRITES_AROUND_KILL` writes that begin from now on."""
        first = len(self.history)

        def have_written() -> bool:
            counts = Counter(self.member_of[each.client] for each in self.history.records[first:] if is_write(each))
            return all(counts[member] >= WRITES_AROUND_KILL for member in self._running)

        wait_for(have_written, f"the members acknowledge writes; see {self._cluster.directory}")

    @contextmanager
    def running(self) -> Iterator[None]:
        try:
            for member in self._cluster.names:
                self.start(member)
            yield
        finally:
            for member in list(self._running):
                self.stop(member)


def kill_leader(cluster: Cluster, load: Load, how: Signal) -> Kill:
    """End the leader, wait until the others serve again, and start it again."""
    load.await_writes()
    victim = cluster.await_leader()
    process = cluster.launcher_of(victim)
    # Children first, and not by the process group: a supervisor has its own, and stops in order when its parent dies.
    processes, began_us = reversed(process.tree()), load.now_us()
    if how is Signal.KILL:
        send_signal(processes, signal.SIGKILL)
    else:
        process.terminate()
    process.wait(WAIT_S)
    load.stop(victim)
    load.await_writes()
    kill = Kill(victim, began_us, load.now_us())
    process.kill_tree()
    cluster.launch(victim)
    load.start(victim)
    return kill


def measure(cluster: Cluster, kills: int, how: Signal) -> bool:
    """Print the report for a cluster that has not run yet; return whether its history is linearizable."""
    began, load = time.monotonic(), Load(cluster)
    watcher = FeedWatcher(list(map(cluster.client_address, cluster.names)), lambda: load.history.newest_revision)
    with closing(cluster):
        cluster.launch_separately()
        cluster.await_leader()
        watcher.start()  # its events tell the checker the outcome of the calls that a killed member did not answer
        try:
            with load.running():
                rounds = track(range(kills), cluster.kind, console=Console(stderr=True), transient=True)
                done = [kill_leader(cluster, load, how) for _ in rounds]
            wait_for(watcher.caught_up, "the watcher has all revisions")
        finally:
            feed = watcher.stop()
    typer.echo(f"{cluster.kind}: {kills} times SIG{how} in {time.monotonic() - began:.0f} s")
    gaps_ms, errors = outcome_of(load.history.records, load.member_of, done)
    gaps_ms.sort()
    shown = [f"p{share} {gaps_ms[min(kills - 1, kills * share // 100)]:.0f}" for share in PERCENTILES]
    typer.echo(f"  no writes for (ms): {', '.join(shown)}")
    typer.echo(f"  errors at surviving members: {errors.total()}")
    for text, count in errors.most_common():
        typer.echo(f"    {count} {text}")
    result = linearizability(load.history, feed)
    typer.echo(f"  {result.text()}")
    return result.passed


@app.command()
def main(
    kills: Annotated[int, typer.Option(min=1, help="how often the leader is killed")] = 20,
    how: Annotated[Signal, typer.Option("--signal", case_sensitive=False, help="the signal")] = Signal.KILL,
    etcd: Annotated[str | None, typer.Option(metavar="PATH", help="do the same with this etcd")] = None,
    tls: Annotated[bool, typer.Option(help="use TLS between the members")] = False,
) -> None:
    """Print the distribution of the gap, the errors, and the checker's verdict; fail unless that is "linearizable"."""
    if etcd is not None and shutil.which(etcd) is None:
        raise typer.BadParameter(f"{etcd} is no program", param_hint="--etcd")
    directory, secured = Path(tempfile.mkdtemp(prefix="actd-bench-")), Tls.ALL if tls else Tls.NONE
    targets = [Actd(directory / "actd", secured), *([Etcd(directory / "etcd", etcd, secured)] if etcd else [])]
    verdicts = [measure(target.cluster, kills, how) for target in targets]
    if not all(verdicts):
        typer.echo(f"The logs and the data are in {directory}")
        raise typer.Exit(1)
    shutil.rmtree(directory)


if __name__ == "__main__":
    app()
