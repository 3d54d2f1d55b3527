"""Writes small data directories as etcd does, without etcd."""

import json
from collections.abc import Iterable, Sequence
from pathlib import Path
from struct import Struct

import google_crc32c

from protocol.protobuf import rpc_pb2 as rpc
from protocol.protobuf.auth_pb2 import User
from protocol.protobuf.etcd_log_pb2 import (
    LogEntry,
    LoggedRequest,
    LogState,
    MemberChange,
    SnapshotPosition,
    WalMetadata,
    WalRecord,
)
from protocol.protobuf.lease_pb2 import Lease
from protocol.protobuf.mvcc_pb2 import KeyValue
from storage.bbolt import BoltWriter, bytes_needed

METADATA, ENTRY, STATE, CRC, SNAPSHOT = range(1, 6)
CLUSTER = 99
_LENGTH = Struct("<Q")


class WalWriter:
    """Encodes records of etcd's log; `file` begins a new file."""

    def __init__(self, member: int) -> None:
        self._metadata = WalMetadata(member=member, cluster=CLUSTER).SerializeToString()
        self._crc = 0
        self.files: list[bytearray] = []
        self.file()

    def file(self) -> None:
        """Begin a new file, as etcd does after 64 MB."""
        self.files.append(bytearray())
        self._frame(WalRecord(type=CRC, crc=self._crc))
        self.add(METADATA, self._metadata)

    def add(self, kind: int, data: bytes) -> None:
        self._crc = google_crc32c.extend(self._crc, data)
        self._frame(WalRecord(type=kind, crc=self._crc, data=data))

    def entries(self, entries: Iterable[LogEntry]) -> None:
        """Append entries and a state that commits them."""
        for entry in entries:
            self.add(ENTRY, entry.SerializeToString())
            self.add(STATE, LogState(term=entry.term, commit=entry.index).SerializeToString())

    def snapshot(self, term: int, index: int) -> None:
        self.add(SNAPSHOT, SnapshotPosition(term=term, index=index).SerializeToString())

    def _frame(self, record: WalRecord) -> None:
        body = record.SerializeToString()
        padding = -len(body) % 8
        self.files[-1] += _LENGTH.pack(len(body) | (0x80 | padding) << 56 if padding else len(body)) + body
        self.files[-1] += bytes(padding)


def change(index: int, kind: int, member: int, **fields: object) -> LogEntry:
    """Return the entry of a member change. `kind`: 0 adds, 1 removes, 2 updates, 3 adds a learner."""
    made = MemberChange(type=kind, member=member, context=json.dumps({"id": member, **fields}).encode())
    return LogEntry(type=1, term=1, index=index, data=made.SerializeToString())


def put(index: int, key: bytes, term: int = 1) -> LogEntry:
    """Return the entry of a put whose value is the index."""
    body = rpc.PutRequest(key=key, value=b"%d" % index).SerializeToString()
    return request(index, LoggedRequest(put=body), term)


def request(index: int, made: LoggedRequest, term: int = 1) -> LogEntry:
    return LogEntry(type=0, term=term, index=index, data=made.SerializeToString())


def write_database(
    path: Path, *alarms: rpc.AlarmMember, cold: bytes = b"", ttl: int = 0, password: bytes = b"", applied: int = 0
) -> None:
    """Write a database, by default one to which no entry has been applied. It can have a key, a lease and a user."""
    path.parent.mkdir(parents=True, exist_ok=True)
    pairs = [(alarm.SerializeToString(), b"") for alarm in alarms]
    pair = KeyValue(key=b"cold", value=cold, create_revision=2, mod_revision=2, version=1)
    keys = [((2).to_bytes(8, "big") + b"_" + bytes(8), pair.SerializeToString())] if cold else []
    leases = [((7).to_bytes(8, "big"), Lease(ID=7, TTL=ttl).SerializeToString())] if ttl else []
    users = [(b"root", User(name=b"root", password=password).SerializeToString())] if password else []
    meta = [(b"consistent_index", applied.to_bytes(8, "big"))] if applied else []
    buckets = [(b"alarm", pairs), (b"authUsers", users), (b"key", keys), (b"lease", leases), (b"meta", meta)]
    writer = BoltWriter(buckets, bytes_needed(pairs + users + keys + leases + meta))
    path.write_bytes(b"".join(writer.pieces()))


def write_member(
    directory: Path,
    member: int,
    members: Sequence[int],
    entries: Sequence[LogEntry],
    uncommitted: Sequence[LogEntry] = (),
) -> Path:
    """Write the data directory of a member; return it. The log adds `members` before `entries`."""
    wal = WalWriter(member)
    wal.entries(
        change(index, 0, each, name=f"n{each}", peerURLs=[f"http://127.0.0.{each}:2380"])
        for index, each in enumerate(members, 1)
    )
    wal.entries(entries)
    for entry in uncommitted:
        wal.add(ENTRY, entry.SerializeToString())
    log = directory / "member" / "wal"
    log.mkdir(parents=True)
    for number, data in enumerate(wal.files):
        (log / f"{number:016x}-{number:016x}.wal").write_bytes(data + bytes(4096))
    write_database(directory / "member" / "snap" / "db")
    return directory
