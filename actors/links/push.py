"""`PushSocket`, a PUSH socket without libzmq: the thread that uses it writes to the connection.

The reason is in `actors.links.pull`. A socket has one connection and reconnects after a loss.

`SendWindow` limits what a bulk connection has on its way, so that heartbeats do not wait behind it. TCP alone fills the
queue in front of a slow link until packets are dropped, and the heartbeats of the control connection stand in the same
queue: 200 kB are 1.6 s at 1 Mbit/s. So a bulk connection gives the kernel only as much as was acknowledged within the
last round trip and a little more. That keeps the link busy and its queue short, at any rate. On a fast link the window
doubles with each round trip.

Invariants: only the threads that connect and resolve names block; accepted messages arrive complete and in order, or
the connection is lost.
"""

import errno
import fcntl
import math
import random
import select
import socket
import struct
import termios
import threading
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

from actors.links.poller import SocketPoller
from actors.links.pull import try_send
from actors.links.sockets import Connect, Connection, connect
from actors.links.zmtp import PING_FRAME, ZmtpParser, frame_head, handshake, total_bytes
from protocol.errors import PeerFault

WINDOW_BYTES_MIN: Final = 16 * 1024
"""What a connection can always have on its way: 130 ms at 1 Mbit/s."""
QUEUE_S: Final = 0.1
"""The time that further bytes may wait in the network's queues."""
ROUND_TRIPS: Final = 1.5
"""Round trips that the window covers. With exactly one it would grow slowly on a long link."""

ATTEMPT_MS_MIN: Final = 500
ATTEMPT_MS_MAX: Final = 4000
PROMPT_ATTEMPTS: Final = 3
"""Attempts without a pause that find out whether the receiver has died. One is not enough: the kernel can close the
listener of a dead process after its connections, and until then it accepts new ones."""
PONG_TIMEOUT_S: Final = 5.0
"""From when the kernel has a ping. It doubles with each miss: a proxy can have a long queue."""
PONG_TIMEOUT_S_MAX: Final = 160.0
ANSWER_BYTES_MAX: Final = 65_536
"""Limit of a command or an answer from the PULL socket."""
_IN: Final = int(select.EPOLLIN)
_OUT: Final = int(select.EPOLLOUT)


class SendWindow:
    """The window of one TCP connection. Times are in seconds of a monotonic clock."""

    def __init__(self) -> None:
        self.room = 0
        """Bytes that can be written before the next `update`."""
        self._written = 0
        self._acknowledged: deque[tuple[float, int]] = deque()
        """Recent times, each with the bytes that were acknowledged until then."""
        self._is_waiting = False
        self._round_trip_s: float | None = None
        self._timed_byte: int | None = None
        """The position whose acknowledgement measures the round trip."""
        self._timed_at = 0.0
        self._timed_without_queue = False

    def wrote(self, size_bytes: int) -> None:
        """Note bytes that the kernel has accepted."""
        self._written += size_bytes
        self.room -= size_bytes

    def update(self, now: float, unacknowledged_bytes: int) -> None:
        """Compute `room` again; the caller then fills it. While bytes wait, call this every few milliseconds."""
        acknowledged = self._written - unacknowledged_bytes
        if self._timed_byte is not None and acknowledged > self._timed_byte:
            # A longer round trip counts only if our own queue was not in it: then the route has changed.
            elapsed_s, known_s = now - self._timed_at, self._round_trip_s
            self._round_trip_s = elapsed_s if known_s is None or self._timed_without_queue else min(known_s, elapsed_s)
            self._timed_byte = None
        recent = self._acknowledged
        recent.append((now, acknowledged))
        since = now - QUEUE_S - ROUND_TRIPS * (self._round_trip_s or 0.0)
        # One older time stays while bytes wait: a process that had no CPU time must not take that for a slow link.
        oldest = 1 if self._is_waiting else 0
        while recent[oldest][0] < since:
            recent.popleft()
        self._is_waiting = True
        self.room = WINDOW_BYTES_MIN + acknowledged - recent[0][1] - unacknowledged_bytes
        if self._timed_byte is None and self.room > 0:
            self._timed_byte, self._timed_at = self._written, now
            self._timed_without_queue = unacknowledged_bytes < WINDOW_BYTES_MIN // 4

    def pause(self) -> None:
        """Note that no bytes wait: without calls of `update`, the time of an acknowledgement is not known."""
        self._timed_byte = None
        self._is_waiting = False


def unacknowledged_bytes(descriptor: int) -> int:
    """Return the bytes of a TCP socket that the other machine has not acknowledged, sent or not."""
    return int(struct.unpack("i", fcntl.ioctl(descriptor, termios.TIOCOUTQ, b"\0\0\0\0"))[0])


class PushSocket:
    """A PUSH socket with one connection. It connects automatically, and again after a loss.

    Args:
        sockets: the process's sockets.
        address: `ipc://path`, or what `connect_to` accepts, such as `tcp://host:port`. Several addresses of one
            receiver are tried in turn.
        queued_max: limit of queued messages. More messages, and messages without a connection, are not accepted.
            None: all messages are accepted and kept until they are sent, or until the reader's process ends.
        retry_ms: the first and the longest pause between two attempts. Pauses grow until a connection lasts longer
            than the longest pause, or until `dial_now` is called.
        first_message: sent first on each connection.
        connect_to: called in another thread to connect to an address other than `ipc://`; None: `connect`.
        yielding: whether a TCP connection keeps the network's queues short for others; see `SendWindow`.
        on_refused: called in another thread when an attempt is refused. With it, `PROMPT_ATTEMPTS` follow the loss of
            a connection that has lasted longer than the first pause.
    """

    def __init__(
        self,
        sockets: SocketPoller,
        address: str | tuple[str, ...],
        queued_max: int | None,
        retry_ms: tuple[int, int],
        first_message: bytes | None = None,
        connect_to: Connect | None = None,
        *,
        yielding: bool = False,
        on_refused: Callable[[], None] | None = None,
    ) -> None:
        self._sockets = sockets
        self._addresses = (address,) if isinstance(address, str) else address
        self._address = self._addresses[0]
        """That of the connection, or of the last one."""
        self._attempts = 0
        """Selects the address of the next attempt."""
        self._queued_max = queued_max
        self._first_pause_ms, self._longest_pause_ms = retry_ms
        self._pause_ms = self._first_pause_ms
        """The pause before the next attempt after one that failed."""
        self._first_message = first_message
        self._connect_to: Connect = connect_to or connect
        self._on_refused = on_refused
        self._prompt_attempts = 0
        self._established_at = 0.0
        self._dialled_at = -math.inf
        """The time of the last effective call of `dial_now`."""
        self._attempt_ms = ATTEMPT_MS_MIN
        """The time before `dial_now` ends an attempt that is in progress."""
        self._connection: Connection | None = None
        self._parser = ZmtpParser(ANSWER_BYTES_MAX)
        self.answer = b""
        """The last message that the receiver has sent back (`PullSocket.answer`)."""
        self._pings = 0
        self._pong_due, self._pong_timeout_s = math.inf, PONG_TIMEOUT_S
        self._greeting_due = math.inf
        self._queue: deque[memoryview] = deque()
        self._waits_to_write = False
        self._yielding = yielding
        self._window: SendWindow | None = None
        self._on_poll: Callable[[], None] = partial(self._on_ready, _OUT)
        self._closing = False
        """Whether `close` was called: no more messages are accepted."""
        self._dial = _Dial(sockets)
        self._rng = random.Random()
        """Not the global generator: tests seed that one, and threads would make its sequence random."""
        connection = self._try_connect()
        if connection is None:
            self._dial_in_thread()
        else:
            self.use_connection(connection)

    def send(self, parts: list[bytes]) -> bool:
        """Send one message, given in parts; return False if it is not accepted."""
        if self._closing:
            return False
        ready = self._parser.established
        if self._queued_max is not None and (not ready or len(self._queue) >= self._queued_max):
            return False
        data = b"".join([frame_head(total_bytes(parts)), *parts])
        if not ready or self._queue:
            self._queue.append(memoryview(data))
            return True
        connection = self._connection
        assert connection is not None, "after the handshake there is a connection"
        window = self._window
        if window is not None and window.room < len(data):
            self._queue.append(memoryview(data))
            self._write()
            return self._connection is not None
        try:
            sent = connection.send(data)
        except BlockingIOError:
            sent = 0
        except OSError:
            self._on_connection_lost()
            return False
        if window is not None:
            window.wrote(sent)
        if sent < len(data):
            self._queue.append(memoryview(data)[sent:])
            self._watch_writable(wanted=True)
        return True

    @property
    def is_connected(self) -> bool:
        """Whether there is a connection whose handshake is done."""
        return self._parser.established

    @property
    def unsent(self) -> bool:
        """Whether accepted messages are not sent yet."""
        return bool(self._queue)

    @property
    def unsent_bytes(self) -> int:
        """The number of accepted bytes that are not sent yet."""
        return sum(map(len, self._queue))

    @property
    def is_answered(self) -> bool:
        """Whether the receiver has answered all pings."""
        return self._parser.established and self._parser.pongs >= self._pings

    def ping(self, now: float, *, receiver_runs: bool) -> bool:
        """Return False, and connect again, if the greeting is late, or a running receiver's answer to the last ping.

        Call it each second. TCP sees nothing wrong if a proxy has stopped forwarding, or the receiver waits for the
        rest of a frame whose length has changed on its way.
        """
        if self._connection is None or self._closing:
            return True
        if not self._parser.established:  # a proxy accepts connections also for a machine that is about to be reset
            self._greeting_due = min(self._greeting_due, now + PONG_TIMEOUT_S)
            if now >= self._greeting_due:
                self._on_connection_lost()
                return False
        elif self.is_answered:
            self._pings, self._pong_due = self._pings + 1, math.inf
            self._queue.append(memoryview(PING_FRAME))
            self._write()
        elif not receiver_runs:
            self._pong_due = math.inf
        elif now >= self._pong_due:
            self._pong_timeout_s = min(2 * self._pong_timeout_s, PONG_TIMEOUT_S_MAX)
            self._on_connection_lost()
            return False
        elif memoryview(PING_FRAME) not in self._queue:
            self._pong_due = min(self._pong_due, now + self._pong_timeout_s)
        return True

    def change_addresses(self, addresses: tuple[str, ...]) -> bool:
        """Use `addresses` from now on if the socket is connected to one of them; return whether it is."""
        if not self._parser.established or self._address not in addresses:
            return False
        self._addresses = addresses
        return True

    def close(self, *, drain: bool) -> None:
        """Accept no more messages. With `drain`, accepted ones are still sent while `SocketPoller.wait` is called."""
        self._closing = True
        if not drain or not self._queue:
            self._end()

    def _end(self) -> None:
        self._closing = True
        self._dial.cancel()
        self._queue.clear()
        self._disconnect()

    # --- the connection -----------------------------------------------------------------------------

    def use_connection(self, connection: Connection) -> None:
        self._connection = connection
        self._parser = ZmtpParser(ANSWER_BYTES_MAX)
        self._waits_to_write, self._pings, self._greeting_due = False, 0, math.inf
        self._window = SendWindow() if self._yielding and not self._address.startswith("ipc://") else None
        self._sockets.register(connection, _IN, self._on_ready)
        if not try_send(connection, handshake("PUSH")):
            self._on_connection_lost()

    def _on_ready(self, events: int) -> None:
        if events & ~_OUT:
            self._read()
        if self._connection is not None and self._parser.established and self._queue:
            self._write()

    def _read(self) -> None:
        connection = self._connection
        assert connection is not None, "events need a connection"
        was_established = self._parser.established
        try:
            data = self._sockets.receive(connection)
            if data and (answers := self._parser.feed(data)):
                self.answer = answers[-1]
        except BlockingIOError:
            return
        except OSError, PeerFault:
            data = b""
        if not data:
            self._on_connection_lost()
            return
        if self._parser.established and not was_established:
            self._established_at = time.monotonic()
            self._attempt_ms = ATTEMPT_MS_MIN
            if self._first_message is not None:
                self._queue.appendleft(memoryview(frame_head(len(self._first_message)) + self._first_message))
        if self._parser.reply:
            reply, self._parser.reply = self._parser.reply, b""
            if not self._queue:  # any message shows that this side is alive
                self._queue.append(memoryview(reply))
                self._write()

    def _write(self) -> None:
        connection = self._connection
        assert connection is not None, "writing needs a connection"
        window = self._window
        try:
            if window is not None:
                window.update(time.monotonic(), unacknowledged_bytes(connection.fileno()))
            while self._queue and (window is None or window.room > 0):
                data = self._queue[0]
                sent = connection.send(data if window is None else data[: window.room])
                if window is not None:
                    window.wrote(sent)
                if sent < len(data):
                    self._queue[0] = data[sent:]
                    break
                self._queue.popleft()
        except BlockingIOError:
            pass
        except OSError:
            self._on_connection_lost()
            return
        is_window_full = window is not None and window.room <= 0
        if self._queue and is_window_full:
            self._sockets.poll(self._on_poll)  # the kernel has no event for an acknowledgement
        elif window is not None and not self._queue:
            window.pause()
        if self._closing and not self._queue:
            self._end()
        else:
            self._watch_writable(wanted=bool(self._queue) and not is_window_full)

    def _watch_writable(self, *, wanted: bool) -> None:
        if wanted != self._waits_to_write and self._connection is not None:
            self._waits_to_write = wanted
            self._sockets.modify(self._connection.fileno(), _IN | _OUT if wanted else _IN)

    def _on_connection_lost(self) -> None:
        """Connect again. A lossless link does so only if its reader still runs, which then detects the lost packets."""
        was_established = self._parser.established
        if self._closing or (self._queued_max is None and not was_established):
            self._end()
            return
        lasted_ms = (time.monotonic() - self._established_at) * 1000 if was_established else 0.0
        if self._on_refused is not None and lasted_ms > self._first_pause_ms:
            self._prompt_attempts = PROMPT_ATTEMPTS
        if lasted_ms > self._longest_pause_ms:
            self._pause_ms = self._first_pause_ms
            self._attempts = self._addresses.index(self._address)  # it has worked, so it is the first to try
        self._queue.clear()
        self._disconnect()
        if self._queued_max is not None:
            self._dial_in_thread(after_loss=True)
            return
        connection = self._try_connect()
        if connection is None:
            self._end()
        else:
            self.use_connection(connection)

    def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        self._parser = ZmtpParser(ANSWER_BYTES_MAX)
        if connection is not None:
            self._sockets.unregister(connection.fileno())
            connection.close()

    # --- dialling -----------------------------------------------------------------------------------

    def _try_connect(self) -> socket.socket | None:
        """Connect to an actor of this node that listens already; this does not block."""
        if not self._address.startswith("ipc://"):
            return None
        try:
            connection = connect(self._address)
        except OSError:
            return None
        self._attempts = 1
        return connection

    def dial_now(self) -> None:
        """Connect now instead of after the retry pause: a message from the other side has arrived.

        An attempt in progress may hang, because it began while the other side was not reachable. It is replaced, but
        the next one gets twice the time: a connection with its TLS handshake can take longer than the time between two
        messages.
        """
        now = time.monotonic()
        if self._connection is not None or self._closing or now < self._dialled_at + self._first_pause_ms / 1000:
            return
        began_at = self._dial.attempt_began_at
        if now < began_at + self._attempt_ms / 1000:
            return
        if began_at > 0:
            self._attempt_ms = min(2 * self._attempt_ms, ATTEMPT_MS_MAX)
        self._dialled_at = now
        self._pause_ms = self._first_pause_ms
        self._dial.cancel()
        self._dial = _Dial(self._sockets)
        self._dial_in_thread()

    def _dial_in_thread(self, *, after_loss: bool = False) -> None:
        name = f"dial {self._address}"
        threading.Thread(target=self._connect, args=(self._dial, after_loss), name=name, daemon=True).start()

    def _connect(self, dial: _Dial, pause_first: bool) -> None:
        """Connect, in a thread: retry until there is a connection or `dial` is cancelled.

        After a lost connection the thread pauses first: a proxy accepts connections that it cannot forward, and a
        member closes those meant for the previous owner of its address.
        """
        cancelled = dial.cancelled
        while not cancelled.is_set():
            if self._prompt_attempts > 0:
                self._prompt_attempts -= 1
            elif pause_first:
                dial.attempt_began_at = 0.0
                # Random, so that the members do not all connect at the same time. No `Event.wait`: in some builds of
                # Python it follows the time of day, so a clock that is set back would prolong it by as much.
                time.sleep(self._pause_ms * self._rng.uniform(0.75, 1.25) / 1000)
                self._pause_ms = min(2 * self._pause_ms, self._longest_pause_ms)
            pause_first = True
            for _ in self._addresses:
                if cancelled.is_set():
                    return
                dial.attempt_began_at = time.monotonic()
                # Counted before it ends: the address after one that hangs, or belongs to another member, is the next.
                address = self._addresses[self._attempts % len(self._addresses)]
                self._attempts += 1
                try:
                    connection = self._connect_to(address)
                except OSError as error:
                    if self._on_refused is not None and isinstance(error, ConnectionRefusedError):
                        self._on_refused()
                    continue
                self._sockets.hand_over(connection, partial(self._on_dialled, dial, address))
                return

    def _on_dialled(self, dial: _Dial, address: str, connection: Connection) -> None:
        if dial.cancelled.is_set():
            connection.close()
        else:
            self._address = address
            self.use_connection(connection)
            if self._connection is not None:
                self._on_ready(_IN)  # the end of a TLS handshake and the first data can have arrived together


class _Dial:
    """What a socket and its thread that connects know of each other."""

    def __init__(self, sockets: SocketPoller) -> None:
        self.cancelled = threading.Event()
        """Set when the thread must end."""
        self.attempt_began_at = 0.0
        """The time at which the current attempt began; 0 during a pause."""
        self._dialling = sockets.dialling
        self._dialling.add(self.cancelled)

    def cancel(self) -> None:
        self.cancelled.set()
        self._dialling.discard(self.cancelled)


def has_listener(address: str) -> bool:
    """Whether a process listens on `address`, which is `ipc://path`. This makes no connection."""
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as probe:
            probe.connect(address.removeprefix("ipc://"))
    except OSError as error:
        # A listener has another socket type, which the kernel refuses with another error.
        return error.errno not in (errno.ENOENT, errno.ECONNREFUSED)
    return True
