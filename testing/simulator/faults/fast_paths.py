"""The fault `skipped_fast_paths`: an actor gets a message that means the same, but for which it has no fast path.

Each actor draws for itself, so one member applies a put by its fast path while another applies it by the general one.
The usual rules then require equal stores, and the model's responses. Messages are changed instead of functions, because
compiled modules cannot be patched, and a seed must give the same run with them.
"""

import random
from typing import Final

from protocol.commands import CommandKind, ReadKind, decode_batch, encode_batch
from protocol.entries import EntryKind, with_time_of
from protocol.message import Message
from protocol.messages.gateway_applier import CommandsApplied
from protocol.messages.gateway_raft import ProposeBatch
from protocol.messages.peer import HeartbeatReply
from protocol.messages.raft_applier import ApplyEntries, ServeReads

_UNKNOWN_FIELD: Final = b"\xc8\x3e\x01"
"""Field 1001. protobuf skips it, but `plain_put`, `guarded_put` and `plain_key` do not recognise a request with it."""
_RECOGNISED_BY_BYTES: Final = (CommandKind.PUT, CommandKind.TXN, ReadKind.RANGE)


def skip_fast_paths(message: Message, rng: random.Random, chance: float) -> Message:
    """Return `message`, changed so that each fast path which it could take is skipped with `chance`."""
    if isinstance(message, ProposeBatch) and rng.random() < chance:  # no early reply
        return ProposeBatch(batch_number=message.batch_number, data=message.data, wait_ms=message.wait_ms)
    if isinstance(message, HeartbeatReply) and rng.random() < chance:  # the leader delays nothing for a lazy follower
        return message.model_copy(update={"serving_clients": True})
    if isinstance(message, CommandsApplied):  # the applier can have got other bytes than the gateway has sent
        return message.model_copy(update={"crc": None})
    if isinstance(message, ServeReads):
        return message.model_copy(update={"data": _with_unknown_fields(message.data, rng, chance)})
    if isinstance(message, ApplyEntries):
        entries = tuple(
            entry._replace(data=_with_unknown_fields(entry.data, rng, chance))
            if entry.kind == EntryKind.COMMANDS
            else entry
            for entry in message.entries
        )
        return message.model_copy(update={"entries": entries})
    return message


def _with_unknown_fields(batch: bytes, rng: random.Random, chance: float) -> bytes:
    origin, commands = decode_batch(batch)
    kinds_and_bodies: list[int | bytes] = []
    for kind, body in commands:
        is_skipped = kind in _RECOGNISED_BY_BYTES and rng.random() < chance
        kinds_and_bodies += kind, body + _UNKNOWN_FIELD if is_skipped else body
    return with_time_of(batch, encode_batch(origin, kinds_and_bodies))
