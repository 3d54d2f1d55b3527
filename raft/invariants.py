"""The invariants between the parts of `Raft` after every turn. Changes nothing."""

from protocol.types import NO_MEMBER
from raft.core import Raft
from raft.roles import Role


def check(raft: Raft) -> None:
    raft.log.check()
    _check_cursors(raft)
    _check_role(raft)
    _check_configurations(raft)
    if raft.leading is not None:
        for progress in raft.leading.progress.values():
            progress.check()
            assert progress.matched <= raft.log.last.index, f"the log of {progress.member:x} exceeds its leader's"


def _check_cursors(raft: Raft) -> None:
    assert raft.log.start.index <= raft.applied, f"log cut at {raft.log.start.index}, applied only {raft.applied}"
    assert raft.log.mark.index <= raft.commit, "only committed entries are spilled"
    assert raft.applied <= raft.applying, f"applied {raft.applied}, but the applier received only {raft.applying}"
    assert raft.applying <= raft.commit, f"applying {raft.applying}, committed only {raft.commit}"
    assert raft.commit <= raft.log.last.index, f"commit {raft.commit} exceeds the last index {raft.log.last.index}"
    assert raft.applying <= raft.log.durable, f"applying {raft.applying}, durable here only {raft.log.durable}"
    assert raft.pending_writes.written_to <= raft.log.last.index, "written entries are in the log"
    assert raft.log.durable <= raft.pending_writes.written_to, "durable entries were written"
    assert raft.term >= raft.log.last.term, f"term {raft.term} is below the last term of the log, {raft.log.last.term}"
    assert raft.pending_writes.saved.term <= raft.term, "the saved term is not ahead"


def _check_role(raft: Raft) -> None:
    assert (raft.leading is not None) == (raft.role is Role.LEADER), "only a leader has leader state"
    assert (raft.leader == raft.member) == (raft.role is Role.LEADER), "only a leader follows itself"
    if raft.role is Role.LEADER:
        assert raft.voted_for == raft.member, "a leader has voted for itself"
        assert raft.leading is not None, "a leader has leader state"
        expected = [member for member in raft.configuration.all_members() if member != raft.member]
        assert list(raft.leading.progress) == expected, "a leader has a `Progress` for every other member"
    if raft.role in (Role.PRE_CANDIDATE, Role.CANDIDATE):
        assert raft.leader == NO_MEMBER, "a candidate has no leader"
    if raft.role is not Role.CANDIDATE:
        assert raft.elections.own_vote_ticket is None, "only a candidate waits for its own vote"


def _check_configurations(raft: Raft) -> None:
    indexes = [index for index, _ in raft.configurations.entries]
    assert indexes == sorted(set(indexes)), f"configurations are not sorted by index: {indexes}"
    assert indexes[0] == raft.log.start.index, "the first configuration is the one at the mark"
    assert indexes[-1] <= raft.log.last.index, "the last configuration is in the log"
    raft.configuration.check()
