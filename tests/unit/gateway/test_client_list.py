"""The RPC `actd.Clients.List` at the gateway."""

from collections.abc import Iterator

from core_parts import make_core, served, tell, turn

from actors.gateway.actor import Gateway
from actors.gateway.core.sharing import Holder
from actors.gateway.core.streams import StreamHead
from actors.gateway.services.clients import LIST_CLIENTS, ROWS_PER_MESSAGE, ClientConnection
from actors.gateway.services.watch.service import WATCH
from protocol.commands import ReadKind, decode_batch
from protocol.documents.clients import ClientList
from protocol.documents.rpc import decode
from protocol.errors import ErrorCode
from protocol.messages.gateway_applier import AuthChanged, EventsApplied, EventsSubscribed
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import Index, Millis, Revision

NOW = Millis(0)
LIST, WATCHING = 1, 2


def listed(gateway: Gateway) -> tuple[dict[str, list[dict[str, object]]], ErrorCode | None]:
    """Return the lists and the status of the call, for a client that reads everything immediately."""
    lists: dict[str, list[dict[str, object]]] = {"connections": [], "watchers": []}
    while gateway.streams.dirty:
        dirty, gateway.streams.dirty = gateway.streams.dirty, []
        for stream in dirty:
            messages, outcome = gateway.streams.take(stream)
            for pieces in messages if stream.call_id == LIST else ():
                for name, rows in decode(ClientList, b"".join(pieces)).model_dump(mode="json").items():
                    assert len(rows) <= ROWS_PER_MESSAGE
                    lists[name] += rows
            if stream.call_id == LIST and outcome is not None:
                return lists, outcome
            gateway.streams.held(stream.call_id, 0, NOW)
    return lists, None


def watch(gateway: Gateway, key: bytes, range_end: bytes, start: int) -> None:
    """Add a watcher to the stream `WATCHING`."""
    request = rpc.WatchCreateRequest(key=key, range_end=range_end, start_revision=start)
    gateway.streams.message(WATCHING, rpc.WatchRequest(create_request=request).SerializeToString(), NOW)


def test_list_has_connections_and_watchers_with_their_lag() -> None:
    """A watcher that must read the log lacks the revisions since its start."""
    gateway = make_core()

    def connections() -> Iterator[ClientConnection]:
        for port in range(450):
            yield ClientConnection("gRPC", Holder(peer=f"10.0.0.1:{port}"), "", 5, 0, (WATCHING,), 0)

    gateway.client_list.sources.append(connections)
    gateway.streams.open(WATCHING, WATCH, StreamHead(), NOW)
    watch(gateway, b"a", b"", 0)
    turn_messages = gateway.end_turn(NOW)
    assert turn_messages, "the applier is asked for events"
    tell(gateway, "applier", EventsSubscribed(session=1, revision=Revision(10), previous=False))
    tell(
        gateway,
        "applier",
        EventsApplied(session=1, after=Revision(10), through=Revision(10), records=(), previous=()),
    )
    watch(gateway, b"b", b"\0", 4)
    gateway.streams.open(LIST, LIST_CLIENTS, StreamHead(), NOW)
    lists, outcome = listed(gateway)
    assert outcome is ErrorCode.OK
    assert len(lists["connections"]) == 450
    assert lists["connections"][7]["address"] == "10.0.0.1:7"
    found = {row["key"]: (row["range_end"], row["lag_revisions"], row["stream"]) for row in lists["watchers"]}
    assert found == {"61": ("", 0, WATCHING), "62": ("00", 7, WATCHING)}


def test_only_root_lists_clients_with_authentication() -> None:
    """The store decides who has the role root."""
    gateway = make_core()
    enabled = AuthChanged(applied=Index(1), enabled=True, revision=2, root_users=("root",), token_changes=())
    tell(gateway, "applier", enabled)
    gateway.streams.open(LIST, LIST_CLIENTS, StreamHead(), NOW)
    (question,) = turn(gateway)
    assert [kind for kind, _ in decode_batch(question.data)[1]] == [ReadKind.PERMIT_ROOT]
    tell(gateway, "applier", served(question.batch_number, (ErrorCode.PERMISSION_DENIED, b"")))
    assert listed(gateway) == ({"connections": [], "watchers": []}, ErrorCode.PERMISSION_DENIED)
