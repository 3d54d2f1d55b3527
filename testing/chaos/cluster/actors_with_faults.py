"""The actors of a node with fault injection: the production actors with a faulty disk and clock.

Replaced are the system calls of `storage.engine.disk`, the actors' clock, and the read of `FAILING_KEY`.
Production cannot enable any of this: only `tools.chaos.node` passes these roles to the launcher.
"""

import dataclasses
import errno
import os
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from actors.gateway.main import run_gateway
from actors.roles import ROLES
from actors.runtime.process import ProcessContext, Role
from protocol.types import Millis
from storage.engine.disk import PosixDisk
from storage.engine.rocksdb import RocksEngine
from storage.mvcc.records import KV
from testing.chaos.cluster.fault_switches import FaultSwitches
from testing.injected_error import InjectedError

FAILING_KEY: Final = b"/injected-bug"
"""Reading this key raises `InjectedError` in the applier. No client writes it."""


class FaultyOs:
    """Module `os` with fault injection for writes and syncs.

    It raises the kernel's own errors, so that their translation is tested too. A full disk fails only writes that need
    new blocks.
    """

    def __init__(self, switches: FaultSwitches) -> None:
        self._switches = switches

    def __getattr__(self, name: str) -> Any:
        return getattr(os, name)

    def fdatasync(self, descriptor: int) -> None:
        """Sync the file, delay it, or fail."""
        self._before_sync()
        os.fdatasync(descriptor)

    def fsync(self, descriptor: int) -> None:
        """Sync the directory, delay it, or fail."""
        self._before_sync()
        os.fsync(descriptor)

    def _before_sync(self) -> None:
        if delay_ms := self._switches.get("fsync_delay_ms"):
            time.sleep(delay_ms / 1000)
        if self._switches.get("fsync_fails"):
            raise OSError(errno.EIO, os.strerror(errno.EIO))

    def pwrite(self, descriptor: int, data: bytes, offset: int) -> int:
        """Write, or raise ENOSPC."""
        if self._switches.get("disk_full"):
            blocks = os.fstat(descriptor).st_blocks * 512
            if offset + len(data) > blocks:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return os.pwrite(descriptor, data, offset)

    def posix_fallocate(self, descriptor: int, offset: int, size: int) -> None:
        """Allocate, or raise ENOSPC."""
        if self._switches.get("disk_full") and os.fstat(descriptor).st_blocks * 512 < offset + size:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        os.posix_fallocate(descriptor, offset, size)


class JumpingClock:
    """The monotonic clock plus the offset of `FaultSwitches`; it stops instead of going back."""

    def __init__(self, switches: FaultSwitches) -> None:
        self._switches = switches
        self._last = 0

    def __call__(self) -> Millis:
        """Return the time in milliseconds."""
        self._last = max(self._last, time.monotonic_ns() // 1_000_000 + self._switches.get("clock_ahead_ms"))
        return Millis(self._last)


@dataclass(frozen=True, kw_only=True)
class FaultInjectingContext(ProcessContext):
    """A context with a faulty clock and disk."""

    switches: FaultSwitches

    def clock(self) -> Callable[[], Millis]:
        return JumpingClock(self.switches)

    def unix_ms(self) -> int:
        return super().unix_ms() + self.switches.get("clock_ahead_ms")

    def disk(
        self,
        observe_sync: Callable[[float], None] | None = None,
        observe_write: Callable[[float], None] | None = None,
    ) -> PosixDisk:
        return PosixDisk(self.data_dir, observe_sync, observe_write, FaultyOs(self.switches))

    def open_store(self, path: str) -> RocksEngine:
        """Return an engine that cannot read `FAILING_KEY`."""
        engine = super().open_store(path)
        get, failing = engine._get, KV + FAILING_KEY

        def get_or_fail(key: bytes) -> bytes | None:
            if key == failing:
                raise InjectedError
            return get(key)

        engine._get = get_or_fail
        return engine


PLAIN_ROLES: Final[dict[str, Role]] = {**ROLES, "gateway": run_gateway}


def faulty_roles(switches: Path) -> dict[str, Role]:
    """Return the roles of one node; `switches` is the file of its fault switches."""
    return {name: _with_faults(role, switches) for name, role in PLAIN_ROLES.items()}


def _with_faults(role: Role, switches_path: Path) -> Role:
    def run(context: ProcessContext) -> int:
        switches = FaultSwitches(switches_path)
        fields = {field.name: getattr(context, field.name) for field in dataclasses.fields(context)}
        return role(FaultInjectingContext(**fields, switches=switches))

    return run
