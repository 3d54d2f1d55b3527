"""Resources that test runs on one machine share: slots for clusters, and ports.

Slots and ports are lock files in the temporary directory. The kernel releases a lock when its process ends.
"""

import contextlib
import fcntl
import os
import random
import socket
import time
from collections.abc import Iterator
from pathlib import Path
from tempfile import gettempdir
from typing import Final

CORES_PER_CLUSTER: Final = 2
SLOT_POLL_S: Final = 0.2
PORTS: Final = (15_000, 32_000)
_PORT_CLAIMS: Final[list[int]] = []


def _locks(name: str) -> Path:
    directory = Path(gettempdir()) / f"{name}-{os.getuid()}"
    directory.mkdir(exist_ok=True)
    return directory


@contextlib.contextmanager
def cluster_slot() -> Iterator[None]:
    """Wait for a cluster slot: the machine runs at most one cluster for `CORES_PER_CLUSTER` cores.

    Slots are given in the order of arrival: only the first process in the queue looks for a free slot.
    """
    directory = _locks("actd-chaos-turns")
    queue = _open_lock(directory / "queue")
    try:
        fcntl.flock(queue, fcntl.LOCK_EX)
        claim = _acquire_slot(directory)
    finally:
        os.close(queue)
    try:
        yield
    finally:
        os.close(claim)


def _acquire_slot(directory: Path) -> int:
    count = max(1, (os.cpu_count() or 1) // CORES_PER_CLUSTER)
    while True:
        for number in range(count):
            claim = _open_lock(directory / str(number))
            try:
                fcntl.flock(claim, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except OSError:
                os.close(claim)
            else:
                return claim
        time.sleep(SLOT_POLL_S)


def _open_lock(path: Path) -> int:
    return os.open(path, os.O_CREAT | os.O_RDWR, 0o600)


def free_ports(count: int) -> list[int]:
    """Return free ports below the ephemeral range; no other test run gets the same ports."""
    directory = _locks("actd-test-ports")
    ports: list[int] = []
    while len(ports) < count:
        port = random.randrange(*PORTS)
        claim = _open_lock(directory / str(port))
        try:
            fcntl.flock(claim, fcntl.LOCK_EX | fcntl.LOCK_NB)
            with socket.socket() as probe:
                probe.bind(("127.0.0.1", port))
        except OSError:
            os.close(claim)
            continue
        _PORT_CLAIMS.append(claim)
        ports.append(port)
    return ports
