"""Fast protobuf encoding for hot paths: headers, KeyValue records, and the responses to plain puts.

The response to a plain put is only a header, and each put increments the revision by one, so it can be sent at commit,
before the put is applied. `actors.gateway.core.early_replies` says when that is certain.

Invariant: the bytes equal those of the generated protobuf classes, and early responses those of `MvccStore.apply`.
"""

import functools
from collections.abc import Sequence
from typing import Final

from protocol.commands import CommandKind, plain_put
from protocol.errors import ErrorCode
from protocol.types import ClusterId, MemberId, Revision, Term
from protocol.varint import varint

HEADERS_KEPT: Final = 64
"""Size of the cache of headers; all watchers of a revision get the same header."""

_OK: Final = int(ErrorCode.OK)
_PUT: Final = int(CommandKind.PUT)


@functools.lru_cache(maxsize=HEADERS_KEPT)
def header_bytes(cluster: ClusterId, member: MemberId, revision: Revision, term: Term) -> bytes:
    """Return a `ResponseHeader` framed as field 1 of a response."""
    body = header_prefix(cluster, member)
    if revision:
        body += b"\x18" + varint(revision)
    body += term_field(term)
    return b"\x0a" + varint(len(body)) + body


def header_prefix(cluster: ClusterId, member: MemberId) -> bytes:
    """Return the constant part of a process's headers: cluster and member id."""
    prefix = b""
    if cluster:
        prefix += b"\x08" + varint(cluster)
    if member:
        prefix += b"\x10" + varint(member)
    return prefix


def term_field(term: Term) -> bytes:
    """Return the header field that changes only with the term."""
    return b"\x20" + varint(term) if term else b""


def header_frame(prefix: bytes, revision: bytes, term: bytes) -> bytes:
    """Return a `ResponseHeader` framed as field 1, which is the complete response to a plain put.

    Args:
        prefix: from `header_prefix`.
        revision: a varint, not 0.
        term: from `term_field`.
    """
    body = b"%b\x18%b%b" % (prefix, revision, term)
    return b"\x0a%b%b" % (varint(len(body)), body)


def inner_header_bytes(revision: int) -> bytes:
    """Return the header of a response in a txn, which has only a revision, as in etcd."""
    body = b"\x18" + varint(revision)
    return b"\x0a" + varint(len(body)) + body


def key_value_frame(key_field: bytes, create: bytes, mod_field: bytes, version: int, value_field: bytes) -> bytes:
    """Return an `mvccpb.KeyValue` framed as field 2, as in responses to Range, in PutResponse and in Event.

    Args:
        key_field: the key as field 1.
        create: create revision, a varint.
        mod_field: `mod_revision_field` of the mod revision.
        version: at least 1.
        value_field: fields 5 and 6, without those that are empty or zero.
    """
    body = b"".join((key_field, b"\x10", create, mod_field, varint(version), value_field))
    return b"\x12" + varint(len(body)) + body


def mod_revision_field(mod: bytes) -> bytes:
    """Return field 3 for the varint `mod`, and the tag of field 4, which always follows."""
    return b"\x18" + mod + b"\x20"


def value_and_lease_fields(value: bytes, lease: int) -> bytes:
    """Return fields 5 and 6 of a KeyValue."""
    field = b"\x2a" + varint(len(value)) + value if value else b""
    return field + b"\x30" + varint(lease) if lease else field


def tombstone_frame(key: bytes, mod: bytes) -> bytes:
    """Return the framed KeyValue of a deletion: key and mod revision only (etcd-semantics, rule 15)."""
    body = b"\x0a" + varint(len(key)) + key + b"\x18" + mod
    return b"\x12" + varint(len(body)) + body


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
