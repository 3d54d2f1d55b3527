"""etcd's log: reading, members, and translation of requests."""

import contextlib
import random

import pytest
from etcd_files import CLUSTER, WalWriter, change, put, request
from hypothesis import given
from hypothesis import strategies as st

from protocol.commands import CommandKind, decode_batch
from protocol.entries import EntryKind, LogPosition, RemainingTtl, decode_upkeep
from protocol.errors import Corruption
from protocol.protobuf import rpc_pb2 as rpc
from protocol.protobuf.etcd_log_pb2 import LogEntry, LoggedRequest, MemberSnapshot, SnapshotFile, V2Request
from protocol.types import Index, LeaseId, MemberId, Term
from storage.etcd.members import EtcdMembers, read_snapshot
from storage.etcd.requests import AppliedRules, LogTranslation
from storage.etcd.wal import EtcdLog, LogFile
from storage.mvcc.records import LeaseRecord, lease_key, pack_lease
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.power_cut_disk import SimDisk


def read(*files: bytes) -> EtcdLog:
    return EtcdLog([LogFile(f"file {number}", memoryview(data)) for number, data in enumerate(files, 1)])


def written(*logs: list[LogEntry]) -> list[bytes]:
    wal = WalWriter(7)
    for number, entries in enumerate(logs):
        if number:
            wal.file()
        wal.entries(entries)
    return [bytes(file) for file in wal.files]


def test_entries_of_all_files_are_read_without_replaced_ones() -> None:
    """A later entry with the same index replaces the old one and all that followed it."""
    log = read(*written([put(1, b"a"), put(2, b"b"), put(3, b"c")], [put(2, b"d", term=2)]))
    assert (log.member, log.cluster, log.last, log.state.commit) == (7, CLUSTER, (2, 2), 2)
    assert list(log.entries(0)) == [put(1, b"a"), put(2, b"d", term=2)]
    assert list(log.entries(1)) == [put(2, b"d", term=2)]
    assert (log.term_at(1), log.term_at(2)) == (1, 2)


def test_partly_written_record_is_ignored_only_at_the_end() -> None:
    """Etcd removes such a record at its next start. Anywhere else it means that data was lost."""
    first, last = written([put(1, b"a")], [put(2, b"b" * 2000), put(3, b"c" * 2000)])
    cut = last[:2600]
    for damaged in (cut, cut + bytes(len(last) - len(cut))):
        assert read(first, damaged + bytes(8)).last.index == 2
        with pytest.raises(Corruption, match="file 1: the record at offset"):
            read(damaged + bytes(8), first)


def test_wrong_byte_and_missing_file_are_corruption() -> None:
    first, second, third = written([put(1, b"a")], [put(2, b"b")], [put(3, b"c")])
    at = second.index(b"b\x12")
    with pytest.raises(Corruption, match=r"file 2: the record at offset \d+ has a wrong checksum"):
        read(first, second[:at] + b"x" + second[at + 1 :], third)
    with pytest.raises(Corruption, match="file 2: the record at offset 0 does not follow the file before it"):
        read(first, third)
    with pytest.raises(Corruption, match="begins at entry 2, and entry 1 is needed"):
        list(read(second, third).entries(0))


def test_log_continues_after_snapshot_of_leader() -> None:
    """The entries before it are missing, and the old ones are not used."""
    wal = WalWriter(7)
    wal.entries([put(1, b"a")])
    wal.snapshot(3, 50)
    received = read(bytes(wal.files[0]))
    assert (received.last, received.first, received.term_at(50)) == ((3, 50), 51, 3)
    wal.entries([put(51, b"b", term=3)])
    log = read(bytes(wal.files[0]))
    assert (log.last, log.snapshots) == ((3, 51), {LogPosition(Term(3), Index(50))})
    assert [entry.index for entry in log.entries(50)] == [51]


@given(st.data())
def test_damaged_log_is_read_or_raises_corruption(data: st.DataObject) -> None:
    """Wrong bytes and a truncated file cause no other error."""
    file = bytearray(written([put(1, b"a"), change(2, 0, 5, peerURLs=["x"]), put(3, b"b" * 600)])[0])
    for _ in range(data.draw(st.integers(1, 4))):
        file[data.draw(st.integers(0, len(file) - 1))] = data.draw(st.integers(0, 255))
    with contextlib.suppress(Corruption):
        log = read(bytes(file[: data.draw(st.integers(0, len(file)))]))
        members = EtcdMembers(None)
        for entry in log.entries(log.first - 1):
            members.apply(entry)


# --- members ---------------------------------------------------------------------------------------


def members_after(*entries: LogEntry) -> EtcdMembers:
    members = EtcdMembers(None)
    for entry in entries:
        members.apply(entry)
    return members


def test_member_changes_have_the_same_effect_as_in_etcd() -> None:
    """Etcd ignores a change that is impossible when it is applied."""
    first = change(1, 0, 1, peerURLs=["a"], name="n1")
    learner = change(2, 3, 2, peerURLs=["b"], isLearner=True)
    members = members_after(first, learner)
    assert members.voters == {1}
    assert members_after(first, learner, change(3, 0, 2, peerURLs=["b"], isPromote=True)).voters == {1, 2}
    assert members_after(first, change(2, 2, 1, peerURLs=["c"])).members[MemberId(1)].peer_urls == ("c",)
    removed = members_after(first, learner, change(3, 1, 2), change(4, 0, 2, peerURLs=["b"]))
    assert (set(removed.members), list(removed.removed)) == ({1}, [2])
    for impossible in (
        change(3, 0, 1, peerURLs=["d"]),
        change(3, 0, 3, peerURLs=["a"]),
        change(3, 2, 1, peerURLs=["b"]),
        change(3, 1, 9),
        change(3, 0, 9, peerURLs=["d"], isPromote=True),
    ):
        assert members_after(first, learner, impossible).members == members.members


def test_published_attributes_are_read_from_all_versions() -> None:
    """Etcd 3.4 publishes them with a request of API v2, which has no envelope or one."""
    value = b'{"name":"new","clientURLs":["http://c"]}'
    old = V2Request(method=b"PUT", path=b"/0/members/1f/attributes", value=value).SerializeToString()
    new = LoggedRequest()
    new.member_attributes_set.member = 0x1F
    new.member_attributes_set.attributes.name = "new"
    new.member_attributes_set.attributes.client_urls.append("http://c")
    added = change(1, 0, 0x1F, peerURLs=["a"])
    for entry in (
        LogEntry(term=1, index=2, data=old),
        request(2, new),
        request(2, LoggedRequest(v2=b"\x08\x01" + old)),
    ):
        members = members_after(added, entry)
        found = members.members[MemberId(0x1F)]
        assert (found.name, found.client_urls, members.v2_store.index) == ("new", ("http://c",), 2)


def test_damaged_snapshot_file_is_not_used() -> None:
    """Etcd uses the one before."""
    content = MemberSnapshot(v2_store=b"{}").SerializeToString()
    assert read_snapshot(SnapshotFile(crc=1, snapshot=content).SerializeToString()) is None
    assert read_snapshot(b"") is None
    with pytest.raises(Corruption, match="cannot be read"):
        EtcdMembers(MemberSnapshot(v2_store=b"{}"))


# --- requests --------------------------------------------------------------------------------------


@pytest.fixture
def translation() -> LogTranslation:
    """A translation for a store with the lease 5, granted in entry 3."""
    engine = SimEngine(SimDisk(random.Random(0)), "store")
    engine.write([(lease_key(5), pack_lease(LeaseRecord(60, Index(3))))])
    return LogTranslation(engine, MemberId(7), AppliedRules(2, lambda password: f"hash of {password}".encode()))


def translated(translation: LogTranslation, made: LoggedRequest) -> tuple[int, bytes]:
    """Return kind and body of the command for a request."""
    entry = translation.translate(request(9, made, term=4))
    assert (entry.term, entry.index, entry.kind) == (4, 9, EntryKind.COMMANDS)
    ((kind, body),) = decode_batch(entry.data).commands
    return kind, body


def test_old_passwords_are_hashed(translation: LogTranslation) -> None:
    """Logs before etcd 3.5 contain passwords. The translated request has none."""
    user = rpc.AuthUserAddRequest(name="a", password="secret").SerializeToString()
    kind, body = translated(translation, LoggedRequest(auth_user_add=user))
    hashed = "aGFzaCBvZiBzZWNyZXQ="
    assert (kind, rpc.AuthUserAddRequest.FromString(body)) == (
        CommandKind.USER_ADD, rpc.AuthUserAddRequest(name="a", hashedPassword=hashed),
    )  # fmt: skip
    _, body = translated(translation, LoggedRequest(auth_user_change_password=user))
    assert rpc.AuthUserChangePasswordRequest.FromString(body).hashedPassword == hashed
    locking = rpc.AuthUserChangePasswordRequest(name="a").SerializeToString()
    assert translated(translation, LoggedRequest(auth_user_change_password=locking))[1] == locking


def test_short_lease_gets_etcds_minimum(translation: LogTranslation) -> None:
    """Etcd raises the time when it applies the request, and checks no permission."""
    grant = rpc.LeaseGrantRequest(ID=1, TTL=1).SerializeToString()
    kind, body = translated(translation, LoggedRequest(lease_grant=grant))
    assert (kind, body[0]) == (CommandKind.AS_NODE, CommandKind.LEASE_GRANT)
    assert rpc.LeaseGrantRequest.FromString(body[1:]).TTL == 2


def test_lease_checkpoint_becomes_upkeep_of_the_granted_lease(translation: LogTranslation) -> None:
    """The time 0 means that the lease was renewed. Leases that no longer exist are ignored."""
    for seconds, remaining_ms in ((10, 10_000), (0, -1)):
        checkpoints = [rpc.LeaseCheckpoint(ID=lease, remaining_TTL=seconds) for lease in (5, 6)]
        body = rpc.LeaseCheckpointRequest(checkpoints=checkpoints).SerializeToString()
        entry = translation.translate(request(9, LoggedRequest(lease_checkpoint=body), term=4))
        assert entry.kind == EntryKind.LEASE_UPKEEP
        assert decode_upkeep(entry.data) == (4, (), (RemainingTtl(LeaseId(5), Index(3), remaining_ms),))


def test_unknown_request_is_corruption(translation: LogTranslation) -> None:
    """A member that skipped it could lack changes."""
    with pytest.raises(Corruption, match="entry 9 of etcd's log has a request that this build does not know"):
        translation.translate(LogEntry(type=0, term=1, index=9, data=b"\xa2\x06\x02\x08\x01\x82\xf1\x04\x00"))
