"""Commands of clients and operators: propose, read, lease, expire, transfer, stall, members."""

from scenario_words import batch
from scenario_world import World
from verbs import verb

from protocol.commands import CommandKind, ReadKind
from protocol.errors import ErrorCode
from protocol.messages import gateway_raft, lifecycle, raft_applier
from protocol.types import MemberId, StoreId, Term
from raft import membership
from raft.configuration import MemberRecord


@verb("propose")
def propose(world: World, words: list[str]) -> None:
    """`propose NODE TEXT`: the node's gateway proposes a batch."""
    world.batch_number += 1
    node = world.node(words[0])
    data = batch(node.member, world.batch_number, CommandKind.PUT, words[1])
    node.deliver(gateway_raft.ProposeBatch(batch_number=world.batch_number, data=data), "gateway")


@verb("read")
def read(world: World, words: list[str]) -> None:
    """`read NODE NAME`: the node's gateway requests a linearizable read."""
    world.batch_number += 1
    world.node(words[0]).deliver(
        gateway_raft.RequestReads(batch_number=world.batch_number, data=words[1].encode()), "gateway"
    )


@verb("lease")
def lease(world: World, words: list[str]) -> None:
    """`lease NODE NAME`: the node's gateway sends a lease request to the leader."""
    world.batch_number += 1
    node = world.node(words[0])
    data = batch(node.member, world.batch_number, ReadKind.LEASE_KEEP_ALIVE, words[1])
    node.deliver(gateway_raft.SendLeaseRequests(batch_number=world.batch_number, data=data), "gateway")


@verb("expire")
def expire(world: World, words: list[str]) -> None:
    """`expire NODE TERM TEXT`: the node's applier, as leader of that term, proposes lease upkeep."""
    upkeep = raft_applier.ProposeUpkeep(term=Term(int(words[1])), data=words[2].encode())
    world.node(words[0]).deliver(upkeep, "applier")


@verb("transfer")
def transfer(world: World, words: list[str]) -> None:
    """`transfer NODE TARGET`: an operator transfers leadership."""
    world.batch_number += 1
    target = world.node(words[1]).member
    world.node(words[0]).deliver(
        gateway_raft.TransferLeadership(batch_number=world.batch_number, target=target), "gateway"
    )


@verb("stall")
def stall(world: World, words: list[str]) -> None:
    """`stall NODE ACTOR`: the supervisor reports an actor as stalled."""
    world.node(words[0]).deliver(lifecycle.ActorStalled(actor=words[1], stalled=True), "supervisor")


@verb("members")
def members(world: World, words: list[str]) -> None:
    """`members NODE VOTERS [learners LEARNERS]`: change the members; numbers are separated by commas."""
    node = world.node(words[0])
    voters = tuple(MemberId(int(each)) for each in words[1].split(","))
    learners = tuple(MemberId(int(each)) for each in words[3].split(",")) if len(words) > 3 else ()
    table = {
        member: MemberRecord(f"n{member}", (f"http://n{member}:2380",), (f"http://n{member}:2379",), StoreId(0))
        for member in (*voters, *learners)
    } | {member: record for member, record in node.core.configuration.members.items() if member in (*voters, *learners)}
    code = membership.change_members(node.core, voters, learners, table)
    if code is not ErrorCode.OK:
        world.add_line(f"{node.name} refuses: {code.name}")
    node._end_turn()
