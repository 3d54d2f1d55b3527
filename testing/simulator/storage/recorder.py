"""A store whose history is written to an archive, as the backup actor does, for tests and fuzzing."""

import random
from collections.abc import Callable
from contextlib import closing

from backup.archive import Archive
from backup.catalog import NOWHERE, About, History
from backup.names import Generation, LogFile, Measurement, Point
from backup.replay import finish, store_hash_slices
from protocol.entries import LOG_START, EntryKind, LogPosition
from protocol.timeline import Origin, Times, branched
from protocol.types import Index, Term
from protocol.versions import NEWEST, V0_4, ClusterVersion, Version
from storage.engine.disk import Disk
from storage.engine.engine import Engine
from storage.mvcc.records import VERSION_KEY, pack_cluster_version
from storage.mvcc.stamps import taken_back
from testing.simulator.storage.store_driver import CLUSTER, StoreDriver

START_MS = 1_780_000_000_000
GENERATION = Generation(CLUSTER, START_MS)


class Recorder(StoreDriver):
    """Archives its entries on request."""

    def __init__(
        self, archive: Archive, disk: Disk, open_engine: Callable[[str], Engine], version: Version = NEWEST
    ) -> None:
        super().__init__(lambda: open_engine("store"))
        self.store.write_between_entries({VERSION_KEY: pack_cluster_version(ClusterVersion(version, is_held=False))})
        self.store.version = version
        self.archive, self.disk, self.generation = archive, disk, GENERATION
        self._open_at = open_engine
        self.unix_ms = START_MS
        self.archived = 0
        self.lineage = branched((), Origin.FOUNDING, LOG_START, LOG_START.index, random.getrandbits(64), START_MS)

    @property
    def now_ms(self) -> int:
        assert self.unix_ms is not None, "only a configuration is applied without a time"
        return self.unix_ms

    @property
    def point(self) -> Point:
        return Point.of(self.store.state())

    @property
    def hash(self) -> int:
        return finish(store_hash_slices(self.store.engine))

    def log(self) -> LogFile:
        """Archive the new entries."""
        entries, self.archived = self.entries[self.archived :], len(self.entries)
        return self.archive.write_log(self.generation, entries, self.point)

    def measure(self, ahead_ms: int, since: Point = NOWHERE) -> None:
        """Note how far the clock is ahead of the bucket's."""
        self.archive.write_measurement(self.generation, Measurement(since, self.point, ahead_ms))

    def copy(self, hashed: int | None = None, *, is_lasting: bool = False, is_fresh: bool = False) -> int:
        """Archive the store; return the number of pieces that were sent."""
        self.disk.remove_tree("checkpoint")
        self.disk.make_dir("checkpoint")
        assert self.store.engine.checkpoint("checkpoint")()
        with closing(self._open_at("checkpoint")) as engine:
            files = engine.files()
        arguments = (self.generation, self.disk, files, self.point, hashed or self.hash, self.now_ms)
        steps = self.archive.write_copy(
            self.archive.catalog(),
            *arguments,
            is_lasting=is_lasting,
            is_fresh=is_fresh,
            taken_back=taken_back(self.store.engine),
            is_old_version=self.store.version < V0_4,
        )
        return len(list(steps))

    def branch(self, origin: Origin, keep_ms: int, **more: object) -> None:
        """Begin the generation of a new timeline here. A founding has no parent."""
        last = LogPosition(self.store.term, Index(self.store.applied + (origin is Origin.RESTORE)))
        parent = () if origin is Origin.FOUNDING else self.lineage
        times = Times(highest_ms=self.store.highest_ms if parent else 0)
        self.lineage = branched(parent, origin, last, self.store.applied, random.getrandbits(64), self.now_ms, times)
        self._begin_generation(keep_ms, **more)

    def start(self) -> None:
        """Begin a term. Its first entry has no time."""
        now_ms, self.unix_ms, self.term = self.unix_ms, None, Term(self.term + 1)
        self.apply(EntryKind.NOOP, b"")
        self.unix_ms = now_ms

    def move(self, keep_ms: int, **more: object) -> None:
        """Begin a generation of the same timeline, as an only voter in a copy of its directory does."""
        self.start()
        self.archived = len(self.entries)
        self._begin_generation(keep_ms, **more)

    def _begin_generation(self, keep_ms: int, **more: object) -> None:
        taken = [each.began_ms + 1 for each in (self.generation, *self.archive.catalog().histories)]
        self.generation = self.generation._replace(began_ms=max(self.now_ms, *taken))
        self.describe(keep_ms, **more)
        self.copy()

    def describe(self, keep_ms: int, **more: object) -> None:
        history = self.archive.catalog().histories.get(self.generation) or History(self.generation, [])
        self.archive.write_about(history, About(lineage=self.lineage, keep_ms=keep_ms, **more))

    def seconds(self, count: int, pause_ms: int = 1000) -> list[LogFile]:
        """Archive `count` files with one put each."""
        logs = []
        for _ in range(count):
            self.unix_ms = self.now_ms + pause_ms
            self.put(b"/k/%d" % (self.store.revision % 7), b"%d" % self.store.revision)
            logs.append(self.log())
        return logs
