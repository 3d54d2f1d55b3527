"""The unary RPCs of Maintenance, except MoveLeader, which `services.cluster` sends to raft."""

from typing import Final

from actors.gateway.core.calls import Call, Steps
from actors.gateway.core.methods import (
    STORE,
    AtLearner,
    Check,
    Method,
    Route,
    command,
    linearizable,
    parsed,
    serializable,
)
from actors.gateway.core.router import Core
from actors.gateway.services.maintenance.snapshot import SNAPSHOT
from protocol import rpcs
from protocol.commands import CommandKind, ReadKind
from protocol.errors import ClientError, ErrorCode
from protocol.protobuf import rpc_pb2 as rpc
from storage.mvcc.status import complete_status
from storage.spool import whole


def _check_alarm(body: bytes, _operations_max: int) -> Route:
    is_list = rpc.AlarmRequest.FromString(body).action == rpc.AlarmRequest.GET
    return linearizable(ReadKind.ALARMS) if is_list else command(CommandKind.ALARM)


def _check_downgrade(body: bytes, _operations_max: int) -> Route:
    action = rpc.DowngradeRequest.FromString(body).action
    if action == rpc.DowngradeRequest.VALIDATE:
        return linearizable(ReadKind.DOWNGRADE_VALIDATE)
    if action in (rpc.DowngradeRequest.ENABLE, rpc.DowngradeRequest.CANCEL):
        return command(CommandKind.DOWNGRADE)
    raise ClientError(ErrorCode.UNKNOWN_DOWNGRADE_ACTION)


def _method(number: int, name: str, check: Check, at_learner: AtLearner = AtLearner.NEVER) -> Method:
    return Method(
        number, SNAPSHOT.service, name, check, STORE, (f"/maintenance/{name.lower()}",), at_learner=at_learner
    )


STATUS: Final = _method(rpcs.STATUS, "Status", parsed(rpc.StatusRequest, None), AtLearner.ALWAYS)
METHODS: Final = (
    STATUS,
    _method(rpcs.HASH_KV, "HashKV", parsed(rpc.HashKVRequest, serializable(ReadKind.HASH_KV, is_long=True))),
    _method(rpcs.ALARM, "Alarm", _check_alarm),
    _method(
        rpcs.DEFRAGMENT, "Defragment", parsed(rpc.DefragmentRequest, serializable(ReadKind.DEFRAGMENT, is_long=True))
    ),
    _method(rpcs.HASH, "Hash", parsed(rpc.HashRequest, serializable(ReadKind.HASH, is_long=True))),
    _method(rpcs.DOWNGRADE, "Downgrade", _check_downgrade),
    SNAPSHOT,
)


def register(core: Core) -> None:
    def status(call: Call) -> Steps:
        """Add what the applier does not know: the leader, the term and the members."""
        answer = yield from core.step(call, serializable(ReadKind.STATUS), call.body)
        return complete_status(whole(answer), core.identity.member, core.leader, core.term, core.members)

    core.serve_steps(STATUS, status)
