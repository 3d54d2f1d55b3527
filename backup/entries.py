"""What the backup needs to know of the contents of entries."""

from collections.abc import Sequence
from dataclasses import replace

from protocol.commands import CommandKind, decode_batch
from protocol.entries import Entry, EntryKind
from protocol.types import NO_STORE
from raft.configuration import Configuration


def last_write(entries: Sequence[Entry]) -> int:
    """Return the index of the last entry in which a client can have changed something; 0 if there is none."""
    for entry in reversed(entries):
        commands = decode_batch(entry.data).commands if entry.kind == EntryKind.COMMANDS else ()
        if any(kind not in (CommandKind.AS_NODE, CommandKind.COMPACT) for kind, _ in commands):
            return entry.index
    return 0


def without_secrets(entry: Entry) -> Entry:
    """Remove the ids of the members' data directories, with which members show each other that they are ones."""
    if entry.kind != EntryKind.CONFIGURATION:
        return entry
    configuration = Configuration.decode(entry.data)
    members = {member: record._replace(store=NO_STORE) for member, record in configuration.members.items()}
    return entry._replace(data=replace(configuration, members=members, returning={}).encode())
