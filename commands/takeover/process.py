"""Takes over a data directory of etcd in a child process, before the node starts.

The process that forks the actors must not open a store itself, because RocksDB's threads do not survive a fork.
"""

import os
import select
import signal
import time
from pathlib import Path
from typing import Final

import structlog

from actors.supervisor.process import die_with_parent
from actors.supervisor.systemd import Notifier
from commands.takeover.etcd_directory import DATABASE
from commands.takeover.new_directory import PARTIAL_DIR, TakeoverOptions, node_directory, take_over
from config.cluster import ClusterConfig
from protocol.errors import Corruption, DiskFailed, StartRefused

REPORT_INTERVAL_S: Final = 5
EXTENSION_US: Final = 60_000_000
"""The time that systemd waits for the next report. Its limit for starts would otherwise end a long takeover."""
FAILURE_BYTES_MAX: Final = 4096


def take_over_in_child(directory: Path, config: ClusterConfig, options: TakeoverOptions, systemd: Notifier) -> str:
    """Take over a data directory and log the progress. Return why it failed, or an empty string."""
    log = structlog.get_logger()
    began = time.monotonic()
    log.info("taking_over_etcd_data", path=str(directory), etcd_mib=_mib(directory / DATABASE))
    parent, (reader, writer) = os.getpid(), os.pipe()
    child = os.fork()
    if child == 0:
        _run_child(parent, writer, directory, config, options)
    os.close(writer)
    while not select.select([reader], [], [], REPORT_INTERVAL_S)[0]:
        written = sum(map(_mib, (node_directory(directory) / PARTIAL_DIR).rglob("*.sst")))
        log.info("taking_over_etcd_data", written_mib=written, seconds=round(time.monotonic() - began))
        systemd.notify(f"EXTEND_TIMEOUT_USEC={EXTENSION_US}", f"STATUS=taking over etcd's data: {written} MiB written")
    failure = os.read(reader, FAILURE_BYTES_MAX).decode(errors="replace")
    os.close(reader)
    status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    if status and not failure:
        failure = f"{directory}: the takeover of etcd's data ended with status {status}; start again to repeat it"
    if not failure:
        log.info("took_over_etcd_data", path=str(directory), seconds=round(time.monotonic() - began, 1))
    return failure


def _run_child(parent: int, writer: int, directory: Path, config: ClusterConfig, options: TakeoverOptions) -> None:
    """Take over the directory, write the reason of a failure to `writer`, and end the process."""
    status = 1
    try:
        die_with_parent(parent, signal.SIGKILL)
        take_over(directory, config, options)
        status = 0
    except (StartRefused, Corruption, DiskFailed, OSError) as error:
        os.write(writer, f"{error}".encode()[:FAILURE_BYTES_MAX])
    except BaseException as error:  # noqa: BLE001 - a forked child must not return into its parent's code
        structlog.get_logger().exception("takeover_failed")
        os.write(writer, f"{directory}: cannot be taken over: {error!r}".encode()[:FAILURE_BYTES_MAX])
    finally:
        os._exit(status)


def _mib(path: Path) -> int:
    """Return the size of a file, or 0 if it is not there."""
    try:
        return path.stat().st_size >> 20
    except OSError:
        return 0
