"""A cluster of one member of actd or etcd. Both take the same flags, and keep their data between runs."""

import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import grpc
import psutil

from protocol.protobuf import rpc_pb2 as rpc
from testing.launcher.cluster import EtcdCluster
from tools.bench.clients.grpc_load import BenchFailed, unary
from tools.bench.load_runners import RANGE_PATH
from tools.bench.target import cpu_seconds, disk_bytes

START_TIMEOUT_S: Final = 600.0
POLL_S: Final = 0.01
MIB: Final = 1 << 20


def memory_mib(process: psutil.Process, kind: str) -> float:
    """Return one line of the kernel's `smaps_rollup`; 0 if the process has ended."""
    try:
        lines = Path(f"/proc/{process.pid}/smaps_rollup").read_text().splitlines()
    except OSError:
        return 0.0
    return sum(int(line.split()[1]) for line in lines if line.startswith(f"{kind}:")) / 1024


class LoneMember:
    """One server as a context manager. The end of the block kills it with SIGKILL, so the next start has to recover."""

    def __init__(self, command: Sequence[str], directory: Path, quota_bytes: int) -> None:
        flags = {"data-dir": directory / "data", "quota-backend-bytes": quota_bytes, "log-level": "warn"}
        self._cluster = EtcdCluster(directory, command, 1, flags)
        self.address = self._cluster.client_address("n1")
        self.start_s = 0.0
        """Time from the start of the process to the first response to a linearizable read."""

    def __enter__(self) -> "LoneMember":
        began = time.monotonic()
        self._process = self._cluster.launch("n1")
        while not self._serves():
            if self._process.poll() is not None or time.monotonic() > began + START_TIMEOUT_S:
                self._cluster.close()
                raise BenchFailed(f"the server did not start; see {self._process.log_file}")
            time.sleep(POLL_S)
        self.start_s = time.monotonic() - began
        self.channel = grpc.insecure_channel(self.address, [("grpc.enable_http_proxy", 0)])
        """For large messages: `grpc_load` has no flow control."""
        return self

    def __exit__(self, *_: object) -> None:
        self.channel.close()
        self._cluster.close()

    def _serves(self) -> bool:
        try:
            self.read(rpc.RangeRequest(key=b"\0"))
        except (OSError, BenchFailed):
            return False
        return True

    def read(self, request: rpc.RangeRequest) -> rpc.RangeResponse:
        return rpc.RangeResponse.FromString(unary(self.address, RANGE_PATH, request.SerializeToString(), 120.0))

    def processes(self) -> list[psutil.Process]:
        return self._process.tree()

    def cpu_s(self) -> float:
        """Return the CPU time of the server, with that of helper processes that have ended."""
        main = psutil.Process(self._process.pid).cpu_times()
        return float(cpu_seconds([each.pid for each in self.processes()]) + main.children_user + main.children_system)

    def memory_mib(self, kind: str = "Pss_Anon") -> float:
        """Return the memory of all processes; shared pages count once.

        The default omits mapped files. etcd maps its database and actd reads its files, but both use the page cache.
        """
        return sum(memory_mib(process, kind) for process in self.processes())

    def disk_mib(self) -> float:
        """Return the space that the data directory uses."""
        return disk_bytes(self._cluster.data) / MIB
