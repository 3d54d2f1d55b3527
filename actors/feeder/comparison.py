"""Compares HashKV of the cluster with that of its source, and records the result in the position.

A member of etcd applies no write while it hashes: with 2 GB that can be half a minute. So only a small store is asked
for a new hash. For a large one, etcd 3.5.5 and later keep those of their last compactions.
"""

import json
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from actors.feeder import peers
from actors.feeder.client import LocalClient
from actors.feeder.position import EtcdMember, Position, SourceProblem
from actors.feeder.settings import FeederSettings
from backup.archive import Archive
from backup.catalog import ArchiveError, History
from protocol.errors import ClientError, ErrorCode, NodeError
from protocol.feed import SourceState
from protocol.protobuf.rpc_pb2 import HashKVRequest, HashKVResponse, StatusResponse

SMALL_BYTES: Final = 32 << 20
HASH_S_MAX: Final = 60.0
CATCH_UP_S_MAX: Final = 30.0
HASHED_BYTES_PER_S: Final = 1 << 20
POLL_S: Final = 0.05
ATTEMPTS_MAX: Final = 8
CONFIRMATIONS: Final = 2
PAUSE_S: Final = 1.0
"""A difference counts when it is repeated after this time, because etcd's hash can be off while it compacts."""


def is_small(node: LocalClient) -> bool:
    return StatusResponse.FromString(node.call("Status")).dbSize < SMALL_BYTES


def check_confirmed(node: LocalClient) -> None:
    """Raise `NodeError` unless most voters of the cluster have this member's store."""
    status, answer = StatusResponse.FromString(node.call("Status")), node.call("Confirm")
    until = time.monotonic() + CATCH_UP_S_MAX + status.dbSize / HASHED_BYTES_PER_S
    while not answer and not any("CORRUPT" in each for each in status.errors) and time.monotonic() < until:
        time.sleep(POLL_S)
        answer = node.call("Confirm", b"%d" % status.raftAppliedIndex)
    if answer != b"yes":
        raise NodeError("this member's store is in doubt; see `actdctl doctor`, and try again when it is repaired")


def note_mismatch(node: LocalClient, mismatch: str, *, is_undecided: bool = False) -> Position:
    """Record a difference for good, unless it can be only that of this member: then raise `NodeError`."""
    check_confirmed(node)
    return Position.of(node.note(mismatch=mismatch, is_undecided=is_undecided))


def settle(members: Sequence[EtcdMember], difference: Callable[[EtcdMember], str]) -> str:
    """Return how the cluster differs from most voters, or "" if it equals most: the copy's source can be damaged.

    They are asked in their order. `difference` raises `SourceProblem` if it has no result, and so does this.
    """
    voters, found = [each for each in members if not each.is_learner], dict[str, str]()
    failure = SourceProblem("etcd has no voter")
    for member in voters:
        try:
            found[member.title] = difference(member)
        except SourceProblem as problem:
            failure = problem
        if 2 * list(found.values()).count("") > len(voters):
            return ""
    equal, others = [name for name in found if not found[name]], [name for name in found if found[name]]
    split = f"etcd's {', '.join(equal)} differs from {', '.join(others)}"
    if 2 * len(others) > len(voters):
        return found[others[0]] + f" ({split} too, so replace that member first)" * bool(equal)
    raise SourceProblem(f"{split}; start all members, or replace the wrong one") if equal and others else failure


class CompactionHashes:
    """Compares the hash of a compaction after the next one. Then etcd has kept it or refuses, but computes nothing."""

    def __init__(self, node: LocalClient, settings: FeederSettings) -> None:
        self._node, self._settings = node, settings
        self._own: HashKVResponse | None = None

    @property
    def is_waiting(self) -> bool:
        return self._own is not None

    def advance(self, members: Sequence[EtcdMember]) -> None:
        """Take the cluster's hash, or compare it. Raises `NodeError` if either side has none."""
        own, compacted = self._own, self._node.state().compacted
        if own is None and compacted:
            request = HashKVRequest(revision=compacted).SerializeToString()
            self._own = HashKVResponse.FromString(self._node.call("HashKV", request))
        elif own is not None and compacted > own.hash_revision:
            self._own = None
            _record(self._node, own.hash_revision, settle(members, partial(self._difference, own)))

    def _difference(self, own: HashKVResponse, member: EtcdMember) -> str:
        answer = _ask(self._settings, member, own.hash_revision)
        if max(answer.get("compact_revision", 0), 0) != max(own.compact_revision, 0):
            raise SourceProblem(f"etcd's {member.title} has not kept the hash of that compaction")
        return _difference(own.hash_revision, answer, f"{own.hash:x}")


def _ask(settings: FeederSettings, member: EtcdMember, revision: int) -> Any:
    return peers.ask(settings, [member], "/members/hashkv", HASH_S_MAX, json.dumps({"revision": revision}))


def _difference(revision: int, answer: Any, ours: str | None) -> str:
    theirs = f"{answer.get('hash', 0):x}"
    return "" if ours == theirs else f"at revision {revision} the source has the hash {theirs}, and this copy {ours}"


def _record(node: LocalClient, revision: int, mismatch: str) -> Position:
    return note_mismatch(node, mismatch) if mismatch else Position.of(node.note(equal=(revision, int(time.time()))))


def compare(node: LocalClient, settings: FeederSettings, members: Sequence[EtcdMember]) -> Position:
    """Return the position with a new `equal` or `mismatch`, as `settle` decides.

    Raises:
        NodeError: there is no result.
    """
    revisions = []

    def difference(member: EtcdMember) -> str:
        differences = wanted = 0
        for _ in range(ATTEMPTS_MAX):
            answer = _ask(settings, member, wanted)
            revision = wanted or answer["header"]["revision"]
            ours = _own_hash(node, revision, compacted := max(answer.get("compact_revision", 0), 0))
            differences += ours is not None
            if not (found := _difference(revision, answer, ours)) or differences >= CONFIRMATIONS:
                revisions.append(revision)
                return found
            # After `compact 0`, etcd 3.6 answers revision 0 with the hash of that compaction.
            wanted = revision * (ours is not None and revision != compacted)
            time.sleep(PAUSE_S)
        raise SourceProblem("etcd has compacted during each comparison of the hashes; try again")

    mismatch = settle(members, difference)
    return _record(node, min(revisions), mismatch)


def compare_with_copy(node: LocalClient, state: SourceState, archive: Archive, history: History) -> SourceState:
    """Compare a standby once with its source's newest full copy, unless a compaction has come between."""
    position = Position.of(state)
    after = position.equal[0] if position.equal else 0
    passed = [each for each in history.copies if each.point.index <= position.index and not position.mismatch]
    for copy in [each for each in passed[-1:] if each.point.revision > after]:
        revision, compacted, theirs = copy.point.revision, -1, 0
        with suppress(ArchiveError):  # the log says so too, if a key is missing
            compacted, theirs = archive.hashes(history, copy).keys_hash or (-1, 0)
        is_comparable = compacted == state.compacted and (
            revision == state.revision or compacted < revision < state.revision
        )
        if is_comparable and (ours := _own_hash(node, revision, compacted)):
            if (mismatch := _difference(revision, {"hash": theirs}, ours)) and not history.manifests[copy].is_compared:
                note_mismatch(node, mismatch, is_undecided=True)
            else:
                _record(node, revision, mismatch)
            return node.state()
    return state


def _own_hash(node: LocalClient, revision: int, compacted: int) -> str | None:
    """Return the cluster's hash as text; None if a compaction has come between."""
    began, is_current = time.monotonic(), False
    while node.state().revision < revision:
        if is_current:
            return "has no such revision"
        if time.monotonic() - began > CATCH_UP_S_MAX:
            raise SourceProblem(f"the cluster does not reach etcd's revision {revision}; see `actd migrate status`")
        report = node.report()
        is_current = report is not None and report.current_at > began
        time.sleep(POLL_S)
    try:
        # Asked for the compacted revision by its number, both answer with the hash from before that compaction.
        request = HashKVRequest(revision=revision * (revision != compacted))
        own = HashKVResponse.FromString(node.call("HashKV", request.SerializeToString()))
    except ClientError as error:
        if error.code is ErrorCode.COMPACTED:
            return None
        raise
    return f"{own.hash:x}" if (own.hash_revision, max(own.compact_revision, 0)) == (revision, compacted) else None
