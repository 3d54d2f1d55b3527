"""A store whose history is written to an archive, as the backup actor does, for tests without a cluster."""

from collections.abc import Callable
from contextlib import closing

from backup.archive import Archive
from backup.names import Generation, LogFile, Point
from backup.replay import finish, store_hash_slices
from storage.engine.disk import Disk
from storage.engine.engine import Engine
from testing.simulator.storage.store_driver import CLUSTER, StoreDriver

START_MS = 1_800_000_000_000
GENERATION = Generation(CLUSTER, START_MS)


class Recorder(StoreDriver):
    """Archives its entries on request."""

    def __init__(self, archive: Archive, disk: Disk, open_engine: Callable[[str], Engine]) -> None:
        super().__init__(lambda: open_engine("store"))
        self.archive, self.disk, self.generation = archive, disk, GENERATION
        self._open_engine = open_engine
        self.unix_ms = START_MS
        self.archived = 0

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

    def copy(self, hashed: int | None = None) -> int:
        """Archive the store; return the number of pieces that were sent."""
        self.disk.remove_tree("checkpoint")
        self.disk.make_dir("checkpoint")
        assert self.store.engine.checkpoint("checkpoint")()
        with closing(self._open_engine("checkpoint")) as engine:
            files = engine.files()
        arguments = (self.generation, self.disk, files, self.point, hashed or self.hash, self.unix_ms)
        return len(list(self.archive.write_copy(self.archive.catalog(), *arguments)))

    def seconds(self, count: int, pause_ms: int = 1000) -> list[LogFile]:
        """Archive `count` files with one put each."""
        logs = []
        for _ in range(count):
            self.unix_ms += pause_ms
            self.put(b"/k/%d" % (self.store.revision % 7), b"%d" % self.store.revision)
            logs.append(self.log())
        return logs
