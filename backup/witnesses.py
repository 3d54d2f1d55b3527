"""The members' hash checks in the log, and what they say about the store that is to be copied."""

from backup.replay import is_of_copy
from protocol.commands import CHECK_COMMANDS, CommandKind, decode_batch
from protocol.entries import INCONSISTENT_STORE, Entry, EntryKind, MemberHash, decode_member_hash
from protocol.types import MemberId


def is_needed(entries: list[Entry]) -> bool:
    """Whether a restore needs some of them. Of the hash checks, it reads only that a store was replaced."""
    return not all(map(is_check, entries)) or any(map(is_of_copy, complete_hashes(entries)))


def complete_hashes(entries: list[Entry]) -> list[MemberHash]:
    batches = [decode_batch(entry.data) for entry in entries if entry.kind == EntryKind.COMMANDS]
    bodies = [body for batch in batches for kind, body in batch.commands if kind == CommandKind.AS_NODE]
    hashes = [decode_member_hash(body[1:]) for body in bodies if body[0] == CommandKind.MEMBER_HASH]
    return [each for each in hashes if each.is_complete]


def _compared(member: MemberId, hashes: list[MemberHash]) -> list[tuple[MemberHash, MemberHash]]:
    """Return each hash of `member` with each one of the same check, itself among them."""
    return [(own, each) for own in hashes if own.member == member for each in hashes if each.number == own.number]


def awaits_hash(member: MemberId, hashes: list[MemberHash], *, needs_witness: bool) -> bool:
    """Whether no check has the hashes of `member` and of another, although that is needed or others have answered."""
    is_compared = any(each.member != member for _, each in _compared(member, hashes))
    return not is_compared and (needs_witness or any(each.member != member for each in hashes))


def is_confirmed(member: MemberId, hashes: list[MemberHash]) -> bool:
    pairs = _compared(member, hashes)
    return any(own.crc == each.crc != INCONSISTENT_STORE and own.origin != each.origin for own, each in pairs)


def is_contradicted(member: MemberId, hashes: list[MemberHash]) -> bool:
    pairs = _compared(member, hashes)
    return any(own.crc == INCONSISTENT_STORE or each.crc not in (own.crc, INCONSISTENT_STORE) for own, each in pairs)


def is_check(entry: Entry) -> bool:
    """Whether an entry only compares the members' stores or clocks, which an idle cluster does too."""
    return entry.kind == EntryKind.COMMANDS and all(
        kind == CommandKind.AS_NODE and body[0] in CHECK_COMMANDS for kind, body in decode_batch(entry.data).commands
    )
