"""Answer a gateway in place of raft and applier, from one store without a log.

Used by tests and fuzzers that run a gateway without a cluster. The store belongs to the caller.
"""

from actors.gateway.actor import Gateway
from actors.runtime.actor import Source
from protocol.commands import decode_batch
from protocol.entries import Entry, EntryKind
from protocol.messages import gateway_applier, gateway_raft, membership, raft_applier
from protocol.messages.gateway_applier import AuthChanged
from protocol.node import NodeIdentity
from protocol.types import Index, Millis, Revision, Term
from storage.mvcc.reads import ReadJob, begin_read
from storage.mvcc.status import StatusFields
from storage.mvcc.store import MvccStore
from testing.simulator.storage.store_driver import finish_read, finish_results

COMPACTION_STEP_ROWS = 100


def elect_own_node(core: Gateway, identity: NodeIdentity) -> membership.MemberView:
    """Tell a gateway that its node is the leader and that authentication is off; return the node's member view."""
    view = membership.MemberView(
        member=identity.member, name=identity.name, peer_urls=(), client_urls=(), is_learner=False
    )
    led = gateway_raft.LeadershipChanged(term=Term(1), leader=identity.member, members=(view,))
    core.handle(led, Source("raft"), Millis(0))
    rights = AuthChanged(applied=Index(0), enabled=False, revision=1, root_users=(), token_changes=())
    core.handle(rights, Source("applier"), Millis(0))
    return view


def apply_batch(store: MvccStore, message: gateway_raft.ProposeBatch) -> gateway_applier.CommandsApplied:
    """Apply a batch as the next entry; return the applier's response."""
    applied = store.apply(Entry(Term(1), Index(store.applied + 1), EntryKind.COMMANDS, message.data))
    assert applied is not None, "an entry of commands has an answer"
    answer = gateway_applier.CommandsApplied(
        incarnation=applied.origin.incarnation,
        batch_number=applied.origin.batch_number,
        results=finish_results(applied),
        applied=store.applied,
        revision=Revision(store.revision),
    )
    while store.compacting:
        store.compact_step(COMPACTION_STEP_ROWS)
    return answer


def serve_reads(
    store: MvccStore, message: gateway_raft.RequestReads | raft_applier.ServeReads
) -> gateway_applier.ReadsServed:
    origin, commands = decode_batch(message.data)
    results = []
    for kind, body in commands:
        result = begin_read(store, kind, body, store.header(store.revision), StatusFields(store.applied, 0))
        results.append(finish_read(result) if isinstance(result, ReadJob) else result)
    return gateway_applier.ReadsServed(
        incarnation=origin.incarnation,
        batch_number=message.batch_number,
        results=tuple(results),
        applied=store.applied,
        revision=Revision(store.revision),
    )
