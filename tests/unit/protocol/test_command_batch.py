"""The format of a COMMANDS entry: it is on disk, so it must not change, and damage must be detected."""

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from protocol.commands import (
    COMMAND_FORMAT_VERSION,
    Command,
    CommandKind,
    Origin,
    ReadKind,
    decode_batch,
    decode_kinds_and_bodies,
    encode_batch,
)
from protocol.errors import Corruption
from protocol.types import Incarnation, MemberId

NUMBERS = st.integers(0, 2**64 - 1)
ORIGINS = st.builds(Origin, NUMBERS.map(MemberId), NUMBERS.map(Incarnation), NUMBERS)
COMMANDS = st.lists(st.tuples(st.integers(1, 200), st.binary(max_size=40)), max_size=20)


@given(ORIGINS, COMMANDS)
def test_decoded_batch_equals_encoded_batch(origin: Origin, commands: list[tuple[int, bytes]]) -> None:
    kinds_and_bodies = [part for command in commands for part in command]
    data = encode_batch(origin, kinds_and_bodies)
    assert decode_kinds_and_bodies(data) == (origin, kinds_and_bodies)
    batch = decode_batch(data)
    assert batch.origin == origin
    assert batch.commands == [Command(kind, body) for kind, body in commands]


def test_format_and_numbers_of_kinds_are_unchanged() -> None:
    """Logs of earlier versions must remain readable."""
    data = encode_batch(Origin(MemberId(3), Incarnation(4), 5), [CommandKind.PUT, b"k", CommandKind.TXN, b""])
    assert data == bytes.fromhex("95 01 03 04 05 94 01 c4 01 6b 03 c4 00")
    numbers = {"PUT": 1, "DELETE_RANGE": 2, "TXN": 3, "COMPACT": 4, "LEASE_GRANT": 5, "LEASE_REVOKE": 6}
    numbers |= {"AS_USER": 20, "AUTH_ENABLE": 21, "AUTH_DISABLE": 22, "ASSIGN_TOKEN": 23, "USER_ADD": 24}
    numbers |= {"USER_DELETE": 25, "USER_CHANGE_PASSWORD": 26, "USER_GRANT_ROLE": 27, "USER_REVOKE_ROLE": 28}
    numbers |= {"ROLE_ADD": 29, "ROLE_DELETE": 30, "ROLE_GRANT_PERMISSION": 31, "ROLE_REVOKE_PERMISSION": 32}
    numbers |= {"ASSIGN_HASHED_TOKEN": 33}
    numbers |= {
        "ALARM": 40,
        "AS_NODE": 41,
        "HASH_CHECK": 42,
        "MEMBER_HASH": 43,
        "DOWNGRADE": 44,
        "FEED": 45,
        "CLOCK_CHECK": 46,
        "V2": 50,
    }
    assert {kind.name: int(kind) for kind in CommandKind} == numbers


def test_read_kinds_and_command_kinds_differ() -> None:
    assert not {int(kind) for kind in CommandKind} & {int(kind) for kind in ReadKind}


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\xc1",
        msgpack.packb(7),
        msgpack.packb((COMMAND_FORMAT_VERSION, 1, 2, 3)),
        msgpack.packb((COMMAND_FORMAT_VERSION + 1, 1, 2, 3, [])),
        msgpack.packb((COMMAND_FORMAT_VERSION, 1, 2, 3, [1, b"k", 2])),
    ],
    ids=["empty", "not msgpack", "not a batch", "missing part", "another version", "kind without body"],
)
def test_invalid_batch_raises_corruption(data: bytes) -> None:
    """The node must halt, because a member that skips the entry would differ from the others."""
    with pytest.raises(Corruption, match="command batch"):
        decode_batch(data)


def test_truncated_batch_raises_corruption() -> None:
    data = encode_batch(Origin(MemberId(1), Incarnation(2), 3), [CommandKind.PUT, b"key and value"])
    for end in range(len(data)):
        with pytest.raises(Corruption):
            decode_kinds_and_bodies(data[:end])
