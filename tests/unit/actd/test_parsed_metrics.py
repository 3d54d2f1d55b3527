"""How the client parses /metrics, and its limits for a server that sends too much or too slowly."""

import contextlib
import math
import socket
import threading

import pytest

from actd import ActdError, CallTimedOut, Client, Metrics, Sample, TooLarge, Unavailable, Unsupported

PAGE = r"""# HELP calls_total calls{a="b"} 1
calls_total{method="Put",note="a \"b\", c\\n\n} 2"} 3
calls_total{method="Range"} 1.5e+03 1700000000
wait_seconds_bucket{le="1"} 0
wait_seconds_bucket{le="2"} 8
wait_seconds_bucket{le="+Inf"} 10
idle_bucket{le="+Inf"} 0
limit +Inf
"""
OK = b"HTTP/1.0 200 OK\r\n\r\n"


def test_samples_keep_labels_and_histograms() -> None:
    metrics = Metrics.parse(PAGE)
    assert metrics["calls_total"][0] == Sample({"method": "Put", "note": 'a "b", c\\n\n} 2'}, 3)
    assert [metrics.value("calls_total", **labels) for labels in ({}, {"method": "Put"}, {"a": "b"})] == [1503, 3, None]
    assert metrics.value("limit") == math.inf
    assert [metrics.quantile("wait_seconds", fraction) for fraction in (0, 0.4, 0.99)] == [1, 1.5, 2]
    assert metrics.quantile("idle", 0.5) is None


@pytest.mark.parametrize(
    ("first", "repeated", "timeout_s", "kind"),
    [
        (OK, b"x 1\n" * 10_000, 60, TooLarge),
        (OK, b"", 0.1, CallTimedOut),
        (OK + b"x 1\ny 1", None, 60, Unavailable),
        (b"HTTP/1.0 404 Not Found\r\n\r\n", None, 60, Unsupported),
    ],
    ids=["endless", "silent", "cut", "missing"],
)
def test_bad_page_is_an_error(first: bytes, repeated: bytes | None, timeout_s: float, kind: type[ActdError]) -> None:
    def serve() -> None:
        with server.accept()[0] as connection, contextlib.suppress(OSError):
            connection.recv(1000)
            connection.sendall(first)
            while repeated:
                connection.sendall(repeated)
            if repeated is not None:
                connection.recv(1)

    with socket.create_server(("127.0.0.1", 0)) as server:
        thread = threading.Thread(target=serve)
        thread.start()
        with Client(f"http://127.0.0.1:{server.getsockname()[1]}") as client, pytest.raises(ActdError) as caught:
            client.metrics(timeout_s=timeout_s)
        thread.join()
    assert type(caught.value) is kind
