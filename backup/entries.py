"""Which entries a client has written."""

from collections.abc import Sequence

from protocol.commands import CommandKind, decode_batch
from protocol.entries import Entry, EntryKind


def last_write(entries: Sequence[Entry]) -> int:
    """Return the index of the last entry in which a client can have changed something; 0 if there is none."""
    for entry in reversed(entries):
        commands = decode_batch(entry.data).commands if entry.kind == EntryKind.COMMANDS else ()
        if any(kind not in (CommandKind.AS_NODE, CommandKind.COMPACT) for kind, _ in commands):
            return entry.index
    return 0
