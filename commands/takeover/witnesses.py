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
from storage.engine.engine import SLICE_ROWS
from storage.engine.rocksdb import RocksEngine
from storage.etcd.requests import AppliedRules
from storage.etcd.takeover import build_store, consistent_index
from storage.hash import hash_slices, rights_crc
from storage.mvcc.records import LEASE, LEASE_END, unpack_lease
from storage.mvcc.store import MvccStore
from storage.snapshot_dirs import STORE_DIR

COMPARED_ENTRIES: Final = 1000
"""Each request has a random id, so two histories differ in their last ones."""
RAISED_TTL_S_MAX: Final = 75
"""etcd raises a lease to one and a half election timeouts, and those have at most 50 s."""
SALT_END: Final = 29
"""In a hash of bcrypt."""
REMEDY: Final = (
    "leave out the directory that is wrong. Most voters must remain; if they are lost, start actd with "
    "--force-new-cluster on the right one"
)


class Content(NamedTuple):
    """What does not depend on how far a member has got with a compaction, or on its clock."""

    keys: tuple[int, int]
    rights: tuple[bool, int]
    leases: dict[bytes, int]
    """Their times to live."""
    passwords: dict[str, bytes]


def content_of(store: MvccStore) -> Content:
    history = finish(hash_slices(store.engine, store.revision, store.compacted, SLICE_ROWS))
    rights = store.auth.enabled, rights_crc(store.engine)
    leases = {key: unpack_lease(row).ttl_s for key, row in store.engine.scan(LEASE, LEASE_END)}
    passwords = {name: user.password for name, user in store.auth.users.items()}
    return Content((store.revision, history), rights, leases, passwords)


def witnesses_of(newest: EtcdMember, given: Sequence[EtcdMember]) -> list[EtcdMember]:
    """Return the others, whose databases the newest log continues.

    Raises:
        StartRefused: one has lost the end of its log, has another history, or is too far behind to tell.
    """
    for each in given:
        if (applied := consistent_index(each.database)) > each.log.last.index:
            raise StartRefused(
                f"{each.path}: its database has applied entry {applied}, but its log ends at {each.log.last.index}, so "
                f"it can lack acknowledged writes; {REMEDY}"
            )
    others = [each for each in given if each is not newest]
    if far := [str(each.path) for each in others if consistent_index(each.database) + 1 < newest.log.first]:
        raise StartRefused(
            f"the log of {newest.path} begins after the end of {' and '.join(far)}, as after a long outage, or after a "
            f"restore or a force on one side; {REMEDY}"
        )
    if strangers := [str(each.path) for each in others if _has_other_history(each, newest)]:
        raise StartRefused(
            f"the log of {newest.path} lacks entries that {' and '.join(strangers)} committed, as after a restore or a "
            f"force on one side; {REMEDY}"
        )
    return others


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
        lead = consistent_index(newest.database) - consistent_index(each.database)
        ahead, behind = (content, found) if lead > 0 else (found, content)
        differences[each.path] = _differences(ahead, behind, has_replayed_more=lead != 0)
    if any(differences.values()):
        parts = [f"{path} has {f'other {what}' if what else 'the same'}" for path, what in differences.items()]
        raise StartRefused(f"compared with the database of {newest.path}, {', and '.join(parts)}; {REMEDY}")


def _differences(ahead: Content, behind: Content, *, has_replayed_more: bool) -> str:
    """Name them. `behind` is from the older database. A replay has neither etcd's flags nor the salts of etcd 3.4."""
    raised_max = RAISED_TTL_S_MAX if has_replayed_more else 0
    times = [(ttl, behind.leases.get(lease, ttl)) for lease, ttl in ahead.leases.items()]
    has_other_times = any(a != b and not b < a <= raised_max for a, b in times)
    hashes = [(own, behind.passwords.get(user, own)) for user, own in ahead.passwords.items()]
    differs = {
        "keys": ahead.keys != behind.keys,
        "rights": ahead.rights != behind.rights,
        "leases": has_other_times or ahead.leases.keys() != behind.leases.keys(),
        "passwords": any((a[:SALT_END] == b[:SALT_END]) != (a[SALT_END:] == b[SALT_END:]) for a, b in hashes),
    }
    return " and ".join(name for name in differs if differs[name])
