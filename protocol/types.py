"""Types for identifiers, counters and times.

Invariant: a value of one type is never used as another; mypy checks this.
"""

from typing import Annotated, Final, NewType

from pydantic import Field

COUNT_MAX: Final = 2**63 - 1
"""Limit for every count in a message; one more still fits every format."""
Count = Annotated[int, Field(ge=0, le=COUNT_MAX)]
"""A number that only grows, validated in messages from outside."""

ClusterId = NewType("ClusterId", int)
"""64-bit id of a cluster, derived from its member ids as in etcd."""
MemberId = NewType("MemberId", Annotated[int, Field(ge=0, lt=2**64)])
"""64-bit id of a member, derived from its peer URLs and the cluster token as in etcd."""
StoreId = NewType("StoreId", Count)
"""Random 63-bit id of a data directory. A new directory gets a new one."""
Incarnation = NewType("Incarnation", int)
"""Grows with each start of the actor group (raft, wal, applier) or of the gateway; never reused in a data directory."""
Term = NewType("Term", Count)
Index = NewType("Index", Count)
"""Position in the raft log; the first entry has index 1."""
Revision = NewType("Revision", int)
"""MVCC revision. An empty store has revision 1, and the first write makes revision 2."""
LeaseId = NewType("LeaseId", int)
Millis = NewType("Millis", int)
"""Milliseconds on a monotonic clock with an arbitrary origin."""

NO_MEMBER: Final = MemberId(0)
"""No member: no known leader, or no vote."""


NO_STORE: Final = StoreId(0)
"""An unknown data directory."""

KEY_LIMIT_BYTES_MIN: Final = 32 << 10
"""The lowest value of `limits.max_key_bytes`."""
RESPONSE_BYTES_MAX: Final = (1 << 31) - 1
"""The largest message that protobuf and gRPC allow, and so the largest response of etcd."""
