"""The lease of a Lock or Campaign call that names none."""

from typing import Final

from actors.gateway.rpc_table import METHODS
from actors.gateway.services.service_sessions import Steps, ask
from protocol.protobuf import rpc_pb2 as rpc

SESSION_TTL_S: Final = 60
"""TTL of the lease for a client without one; it gets no keep-alives."""
_GRANT: Final = METHODS[b"/etcdserverpb.Lease/LeaseGrant"]


def session_lease(lease: int) -> Steps[tuple[int, bool]]:
    """Return the client's lease and False, or a new lease and True if the client has none."""
    if lease:
        return lease, False
    # Not repeated: a lease of an unknown grant expires.
    granted = yield from ask(_GRANT, rpc.LeaseGrantRequest(TTL=SESSION_TTL_S), rpc.LeaseGrantResponse, repeatable=False)
    return granted.ID, True
