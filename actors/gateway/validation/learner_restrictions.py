"""Which requests a learner serves, and which it refuses."""

from typing import Final

from actors.gateway.open_streams import StreamTable
from actors.gateway.rpc_table import INTERNAL_METHOD_NUMBER, SNAPSHOT, Method
from protocol.errors import ErrorCode
from protocol.log_entries.command_batch import ReadKind

_LEARNER_SERVES: Final = (ReadKind.RANGE, ReadKind.STATUS)


def learner_refusal(method: Method, kind: int, *, own_state: bool) -> ErrorCode:
    """Return OK or the refusal of a request to a learner (etcd-semantics, rule 68); `own_state`: it is serializable."""
    served = method.number == INTERNAL_METHOD_NUMBER or (own_state and kind in _LEARNER_SERVES)
    return ErrorCode.OK if served else ErrorCode.NOT_SUPPORTED_FOR_LEARNER


def restrict_streams(streams: StreamTable, *, is_learner: bool) -> None:
    """End and refuse the streams of a learner, except snapshots; allow them again after its promotion."""
    streams.restrict(lambda method: ErrorCode.NOT_SUPPORTED_FOR_LEARNER if is_learner and method != SNAPSHOT else None)
