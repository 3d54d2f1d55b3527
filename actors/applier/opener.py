"""Opens the store of a node, and exchanges it for a snapshot."""

from collections.abc import Callable
from contextlib import closing, suppress

from protocol.errors import Corruption, StoreDamaged
from protocol.messages.raft_applier import OpenStore
from protocol.node import NodeIdentity
from protocol.timeline import NO_TIMELINE, may_be_same, timeline_text
from protocol.types import Index
from storage.engine.disk import Disk
from storage.engine.engine import Engine, ProgressCallback
from storage.mvcc.records import STATE_KEY, unpack_state
from storage.mvcc.store import MvccStore, open_store
from storage.snapshot_dirs import (
    SNAPSHOT_DIR,
    STAGE_DIR,
    STORE_DIR,
    finish_staged_install,
    is_installing,
    replace_store,
    stage_path,
)


class StoreOpener:
    """Opens the engine in the store's directory, and the store on it."""

    def __init__(
        self,
        identity: NodeIdentity,
        disk: Disk,
        open_engine: Callable[[str], Engine],
        on_progress: ProgressCallback,
    ) -> None:
        self.engine: Engine | None = None
        """It stays open after its store was given up, because a background job may use it."""
        self._identity = identity
        self._disk = disk
        self._open_engine = open_engine
        self._on_progress = on_progress

    def is_replacing(self, stage: str) -> bool:
        """Whether a crash has left the old store in the place of the snapshot `stage`."""
        return is_installing(self._disk, stage) and self._disk.exists(STORE_DIR)

    def clean_up(self, stage: str) -> None:
        """Finish the installation of the snapshot `stage`, if any, and delete checkpoints."""
        disk = self._disk
        finish_staged_install(disk, stage)
        for name in disk.list(SNAPSHOT_DIR):
            disk.remove_tree(f"{SNAPSHOT_DIR}/{name}")

    def check_staged(self, stage: str) -> None:
        """Raise `Corruption` if the staged snapshot is missing. Call this before the old store is closed."""
        if not self._disk.exists(stage_path(stage)):
            raise Corruption(f"{STAGE_DIR}/{stage}: the staged snapshot is missing")

    def replace(self, stage: str, index: Index) -> MvccStore:
        """Return the store of the staged snapshot, which takes the place of the closed one.

        Raises:
            Corruption: the snapshot does not end at `index`.
        """
        replace_store(self._disk, stage)
        store = self.open()
        if store.applied != index:
            raise Corruption(f"snapshot {stage} holds index {store.applied}, its offer said {index}")
        return store

    def peek(self, open_for_reading: Callable[[str], Engine], path: str = STORE_DIR) -> Index | None:
        """Return the last entry that the store has applied; None if it is unreadable, for which `open` has the reason.

        Opened for writing, RocksDB deletes the tables that its manifest does not name, also if that was cut.
        """
        with suppress(Exception), closing(open_for_reading(path)) as engine:
            return unpack_state(engine.get(STATE_KEY)).applied
        return None

    def open(self) -> MvccStore:
        engine = self.engine = self._open_engine(STORE_DIR)
        engine.on_progress = self._on_progress
        return open_store(engine, self._identity.cluster, self._identity.member)

    def close(self) -> str:
        """Close the engine, if one is open. Return the damage for which it could not flush, if any."""
        engine, self.engine = self.engine, None
        try:
            if engine is not None:
                engine.close()
        except StoreDamaged as error:
            return str(error)
        return ""


def check_timeline(store: MvccStore, log: OpenStore) -> None:
    """Raise `StoreDamaged` for the store of another history, such as a fork. One beyond the log shows that as lost."""
    own = store.timeline
    is_ours = any(may_be_same(own, timeline) and store.applied <= end for timeline, end in log.timelines)
    if own != NO_TIMELINE and log.timelines and store.applied <= log.last and not is_ours:
        raise StoreDamaged(f"store and log do not belong together: the store has timeline {timeline_text(own)}")
