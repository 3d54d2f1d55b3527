"""Measures one member with many gigabytes of pods: `python -m tools.bench.large --gigabytes 30`.

The pods have 10 to 20 kB and go through the API; half of them are history. Then updates run at a fixed rate, with a
watch of all pods, a list of 500 each second, and compactions that remove as much history as the updates have added.
While this goes on, a snapshot is begun, the member is killed and restarted, and a second member joins. It needs Go.
"""

import json
import shutil
import subprocess
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Final

import typer
from google.protobuf.message import Message

from commands.command import Command
from protocol.protobuf import rpc_pb2 as rpc
from testing.launcher.process import wait_for
from tools.bench.clients.grpc_load import BenchFailed, unary
from tools.bench.compare_servers import conditions
from tools.bench.go_programs import go_client, load_command, percentile, samples_in
from tools.bench.large.timeline import Timeline, plot
from tools.bench.report import Figures, Report, listed
from tools.bench.target import ACTD, Members, cpu_seconds

POD_BYTES: Final = 16_000
"""The mean size of a pod of `go_client/pods.go` with its key."""
LISTED_PODS: Final = 500
QUOTA_BYTES: Final = 1 << 40
LOADING: Final = "loading"
STEADY: Final = "steady"
RECOVERY_S: Final = 5
"""A step goes on for so long after its end, so that its consequences are not counted for the next one."""

app = Command("bench.large", __doc__)


class Run:
    """The steps of a run. Each returns its figures, or raises `BenchFailed`."""

    def __init__(self, target: Members, pods: int, rate: int, patience_s: float) -> None:
        self.timeline = Timeline(target)
        self._cluster = target.cluster
        self._pods = pods
        self._rate = rate
        self._patience_s = patience_s
        self._urls = [target.load_url(target.clients[0])]
        self._cluster.flags["n1"]["initial-cluster"] = f"n1={self._cluster.peer_url('n1')}"
        self._cluster.flags["n2"]["initial-cluster-state"] = "existing"

    def start(self) -> None:
        """Start the first member. If its store is from an earlier run, it has other ports now, and maybe a learner."""
        shutil.rmtree(self._cluster.data / "n2", ignore_errors=True)
        self._launch()
        for member in rpc.MemberListResponse.FromString(self._change("List", rpc.MemberListRequest())).members:
            if member.isLearner:
                self._change("Remove", rpc.MemberRemoveRequest(ID=member.ID))
            elif member.peerURLs != [url := self._cluster.peer_url("n1")]:
                self._change("Update", rpc.MemberUpdateRequest(ID=member.ID, peerURLs=[url]))

    def fill(self) -> Figures:
        began, before = time.monotonic(), self._cpu_s()
        with self.timeline.load(load_command("put pods", self._urls, pods=self._pods, history=self._pods)):
            self.timeline.follow(LOADING, lambda: False)
        return {
            "logical size, GB": sum(self.timeline.samples("bytes", LOADING)) / 1e9,
            "loading, s": time.monotonic() - began,
            "loading: CPU, s": self._cpu_s() - before,
            "loading: puts that were repeated, count": len(self.timeline.samples("failed", LOADING)),
            "loading: most memory, MiB": max(second.memory_mib for second in self.timeline.seconds),
            "disk after loading, GB": self.timeline.usage()[1],
        }

    def compact(self) -> None:
        """Compact up to the history, as in a store that has been in use. That only walks the first versions."""
        request = rpc.CompactionRequest(revision=self._pods, physical=True).SerializeToString()
        unary(self._cluster.client_address("n1"), "/etcdserverpb.KV/Compact", request, self._patience_s)

    def updates(self, compact_every_s: float) -> list[str]:
        """Return the command of the load that goes on during the steps below."""
        sizes = {"pods": self._pods, "history": self._pods, "listed": LISTED_PODS}
        return load_command("update pods", self._urls, rate=self._rate, compact_every=compact_every_s, **sizes)

    def steady(self, seconds: float, compact_every_s: float) -> Figures:
        """Follow the load for `seconds`, and until the compactions that began meanwhile have ended."""
        self._await_updates("start")
        began, before = time.monotonic(), self._cpu_s()

        def is_over() -> bool:
            ended = sum(len(each.samples["compaction"] + each.samples["failed compaction"]) for each in timeline)
            return time.monotonic() > began + seconds and ended >= seconds // compact_every_s

        timeline = self.timeline.seconds
        self.timeline.follow(STEADY, is_over, seconds + self._patience_s)
        steady = [second for second in timeline if second.phase == STEADY]
        updates = self.timeline.samples("update", STEADY)
        return {
            "steady: updates, per s": len(updates) / len(steady),
            "steady: update p50, ms": percentile(updates, 50),
            **self._latencies(STEADY),
            "steady: event p99, ms": percentile(self.timeline.samples("event", STEADY), 99),
            f"steady: list of {LISTED_PODS} p99, ms": percentile(self.timeline.samples("list", STEADY), 99),
            "steady: CPU, cores": (self._cpu_s() - before) / (time.monotonic() - began),
            "steady: most memory, MiB": max(second.memory_mib for second in steady),
            "steady: most disk, GB": max(second.disk_gb for second in steady),
            "steady: disk at the end, GB": steady[-1].disk_gb,
        }

    def snapshot(self) -> Figures:
        with subprocess.Popen(load_command("begin snapshot", self._urls), stdout=subprocess.PIPE, text=True) as saving:
            try:
                self.timeline.follow("snapshot", lambda: saving.poll() is not None, self._patience_s)
            finally:
                saving.kill()
            took_ms = samples_in(saving.communicate()[0].splitlines())["all"]
        if not took_ms:
            raise BenchFailed("snapshot: it has failed")
        self._await_updates("snapshot")
        return {"snapshot: first byte, s": took_ms[0] / 1000, **self._latencies("snapshot")}

    def restart(self) -> Figures:
        self._cluster.kill_node("n1")
        began = time.monotonic()
        self._launch()
        took_s = time.monotonic() - began
        self._await_updates("restart")
        return {"restart after kill -9: first read, s": took_s}

    def join(self) -> Figures:
        """Add a learner, wait until it is less than a second behind, promote it, and remove it again."""
        began = time.monotonic()
        request = rpc.MemberAddRequest(peerURLs=[self._cluster.peer_url("n2")], isLearner=True)
        member = rpc.MemberAddResponse.FromString(self._change("Add", request)).member.ID
        second = self._cluster.launch("n2")

        def promote() -> bool:
            if second.poll() is not None:
                raise BenchFailed(f"join: the second member has ended; see {second.log_file}")
            needed = self._revision("n1") - self._rate
            if 0 < needed < self._revision("n2", serializable=True):
                with suppress(BenchFailed):  # until its store is verified
                    self._change("Promote", rpc.MemberPromoteRequest(ID=member), retry_s=0)
                    return True
            return False

        self.timeline.follow("join", promote, self._patience_s)
        took_s = time.monotonic() - began
        self._await_updates("join")
        self._change("Remove", rpc.MemberRemoveRequest(ID=member))
        return {"join: until the second member votes, s": took_s, **self._latencies("join")}

    def whole_run(self) -> Figures:
        seconds = self.timeline.seconds
        compactions = [took_ms / 1000 for second in seconds for took_ms in second.samples["compaction"]]
        return {
            "compactions that have ended, count": len(compactions),
            "longest compaction, s": max(compactions, default=0),
            "most memory at any time, MiB": max(second.memory_mib for second in seconds),
        }

    def _latencies(self, phase: str) -> Figures:
        updates = self.timeline.samples("update", phase)
        lost = len(self.timeline.samples("failed", phase) + self.timeline.samples("dropped", phase))
        return {
            f"{phase}: update p99, ms": percentile(updates, 99),
            f"{phase}: slowest update, ms": percentile(updates, 100),
            f"{phase}: requests that failed or were not sent, count": lost,
        }

    def _await_updates(self, phase: str) -> None:
        """Follow the load until it has had updates for `RECOVERY_S` from now on."""
        now, seconds = time.time(), self.timeline.seconds

        def has_recovered() -> bool:
            return all(second.time > now and second.samples["update"] for second in seconds[-RECOVERY_S:])

        self.timeline.follow(phase, has_recovered, self._patience_s)

    def _launch(self) -> None:
        first = self._cluster.launch("n1")
        wait_for(lambda: self._revision("n1") or first.poll() is not None, "the member serves", self._patience_s)
        if first.poll() is not None:
            raise BenchFailed(f"the member has ended; see {first.log_file}")

    def _revision(self, name: str, *, serializable: bool = False) -> int:
        """Return the revision of a member; 0 if it does not answer."""
        body = rpc.RangeRequest(key=b"any", serializable=serializable).SerializeToString()
        with suppress(OSError, BenchFailed):
            response = unary(self._cluster.client_address(name), "/etcdserverpb.KV/Range", body, 1.0)
            return rpc.RangeResponse.FromString(response).header.revision
        return 0

    def _change(self, verb: str, request: Message, retry_s: float = 30) -> bytes:
        """Make a call about members. Servers refuse some for a few seconds after a member has connected."""
        call = self._cluster.client_address("n1"), f"/etcdserverpb.Cluster/Member{verb}", request.SerializeToString()
        until = time.monotonic() + retry_s
        while time.monotonic() < until:
            with suppress(BenchFailed):
                return unary(*call, 30.0)
            time.sleep(0.2)
        return unary(*call, 30.0)

    def _cpu_s(self) -> float:
        return cpu_seconds([process.pid for process in self._cluster.launcher_of("n1").tree()])


@app.command()
def main(
    gigabytes: Annotated[float, typer.Option(min=0.001, help="size of the pods with their history")] = 30,
    minutes: Annotated[float, typer.Option(min=0.02, help="duration of the updates before the other steps")] = 10,
    rate: Annotated[int, typer.Option(min=1, help="updates per second")] = 1000,
    compact_every: Annotated[float, typer.Option(min=1, help="seconds between compactions")] = 300,
    patience: Annotated[float, typer.Option(min=1, help="seconds after which a step has failed")] = 900,
    etcd: Annotated[str, typer.Option(help="measure this program of etcd instead of actd")] = "",
    keep: Annotated[bool, typer.Option("--keep", help="keep the store, and use one that is kept")] = False,
    directory: Annotated[Path, typer.Option(help="directory of the store and the results")] = Path("build/large"),
) -> None:
    """Print the figures, and write them with a plot to the directory. A step that fails does not end the run."""
    go_client()
    name, pods = "etcd" if etcd else "actd", max(int(gigabytes * 1e9 / 2 / POD_BYTES), 1)
    flags = {"quota-backend-bytes": QUOTA_BYTES}
    target = Members(name, directory / f"{name}-{gigabytes:g}", [etcd] if etcd else ACTD, 2, more_flags=flags)
    title = f"{name} with {gigabytes:g} GB of pods and {rate:,} updates a second"
    report = Report(f"{title}, {conditions(etcd, directory)}", target.directory / "figures.json")
    loaded = target.cluster.data / "loaded.json"
    if not (keep and loaded.exists()):
        target.wipe()
    run, failures = Run(target, pods, rate, patience), []

    def record(step: Callable[[], Figures]) -> None:
        try:
            figures = step()
        except BenchFailed as failed:
            failures.append(str(failed))
            typer.echo(failed, err=True)
        else:
            report.add(1, name, figures)
            typer.echo(listed(figures))
        finally:
            if updating := [second for second in run.timeline.seconds if second.phase != LOADING]:
                plot(updating, title, target.directory / "latency.svg")

    try:
        run.start()
        if not loaded.exists():
            figures = run.fill()
            run.compact()
            loaded.write_text(json.dumps(figures))
        record(lambda: json.loads(loaded.read_text()))
        with run.timeline.load(run.updates(compact_every)):
            record(lambda: run.steady(minutes * 60, compact_every))
            for step in (run.snapshot, run.restart, run.join, run.whole_run):
                record(step)
    finally:
        target.cluster.close()
        if not keep:
            target.wipe()
    typer.echo(f"\n{report.markdown()}\nwrote figures.md, latency.svg and seconds.jsonl in {target.directory}")
    if failures:
        raise BenchFailed("\n".join(failures))


if __name__ == "__main__":
    app()
