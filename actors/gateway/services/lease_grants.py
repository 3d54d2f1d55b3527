"""Completes LeaseGrant requests: the id of a new lease, and its minimum TTL.

Both are set before the proposal, because applying an entry must be deterministic and independent of each node's
configuration. Invariant: a data directory never generates the same lease id twice, also after restarts.
"""

from hashlib import blake2b
from typing import Final

from config.cluster_settings import RaftConfig
from protocol.node_identity import NodeIdentity
from protocol.protobuf import rpc_pb2 as rpc

_ID_MASK: Final = (1 << 63) - 1


def lease_ttl_s_min(config: RaftConfig) -> int:
    """Return etcd's minimum: one and a half election timeouts, rounded up to whole seconds."""
    return -(-3 * config.election_timeout_ms // 2000)


class LeaseGrants:
    """Adds an id to grants without one, and raises a TTL that is too short (etcd-semantics, rule 45)."""

    def __init__(self, identity: NodeIdentity, config: RaftConfig) -> None:
        self.ttl_s_min: Final = lease_ttl_s_min(config)
        self._id_seed = f"{identity.cluster:x}/{identity.member:x}/{identity.store:x}/{identity.incarnation:x}"
        self._count = 0

    def complete(self, body: bytes) -> bytes:
        """Return the grant to propose; it is `body` itself if that is complete."""
        request = rpc.LeaseGrantRequest.FromString(body)
        if request.ID and self.ttl_s_min <= request.TTL:
            return body
        request.TTL = max(request.TTL, self.ttl_s_min)
        while not request.ID:
            request.ID = self._next_id()
        return request.SerializeToString()

    def _next_id(self) -> int:
        self._count += 1
        digest = blake2b(f"{self._id_seed}/{self._count}".encode(), digest_size=8).digest()
        return int.from_bytes(digest, "big") & _ID_MASK
