"""The RPCs that simulated v3 clients call, by their names in histories. A new one needs a row in both tables."""

from typing import Final

from google.protobuf.message import Message as ProtoMessage

from actors.gateway.services.lease import KEEP_ALIVE
from actors.gateway.services.table import METHODS
from protocol.protobuf.rpc_pb2 import (
    AlarmResponse,
    CompactionResponse,
    DeleteRangeResponse,
    LeaseGrantResponse,
    LeaseKeepAliveResponse,
    LeaseLeasesResponse,
    LeaseRevokeResponse,
    LeaseTimeToLiveResponse,
    MemberAddResponse,
    MemberListResponse,
    MemberPromoteResponse,
    MemberRemoveResponse,
    MemberUpdateResponse,
    MoveLeaderResponse,
    PutResponse,
    RangeResponse,
    StatusResponse,
    TxnResponse,
)

GATEWAY_METHODS: Final = {
    "put": METHODS[b"/etcdserverpb.KV/Put"],
    "range": METHODS[b"/etcdserverpb.KV/Range"],
    "delete": METHODS[b"/etcdserverpb.KV/DeleteRange"],
    "txn": METHODS[b"/etcdserverpb.KV/Txn"],
    "compact": METHODS[b"/etcdserverpb.KV/Compact"],
    "grant": METHODS[b"/etcdserverpb.Lease/LeaseGrant"],
    "revoke": METHODS[b"/etcdserverpb.Lease/LeaseRevoke"],
    "keep_alive": KEEP_ALIVE,
    "time_to_live": METHODS[b"/etcdserverpb.Lease/LeaseTimeToLive"],
    "leases": METHODS[b"/etcdserverpb.Lease/LeaseLeases"],
    "member_list": METHODS[b"/etcdserverpb.Cluster/MemberList"],
    "member_add": METHODS[b"/etcdserverpb.Cluster/MemberAdd"],
    "member_remove": METHODS[b"/etcdserverpb.Cluster/MemberRemove"],
    "member_update": METHODS[b"/etcdserverpb.Cluster/MemberUpdate"],
    "member_promote": METHODS[b"/etcdserverpb.Cluster/MemberPromote"],
    "status": METHODS[b"/etcdserverpb.Maintenance/Status"],
    "alarm": METHODS[b"/etcdserverpb.Maintenance/Alarm"],
    "move_leader": METHODS[b"/etcdserverpb.Maintenance/MoveLeader"],
}
"""Method name to the gateway's method."""
RESPONSES: Final[dict[str, type[ProtoMessage]]] = {
    "range": RangeResponse,
    "put": PutResponse,
    "delete": DeleteRangeResponse,
    "txn": TxnResponse,
    "compact": CompactionResponse,
    "grant": LeaseGrantResponse,
    "revoke": LeaseRevokeResponse,
    "keep_alive": LeaseKeepAliveResponse,
    "time_to_live": LeaseTimeToLiveResponse,
    "leases": LeaseLeasesResponse,
    "member_list": MemberListResponse,
    "member_add": MemberAddResponse,
    "member_remove": MemberRemoveResponse,
    "member_update": MemberUpdateResponse,
    "member_promote": MemberPromoteResponse,
    "move_leader": MoveLeaderResponse,
    "alarm": AlarmResponse,
    "status": StatusResponse,
}
"""Method name to the class of its response."""
UNLOGGED_METHODS: Final = ("keep_alive", "time_to_live", "status")
"""Methods whose responses depend on the time or on one member, and not on the log."""
METHODS_WITHOUT_REVISION: Final = (*(name for name in RESPONSES if name.startswith("member_")), "move_leader")
"""Methods whose responses have no revision in the header."""
