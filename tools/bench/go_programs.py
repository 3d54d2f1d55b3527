"""The Go programs of the benchmark: etcd 3.7.5 and the loads in `go_client/`. They are built from their Go modules."""

import functools
import json
import shutil
import subprocess
from collections import defaultdict
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

from tools.bench.clients.grpc_load import BenchFailed
from tools.compile.import_compiled import ROOT

SOURCES: Final = Path(__file__).parent / "go_client"
PROGRAMS: Final = ROOT / "build" / "bench_programs"
TIMEOUT_S: Final = 120.0
"""A load of `run_load` that takes so much longer than its `seconds` has lost a response or an event."""

Samples = defaultdict[str, list[float]]
"""What a load has noted, by kind. Durations are in ms."""


@functools.cache
def _build(package: str, name: str) -> str:
    if shutil.which("go") is None:
        raise BenchFailed(f"{name} cannot be built; install Go 1.27 or later")
    command = ["go", "build", "-mod=readonly", "-buildvcs=false", "-o", str(PROGRAMS / name), package]
    done = subprocess.run(command, cwd=SOURCES, capture_output=True, text=True, check=False)
    if done.returncode:
        raise BenchFailed(f"{name} cannot be built: {done.stderr.strip()[-1000:]}")
    return str(PROGRAMS / name)


def go_client() -> str:
    """Return the path of the program with the loads. Raise `BenchFailed` if it cannot be built."""
    return _build(".", "go_client")


def default_etcd() -> str:
    """Return the path of etcd 3.7.5. The first build takes some minutes. Raise `BenchFailed` if it fails."""
    return _build("go.etcd.io/etcd/server/v3", "etcd")


def load_command(load: str, urls: Sequence[str], **options: float) -> list[str]:
    """Return the command line of a load; `go_client/main.go` has the loads and their options."""
    return [go_client(), *(f"-{name.replace('_', '-')}={value}" for name, value in options.items()), load, *urls]


def samples_in(lines: Iterable[str]) -> Samples:
    """Return all samples in the output of a load."""
    samples: Samples = defaultdict(list)
    for line in lines:
        for kind, more in json.loads(line)["samples"].items():
            samples[kind] += more
    return samples


def run_load(load: str, urls: Sequence[str], **options: float) -> Samples:
    """Run a load to its end. Raise `BenchFailed` if a request fails, or is not sent because too many are open."""
    command, timeout_s = load_command(load, urls, **options), TIMEOUT_S + options.get("seconds", 0)
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=timeout_s, check=False)
    except subprocess.TimeoutExpired:
        raise BenchFailed(f"{load}: no end within {timeout_s:.0f} s") from None
    samples = samples_in(done.stdout.splitlines())
    if done.returncode or samples["failed"]:
        raise BenchFailed(f"{load}: {done.stderr.strip()[-300:]}")
    if samples["dropped"]:
        raise BenchFailed(f"{load}: the server fell behind, and {len(samples['dropped'])} updates were not sent")
    return samples


def percentile(samples: Sequence[float], percent: int) -> float:
    """Return the sample that `percent` of all do not exceed; 0 if there is none."""
    return sorted(samples)[min(len(samples) * percent // 100, len(samples) - 1)] if samples else 0.0
