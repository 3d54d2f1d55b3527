"""Auto-compaction: decides when to compact, and to which revision (etcd-semantics, rule 26).

Each member records the revisions over time, so that a new leader can continue; only the leader compacts.
The store tells the ages of those from before a start, or a cluster that restarts each day would never compact.
Invariants: a revision is compacted once; one compaction is in progress at a time.
"""

from collections import deque
from typing import Final

from actors.gateway.core.router import Core
from actors.runtime.effects import Log
from actors.runtime.scheduler import Timer
from protocol.commands import CommandKind
from protocol.errors import ErrorCode
from protocol.messages.gateway_applier import StoreProgressed
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import Millis

HOUR_MS: Final = 3_600_000
SAMPLES_PER_PERIOD: Final = 10
REVISION_INTERVAL_MS: Final = 300_000
"""Time between two compactions in the mode `revision`."""


class AutoCompaction:
    """Samples the revision at intervals, and proposes a compaction when one is due.

    The mode `periodic` keeps the history of a period, and compacts once an hour, or once a period if that is shorter.
    The mode `revision` keeps a number of revisions, and compacts at each sample.
    """

    def __init__(self, core: Core) -> None:
        self._core = core
        self._config = config = core.config.compaction
        self._revision = 0
        self._interval_ms = min(config.auto_retention_ms, HOUR_MS)
        self._sample_every_ms = (
            max(1, self._interval_ms // SAMPLES_PER_PERIOD) if config.auto_mode == "periodic" else REVISION_INTERVAL_MS
        )
        self._samples: deque[int] = deque(maxlen=config.auto_retention_ms // self._sample_every_ms + 1)
        self._next_at = Millis(0)
        """The earliest time of the next periodic compaction."""
        self._inherited: list[tuple[int, int]] = []
        """Revisions from before the start, each with the time from which it can be compacted."""
        self._done = 0
        self._is_in_progress = False
        self._timer = Timer(core.scheduler, self._sample)
        if config.auto_mode in ("periodic", "revision"):
            core.on_progress.append(self._on_progress)

    def _on_progress(self, message: StoreProgressed) -> None:
        self._revision, now = message.revision, self._core.scheduler.now
        if message.ages:
            self._inherited = [(each, now + self._config.auto_retention_ms - age_ms) for each, age_ms in message.ages]
        if self._timer.due is None:
            self._samples.append(message.revision)
            self._next_at = Millis(now + self._config.auto_retention_ms)
            self._timer.set(Millis(now + self._sample_every_ms))

    def _sample(self) -> None:
        core, now = self._core, self._core.scheduler.now
        self._timer.set(Millis(now + self._sample_every_ms))
        if self._config.auto_mode == "periodic":
            target = self._samples[0] if now >= self._next_at else 0
            target = max([target, *[revision for revision, due in self._inherited if due <= now]])
            self._samples.append(self._revision)
        else:
            target = self._revision - self._config.auto_retention_revisions
        if core.is_leader and not core.is_following and not self._is_in_progress and target > self._done:
            self._is_in_progress = True
            core.scheduler.effects.append(Log("info", "auto_compaction", {"revision": target}))
            request = rpc.CompactionRequest(revision=target).SerializeToString()
            core.propose(CommandKind.COMPACT, request, lambda code, _body: self._on_ended(target, code))

    def _on_ended(self, target: int, code: int) -> None:
        """Note the end of a compaction; a failed one is repeated with the next sample."""
        scheduler, self._is_in_progress = self._core.scheduler, False
        if code in (ErrorCode.OK, ErrorCode.COMPACTED):
            self._done, self._next_at = target, max(self._next_at, Millis(scheduler.now + self._interval_ms))
        else:
            scheduler.effects.append(Log("warning", "auto_compaction_failed", {"code": ErrorCode(code).name}))
