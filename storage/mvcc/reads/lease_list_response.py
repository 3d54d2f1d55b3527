"""The response to `Lease.LeaseLeases`: the ids of all leases, read in slices."""

from protocol.errors import ClientError, ErrorCode
from protocol.log_entries.caller_identity import Identity
from protocol.protobuf.rpc_pb2 import LeaseLeasesResponse, LeaseStatus
from protocol.types import LeaseId
from storage.cluster_state.lease_store import leases_from
from storage.engine.slice_budget import SLICE_ROWS
from storage.mvcc.mvcc_store import MvccStore
from storage.mvcc.reads.range_read import Slices


def lease_list_slices(store: MvccStore, header: bytes, identity: Identity) -> Slices:
    """List all leases, on the leader in the order of their expiry, elsewhere by id.

    With authentication, the user must be able to read all keys attached to them.
    """
    found: list[LeaseId] = []
    after = b""
    while True:
        slice_, after = leases_from(store.engine, after, SLICE_ROWS)
        found += [lease for lease, _ in slice_]
        if store.auth.enabled:
            for lease, _ in slice_:
                store.permissions.require_read_attached(identity, store.engine, lease)
        if not after:
            break
        yield None
    found.sort(key=store.leases.order)
    body = LeaseLeasesResponse(leases=[LeaseStatus(ID=lease) for lease in found]).SerializeToString()
    if len(body) > store.max_response_bytes:
        raise ClientError(ErrorCode.RESPONSE_TOO_LARGE)
    return header + body
