"""Responses to plain puts that are sent at commit, before the puts are applied.

Such a response is only a header, and each put increments the revision by one. `actors.gateway.core.early_replies` says
when that is certain before the puts are applied.
Invariant: the responses equal those of `MvccStore.apply`, byte for byte.
"""

from collections.abc import Sequence
from typing import Final

from protocol.errors import ErrorCode
from protocol.log_entries.command_batch import CommandKind
from protocol.log_entries.plain_put_parser import plain_put
from protocol.types import Revision, Term
from protocol.varint import varint
from storage.mvcc.response_encoding import header_frame, term_field

_OK: Final = int(ErrorCode.OK)
_PUT: Final = int(CommandKind.PUT)


def can_reply_early(kinds_and_bodies: Sequence[int | bytes]) -> bool:
    """Return whether every command of `kind, body, kind, body, ...` is a plain put."""
    for at in range(0, len(kinds_and_bodies), 2):
        body = kinds_and_bodies[at + 1]
        if kinds_and_bodies[at] != _PUT or not isinstance(body, bytes) or plain_put(body) is None:
            return False
    return True


def early_put_results(prefix: bytes, revision: Revision, term: Term, count: int) -> tuple[tuple[int, bytes], ...]:
    """Return the responses to `count` plain puts in one entry of `term`, after which the store is at `revision`.

    `prefix` is the `header_prefix` of the responding member.
    """
    ending = term_field(term)
    return tuple(
        [(_OK, header_frame(prefix, varint(revision - remaining), ending)) for remaining in range(count - 1, -1, -1)]
    )
