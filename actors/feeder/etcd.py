"""Makes feeds of etcd's log, and watches for the end of etcd. No clock and no socket.

After an outage etcd no longer has the missed entries, and sends a snapshot. That has the missed revisions unless etcd
has compacted them, so each becomes a txn, and watchers of the copy miss nothing.
"""

from collections.abc import Callable, Iterator, Mapping
from itertools import groupby
from typing import Final

from google.protobuf.message import DecodeError

from actors.feeder.learner import ATTACH_AGAIN, COPY_ANEW, Learner, snapshot_file
from actors.feeder.position import FEED_BYTES, FEED_COMMANDS, EtcdMember, Position, SourceProblem, feed_after
from protocol.commands import COMMAND_BYTES_MAX, Command, CommandKind
from protocol.feed import Feed, SourceEntry, SourceState, Tables
from protocol.protobuf import rpc_pb2 as rpc
from protocol.protobuf.etcd_log_pb2 import LogEntry, LoggedRequest, RequestHeader
from protocol.protobuf.lease_pb2 import Lease
from protocol.protobuf.mvcc_pb2 import KeyValue
from storage.bbolt import BoltFile
from storage.etcd.requests import AppliedRules, as_node, command_of, v3_request
from storage.snapshot_file import auth_state_in, compacted_in

TIMELY_S: Final = 1.0
"""The most by which the time of a revision is later than in etcd."""
FENCE_STANDS: Final = "etcd refuses writes behind the fence of a switch; finish `actd migrate switch`, or --undo it"
BLIND_S_MAX: Final = 8.0
"""For an election while etcd stops. A connection to a machine that is off lasts 5 s."""


def is_fenced(state: SourceState) -> bool:
    """Whether etcd has the alarm of a switch at the cluster's position."""
    return (rpc.CORRUPT, Position.of(state).learner) in state.alarms


class EtcdFeeds:
    """The feeds from one learner. Times are in seconds."""

    def __init__(self, learner: Learner, rules: AppliedRules, open_file: Callable[[str], BoltFile]) -> None:
        self._learner, self._rules, self._open_file = learner, rules, open_file
        self.current_at = float("-inf")
        """The cluster has all that etcd had committed by then."""
        self.cut_off_at = float("-inf")
        """When etcd can last have run without being heard."""
        self._watched_at = self._lifted_at = float("-inf")
        self.stopped: list[EtcdMember] = []
        self._missed: tuple[int, int, Iterator[SourceEntry]] | None = None
        """The index of a snapshot, a revision, and that snapshot's revisions after it."""

    def take(self, state: SourceState) -> tuple[int, list[LogEntry]]:
        """Note the cluster's state; return the start of the log, and the next entries. Only this uses the learner."""
        learner, position = self._learner, Position.of(state)
        learner.release(position.index)
        while learner.readings and learner.readings[0][1] <= position.index:
            self.current_at = max(self.current_at, learner.readings.popleft()[0])
        if position.index < learner.first:
            return learner.first, []
        return learner.first, learner.entries(position.index, min(learner.commit, position.index + FEED_COMMANDS))

    def make(self, state: SourceState, first: int, entries: list[LogEntry], now: float) -> Feed | None:
        """Return the feed for what `take` has returned, if there is one. It can take long.

        Raises:
            SourceProblem | Corruption: the cluster cannot go on.
        """
        position, disk = Position.of(state), self._learner.disk
        for name in disk.list(""):
            if name.endswith(".db") and int(name.removesuffix(".db")) <= max(position.index, first - 1):
                disk.remove(name)
        if position.index < first:
            if not disk.exists(snapshot_file(first)):
                raise SourceProblem(f"the cluster lacks entries that it has had before; {ATTACH_AGAIN}")
            return None if position.mismatch else self._catch_up(state, first)
        if entries and position.partial:
            raise SourceProblem(f"the feeder was replaced in the middle of a snapshot; {COPY_ANEW}")
        fed = _some(self._translated(entry) for entry in entries)
        if not fed:
            return None
        is_timely, with_effect = now - self.current_at <= TIMELY_S, [each for each in fed if each.commands]
        changes: dict[str, object] = {"index": fed[-1].index}
        if _breaks_fence(state, with_effect):
            changes["mismatch"] = "NOSPACE has changed behind the fence, after which etcd 3.4 and 3.5 take writes again"
        return feed_after(state, changes, entries=with_effect, is_timely=is_timely)

    def _translated(self, entry: LogEntry) -> SourceEntry:
        try:
            command = command_of(*v3_request(entry), self._rules)
        except DecodeError:
            raise SourceProblem(f"entry {entry.index} has a name or password that is not UTF-8; {COPY_ANEW}") from None
        return SourceEntry(index=entry.index, commands=[command] if command else [])

    def _catch_up(self, state: SourceState, index: int) -> Feed:
        file = self._open_file(snapshot_file(index))
        if compacted_in(file) > state.revision:
            # It then refuses reads, because the new rights are not meant for its keys. A deleted root must end too.
            users = _tables(file).model_copy(update={"leases": None})
            changes = {"mismatch": "etcd has compacted revisions while the feeder was away"}
            return feed_after(state, changes, tables=users if users.is_auth_enabled else None)
        if state.alarms or Position.of(state).partial != index:
            # Alarms would refuse the revisions, and a user that was deleted meanwhile must not see them.
            lifting = [_alarm(rpc.AlarmRequest.DEACTIVATE, *each) for each in state.alarms]
            users = _tables(file).model_copy(update={"leases": None})
            entries = [SourceEntry(index=index, commands=lifting)]
            return feed_after(state, {"partial": index}, entries=entries, tables=users)
        known, self._missed = self._missed, None
        missed = known[2] if known and known[:2] == (index, state.revision) else _revisions(file, index, state.revision)
        if fed := _some(missed):
            self._missed = index, state.revision + len(fed), missed
            return feed_after(state, {}, entries=fed)
        compaction = rpc.CompactionRequest(revision=compacted_in(file)).SerializeToString()
        alarms = [rpc.AlarmMember.FromString(key) for key, _ in file.pairs(b"alarm")]
        raising = [_alarm(rpc.AlarmRequest.ACTIVATE, each.alarm, each.memberID) for each in alarms]
        last = SourceEntry(index=index, commands=[as_node(CommandKind.COMPACT, compaction), *raising])
        return feed_after(state, {"index": index, "partial": 0}, entries=[last], tables=_tables(file))

    def lift_late_fence(self, state: SourceState, now: float) -> None:
        """Call it often with a new state while the fence stands. A member that has hung can raise it after an undo."""
        position = Position.of(state)
        if state.is_following and position.is_undone and self._lifted_at + TIMELY_S < now < self.current_at + TIMELY_S:
            alarm = rpc.AlarmRequest(action=rpc.AlarmRequest.DEACTIVATE, memberID=position.learner, alarm=rpc.CORRUPT)
            request = LoggedRequest(header=RequestHeader(), id=position.learner, alarm=alarm.SerializeToString())
            self._learner.propose(request.SerializeToString())
            self._lifted_at = now

    def has_seen_end(self, state: SourceState, runs: Mapping[EtcdMember, bool | None], now: float) -> bool:
        """Return `FeederReport.has_seen_end`. Call it often while the fence stands; None is for a silent member.

        Somebody can lift the fence or change roles at any time, so the fence in the cluster's state is not enough.
        """
        learner, position = self._learner, Position.of(state)
        voters = [runs[each] for each in position.others if not each.is_learner]
        self._watched_at = max([self._watched_at, self.current_at, *(at for at, _ in learner.readings)])
        if any(runs.get(each) for each in self.stopped):  # it can have been restored, and then sends nothing
            self.cut_off_at = now
        self.stopped = [each for each in runs if runs[each] is False or (runs[each] is None and each in self.stopped)]
        if 2 * voters.count(False) < len(voters):
            self.cut_off_at = now if None in voters else self.cut_off_at
            return False
        if self._watched_at < max(self.cut_off_at, now - BLIND_S_MAX):
            return False
        self._watched_at = now
        has_all = position.index >= learner.first and all(index <= learner.last for _, index in learner.readings)
        return (
            has_all and is_fenced(state) and not any(map(_passes_fence, learner.entries(position.index, learner.last)))
        )


def _breaks_fence(state: SourceState, entries: list[SourceEntry]) -> bool:
    alarms, (own_kind, head) = set(state.alarms), as_node(CommandKind.ALARM, b"")
    for kind, body in (command for entry in entries for command in entry.commands):
        if kind == own_kind and body[:1] == head and (asked := rpc.AlarmRequest.FromString(body[1:])).action:
            before = {each for each, _ in alarms}
            (alarms.add if asked.action == asked.ACTIVATE else alarms.discard)((asked.alarm, asked.memberID))
            if rpc.CORRUPT in before and before ^ {each for each, _ in alarms} == {rpc.NOSPACE}:
                return True
    return False


def _passes_fence(entry: LogEntry) -> bool:
    name, request = v3_request(entry)
    is_alarm = name == "alarm" and rpc.AlarmRequest.FromString(request.alarm).action != rpc.AlarmRequest.GET
    return is_alarm or name.startswith("auth_")


def _some(entries: Iterator[SourceEntry]) -> list[SourceEntry]:
    """Take the entries of one feed."""
    taken, size = [], 0
    for entry in entries:
        taken.append(entry)
        size += sum(len(body) for _, body in entry.commands)
        if size > COMMAND_BYTES_MAX - FEED_BYTES:
            raise SourceProblem(f"a change of etcd is too large for an entry; {COPY_ANEW}")
        if size >= FEED_BYTES or len(taken) >= FEED_COMMANDS:
            break
    return taken


def _revisions(file: BoltFile, index: int, after: int) -> Iterator[SourceEntry]:
    """Yield the commands that make each revision of a snapshot after `after`."""
    by_revision = groupby(file.pairs(b"key"), lambda pair: int.from_bytes(pair[0][:8], "big"))
    for expected, (revision, versions) in enumerate((each for each in by_revision if each[0] > after), after + 1):
        if revision != expected:
            raise SourceProblem(f"etcd's snapshot lacks revision {expected}; {COPY_ANEW}")
        txn, grants = rpc.TxnRequest(), {}
        for name, value in versions:
            pair = KeyValue.FromString(value)
            if name[17:] == b"t":
                txn.success.add().request_delete_range.key = pair.key
            else:
                txn.success.add(request_put=rpc.PutRequest(key=pair.key, value=pair.value, lease=pair.lease))
            if pair.lease:  # `Tables` corrects its time, or ends it
                grants[pair.lease] = rpc.LeaseGrantRequest(ID=pair.lease, TTL=1).SerializeToString()
        commands = [as_node(CommandKind.LEASE_GRANT, each) for each in grants.values()]
        yield SourceEntry(index=index, commands=[*commands, as_node(CommandKind.TXN, txn.SerializeToString())])


def _tables(file: BoltFile) -> Tables:
    leases = [Lease.FromString(row) for _, row in file.pairs(b"lease")]
    is_enabled, revision = auth_state_in(file)
    return Tables(
        leases=[(each.ID, each.TTL) for each in leases],
        users={name.decode(): row for name, row in file.pairs(b"authUsers")},
        roles={name.decode(): row for name, row in file.pairs(b"authRoles")},
        is_auth_enabled=is_enabled,
        auth_revision=revision,
    )


def _alarm(action: rpc.AlarmRequest.AlarmAction.ValueType, kind: int, member: int) -> Command:
    request = rpc.AlarmRequest(action=action, memberID=member, alarm=rpc.AlarmType.ValueType(kind))
    return as_node(CommandKind.ALARM, request.SerializeToString())
