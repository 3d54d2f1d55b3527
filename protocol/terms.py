"""The entries with which the last terms of a history have begun. They tell its entries after the log is cut.

A store keeps them, as Kafka keeps its leader epochs (KIP-101). Members that were rolled back fill the same indexes
again, but in other terms, because the first election after a start skips some at random.
"""

import struct
from collections.abc import Iterable
from typing import Final, NamedTuple

from protocol.entries import LOG_START, Entry, LogPosition

TERMS_MAX: Final = 256
_START: Final = struct.Struct(">QQ")
"""The term and the index of its first entry."""


def ends_with(terms: bytes, term: int) -> bool:
    """Return whether `terms` are complete up to an entry of `term`. A restore changes that without an entry."""
    return len(terms) >= _START.size and _START.unpack(terms[-_START.size :])[0] == term


def with_term(terms: bytes, first: LogPosition) -> bytes:
    """Return `terms` and one that begins with the entry `first`."""
    return (terms + _START.pack(*first))[-TERMS_MAX * _START.size :]


def contradict(terms: bytes, entry: LogPosition) -> bool:
    """Return whether a history that reaches the index of `entry` is known to have another term there.

    Before the first of `terms`, only a higher term shows that, because the terms of a log never fall.
    """
    starts = list(_START.iter_unpack(terms[: len(terms) // _START.size * _START.size]))
    begun = [term for term, index in starts if index <= entry.index]
    return bool(begun[-1] != entry.term if begun else starts and starts[0][0] < entry.term)


class Past(NamedTuple):
    """What is known of the committed entries of a store or a log."""

    last: LogPosition = LOG_START
    terms: bytes = b""

    @classmethod
    def of(cls, entries: Iterable[Entry]) -> "Past":
        """`entries` have no gap. The first one counts as the beginning of its term."""
        last, terms = cls()
        for entry in entries:
            last = LogPosition(entry.term, entry.index)
            terms = terms if ends_with(terms, entry.term) else with_term(terms, last)
        return cls(last, terms)

    def contradicts(self, other: "Past") -> bool:
        """Return whether the one that is further shows the last entry of the other one as not of its history."""
        behind, ahead = sorted((self, other), key=lambda each: each.last.index)
        return behind.last.term > ahead.last.term or contradict(ahead.terms, behind.last)


def pack_pasts(pasts: Iterable[Past]) -> bytes:
    return b"\n".join((_START.pack(*each.last) + each.terms).hex().encode() for each in pasts)


def unpack_pasts(data: bytes) -> list[Past]:
    """Return none for bytes that are damaged."""
    try:
        rows = [bytes.fromhex(line.decode()) for line in data.split()]
        return [Past(LogPosition(*_START.unpack_from(row)), row[_START.size :]) for row in rows]
    except (ValueError, struct.error):
        return []
