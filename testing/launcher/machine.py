"""Resources that test runs on one machine share: slots for clusters, and ports.

A slot is a lock file in the temporary directory, and the claim of a port is an abstract Unix socket, which leaves no
file behind. The kernel releases both when their process ends.
"""

import contextlib
import errno
import fcntl
import os
import random
import socket
import time
from collections.abc import Iterable, Iterator
from contextvars import ContextVar
from pathlib import Path
from tempfile import gettempdir
from typing import Final

CORES_PER_CLUSTER: Final = 2
SLOT_POLL_S: Final = 0.2
_HAS_SLOT: Final = ContextVar("has_slot", default=False)
PORTS: Final = (15_000, 32_000)
_PORT_CLAIMS: Final[dict[int, int]] = {}
"""The descriptor of the claim, by port."""


@contextlib.contextmanager
def cluster_slot() -> Iterator[None]:
    """Wait for a cluster slot: the machine runs at most one cluster for `CORES_PER_CLUSTER` cores.

    Slots are given in the order of arrival: only the first process in the queue looks for a free slot.
    A thread that has one, such as by a fixture of its module, does not wait for itself.
    """
    if _HAS_SLOT.get():
        yield
        return
    directory = Path(gettempdir()) / f"actd-chaos-turns-{os.getuid()}"
    directory.mkdir(exist_ok=True)
    queue = _open_lock(directory / "queue")
    try:
        fcntl.flock(queue, fcntl.LOCK_EX)
        claim = _acquire_slot(directory)
    finally:
        os.close(queue)
    _HAS_SLOT.set(True)
    try:
        yield
    finally:
        _HAS_SLOT.set(False)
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
    ports: list[int] = []
    while len(ports) < count:
        port = random.SystemRandom().randrange(*PORTS)  # a test may have seeded `random`
        with socket.socket(socket.AF_UNIX) as claim, socket.socket() as probe:
            try:
                claim.bind(f"\0actd-test-port-{port}")
                probe.bind(("127.0.0.1", port))
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
                continue
            _PORT_CLAIMS[port] = claim.detach()
        ports.append(port)
    return ports


def release_ports(ports: Iterable[int]) -> None:
    """Give back ports of `free_ports`. Each claim is an open file, of which a process may have only 1,024."""
    for port in ports:
        os.close(_PORT_CLAIMS.pop(port))
