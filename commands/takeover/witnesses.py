"""Compares the directories of etcd's members, before all start from one of them: a copy is no witness later.

etcd's database has no checksums, and a restore or a force leaves no trace of another history in its ids. Nothing here
chooses: the operator leaves out what is wrong.
"""

from collections.abc import Callable, Sequence
from contextlib import closing
from itertools import islice
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple

from backup.replay import finish
from commands.takeover.etcd_directory import EtcdMember
from config.cluster import ClusterConfig
from protocol.errors import Corruption, StartRefused
from protocol.protobuf.auth_pb2 import User
from protocol.protobuf.lease_pb2 import Lease
from storage.engine.engine import SLICE_ROWS
from storage.engine.rocksdb import RocksEngine
from storage.etcd.requests import AppliedRules
from storage.etcd.takeover import build_store, consistent_index
from storage.hash import hash_slices, state_crc
from storage.mvcc.records import LEASE, LEASE_END
from storage.mvcc.store import MvccStore
from storage.snapshot_dirs import STORE_DIR

COMPARED_ENTRIES: Final = 1000
"""Each request has a random id, so two histories differ in their last ones."""
SALT_END: Final = 29
"""In a hash of bcrypt."""
REMEDY: Final = (
    "leave out the directory that is wrong. Most voters must remain; if they are lost, start actd with "
    "--force-new-cluster on the right one"
)


class Content(NamedTuple):
    """What does not depend on how far a member has got with a compaction, or on its clock."""

    keys: tuple[int, int]
    rights: int
    leases: int


def content_of(store: MvccStore) -> Content:
    history = finish(hash_slices(store.engine, store.revision, store.compacted, SLICE_ROWS))
    rights = state_crc(store.engine, 0, is_auth_enabled=store.auth.enabled)
    return Content((store.revision, history), rights, hash(tuple(store.engine.scan_keys(LEASE, LEASE_END))))


def witnesses_of(newest: EtcdMember, given: Sequence[EtcdMember]) -> list[EtcdMember]:
    """Return the others whose databases the newest log continues. The rest are too far behind to say anything.

    Raises:
        StartRefused: one has lost the end of its log or has another history, or most cannot be compared.
    """
    for each in given:
        if (applied := consistent_index(each.database)) > each.log.last.index:
            raise StartRefused(
                f"{each.path}: its database has applied entry {applied}, but its log ends at {each.log.last.index}, so "
                f"it can lack acknowledged writes; {REMEDY}"
            )
    others = [each for each in given if each is not newest]
    if strangers := [str(each.path) for each in others if _has_other_history(each, newest)]:
        raise StartRefused(
            f"the log of {newest.path} lacks entries that {' and '.join(strangers)} committed, as after a restore or a "
            f"force on one side; {REMEDY}"
        )
    near = [each for each in others if consistent_index(each.database) + 1 >= newest.log.first]
    if 2 * (len(near) + 1) < len(given):
        raise StartRefused(f"most databases are older than the log of {newest.path}, or of another history; {REMEDY}")
    return near


def _has_other_history(member: EtcdMember, newest: EtcdMember) -> bool:
    commit = min(max(member.log.state.commit, consistent_index(member.database)), member.log.last.index)
    if commit > newest.log.last.index:
        return True
    after = max(commit - COMPARED_ENTRIES, member.log.first - 1, newest.log.first - 1)
    pairs = zip(member.log.entries(after), newest.log.entries(after), strict=False)
    return any((one.term, one.data) != (other.term, other.data) for one, other in islice(pairs, max(0, commit - after)))


def confirm(
    newest: EtcdMember,
    content: Content,
    witnesses: Sequence[EtcdMember],
    scratch: Path,
    config: ClusterConfig,
    report: Callable[[str], None],
) -> None:
    """Bring the database of each witness to the end of the newest log, and compare it with the `content` of that one.

    Raises:
        StartRefused: one differs or is damaged.
    """
    differences = {}
    for each in witnesses:
        report(f"Comparing with {each.path} ...")
        try:
            with (
                TemporaryDirectory(dir=scratch) as path,
                closing(RocksEngine(Path(path), STORE_DIR, config.storage)) as engine,
            ):
                found = content_of(build_store(engine, each.database, newest.log, AppliedRules.of(config)))
        except Corruption as error:
            raise StartRefused(f"{each.path}: {error}; {REMEDY}") from error
        names = [name for name, one, other in zip(Content._fields, content, found, strict=True) if one != other]
        differences[each.path] = " and ".join(names or _other_records(newest, each))
    if any(differences.values()):
        parts = [f"{path} has {f'other {what}' if what else 'the same'}" for path, what in differences.items()]
        raise StartRefused(f"compared with the database of {newest.path}, {', and '.join(parts)}; {REMEDY}")
    if not witnesses and len(newest.members.members) > 1:
        report(f"No second database confirms that of {newest.path}: the others are too far behind.")


def _other_records(one: EtcdMember, other: EtcdMember) -> list[str]:
    """Compare what a replay need not repeat: the times that etcd's flags have raised, and the salts of etcd 3.4."""
    times, passwords = [], []
    for each in (one.database, other.database):
        times.append({key: Lease.FromString(value).TTL for key, value in each.pairs(b"lease")})
        passwords.append({key: User.FromString(value).password for key, value in each.pairs(b"authUsers")})
    if any(times[1].get(lease, ttl) != ttl for lease, ttl in times[0].items()):
        return ["times of leases"]
    hashes = [(own, passwords[1].get(user, own)) for user, own in passwords[0].items()]
    is_damaged = any((a[:SALT_END] == b[:SALT_END]) != (a[SALT_END:] == b[SALT_END:]) for a, b in hashes)
    return ["passwords"] if is_damaged else []
