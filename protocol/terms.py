"""The entries with which the last terms of a history have begun. They tell its entries after the log is cut.

A store keeps them, as Kafka keeps its leader epochs (KIP-101). Members that were rolled back fill the same indexes
again, but in other terms, because the first election after a start skips some at random.
"""

from struct import Struct
from typing import Final

from protocol.entries import LogPosition

TERMS_MAX: Final = 256
_START: Final = Struct(">QQ")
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
