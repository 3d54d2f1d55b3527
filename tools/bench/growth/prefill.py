"""Writes the table files of a store directly, for sizes that would take too long to load through the API.

The store is as if txns had put the keys in ascending order, the history had been compacted, and RocksDB had moved all
files to its last level. A `load` of more keys afterwards gives the upper levels their files.
"""

import random
from pathlib import Path
from typing import Final

from rocksdict import IngestExternalFileOptions, Rdict, SstFileWriter

from config.cluster import StorageConfig
from protocol.types import ClusterId, MemberId, Revision
from protocol.varint import varint
from storage.engine.rocksdb import RocksEngine, rocks_options
from storage.mvcc.encoding import key_value_frame, mod_revision_field, value_and_lease_fields
from storage.mvcc.records import (
    COUNTS_KEY,
    KV,
    LOG,
    PUT,
    STATE_KEY,
    log_key_parts,
    pack_state,
    pack_trailer,
    unpack_state,
)
from storage.mvcc.store import MvccStore
from storage.mvcc.writer import LOG_KEY_BYTES
from tools.bench.clients.grpc_load import BenchFailed
from tools.bench.growth.store_steps import KEY, RANDOM_BYTES, TXN_PUTS, Shape

FILE_BYTES: Final = 64 << 20
"""The size of the files that RocksDB makes in a store."""


def _write_files(db: Rdict, directory: Path, first: int, end: int, value_bytes: int, pool: bytes) -> tuple[int, int]:
    """Add files for the tables `k` and `r` with keys from number `first` on, and before `end`.

    Returns:
        The number of the next key, and the logical bytes of the added ones.
    """
    paths = [str(directory / f"prefill-{table}") for table in "kr"]
    by_key, by_revision = writers = [SstFileWriter(rocks_options(StorageConfig())) for _ in paths]
    for writer, path in zip(writers, paths, strict=True):
        writer.open(path)
    size = 0
    while first < end and by_key.file_size() < FILE_BYTES:
        main = 2 + first // TXN_PUTS
        # All records of a txn are equal except for key, value and sub-revision, so the rest is encoded once.
        key, value = KEY % first, b"v" * value_bytes
        fields = value_and_lease_fields(value, 0)
        sample = key_value_frame(
            b"\x0a%c%b" % (len(key), key), varint(main), mod_revision_field(varint(main)), 1, fields
        )
        head, _, middle = sample[:-value_bytes].partition(key)
        at = random.randrange(len(pool) - TXN_PUTS * value_bytes)
        for sub in range(min(TXN_PUTS, end - first)):
            key = KEY % (first + sub)
            record = b"".join((head, key, middle, pool[at : at + value_bytes], pack_trailer(PUT, main, sub, 0, 0)))
            by_key[KV + key] = by_revision[log_key_parts(LOG, main, sub)] = record
            at += value_bytes
            size += len(record) + LOG_KEY_BYTES
        first += TXN_PUTS
    move = IngestExternalFileOptions()
    move.set_move_files(True)
    for writer, path in zip(writers, paths, strict=True):
        writer.finish()
        db.ingest_external_file([path], move)
    return first, size


def prefill(store: Path, shape: Shape, keys: int) -> None:
    """Put `keys` pairs into the empty store of a stopped member."""
    options = rocks_options(StorageConfig())
    db = Rdict(str(store), options, {"default": options})
    state = unpack_state(db.get(STATE_KEY))
    if state.revision != 1:
        raise BenchFailed("only an empty store can be prefilled")
    pool = random.randbytes(RANDOM_BYTES)
    first = size = 0
    while first < keys:
        first, added = _write_files(db, store.parent, first, keys, shape.value_bytes, pool)
        size += added
    last = Revision(1 + first // TXN_PUTS)
    state = state._replace(revision=last, compacted=last, finished=last, cursor=last, size=size, size_in_use=size)
    db[STATE_KEY] = pack_state(state)
    del db[COUNTS_KEY]
    db.close()
    count_keys(store)


def count_keys(store: Path) -> None:
    """Count the keys of a closed store and save the counts, so that the next start is a normal one."""
    engine = RocksEngine(store.parent, store.name, StorageConfig())
    MvccStore(engine, ClusterId(1), MemberId(1)).save_counts()
    engine.close()
