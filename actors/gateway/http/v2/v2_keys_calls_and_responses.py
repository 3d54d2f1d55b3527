"""The call of the store for a request to `/v2/keys`, and the response for the result of this call."""

from typing import Final

from actors.gateway.core.methods import Method, command, internal, linearizable, serializable
from actors.gateway.http.asgi_bodies_and_calls import Fields
from actors.gateway.http.v2.v2_credentials_and_calls import CallRefused
from actors.gateway.http.v2.v2_keys_parameters import V2Request, V2Wait
from protocol.errors import WIRE_ERRORS
from protocol.log_entries.command_batch import CommandKind, ReadKind
from protocol.v2.v2_command import V2_REMOVALS, V2Command, encode_v2_command, encode_v2_read
from protocol.v2.v2_errors import V2Error, V2ErrorCode
from storage.spool import Body, part_of
from storage.v2.v2_dispatch import V2Response, unpack_v2_response
from storage.v2.v2_json import error_json, without_nodes

_ACTION_BYTES: Final = 64
"""A response names its action within this many bytes."""
_WRITE: Final = internal("write", command(CommandKind.V2, grows_store=True))
_DELETE: Final = internal("delete", command(CommandKind.V2))
_READ: Final = internal("read", linearizable(ReadKind.V2))
_READ_LOCAL: Final = internal("read", serializable(ReadKind.V2))


def store_call(request: V2Request) -> tuple[Method, bytes]:
    """Return the method and the message for a read or a write."""
    content = request.content
    assert not isinstance(content, V2Wait), "a wait is a stream"
    if isinstance(content, V2Command):
        return _DELETE if content.action in V2_REMOVALS else _WRITE, encode_v2_command(content)
    return _READ if request.linearizable else _READ_LOCAL, encode_v2_read(content)


def store_response(data: Body, omit_nodes: bool) -> V2Response:
    """Return the response for the result of a successful call."""
    response = unpack_v2_response(data)
    if omit_nodes and response.http_status < 300:
        return response._replace(text=without_nodes(part_of(response.text, 0, _ACTION_BYTES)))
    return response


def error_response(error: V2Error) -> V2Response:
    """Return the response to a request that has not reached the store."""
    return V2Response(error.http_status, 0, 0, 0, error_json(error, 0))


def refusal_response(refused: CallRefused) -> V2Response:
    """Return the response for an error of the node."""
    if refused.is_unauthorized:
        return error_response(V2Error(V2ErrorCode.UNAUTHORIZED, b"Insufficient credentials"))
    return error_response(V2Error(V2ErrorCode.RAFT_INTERNAL_ERROR, WIRE_ERRORS[refused.code].text.encode()))


def response_fields(cluster_id: bytes, response: V2Response) -> Fields:
    """Return the header fields of a response, without its length. `cluster_id` is in hexadecimal."""
    fields = [
        (b"content-type", b"application/json"),
        (b"x-etcd-cluster-id", cluster_id),
        (b"x-etcd-index", b"%d" % response.etcd_index),
    ]
    if response.http_status < 300:
        fields.append((b"x-raft-index", b"%d" % response.raft_index))
        fields.append((b"x-raft-term", b"%d" % response.raft_term))
    return fields
