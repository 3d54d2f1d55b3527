"""The learner that follows etcd, without sockets."""

from contextlib import closing
from pathlib import Path

import pytest

from actors.feeder.learner import APPEND, Learner
from protocol.protobuf.etcd_log_pb2 import LogEntry, PeerMessage
from storage.engine.disk import PosixDisk


@pytest.mark.parametrize("released", [0, 2])
@pytest.mark.parametrize("again", [b"before", b"after"])
def test_other_data_at_the_same_index_and_term_is_a_rollback(tmp_path: Path, released: int, again: bytes) -> None:
    with closing(Learner(PosixDisk(tmp_path), 1, 2)) as learner:
        for data in (b"before", again):
            entries = [LogEntry(term=2, index=1), LogEntry(term=2, index=2, data=data)]
            learner.step(PeerMessage(type=APPEND, to=2, sender=1, term=2, commit=2, entries=entries))
            learner.release(released)
        assert ("another history" in learner.problem) == (again == b"after")
