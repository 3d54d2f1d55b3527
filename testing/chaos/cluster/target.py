"""The clusters of chaos runs: actd with injectable faults, or real etcd as the control.

Invariant: nodes reach each other only through the cluster's `network`.
"""

import contextlib
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from protocol.protobuf import rpc_pb2 as rpc
from testing import small_limits
from testing.chaos.clients.transports import call_once
from testing.chaos.cluster.fault_switches import FaultSwitches
from testing.launcher.cluster import ActdCluster, Cluster, EtcdCluster, Sections
from testing.launcher.process import ClusterFailed, Process

ELECTION_TIMEOUT_MS: Final = 3000
HEARTBEAT_MS: Final = 300
SNAPSHOT_COUNT: Final = 400
SETTINGS: Final[Sections] = {
    "raft": {
        "heartbeat_interval_ms": HEARTBEAT_MS,
        "election_timeout_ms": ELECTION_TIMEOUT_MS,
        "snapshot_count": SNAPSHOT_COUNT,
        "snapshot_catchup_entries": 100,
    },
    "storage": {"wal_segment_bytes": 1 << 16},
    "supervision": {"max_restarts": 100_000, "max_backoff_ms": 500},
}
ETCD_FLAGS: Final = {
    "heartbeat-interval": HEARTBEAT_MS,
    "election-timeout": ELECTION_TIMEOUT_MS,
    "snapshot-count": SNAPSHOT_COUNT,
    "logger": "zap",
    "log-level": "warn",
    "bcrypt-cost": 4,
}
SMALL_DISK_BYTES: Final = 64 << 20


class ActdTarget(ActdCluster):
    """A cluster of this checkout, whose actors are those of `testing.chaos.cluster.actors_with_faults`."""

    def __init__(self, directory: Path, nodes: int, settings: Sections) -> None:
        command = [sys.executable, "-m", "tools.chaos.node", *small_limits.flags()]
        super().__init__(directory, nodes, SETTINGS, settings, proxied=True, command=command)
        # Killed nodes leave the directories of their sockets there.
        self.environment["TMPDIR"] = str(self.directory)
        self.switches = {name: FaultSwitches(self.directory / f"switches-{name}") for name in self.names}
        self._joined: dict[str, Path] = {}
        """Cluster files of the nodes that joined later: their member ids come from the cluster, not from `file`."""

    def launch(self, *names: str, **options: Any) -> Process:
        """Start one node. Do not wait for it."""
        (name,) = names
        assert not self.running(name), f"{name} runs already"
        switches = f"--switches={self.switches[name].path}"
        return super().launch(name, file=self._joined.get(name), options=[switches], **options)

    def other_peer_url(self, name: str) -> str:
        """Return a second URL of the same port."""
        return self.peer_url(name).replace("127.0.0.1", "localhost")

    def rejoin(self, name: str, url: str) -> None:
        """Start a node with an empty disk, as a new member that was added at `url`."""
        shutil.rmtree(self.data / name, ignore_errors=True)
        joined = self._joined[name] = self.directory / f"joining-{name}.toml"
        self.write_file(joined, initial_cluster_state="existing")
        joined.write_text(joined.read_text().replace(self.peer_url(name), url))
        self.launch(name)


def etcd_binary() -> str | None:
    """Return the etcd binary: `ACTD_TEST_ETCD`, else the one on PATH, else None."""
    return os.environ.get("ACTD_TEST_ETCD") or shutil.which("etcd")


def make_target(kind: str, directory: Path, nodes: int, settings: Sections) -> Cluster:
    """Return a cluster of "actd" with `settings`, or of "etcd"; no node runs yet.

    Raises:
        ClusterFailed: there is no etcd.
    """
    if kind == "actd":
        return ActdTarget(directory, nodes, settings)
    binary = etcd_binary()
    if binary is None:
        raise ClusterFailed("there is no etcd on PATH; Debian: apt-get install etcd-server")
    return EtcdCluster(directory, [binary], nodes, ETCD_FLAGS, proxied=True)


def status_of(target: Cluster, name: str) -> rpc.StatusResponse | None:
    """Return a node's status, or None if it does not answer."""
    answer = call_once(target.client_address(name), rpc.StatusRequest()) if target.running(name) else None
    assert answer is None or isinstance(answer, rpc.StatusResponse), "Status returns a StatusResponse"
    return answer


@contextlib.contextmanager
def small_disks(target: Cluster) -> Iterator[None]:
    """Return a context in which each node's data directory is a small file system.

    Raises:
        ClusterFailed: the process is not allowed to mount.
    """
    directories = [target.data / name for name in target.names]
    # The shell's input ends even if this process is killed.
    unmount = ["sh", "-c", 'read -r _; umount --quiet --lazy "$@"', "sh", *map(str, directories)]
    with subprocess.Popen(unmount, stdin=subprocess.PIPE, start_new_session=True):
        for directory in directories:
            directory.mkdir(parents=True)
            command = ["mount", "-t", "tmpfs", "-o", f"size={SMALL_DISK_BYTES},mode=700", "actd-chaos", str(directory)]
            done = subprocess.run(command, check=False, capture_output=True, text=True)
            if done.returncode:
                raise ClusterFailed(f"small disks need the right to mount a tmpfs: {done.stderr.strip()}")
        yield
