"""What happens in a run, second by second: the samples of its load, and memory and disk of the first member."""

import json
import shutil
import subprocess
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import typer

from tools.bench.clients.grpc_load import BenchFailed
from tools.bench.go_programs import Samples, percentile
from tools.bench.target import Target, disk_bytes, pss_bytes

FREE_BYTES_MIN: Final = 3 * 10**9
"""A run ends when its disk has less."""
USAGE_EVERY_S: Final = 5
PROGRESS_EVERY_S: Final = 10


@dataclass(frozen=True)
class Second:
    """The samples that ended in one second."""

    time: float
    phase: str
    samples: Samples
    memory_mib: float
    disk_gb: float


class Timeline:
    """Follows one load at a time, and appends each second to `seconds.jsonl` in the target's directory."""

    def __init__(self, target: Target) -> None:
        self.seconds: list[Second] = []
        self._target = target
        self._file = target.directory / "seconds.jsonl"
        self._errors = target.directory / "log-load.txt"
        self._file.write_text("")
        self._usage = 0.0, 0.0

    @contextmanager
    def load(self, command: list[str]) -> Iterator[subprocess.Popen[bytes]]:
        """Run a load of `go_client/` during the block."""
        with (
            self._errors.open("wb") as errors,
            subprocess.Popen(command, stdout=subprocess.PIPE, stderr=errors) as self._load,
        ):
            try:
                yield self._load
            finally:
                self._load.kill()

    def follow(self, phase: str, is_over: Callable[[], object], timeout_s: float = float("inf")) -> None:
        """Record seconds until `is_over`, or until the load has done its work.

        Raises:
            BenchFailed: the time is up, or the load has failed.
            OSError: the disk is nearly full.
        """
        assert self._load.stdout is not None, "its output is piped"
        until = time.monotonic() + timeout_s
        for line in self._load.stdout:
            self._record(phase, line)
            if (free := shutil.disk_usage(self._file).free) < FREE_BYTES_MIN:
                raise OSError(f"stopped, because only {free / 1e9:.1f} GB of the disk are free; lower --gigabytes")
            if is_over():
                return
            if time.monotonic() > until:
                raise BenchFailed(f"{phase}: no end within {timeout_s:.0f} s; raise --patience")
        if self._load.wait():
            raise BenchFailed(f"{phase}: the load failed: {self._errors.read_text().splitlines()[-1:]}")

    def samples(self, kind: str, phase: str) -> list[float]:
        return [sample for second in self.seconds if second.phase == phase for sample in second.samples[kind]]

    def _record(self, phase: str, line: bytes) -> None:
        if len(self.seconds) % USAGE_EVERY_S == 0:
            self._usage = self.usage()
        printed = json.loads(line)
        second = Second(printed["time"], phase, defaultdict(list, printed["samples"]), *self._usage)
        self.seconds.append(second)
        with self._file.open("a") as file:
            print(json.dumps(vars(second)), file=file)
        if len(self.seconds) % PROGRESS_EVERY_S == 0:
            recent = self.seconds[-PROGRESS_EVERY_S:]
            updates = [sample for each in recent for sample in each.samples["update"]]
            state = f"{len(updates) / len(recent):.0f} updates/s, p99 {percentile(updates, 99):.1f} ms"
            if second.samples["bytes"]:
                state = f"{sum(sum(each.samples['bytes']) for each in self.seconds) / 1e9:.2f} GB written"
            usage = f"memory {second.memory_mib:,.0f} MiB, disk {second.disk_gb:.2f} GB"
            typer.echo(f"{len(self.seconds):5} s, {phase}: {state}, {usage}")

    def usage(self) -> tuple[float, float]:
        """Return the memory of the first member in MiB, and its disk in GB."""
        cluster = self._target.cluster
        pids = [process.pid for process in cluster.launcher_of("n1").tree()]
        return pss_bytes(pids) / 2**20, disk_bytes(cluster.data / "n1") / 1e9


def plot(seconds: list[Second], title: str, file: Path) -> None:
    """Plot latency, memory and disk over time, with the phases and compactions."""
    import matplotlib as mpl
    from matplotlib.figure import Figure

    def minute(at: float) -> float:
        return (at - seconds[0].time) / 60

    figure = Figure(figsize=(10, 6), layout="constrained")
    latency, memory, disk = figure.subplots(3, sharex=True, height_ratios=(3, 1, 1))
    windows = [seconds[at : at + USAGE_EVERY_S] for at in range(0, len(seconds), USAGE_EVERY_S)]
    minutes = [minute(window[-1].time) for window in windows]
    for kind, percent, style in (
        ("update", 50, "C0-"),
        ("update", 99, "C1-"),
        ("update", 100, "C3."),
        ("list", 50, "C2:"),
    ):
        found = [
            percentile([each for second in window for each in second.samples[kind]], percent) for window in windows
        ]
        label = f"slowest {kind}" if percent == 100 else f"{kind}, p{percent}"
        latency.semilogy(minutes, [each or float("nan") for each in found], style, markersize=3, label=label)
    memory.plot(minutes, [window[-1].memory_mib for window in windows])
    disk.plot(minutes, [window[-1].disk_gb for window in windows])
    starts = {second.phase: minute(second.time) for second in reversed(seconds)}
    for number, (phase, start) in enumerate(starts.items()):
        latency.axvline(start, color="gray", linewidth=0.5)
        height = 0.75 if number % 2 else 0.98  # short phases would cover each other's names
        latency.annotate(phase, (start, height), xycoords=("data", "axes fraction"), rotation=90, va="top", fontsize=8)
    spans = [(second.time - took / 1000, second.time) for second in seconds for took in second.samples["compaction"]]
    for number, span in enumerate(spans):
        latency.axvspan(*map(minute, span), color="gray", alpha=0.25, label=None if number else "compaction")
    latency.set(title=title, ylabel=f"ms, in windows of {USAGE_EVERY_S} s")
    latency.yaxis.set_major_formatter("{x:,g}")
    memory.set(ylabel="memory, MiB", ylim=(0, 1.1 * max(second.memory_mib for second in seconds) + 1))
    disk.set(ylabel="disk, GB", ylim=(0, 1.1 * max(second.disk_gb for second in seconds)), xlabel="minutes")
    figure.legend(loc="outside lower center", ncols=5, fontsize=8)
    for panel in figure.axes:
        panel.grid(alpha=0.3)
    with mpl.rc_context({"svg.fonttype": "none"}):
        figure.savefig(file, metadata={"Date": None})
