"""One node of a transcript: the production raft actor with a simple disk and applier.

Writes and applier jobs wait until a command runs them.
"""

import random
from collections import deque
from typing import TYPE_CHECKING

from scenario_words import effect_line, position_word, text_of

from actors.raft.actor import RaftActor
from actors.runtime.actor import Source
from actors.runtime.effects import Answer, Effect, Halt, Log, Send, SendOperator, SendPeer, SendToUrl, SpawnHelper
from protocol import codec
from protocol.entries import Entry, HardState, LogMark
from protocol.message import Message
from protocol.messages import lifecycle, peer, raft_applier, raft_wal
from protocol.node import Memory, NodeIdentity
from protocol.types import NO_MEMBER, ClusterId, Incarnation, Index, MemberId, Revision, Term
from protocol.urls import parse_url
from raft.core import Raft

if TYPE_CHECKING:
    from scenario_world import World


class Node:
    """A member: its raft actor, disk and applier."""

    def __init__(self, world: World, member: MemberId) -> None:
        self.world = world
        self.member = member
        self.incarnation = 0
        self.up = False
        self.hard_state = HardState(Term(0), NO_MEMBER, Index(0))
        self.entries: list[Entry] = []
        self.mark = LogMark(Index(0), Term(0), b"", "")
        self.applied: list[Entry] = []
        self.applied_index = Index(0)
        self.writes: deque[raft_wal.PersistEntries | raft_wal.CutLog] = deque()
        self.jobs: deque[Message] = deque()
        self.memory = Memory()
        self.halt: Halt | None = None
        self.to_operator: list[Message] = []
        self.actor: RaftActor = None  # type: ignore[assignment]  # set by `start`

    @property
    def name(self) -> str:
        return f"n{self.member}"

    @property
    def core(self) -> Raft:
        assert self.actor.core is not None, f"{self.name} has not opened its store"
        return self.actor.core

    def start(self) -> None:
        """Start the raft actor, and give it the log and the applied index."""
        self.incarnation += 1
        self.up = True
        identity = NodeIdentity(
            ClusterId(1),
            self.member,
            self.name,
            self.world.data_directory_of(self.member),
            Incarnation(self.incarnation),
            self.world.initial_members,
            memory=self.memory,
        )
        rng = random.Random(f"{self.member}/{self.incarnation}")
        self.actor = RaftActor(identity, self.world.config, rng)
        self._take(self.actor.start(self.world.now))
        recovered = raft_wal.LogRecovered(
            mark=self.mark, hard_state=self.hard_state, entries=tuple(self.entries), final=True
        )
        self.deliver(recovered, "wal")
        self.deliver(raft_applier.StoreOpened(applied=self.applied_index, revision=Revision(1)), "applier")

    def crash(self) -> None:
        """Lose everything except synced writes and applied entries."""
        self.up = False
        self.writes.clear()
        self.jobs.clear()

    # --- turns -----------------------------------------------------------------------------------

    def deliver(self, message: Message, actor: str, sender: MemberId = NO_MEMBER, timeline: int = 0) -> None:
        decoded = codec.decode(codec.encode(message))
        self._take(
            self.actor.handle(
                decoded, Source(actor, sender, self.world.data_directory_of(sender), timeline), self.world.now
            )
        )
        self._end_turn()

    def wake(self) -> bool:
        """Wake the actor if its deadline has passed; return whether it has."""
        deadline = self.actor.deadline
        if deadline is None or deadline > self.world.now:
            return False
        self._take(self.actor.wake(self.world.now))
        self._end_turn()
        return True

    def _end_turn(self) -> None:
        self._take(self.actor.end_turn(self.world.now))
        self.actor.check_invariants()

    def _take(self, effects: list[Effect]) -> None:
        for effect in effects:
            line = effect_line(effect)
            if line:
                self.world.add_line(f"{self.name} {line}")
            if isinstance(effect, SendPeer):
                self.world.send(self.member, effect.to, codec.decode(effect.body), effect.actor)
            elif isinstance(effect, SpawnHelper):
                self._spawn(effect)
            elif isinstance(effect, Answer):
                self.world.send(self.member, self.world.caller, codec.decode(effect.body), "raft")
            elif isinstance(effect, SendToUrl):
                for node in self.world.nodes.values():
                    if node.name == parse_url(effect.url).host:
                        self.world.send(self.member, node.member, codec.decode(effect.body), "raft")
            elif isinstance(effect, SendOperator) and isinstance(effect.message, lifecycle.Remember):
                self.memory = effect.message.memory
            elif isinstance(effect, SendOperator):
                self.to_operator.append(effect.message)
            elif isinstance(effect, Halt):
                self.up, self.halt = False, effect
            elif isinstance(effect, Send) and not isinstance(effect, Log):
                self._local(effect.to, effect.message)

    def _local(self, to: str, message: Message) -> None:
        if isinstance(message, raft_wal.PersistEntries | raft_wal.CutLog):
            self.writes.append(message)
        elif to == "applier" and not isinstance(message, raft_applier.OpenStore | raft_applier.DropSnapshot):
            self.jobs.append(message)

    # --- disk ------------------------------------------------------------------------------------

    def sync(self) -> bool:
        """Finish the oldest write and send the messages that wait for it; return False if there is none."""
        if not self.writes:
            return False
        message = self.writes.popleft()
        if isinstance(message, raft_wal.CutLog):
            self.mark = message.mark
            kept = [] if message.mark.stage else [entry for entry in self.entries if entry.index > message.mark.index]
            self.entries = kept
            self.deliver(raft_wal.LogCut(ticket=message.ticket), "wal")
            return True
        if message.hard_state is not None:
            self.hard_state = message.hard_state
        if message.entries:
            first = message.entries[0].index
            self.entries = [entry for entry in self.entries if entry.index < first] + list(message.entries)
        self.world.add_line(f"{self.name} wal: synced #{message.ticket}, log ends at {position_word(message.last)}")
        for held in message.outbound:
            self.world.send(self.member, held.to, codec.decode(held.body), "raft")
        self.deliver(raft_wal.EntriesPersisted(ticket=message.ticket, last=message.last), "wal")
        return True

    # --- applier and helpers -----------------------------------------------------------------------

    def run_applier_job(self) -> bool:
        """Run the oldest job of the applier; return False if there is none."""
        if not self.jobs:
            return False
        job = self.jobs.popleft()
        if isinstance(job, raft_applier.ApplyEntries):
            self.applied.extend(job.entries)
            self.applied_index = job.entries[-1].index
            self.deliver(raft_applier.EntriesApplied(applied=self.applied_index), "applier")
        elif isinstance(job, raft_applier.ServeReads):
            text = job.data.decode()
            self.world.add_line(f"{self.name} applier: read {text} served at index {self.applied_index}")
        elif isinstance(job, raft_applier.ServeLeaseRequests):
            text = text_of(job.data)
            self.world.add_line(f"{self.name} lessor: {text} answered at index {self.applied_index}")
            if job.requester is not None:
                served = raft_applier.LeaseRequestsServed(
                    requester=job.requester, context=job.context, results=((0, job.data),)
                )
                self.deliver(served, "applier")
        elif isinstance(job, raft_applier.ScrubStore):
            self.deliver(raft_applier.StoreScrubbed(has_failed=False), "applier")
        elif isinstance(job, raft_applier.FlushStore):
            self.deliver(raft_applier.StoreFlushed(durable=self.applied_index), "applier")
        elif isinstance(job, raft_applier.BuildSnapshot):
            self.deliver(
                raft_applier.SnapshotBuilt(name=job.name, index=self.applied_index, term=self._applied_term()),
                "applier",
            )
        elif isinstance(job, raft_applier.InstallSnapshot):
            self._install(job)
        return True

    def _applied_term(self) -> Term:
        term = self.core.log.term_at(self.applied_index)
        return Term(0) if term is None else term

    def _install(self, job: raft_applier.InstallSnapshot) -> None:
        donor = self.world.stages[job.stage]
        self.applied = list(donor)
        self.applied_index = job.index
        self.world.add_line(f"{self.name} applier: store is now the snapshot at {job.index}")
        self.deliver(raft_applier.SnapshotInstalled(index=job.index, revision=Revision(1)), "applier")

    def _spawn(self, effect: SpawnHelper) -> None:
        arguments = effect.arguments
        if effect.helper == "snapshot_sender":
            name = str(arguments["name"])
            self.world.stages[name] = list(self.applied)
            offer = peer.OfferSnapshot(
                transfer=self.incarnation, name=name, index=arguments["index"], term=arguments["term"],
                configuration=arguments["configuration"], files=(),
            )  # fmt: skip
            self.world.send(self.member, MemberId(int(str(arguments["to"]))), offer, "raft")
            return
        sender = self.world.nodes[MemberId(int(str(arguments["sender"])))]
        staged = raft_applier.SnapshotStaged(
            stage=str(arguments["name"]), index=arguments["index"], term=arguments["term"],
            configuration=arguments["configuration"], sender=sender.member,
        )  # fmt: skip
        self.world.later.append((self, staged))
        self.world.later.append((self, lifecycle.HelperEnded(helper="snapshot_receiver", failure="")))
        ended = raft_applier.SnapshotSendEnded(to=self.member, name=str(arguments["name"]), delivered=True)
        self.world.later.append((sender, ended))
        self.world.later.append((sender, lifecycle.HelperEnded(helper="snapshot_sender", failure="")))
