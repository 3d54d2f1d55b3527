"""The lists in responses about leases, read in slices: the ids of all leases, and the keys of one."""

from protocol.log_entries.caller_identity import Identity
from protocol.protobuf.rpc_pb2 import LeaseLeasesResponse, LeaseStatus, LeaseTimeToLiveResponse
from protocol.types import LeaseId
from protocol.varint import varint
from storage.cluster_state.lease_store import lease_record
from storage.engine.engine_interface import Engine
from storage.engine.slice_budget import SLICE_ROWS, SliceBudget
from storage.mvcc.mvcc_store import MvccStore
from storage.mvcc.postponed import Slices
from storage.mvcc.record_format import LEASE, LEASE_END, attached_key, attachment_bounds, parse_lease_key


def lease_list_slices(store: MvccStore, header: bytes, identity: Identity) -> Slices:
    """List all leases, on the leader in the order of their expiry, elsewhere by id.

    With authentication, the user must be able to read all keys attached to them.
    """
    found: list[LeaseId] = []
    # One scan, so that the list is of one moment although entries are applied between the slices.
    for row_key in store.engine.scan_keys(LEASE, LEASE_END):
        found.append(parse_lease_key(row_key))
        if store.auth.enabled:
            store.permissions.require_read_attached(identity, store.engine, found[-1])
        if len(found) % SLICE_ROWS == 0:
            yield None
    found.sort(key=store.leases.order)
    piece = header
    for at in range(0, len(found), SLICE_ROWS):
        if at:
            yield piece
            piece = b""
        statuses = [LeaseStatus(ID=lease) for lease in found[at : at + SLICE_ROWS]]
        piece += LeaseLeasesResponse(leases=statuses).SerializeToString()
    return piece


def lease_key_slices(engine: Engine, times: LeaseTimeToLiveResponse, header: bytes) -> Slices:
    """Complete the leader's answer to a request for a time to live with the keys that are attached to the lease."""
    if lease_record(engine, times.ID) is None:
        return header + LeaseTimeToLiveResponse(ID=times.ID, TTL=-1).SerializeToString()
    fields = [header, times.SerializeToString()]
    budget = SliceBudget(SLICE_ROWS)
    for row_key in engine.scan_keys(*attachment_bounds(times.ID)):
        if budget.is_spent_by(row_key):
            yield b"".join(fields)
            fields = []
        key = attached_key(row_key)
        fields.append(b"\x2a" + varint(len(key)) + key)
    return b"".join(fields)
