"""Chooses the database from which all members start. etcd's has no checksums, so one member's can be wrong.

Each database is brought to the end of the newest log, and hashed. A copy would be no witness later (decision 55).
"""

import shutil
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from backup.replay import finish
from commands.takeover.etcd_directory import EtcdMember
from commands.takeover.new_directory import write_node
from config.cluster import ClusterConfig
from protocol.entries import LogPosition
from protocol.errors import Corruption, StartRefused
from storage.engine.engine import SLICE_ROWS
from storage.hash import hash_slices, state_crc
from storage.mvcc.records import LEASE, LEASE_END
from storage.mvcc.store import MvccStore


class Built(NamedTuple):
    """A node's directory, and the directories of etcd whose databases have its content."""

    path: Path
    source: EtcdMember
    last: LogPosition
    witnesses: list[Path]


def _digest(store: MvccStore) -> tuple[int, ...]:
    """Cover what does not depend on how far a member has got with a compaction, or on its clock and its salts."""
    history = finish(hash_slices(store.engine, store.revision, store.compacted, SLICE_ROWS))
    rights = state_crc(store.engine, 0, is_auth_enabled=store.auth.enabled)
    return store.revision, history, rights, hash(tuple(store.engine.scan_keys(LEASE, LEASE_END)))


def build_confirmed(
    scratch: Path,
    config: ClusterConfig,
    newest: EtcdMember,
    given: Sequence[EtcdMember],
    report: Callable[[str], None],
    *,
    with_v2: bool,
) -> Built:
    """Return a directory in `scratch` for the member `newest`, with the content that most readable databases have.

    Raises:
        StartRefused: no content has such a majority. And as `write_node`.
        Corruption: no database can be used.
    """
    sides: dict[tuple[int, ...], Built] = {}
    failures: list[Corruption] = []
    digests: list[tuple[int, ...]] = []
    for number, each in enumerate(sorted(given, key=lambda each: each is not newest)):
        report(f"Reading the database of {each.path} ...")
        path, source = scratch / str(number), newest._replace(database=each.database)
        try:
            last = write_node(path, config, source, with_v2=with_v2, inspect=lambda at: digests.append(_digest(at)))
        except Corruption as error:
            report(f"It is left out: {error}.")
            failures.append(error)
            continue
        side = sides.setdefault(digests.pop(), Built(path, source, last, []))
        side.witnesses.append(each.path)
        if side.path != path:
            shutil.rmtree(path)
        if 2 * len(side.witnesses) > len(given):
            break
    if not sides:
        raise failures[0]
    chosen, *others = sorted(sides.values(), key=lambda side: -len(side.witnesses))
    differing = [str(path) for side in others for path in side.witnesses]
    if len(chosen.witnesses) <= len(differing):
        raise StartRefused(
            f"the database of {chosen.witnesses[0]} has other keys, leases or rights than that of {differing[0]}, and "
            "no majority shows which is right; add the directories of more members, or start actd with "
            "--force-new-cluster on the one that you trust"
        )
    if differing:
        report(f"Left out, because most others have another content: {', '.join(differing)}.")
    elif len(chosen.witnesses) == 1 < len(newest.members.members):
        report(f"No second database confirms that of {chosen.witnesses[0]}.")
    return chosen
