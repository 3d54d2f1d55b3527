"""The limits and times of the ZeroMQ endpoint: clients, open calls, replies, queues and heartbeats."""

from typing import Final

CLIENTS_MAX: Final = 10_000
CLIENT_NAME_LENGTH_MAX: Final = 100
IDLE_CLIENT_S: Final = 600.0
"""A client without open calls is removed after this time without a message; it then needs a new ClientHello."""
REPLY_FRAME_BYTES_MAX: Final = 4 * 1024 * 1024
"""Replies in one frame; a larger reply is sent in pieces before its frame."""
STREAM_FRAME_BYTES_MAX: Final = 4 * 1024 * 1024
"""Message bytes of a stream in one frame, unless a single message is larger."""
ITEMS_PER_STEP: Final = 32
"""Calls or messages of one frame that are processed before the next check of the time."""
PIECE_BYTES_MAX: Final = 1024 * 1024
"""Larger copies would block the loop."""
PIECES_IN_FLIGHT_BYTES: Final = 4 * 1024 * 1024
"""Pieces are sent while the client has fewer unacknowledged bytes than this."""
STALLED_CLIENT_S: Final = 60.0
"""A client is removed if it has pieces waiting and sends nothing for this time."""
CALLS_OPEN_MAX: Final = 10_000
CALL_BYTES_OPEN_MAX: Final = 64 * 1024 * 1024
IDLE_CHECK_S: Final = 60.0
DRAIN_QUIET_S: Final = 0.1
"""While draining, the endpoint listens until no message has come for this time, so that late calls are refused."""
RECEIVE_QUEUE_MESSAGES_MAX: Final = 64
"""Unprocessed frames of one client; after that TCP flow control stops the client."""
SEND_QUEUE_MESSAGES_MAX: Final = 1000
LINGER_ON_STOP_MS: Final = 200
HEARTBEAT_MS: Final = 10_000
HEARTBEAT_TIMEOUT_MS: Final = 30_000
