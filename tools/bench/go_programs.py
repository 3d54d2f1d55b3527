"""The Go programs of the benchmark: etcd 3.7.1 and the loads in `go_client/`. They are built from their Go modules."""

import functools
import shutil
import subprocess
from pathlib import Path
from typing import Final

from tools.bench.clients.grpc_load import BenchFailed
from tools.compile.import_compiled import ROOT

SOURCES: Final = Path(__file__).parent / "go_client"
PROGRAMS: Final = ROOT / "build" / "bench_programs"


def has_go() -> bool:
    return shutil.which("go") is not None


@functools.cache
def _build(package: str, name: str) -> str:
    command = ["go", "build", "-mod=readonly", "-buildvcs=false", "-o", str(PROGRAMS / name), package]
    done = subprocess.run(command, cwd=SOURCES, capture_output=True, text=True, check=False)
    if done.returncode:
        raise BenchFailed(f"{name} cannot be built: {done.stderr.strip()[-1000:]}")
    return str(PROGRAMS / name)


def go_client() -> str:
    """Return the path of the program with the loads. Raise `BenchFailed` if it cannot be built."""
    return _build(".", "go_client")


def default_etcd() -> str:
    """Return the path of etcd 3.7.1; without Go that of the installed etcd. The first build takes some minutes.

    Raises:
        BenchFailed: there is no etcd.
    """
    found = _build("go.etcd.io/etcd/server/v3", "etcd") if has_go() else shutil.which("etcd")
    if found is None:
        raise BenchFailed("there is no etcd to compare with; install Go, or use --skip-etcd")
    return found
