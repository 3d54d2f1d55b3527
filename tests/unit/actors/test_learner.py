"""The learner that follows etcd, without sockets."""

from contextlib import closing, nullcontext
from pathlib import Path

import pytest

from actors.feeder.comparison import settle
from actors.feeder.etcd import EtcdFeeds
from actors.feeder.learner import APPEND, Learner
from actors.feeder.position import EtcdMember, Position, SourceProblem
from protocol.feed import SourceState
from protocol.protobuf.etcd_log_pb2 import LogEntry, PeerMessage
from protocol.protobuf.rpc_pb2 import CORRUPT
from storage.bbolt import BoltFile
from storage.engine.disk import PosixDisk
from storage.etcd.requests import AppliedRules


@pytest.mark.parametrize("released", [0, 2])
@pytest.mark.parametrize("again", [b"before", b"after"])
def test_other_data_at_the_same_index_and_term_is_a_rollback(tmp_path: Path, released: int, again: bytes) -> None:
    with closing(Learner(PosixDisk(tmp_path), 1, 2)) as learner:
        for data in (b"before", again):
            entries = [LogEntry(term=2, index=1), LogEntry(term=2, index=2, data=data)]
            learner.step(PeerMessage(type=APPEND, to=2, sender=1, term=2, commit=2, entries=entries))
            learner.release(released)
        assert ("another history" in learner.problem) == (again == b"after")


VOTERS = tuple(EtcdMember(id=at, name=name, peer_urls=()) for at, name in enumerate("abc", 1))


@pytest.mark.parametrize(
    ("answers", "expected"), [("==?", ""), ("x==", ""), ("=xx", "x"), ("?xx", "x"), ("=??", None), ("=x?", None)]
)
def test_one_member_of_etcd_neither_proves_nor_refutes_a_copy(answers: str, expected: str | None) -> None:
    def difference(member: EtcdMember) -> str:
        if answers[member.id - 1] == "?":
            raise SourceProblem("silent")
        return answers[member.id - 1].strip("=")

    with pytest.raises(SourceProblem) if expected is None else nullcontext():
        assert settle(VOTERS, difference)[:1] == expected


@pytest.mark.parametrize(
    ("probes", "is_seen"),
    [("+++ -++ ---", True), ("--+ --? ---", True), ("+++ ??? ---", False), ("--+ +-- ---", False)],
)
def test_silence_or_a_restart_hides_the_end_of_etcd(tmp_path: Path, probes: str, *, is_seen: bool) -> None:
    state = SourceState(position=Position(learner=9, members=VOTERS).pack(), alarms=[(CORRUPT, 9)])
    with closing(Learner(PosixDisk(tmp_path), 1, 9)) as learner:
        feeds = EtcdFeeds(learner, AppliedRules(1, str.encode), lambda _name: BoltFile(b""))
        feeds.current_at = 0
        runs = [dict(zip(VOTERS, map({"+": True, "-": False}.get, each), strict=True)) for each in probes.split()]
        assert [feeds.has_seen_end(state, each, now) for now, each in enumerate(runs, 1)][-1] == is_seen
