"""Opens the store at a start, and replaces it by a snapshot from the leader.

The caller ensures that no read or background job uses a store that is replaced.
"""

from collections.abc import Callable

from protocol.errors import Corruption
from protocol.node_identity import NodeIdentity
from protocol.types import Index
from storage.engine.disk_interface import Disk
from storage.engine.engine_interface import Engine
from storage.engine.progress_reports import ProgressCallback
from storage.mvcc.mvcc_store import MvccStore
from storage.snapshots.snapshot_directories import (
    SNAPSHOT_DIR,
    STAGE_DIR,
    STORE_DIR,
    finish_staged_install,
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
        self._identity = identity
        self._disk = disk
        self._open_engine = open_engine
        self._on_progress = on_progress

    def open_at_start(self, stage: str) -> MvccStore:
        """Return the store. First finish the installation of the snapshot `stage`, if any, and delete checkpoints."""
        disk = self._disk
        finish_staged_install(disk, stage)
        for name in disk.list(SNAPSHOT_DIR):
            disk.remove_tree(f"{SNAPSHOT_DIR}/{name}")
        return self._open()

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
        store = self._open()
        if store.applied != index:
            raise Corruption(f"snapshot {stage} holds index {store.applied}, its offer said {index}")
        return store

    def _open(self) -> MvccStore:
        engine = self._open_engine(STORE_DIR)
        engine.on_progress = self._on_progress
        return MvccStore(engine, self._identity.cluster, self._identity.member)
