"""A batch that another member forwards is refused by the leader, or every member can apply it."""

import random
from collections.abc import Iterator

import msgpack
import pytest

from actors.raft.peers import CHECKS
from protocol.caller import Identity, TokenAssignment, encode_token_assignment, encode_with_identity
from protocol.commands import COMMAND_FORMAT_VERSION, CommandKind, ReadKind
from protocol.entries import EntryKind, MemberHash, encode_hash_check, encode_member_hash
from protocol.errors import PeerFault
from protocol.messages import peer
from protocol.packer import pack
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import Index, MemberId, Term
from protocol.v2 import V2Action, V2Command, encode_v2_command
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.power_cut_disk import SimDisk
from testing.simulator.storage.store_driver import StoreDriver

SENDER = MemberId(0xB2)
ODD_VALUES = (None, True, -1, 0, 2, (1 << 64) - 1, 1.5, "", "ab", b"", b"ab", [], [1, b""], {"a": 1, "b": 2})
ROOT = Identity("root", 1000)
Command = tuple[int, bytes]


def as_user(kind: int, body: bytes) -> Command:
    return CommandKind.AS_USER, encode_with_identity(ROOT, kind, body)


def as_node(kind: int, body: bytes) -> Command:
    return CommandKind.AS_NODE, bytes((kind,)) + body


PUT = CommandKind.PUT, rpc.PutRequest(key=b"k").SerializeToString()
TOKEN = CommandKind.ASSIGN_TOKEN, encode_token_assignment(TokenAssignment("root", "abc", 4))
CHECK = CommandKind.HASH_CHECK, encode_hash_check(5)
HASH = CommandKind.MEMBER_HASH, encode_member_hash(MemberHash(Index(1), SENDER, 7))
V2 = CommandKind.V2, encode_v2_command(V2Command(V2Action.SET, b"/a"))


def with_odd_fields(data: bytes) -> Iterator[bytes]:
    """Yield the msgpack array `data` with each of its items missing, or replaced by each odd value."""
    fields = msgpack.unpackb(data)
    for at in range(len(fields)):
        for replacement in ([], *([value] for value in ODD_VALUES)):
            yield pack(fields[:at] + replacement + fields[at + 1 :])


def odd_commands() -> Iterator[Command]:
    """Yield commands of every kind with odd bodies, alone and within the kinds that wrap others."""
    commands = [(kind, body) for kind in (0, *CommandKind, 255) for body in (b"", b"\xc1", *map(pack, ODD_VALUES))]
    commands += [
        (kind, odd) for kind, body in (TOKEN, CHECK, HASH, V2, as_user(*PUT)) for odd in (body, *with_odd_fields(body))
    ]
    for command in commands:
        yield from (command, as_user(*command), as_node(*command), as_user(*as_node(*command)))


def batch(command: Command, number: int = 1) -> bytes:
    return pack((COMMAND_FORMAT_VERSION, SENDER, 1, number, command))


def is_accepted(data: bytes, kind: type[peer.ForwardProposal | peer.ForwardLeaseRequests]) -> bool:
    """Return whether the leader accepts the batch. Any error other than `PeerFault` would end its process."""
    try:
        message = kind(term=Term(1), context=1, data=data)
        CHECKS.of(message)(message, SENDER)
    except PeerFault:
        return False
    return True


@pytest.mark.parametrize("command", [PUT, TOKEN, V2, as_user(*PUT), as_user(*V2), as_node(*CHECK), as_node(*HASH)])
def test_command_of_a_gateway_is_accepted(command: Command) -> None:
    """The checks refuse nothing that a correct member sends."""
    assert is_accepted(batch(command), peer.ForwardProposal)


@pytest.mark.slow
@pytest.mark.parametrize("has_auth", [False, True])
def test_accepted_batch_can_be_applied(has_auth: bool) -> None:
    """An entry that cannot be applied would halt every member, also after a restart."""
    disk = SimDisk(random.Random(0))
    driver = StoreDriver(lambda: SimEngine(disk, "store"))
    driver.do(
        rpc.AuthUserAddRequest(name="root", options={"no_password": True}),
        rpc.AuthRoleAddRequest(name="root"),
        rpc.AuthUserGrantRoleRequest(user="root", role="root"),
    )
    batches = [*(batch(each, number) for number, each in enumerate(odd_commands(), 1)), *with_odd_fields(batch(PUT))]
    accepted = [data for data in batches if is_accepted(data, peer.ForwardProposal)]
    assert 0 < len(accepted) < len(batches)
    for data in accepted:
        if has_auth and not driver.store.auth.enabled:
            assert not driver.one(rpc.AuthEnableRequest()).code
        driver.apply(EntryKind.COMMANDS, data)


def test_odd_lease_requests_raise_only_peer_faults() -> None:
    """Compiled code raises `TypeError` for a value of another type than the declared one."""
    body = encode_with_identity(ROOT, ReadKind.LEASE_KEEP_ALIVE, b"")
    valid = batch((ReadKind.AS_USER, body))
    assert is_accepted(valid, peer.ForwardLeaseRequests)
    odd = [*with_odd_fields(valid), *(batch((ReadKind.AS_USER, each)) for each in with_odd_fields(body))]
    assert {is_accepted(data, peer.ForwardLeaseRequests) for data in odd} == {True, False}
