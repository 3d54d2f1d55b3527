"""The txn of each create and update in Kubernetes: "if the key has this mod revision, put it; else get it, or nothing".

It is recognised by its bytes, because parsing and checking it as a general txn takes three times as long as the put.
Invariant: only valid txns in protobuf's usual encoding are recognised. All others take the general way, which gives
the same results.
"""

from typing import Final

from protocol.errors import MalformedMessage
from protocol.varint import read_varint
from storage.mvcc.encoding import inner_header_bytes

GuardedPut = tuple[bytes, bytes, bytes, int, int]
"""The key, the key as field 1, the value with its length, the lease, and the mod revision that the key must have."""

_MOD_REVISION_EQUAL_AND_KEY: Final = b"\x10\x02\x1a"
_VARINT_BYTES_MAX: Final = 9
"""A longer varint is a negative number."""


class _Fields:
    """Reads fields in the expected order. After anything else, `is_valid` is False and the results mean nothing."""

    def __init__(self, body: bytes) -> None:
        self.body = body
        self.at = 0
        self.is_valid = True

    def take(self, tags: bytes) -> None:
        """Skip these bytes."""
        for position in range(len(tags)):
            if self.at >= len(self.body) or self.body[self.at] != tags[position]:
                self.is_valid = False
            self.at += 1

    def number(self, tags: bytes) -> int:
        """Return the number after `tags`; it must be in its shortest encoding."""
        self.take(tags)
        start = self.at
        try:
            value, self.at = read_varint(self.body, start)
        except MalformedMessage:
            self.is_valid = False
            return 0
        self.require(self.at - start == 1 or (self.at - start <= _VARINT_BYTES_MAX and self.body[self.at - 1] != 0))
        return value

    def end_of(self, tags: bytes) -> int:
        """Return the offset after the field with `tags`, and continue at its content."""
        size = self.number(tags)
        if not 0 < size <= len(self.body) - self.at:
            self.is_valid = False
            return self.at
        return self.at + size

    def content(self, tags: bytes) -> bytes:
        """Return the content of the field with `tags`, and continue after it."""
        end = self.end_of(tags)
        start, self.at = self.at, end
        return self.body[start:end]

    def require(self, condition: bool) -> None:
        """Note a condition of the shape."""
        self.is_valid = self.is_valid and condition


def guarded_put(body: bytes) -> GuardedPut | None:
    """Return the parts of a TxnRequest of this shape, or None. Key and value are not empty."""
    fields = _Fields(body)
    end = fields.end_of(b"\x0a")  # compare
    key = fields.content(_MOD_REVISION_EQUAL_AND_KEY)
    mod_revision = fields.number(b"\x30")
    if not fields.is_valid or fields.at != end:
        return None

    end = fields.end_of(b"\x12")  # success
    fields.require(fields.end_of(b"\x12") == end)  # request_put
    key_start = fields.at
    fields.require(fields.content(b"\x0a") == key)
    key_end = fields.at
    value_end = fields.at = fields.end_of(b"\x12")
    lease = fields.number(b"\x18") if value_end < end else 0
    fields.require(fields.at == end)

    if end < len(body):
        fields.require(fields.end_of(b"\x1a") == len(body))  # failure
        fields.require(fields.end_of(b"\x0a") == len(body))  # request_range
        fields.require(fields.content(b"\x0a") == key and fields.at == len(body))
    if not fields.is_valid:
        return None
    return key, body[key_start:key_end], body[key_end + 1 : value_end], lease, mod_revision


def guarded_put_response(revision: int) -> bytes:
    """Return the TxnResponse without its header, after the put has made `revision`."""
    put = inner_header_bytes(revision)
    return b"\x10\x01\x1a%c\x12%c%b" % (len(put) + 2, len(put), put)
