"""Write messages and effects as short lines of a transcript."""

from actors.runtime.effects import Effect, Halt, Log, Send, SendPeer, SpawnHelper
from protocol import codec
from protocol.commands import Origin, decode_batch, encode_batch
from protocol.entries import Entry, EntryKind, LogPosition
from protocol.errors import ErrorCode
from protocol.message import Message
from protocol.messages import gateway_raft, peer, raft_applier, raft_wal
from protocol.types import NO_MEMBER, Incarnation, MemberId
from raft.configuration import Configuration

OMITTED = {
    "TimelineChanged",
    "RecoverLog",
    "OpenStore",
    "DropSnapshot",
    "FlushStore",
    "ClusterDescription",
}
"""Messages that are not shown, because they do not concern consensus."""


def batch(member: MemberId, batch_number: int, kind: int, text: str) -> bytes:
    """Return a batch with one command; transcripts show it as `text`."""
    return encode_batch(Origin(member, Incarnation(1), batch_number), [int(kind), text.encode()])


def text_of(data: bytes) -> str:
    return decode_batch(data).commands[0].body.decode()


def member_word(member: MemberId) -> str:
    return f"n{member}" if member != NO_MEMBER else "none"


def position_word(position: LogPosition) -> str:
    """Return a log position as term/index."""
    return f"{position.term}/{position.index}"


def entry_word(entry: Entry) -> str:
    if entry.kind == EntryKind.NOOP:
        return f"{position_word(entry.position)} no-op"
    if entry.kind == EntryKind.CONFIGURATION:
        return f"{position_word(entry.position)} {configuration_word(Configuration.decode(entry.data))}"
    text = text_of(entry.data) if entry.kind == EntryKind.COMMANDS else entry.data.decode()
    return f"{position_word(entry.position)} {text}"


def configuration_word(configuration: Configuration) -> str:
    """Return the voters, the outgoing voters of a joint configuration, and the learners."""
    words = ["voters", *(str(member) for member in configuration.voters)]
    if configuration.joint:
        words += ["outgoing", *(str(member) for member in configuration.outgoing)]
    if configuration.learners or configuration.learners_next:
        words += ["learners", *(str(member) for member in (*configuration.learners, *configuration.learners_next))]
    return "(" + " ".join(words) + ")"


def message_word(message: Message) -> str:
    kind = message.kind
    if isinstance(message, peer.RequestVote):
        name = "RequestPreVote" if message.pre_vote else "RequestVote"
        return f"{name} t{message.term} last {position_word(message.last)}" + (" transfer" * message.transfer)
    if isinstance(message, peer.RequestVoteReply):
        name = "PreVote" if message.pre_vote else "Vote"
        return (
            f"{name} {'granted' if message.granted else 'refused'} for t{message.requested_term}, own t{message.term}"
        )
    if isinstance(message, peer.AppendEntries):
        entries = ", ".join(entry_word(entry) for entry in message.entries) or "nothing"
        commit = f"commit {message.commit}" + (" commit-only" * message.commit_only)
        return f"AppendEntries t{message.term} after {position_word(message.previous)}: {entries}; {commit}"
    if isinstance(message, peer.AppendEntriesReply):
        if message.rejected:
            conflict = position_word(message.conflict)
            return f"{kind} t{message.term} rejected at {message.matched}, conflict {conflict}"
        return f"{kind} t{message.term} matched {message.matched}"
    if isinstance(message, peer.Heartbeat):
        return f"{kind} t{message.term} commit {message.commit} round {message.round}"
    if isinstance(message, peer.HeartbeatReply):
        return f"{kind} t{message.term} round {message.round}"
    return _other_word(message)


def _other_word(message: Message) -> str:
    kind = message.kind
    if isinstance(message, peer.ForwardProposal):
        return f"{kind} t{message.term} {text_of(message.data)}"
    if isinstance(message, peer.ReadIndexReply | peer.ForwardProposalReply):
        index = f" index {message.index}" if isinstance(message, peer.ReadIndexReply) and not message.code else ""
        return f"{kind} t{message.term}{index}{code_word(message.code)}"
    if isinstance(message, peer.OfferSnapshot):
        return f"{kind} at {message.term}/{message.index}"
    if isinstance(
        message,
        gateway_raft.ProposalRefused
        | gateway_raft.ReadsRefused
        | gateway_raft.LeaseRequestsRefused
        | gateway_raft.LeadershipTransferEnded,
    ):
        return f"{kind} #{message.batch_number}{code_word(message.code)}"
    if isinstance(message, gateway_raft.LeadershipChanged):
        return f"{kind} t{message.term} leader {member_word(message.leader)}"
    if isinstance(message, raft_wal.PersistEntries):
        return _persist_word(message)
    if isinstance(message, raft_wal.CutLog):
        stage = " for a staged snapshot" if message.mark.stage else ""
        return f"{kind} at {message.mark.term}/{message.mark.index}{stage}"
    if isinstance(message, raft_applier.ApplyEntries):
        return f"{kind} " + ", ".join(entry_word(entry) for entry in message.entries)
    if isinstance(message, raft_applier.OwnLeadershipChanged):
        return f"{kind} t{message.term} {'leads' if message.leads else 'does not lead'}"
    if isinstance(message, raft_applier.ServeLeaseRequests):
        requester = "own gateway" if message.requester is None else member_word(message.requester)
        return f"{kind} {text_of(message.data)} of {requester}"
    if isinstance(message, gateway_raft.LeaseRequestsAnswered):
        return f"{kind} #{message.batch_number}"
    if isinstance(message, peer.ForwardLeaseRequests):
        return f"{kind} t{message.term} {text_of(message.data)}"
    if isinstance(message, peer.ForwardLeaseRequestsReply):
        return f"{kind} t{message.term}{code_word(message.code)}"
    if isinstance(message, raft_applier.ServeReads):
        return f"{kind} {message.data.decode()}"
    if isinstance(message, raft_applier.InstallSnapshot):
        return f"{kind} at {message.term}/{message.index}"
    if isinstance(message, peer.PeerMessage):
        return f"{kind} t{message.term}"
    return kind


def code_word(code: int) -> str:
    return f" {ErrorCode(code).name}" if code else " OK"


def _persist_word(message: raft_wal.PersistEntries) -> str:
    words = [f"PersistEntries #{message.ticket}"]
    if message.hard_state is not None:
        term, vote, commit = message.hard_state
        words.append(f"(t{term} vote {member_word(vote)} commit {commit})")
    if message.entries:
        words.append(", ".join(entry_word(entry) for entry in message.entries))
    words += [
        f"+ after sync to {member_word(held.to)}: {message_word(codec.decode(held.body))}" for held in message.outbound
    ]
    return " ".join(words)


def effect_line(effect: Effect) -> str:
    """Return the line for an effect; an empty string if it is not shown."""
    if isinstance(effect, Send):
        return "" if effect.message.kind in OMITTED else f"-> {effect.to}: {message_word(effect.message)}"
    if isinstance(effect, SendPeer):
        message = codec.decode(effect.body)
        return "" if message.kind in OMITTED else f"-> {member_word(effect.to)}: {message_word(message)}"
    if isinstance(effect, SpawnHelper):
        return f"-> supervisor: start {effect.helper}"
    if isinstance(effect, Log):
        fields = " ".join(f"{key}={value}" for key, value in effect.fields.items() if key != "name")
        return f"** {effect.event} {fields}".rstrip()
    if isinstance(effect, Halt):
        return f"** halt: {effect.reason}"
    return ""
