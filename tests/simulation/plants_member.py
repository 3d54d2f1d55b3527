"""Planted bugs of membership changes."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass

import pytest
from plants import planted, with_busy_clients

from actors.gateway.core.calls import Call
from actors.gateway.services.cluster import ClusterService
from protocol.types import Index, MemberId
from raft import leader, membership, quorum
from raft.core import Raft
from raft.membership import MembershipChangeQueue
from raft.read_index import ReadIndexQueue, ReleasedRead
from testing.simulator.cluster.actor_factory import ProductionActorFactory
from testing.simulator.cluster.settings import draw_config
from testing.simulator.runs.membership import run_member_seed
from testing.simulator.runs.options import Options
from testing.simulator.runs.report import Report


@dataclass(frozen=True)
class Members:
    """Whole nodes with an administrator that changes the members."""

    name: str = "nodes with membership changes"
    options: Options | None = None

    def run(self, seed: int, actor_factory: type[ProductionActorFactory] | None) -> Report:
        assert actor_factory is None, "membership runs have their own actor factory"
        return run_member_seed(seed, self.options)


MEMBERS = Members()
UNRELIABLE_MEMBERS = Members(
    "nodes with membership changes and unreliable links", Options(faults=frozenset({"partition", "loss"}))
)
CONFIG = draw_config(0, 1, frozenset())
SERVING_LEARNERS = CONFIG.model_copy(update={"raft": CONFIG.raft.model_copy(update={"learners_serve_clients": True})})
SHORT_OF_QUORUM = {"committed is on a majority", "state machine safety", "leader completeness", "election safety"}


@planted("a membership change answered before it is committed", MEMBERS, "member lists are fresh")
def answers_changes_early(monkeypatch: pytest.MonkeyPatch) -> None:
    """The leader answers when the change is in its own log."""

    def process_waiting_changes(changes: MembershipChangeQueue) -> None:
        while changes.waiting and changes._can_start_change():
            request = changes.waiting.popleft()
            code = membership.refusal(changes._state, request.change)
            code = code or membership.propose_change(changes._state, request.change)
            changes._decide(request, code)

    monkeypatch.setattr(MembershipChangeQueue, "process_waiting_changes", process_waiting_changes)


@planted(
    "a linearizable member list answered from the member's own state", UNRELIABLE_MEMBERS, "member lists are fresh"
)
def lists_members_from_own_state(monkeypatch: pytest.MonkeyPatch) -> None:
    """The member does not ask the leader."""
    original = ClusterService._list

    def list_members(service: ClusterService, call: Call) -> None:
        call.body = b""
        original(service, call)

    monkeypatch.setattr(ClusterService, "_list", list_members)


@planted(
    "linearizable reads at a learner without a read index",
    Members(
        "nodes with learners that serve clients, and lost messages",
        Options(
            config=SERVING_LEARNERS, faults=frozenset({"loss", "bulk_cut"}), ticks=60, on_world=with_busy_clients()
        ),
    ),
    {"linearizable reads are fresh", "linearizable"},
)
def learner_reads_locally(monkeypatch: pytest.MonkeyPatch) -> None:
    """A learner that serves clients answers from what it has applied."""
    original = ReadIndexQueue.read

    def read(reads: ReadIndexQueue, batch_number: int, data: bytes) -> None:
        state = reads._state
        views = state.configuration.views()
        if state.config.learners_serve_clients and any(v.is_learner and v.member == state.member for v in views):
            reads.released.append(ReleasedRead(state.applying, batch_number, data))
        else:
            original(reads, batch_number, data)

    monkeypatch.setattr(ReadIndexQueue, "read", read)


@planted("a learner counted in the majority", UNRELIABLE_MEMBERS, SHORT_OF_QUORUM)
def counts_learners(monkeypatch: pytest.MonkeyPatch) -> None:
    """A learner counts in place of a voter with a shorter log."""

    def committed(
        voters: Collection[MemberId], outgoing: Collection[MemberId], durable: Mapping[MemberId, Index]
    ) -> Index:
        learners = set(durable) - {*voters, *outgoing}
        halves = [half for half in (voters, outgoing) if half]
        ranked = [sorted((durable.get(member, 0) for member in {*half, *learners}), reverse=True) for half in halves]
        return Index(min(each[quorum.majority(len(half)) - 1] for each, half in zip(ranked, halves, strict=True)))

    monkeypatch.setattr(leader, "committed_index", committed)


@planted("a joint configuration left with the old majority alone", UNRELIABLE_MEMBERS, SHORT_OF_QUORUM)
def leaves_joint_with_old_majority(monkeypatch: pytest.MonkeyPatch) -> None:
    """The new majority may lack committed entries."""

    def committed(
        voters: Collection[MemberId], outgoing: Collection[MemberId], durable: Mapping[MemberId, Index]
    ) -> Index:
        return quorum.committed_index(outgoing or voters, (), durable)

    monkeypatch.setattr(leader, "committed_index", committed)


@planted("a learner promoted before it has caught up", MEMBERS, "new voter has caught up")
def promotes_any_learner(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every learner in the configuration is promoted."""

    def caught_up(raft: Raft, learner: MemberId) -> bool:
        return raft.leading is not None and learner in raft.leading.progress

    monkeypatch.setattr(membership, "has_caught_up", caught_up)
