"""Measures txns: a general one, and the creations and paged lists of Kubernetes.

`tools.bench.watches` runs them as `txn` and `kubernetes`.
"""

from typing import Final

from protocol.protobuf import rpc_pb2 as rpc
from tools.bench.clients import grpc_load
from tools.bench.target import Target

TXNS: Final = 12_000
VALUE: Final = b"v" * 256


async def txn(target: Target) -> dict[str, float]:
    """Measure transactions with two comparisons, a put and a range, 64 in flight."""
    bodies = []
    for number in range(1000):
        key = b"t/%04d" % number
        compares = [
            rpc.Compare(key=key, target=rpc.Compare.VERSION, result=rpc.Compare.GREATER, version=-1),
            rpc.Compare(key=b"t/none", target=rpc.Compare.CREATE, result=rpc.Compare.EQUAL, create_revision=0),
        ]
        put = rpc.RequestOp(request_put=rpc.PutRequest(key=key, value=VALUE))
        get = rpc.RequestOp(request_range=rpc.RangeRequest(key=key))
        bodies.append(rpc.TxnRequest(compare=compares, success=[put, get]).SerializeToString())
    measured = await grpc_load.load(target.leader(), "/etcdserverpb.KV/Txn", bodies, 16, 4, TXNS)
    return {"txns/s": measured["per_s"]}


async def kubernetes(target: Target) -> dict[str, float]:
    """Measure creations with the condition `mod_revision == 0`, and pages of 500 objects."""
    bodies = []
    for number in range(TXNS):
        key = b"/registry/pods/default/pod-%06d" % number
        absent = rpc.Compare(key=key, target=rpc.Compare.MOD, result=rpc.Compare.EQUAL, mod_revision=0)
        put = rpc.RequestOp(request_put=rpc.PutRequest(key=key, value=VALUE * 4))
        get = rpc.RequestOp(request_range=rpc.RangeRequest(key=key))
        bodies.append(rpc.TxnRequest(compare=[absent], success=[put], failure=[get]).SerializeToString())
    created = await grpc_load.load(target.leader(), "/etcdserverpb.KV/Txn", bodies, 16, 4, TXNS)
    page = rpc.RangeRequest(key=b"/registry/pods/", range_end=b"/registry/pods0", limit=500).SerializeToString()
    listed = await grpc_load.load(target.leader(), "/etcdserverpb.KV/Range", [page], 4, 1, 200)
    return {"creates/s": created["per_s"], "pages of 500/s": listed["per_s"]}
