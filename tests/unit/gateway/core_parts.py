"""Shared by tests of the gateway's core: a core, messages of other actors, and requests."""

from random import Random
from typing import Any

from actors.gateway.actor import Gateway
from actors.gateway.core.methods import Method
from actors.gateway.services.auth.service import Authenticator
from actors.gateway.services.table import METHODS
from actors.runtime.actor import Source
from actors.runtime.effects import Send
from config.cluster import ClusterConfig, CompactionConfig, LimitsConfig, RaftConfig, StorageConfig, WatchConfig
from config.node import NodeConfig
from protocol.commands import decode_batch
from protocol.message import LocalMessage
from protocol.messages import gateway_applier, gateway_raft, membership, raft_applier
from protocol.messages.gateway_applier import AuthChanged, StoreCompared
from protocol.node import NodeIdentity
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import ClusterId, Incarnation, Index, MemberId, Millis, Revision, StoreId, Term
from testing.simulator.storage.power_cut_disk import SimDisk

ME = MemberId(2)
OTHER = MemberId(7)
INCARNATION = Incarnation(4)
TIMEOUT_MS = 7000
"""etcd's 5 s and two election timeouts of 1 s."""


def make_core(
    *,
    quota_bytes: int = 0,
    auto_disarm_nospace: bool = False,
    compaction: CompactionConfig | None = None,
    watch: WatchConfig | None = None,
    authenticator: Authenticator | None = None,
    caught_up: bool = True,
    unknown_cost_us: float = 1.0,
    **limits: int,
) -> Gateway:
    """Return a gateway without a leader; with `caught_up` it has caught up, and authentication is disabled."""
    node = NodeConfig(name="n", client="127.0.0.1:1", peer="127.0.0.1:2", zmq="127.0.0.1:3")
    config = ClusterConfig(
        nodes=(node,),
        raft=RaftConfig(election_timeout_ms=1000),
        limits=LimitsConfig(**limits),
        storage=StorageConfig(quota_bytes=quota_bytes, auto_disarm_nospace=auto_disarm_nospace),
        watch=watch or WatchConfig(),
        compaction=compaction or CompactionConfig(),
    )
    core = Gateway(
        NodeIdentity(ClusterId(1), ME, "n", StoreId(3), INCARNATION, ()), config, SimDisk(Random(1)), authenticator
    )
    for batcher in (core.writes.batcher, core.reads.linearizable, core.reads.serializable):
        batcher.admission.unknown_cost_us = unknown_cost_us
    if caught_up:
        core.handle(auth_disabled(), Source("applier"), Millis(0))
        mark_caught_up(core)
    return core


def mark_caught_up(core: Gateway) -> None:
    """Skip the read that a gateway makes after its start."""
    core.on_caught_up()


def auth_disabled() -> AuthChanged:
    """Return the applier's report of a store without authentication."""
    return AuthChanged(applied=Index(0), enabled=False, revision=1, root_users=(), token_changes=())


def view(member: MemberId, name: str) -> membership.MemberView:
    urls = (f"http://{name}",)
    return membership.MemberView(member=member, name=name, peer_urls=urls, client_urls=urls, is_learner=False)


MEMBERS = (view(ME, "n"), view(OTHER, "other"))


def tell(gateway: Gateway, source: str, message: LocalMessage, now: int = 0) -> None:
    assert gateway.handle(message, Source(source), Millis(now)) == []


def lead(gateway: Gateway, term: int, leader: int = ME, now: int = 0) -> None:
    message = gateway_raft.LeadershipChanged(term=Term(term), leader=MemberId(leader), members=MEMBERS)
    tell(gateway, "raft", message, now)


def progress(gateway: Gateway, applied: int, logical_bytes: int = 0, **fields: Any) -> None:
    message = gateway_applier.StoreProgressed(
        applied=Index(applied),
        revision=Revision(applied),
        compacted=Revision(0),
        logical_bytes=logical_bytes,
        **fields,
    )
    tell(gateway, "applier", message)


def method(name: str, service: str = "KV") -> Method:
    return METHODS[f"/etcdserverpb.{service}/{name}".encode()]


def ask(gateway: Gateway, call_id: int, name: str, body: bytes, now: int = 0, until: int | None = None) -> None:
    gateway.submit(call_id, method(name), body, Millis(now), None if until is None else Millis(until))


def put(key: bytes = b"k", value: bytes = b"v") -> bytes:
    return rpc.PutRequest(key=key, value=value).SerializeToString()


def get(key: bytes = b"k", *, serializable: bool = False) -> bytes:
    return rpc.RangeRequest(key=key, serializable=serializable).SerializeToString()


def turn(
    gateway: Gateway, now: int = 0
) -> list[gateway_raft.ProposeBatch | gateway_raft.RequestReads | raft_applier.ServeReads]:
    """End a turn as the loop does; return its batches."""
    if gateway.deadline is not None and gateway.deadline <= now:
        gateway.wake(Millis(now))
    found: list[gateway_raft.ProposeBatch | gateway_raft.RequestReads | raft_applier.ServeReads] = []
    for effect in gateway.end_turn(Millis(now)):
        if not isinstance(effect, Send) or isinstance(
            effect.message, gateway_raft.ServingClientsChanged | StoreCompared
        ):
            continue
        assert isinstance(
            effect.message, gateway_raft.ProposeBatch | gateway_raft.RequestReads | raft_applier.ServeReads
        )
        found.append(effect.message)
    gateway.check_invariants()
    return found


def only_turn(
    gateway: Gateway, now: int = 0
) -> gateway_raft.ProposeBatch | gateway_raft.RequestReads | raft_applier.ServeReads:
    """End a turn with one batch; return the batch."""
    (message,) = turn(gateway, now)
    return message


def applied(batch_number: int, *codes: int, index: int = 9) -> gateway_applier.CommandsApplied:
    results = tuple((code, b"" if code else b"response") for code in codes)
    return gateway_applier.CommandsApplied(
        incarnation=INCARNATION,
        batch_number=batch_number,
        results=results,
        applied=Index(index),
        revision=Revision(index),
    )


def served(batch_number: int, *results: tuple[int, bytes], index: int = 9) -> gateway_applier.ReadsServed:
    return gateway_applier.ReadsServed(
        incarnation=INCARNATION,
        batch_number=batch_number,
        results=results,
        applied=Index(index),
        revision=Revision(index),
    )


def commands_of(gateway: Gateway, now: int, code: int = 0, response: bytes = b"") -> list[bytes]:
    """End a turn and answer the node's own commands; return each with its kind as the first byte."""
    bodies: list[bytes] = []
    for batch in turn(gateway, now):
        commands = decode_batch(batch.data).commands
        bodies += [command.body for command in commands]
        answer = applied(batch.batch_number, index=0).model_copy(
            update={"results": ((code, response),) * len(commands)}
        )
        tell(gateway, "applier", answer, now)
    return bodies
