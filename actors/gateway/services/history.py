"""The service `actd.History`. The store answers its requests as linearizable reads (`storage.mvcc.changes`)."""

from typing import Final

from actors.gateway.core.methods import STORE, Method, Route, linearizable
from actors.gateway.core.router import Core
from actors.gateway.services.server_stream import REQUEST_BYTES_MAX
from protocol.commands import CommandKind, ReadKind
from protocol.documents.history import CHANGES, EXPIRING, REVISION_AT, ChangesRequest, Revisions, Time
from protocol.documents.rpc import Document, Rpc, decode
from protocol.errors import ClientError, ErrorCode, MalformedMessage
from protocol.messages.raft_backup import RecordClocks


def _method[D: Document](rpc: Rpc[D], request: type[Document], kind: ReadKind) -> Method:
    def check(body: bytes, _operations_max: int) -> Route:
        if len(body) > REQUEST_BYTES_MAX:
            raise ClientError(ErrorCode.REQUEST_TOO_LARGE)
        try:
            decode(request, body)
        except MalformedMessage:
            raise ClientError(ErrorCode.MALFORMED) from None
        return linearizable(kind)

    return Method(rpc.number, rpc.service, rpc.name, check, STORE)


METHODS: Final = (
    _method(REVISION_AT, Time, ReadKind.REVISION_AT),
    _method(CHANGES, ChangesRequest, ReadKind.CHANGES),
    _method(EXPIRING, Revisions, ReadKind.EXPIRING),
)


def register(core: Core) -> None:
    """Propose what is known of the leader's clock. That comes again until the store has it, so no answer is needed."""

    def record(message: RecordClocks) -> None:
        if core.leader == core.identity.member:
            core.propose(CommandKind.CLOCK_CHECK, message.check, lambda _code, _body: None)

    core.handlers.add(RecordClocks, record)
