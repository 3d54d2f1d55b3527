"""The limits for one HTTP/2 client: sizes, counts and rates.

They stop the known HTTP/2 floods: rapid reset, CONTINUATION, PING, SETTINGS, PRIORITY and empty frames, header lists
that expand, and clients that keep their window closed.

Each request and each sent byte earns tokens for control frames, so that a working client is never limited.
"""

from typing import Final, NamedTuple

HEADER_FIELDS_MAX: Final = 256
"""Fields in one header list; a longer list gets status 431."""


class Http2Limits(NamedTuple):
    """The limits of one connection."""

    max_concurrent_streams: int = 10_000
    max_queue_delay_ms: int = 250
    """In a node, the settings in `limits` replace these two."""
    header_list_bytes_max: int = 32 * 1024
    """Size after decoding, counted as in RFC 9113; a larger list gets status 431."""
    header_block_bytes_max: int = 64 * 1024
    """Size on the wire, of HEADERS and all its CONTINUATION frames."""
    continuation_frames_max: int = 16
    stream_window_bytes: int = 1024 * 1024
    """What a client may send on one stream before the next WINDOW_UPDATE."""
    connection_window_bytes: int = 16 * 1024 * 1024
    control_burst_frames: int = 10_000
    """Control frames (PING, SETTINGS, PRIORITY, empty DATA and others) in one burst."""
    control_frames_per_s: int = 500
    control_frames_per_request: int = 16
    """Control frames earned by a request: clients acknowledge, probe the bandwidth and update windows."""
    sent_bytes_per_control_frame: int = 2048
    """Response bytes that earn one control frame: clients update windows as they read."""
    reset_burst_streams: int = 20_000
    """Cancelled or refused requests in one burst."""
    reset_streams_per_s: int = 1_000
    stall_ms_max: int = 60_000
    """How long a response may wait for a window update; then its stream is reset."""
    unsent_bytes_max: int = 192 * 1024 * 1024
    """Unread responses of one client; with more the connection is closed."""
    output_bytes_per_turn: int = 256 * 1024
    """Response bytes written per turn, so that one client cannot block the loop."""
    preface_ms_max: int = 10_000
    """How long a client may take for its preface and SETTINGS, and for each header block."""


class Expansion:
    """The bytes that a connection's compressed input has become, for which it has not yet waited its turns.

    Connections share the gateway in pieces of equal size, but gzip and HPACK can make one a thousand times as large.
    """

    def __init__(self) -> None:
        self.owed_bytes = 0
        self.bytes_per_turn: int | None = None
        """Set by an owner that calls `pay`, and then continues the input."""

    @property
    def must_wait(self) -> bool:
        return self.bytes_per_turn is not None and self.owed_bytes > self.bytes_per_turn

    def pay(self) -> None:
        self.owed_bytes -= self.bytes_per_turn or 0


class TokenBucket:
    """A token bucket that requests and sent bytes fill as well as time."""

    __slots__ = ("_burst", "_earned", "_now", "_per_s", "_tokens")

    def __init__(self, burst: int, per_s: int, now: int) -> None:
        self._burst = burst
        self._per_s = per_s
        self._tokens = float(burst)
        self._now = now
        self._earned = 0

    def spend(self, now: int, earned: int = 0, amount: int = 1) -> bool:
        """Take tokens; return False if there are too few.

        Args:
            now: the time in milliseconds.
            earned: all tokens earned since the connection began.
            amount: the number of tokens to take.
        """
        elapsed = max(0, now - self._now)
        gained = elapsed * self._per_s / 1000 + (earned - self._earned)
        self._now = now
        self._earned = earned
        self._tokens = min(float(self._burst), self._tokens + gained) - amount
        return self._tokens >= 0
