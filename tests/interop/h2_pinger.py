"""Sends HTTP/2 pings to a port every few milliseconds from a separate process: `python h2_pinger.py HOST:PORT PID`.

For each byte on stdin it prints the slowest response since the last output, in milliseconds, and the number of pings.
Time in which the process PID, or this one, waited for a CPU does not count.
"""

import os
import select
import socket
import struct
import sys
import time

from actors.gateway.transports.http2 import frames as wire

PING_INTERVAL_S = 0.003


class ProcessorWait:
    """The time that processes have waited for a CPU; the kernel counts it for the main thread."""

    def __init__(self, *pids: str) -> None:
        self._files = [os.open(f"/proc/{pid}/schedstat", os.O_RDONLY) for pid in pids]

    def total_s(self) -> float:
        """Return the sum of all processes in seconds."""
        return sum(int(os.pread(file, 100, 0).split()[1]) for file in self._files) / 1e9


def main() -> None:
    """Send pings until stdin ends."""
    host, port = sys.argv[1].rsplit(":", 1)
    queueing = ProcessorWait(sys.argv[2], "self")
    connection = socket.create_connection((host, int(port)))
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.sendall(wire.PREFACE + wire.frame_header(0, wire.SETTINGS, 0, 0))
    buffer = b""
    slowest_s, count, number = 0.0, 0, 0
    while True:
        number += 1
        sent_at = time.perf_counter() - queueing.total_s()
        token = struct.pack(">Q", number)
        connection.sendall(wire.ping(token, ack=False))
        answer = wire.ping(token, ack=True)
        while answer not in buffer:
            piece = connection.recv(65_536)
            assert piece, "the connection was closed"
            buffer += piece
        buffer = buffer.partition(answer)[2]
        slowest_s = max(slowest_s, time.perf_counter() - queueing.total_s() - sent_at)
        count += 1
        if select.select([0], [], [], PING_INTERVAL_S)[0]:
            if not os.read(0, 1):
                return
            print(f"{slowest_s * 1000:.1f} {count}", flush=True)
            slowest_s, count = 0.0, 0


if __name__ == "__main__":
    main()
