"""Defragmentation: rewrite the engine's tables in background jobs while the applier serves requests.

The read queue answers the client. Invariant: one job rewrites one table, so other work waits for one table at most.
"""

from actors.runtime.effects import RunInBackground
from protocol.message import Message
from protocol.messages.maintenance import TableDefragmented
from storage.engine.duration_metrics import DEFRAGMENT
from storage.engine.engine_interface import Engine
from storage.mvcc.record_format import TABLES


class Defragmentation:
    """The progress of a defragmentation."""

    def __init__(self) -> None:
        self._tables_left: list[tuple[bytes, bytes]] = []
        self._started_at = 0.0

    @property
    def is_running(self) -> bool:
        """Whether a table is being rewritten."""
        return bool(self._tables_left)

    def begin(self, engine: Engine) -> RunInBackground:
        """Return the job that rewrites the first table."""
        self._tables_left = list(TABLES)
        self._started_at = engine.timings.clock()
        return self._rewrite(engine)

    def next_table(self, engine: Engine, *, stop_early: bool) -> RunInBackground | None:
        """Return the job for the next table; None after the last. With `stop_early`, skip the remaining tables."""
        del self._tables_left[0]
        if stop_early:
            self._tables_left.clear()
        if self._tables_left:
            return self._rewrite(engine)
        engine.timings.note(DEFRAGMENT, engine.timings.clock() - self._started_at)
        return None

    def _rewrite(self, engine: Engine) -> RunInBackground:
        start, end = self._tables_left[0]

        def job() -> Message:
            engine.compact_range(start, end)
            return TableDefragmented()

        return RunInBackground(job, "defragment")
