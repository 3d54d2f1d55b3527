"""Messages between a client and a node's ZeroMQ endpoint; `docs/protocol.md` describes them for other languages.

The client's DEALER socket and the endpoint's ROUTER socket exchange messages of one frame, encoded by `protocol.codec`.
Bodies of calls and replies are etcd's protobuf messages.
"""

from typing import ClassVar, Final

from protocol.message import Message
from protocol.types import ClusterId, MemberId

CLIENT_PROTOCOL_VERSION: Final = 2
CALLS_PER_BATCH_MAX: Final = 1000
CLIENT_MESSAGE_BYTES_MAX: Final = 8 * 1024 * 1024
"""Largest frame that an endpoint accepts. Clients split larger batches."""
UNREAD_BYTES_MAX: Final = 32 * 1024 * 1024
"""Limit for the bytes of replies that the client has not acknowledged. Above it, the endpoint disconnects the
client.
"""
STREAM_TAKEN_STEP_BYTES: Final = 128 * 1024
"""The client acknowledges messages of a stream at least once per this number of bytes."""
TAKEN_STEP_BYTES: Final = 1024 * 1024
"""The client acknowledges replies at least once per this number of bytes."""


class ClientMessage(Message):
    """From client to endpoint."""

    abstract: ClassVar[bool] = True


class EndpointMessage(Message):
    """From endpoint to client."""

    abstract: ClassVar[bool] = True


class ClientHello(ClientMessage):
    """Open a session. `client` is a name for logs; `cluster` is 0 or the cluster that the client expects."""

    protocol_version: int
    client: str
    cluster: ClusterId


class ClientHelloReply(EndpointMessage):
    """The endpoint's cluster, member and limits, and the ZeroMQ endpoints of all members (`endpoints`).

    `session` changes when the endpoint has restarted or has forgotten the client. Calls of earlier sessions
    get no reply.
    """

    protocol_version: int
    cluster: ClusterId
    member: MemberId
    name: str
    session: int
    endpoints: tuple[str, ...]
    max_open_calls: int
    max_request_bytes: int
    max_unread_bytes: int


class ClientRefused(EndpointMessage):
    """The endpoint refuses this client, possibly only for now; `reason` is for people.

    The calls `call_ids` arrived with the refused message and were not started.
    """

    code: str
    reason: str
    call_ids: tuple[int, ...]


class CallBatch(ClientMessage):
    """Calls, each `(call id, method number, client's timeout in milliseconds or 0, protobuf request)`.

    The client chooses the ids; it can reuse an id after the reply.
    """

    calls: tuple[tuple[int, int, int, bytes], ...]


class CancelCalls(ClientMessage):
    """The client no longer waits for these calls. They can still take effect."""

    call_ids: tuple[int, ...]


class RepliesTaken(ClientMessage):
    """The client has handled `bytes_taken` bytes since the session began.

    These are the bytes of all `ReplyBatch`, `ReplyPiece` and `StreamMessages` frames.
    """

    bytes_taken: int


class ReplyPiece(EndpointMessage):
    """A part of a large response to call `call_id`. The body in its `ReplyBatch` is the last part."""

    call_id: int
    piece: bytes


class ReplyBatch(EndpointMessage):
    """Replies, each `(call id, code, body)`: with code 0 the protobuf response, otherwise the error text in UTF-8."""

    replies: tuple[tuple[int, int, bytes], ...]


class UseToken(ClientMessage):
    """Use this token from Authenticate for all later calls and streams of the session; empty: use none."""

    token: str


class OpenStream(ClientMessage):
    """Open a streaming call and send its first messages. `call_id` is one of the client's call ids.

    `require_leader`: end the stream if the member has no leader.
    """

    call_id: int
    method: int
    require_leader: bool
    messages: tuple[bytes, ...]


class SendToStream(ClientMessage):
    """Send more messages on a stream; `ended` marks the last ones."""

    call_id: int
    messages: tuple[bytes, ...]
    ended: bool


class StreamTaken(ClientMessage):
    """The client has handled `bytes_taken` bytes of the stream's messages since it was opened."""

    call_id: int
    bytes_taken: int


class StreamMessages(EndpointMessage):
    """Messages of a stream, in order, each a protobuf response."""

    call_id: int
    messages: tuple[bytes, ...]


class StreamEnded(EndpointMessage):
    """A stream has ended, after all its messages. With a code other than 0, `text` has the error."""

    call_id: int
    code: int
    text: str
