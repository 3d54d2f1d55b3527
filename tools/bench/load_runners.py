"""The loads: h2load for gRPC, `grpc_load` for varied keys, `go_client/`, and the actd client for ZeroMQ.

Each returns requests per second, p50 and p99. A load with failed, empty or lost responses raises an error instead.
"""

import functools
import json
import os
import re
import shutil
import signal
import struct
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from actors.supervisor.process import die_with_parent
from protocol.protobuf import rpc_pb2 as rpc
from tools.bench.clients import grpc_load
from tools.bench.clients.grpc_load import BenchFailed
from tools.bench.go_programs import go_client
from tools.bench.load_table import INFLIGHT, KEY, KEYS_VARIED, VALUE_BYTES, Case

PUT_PATH: Final = "/etcdserverpb.KV/Put"
RANGE_PATH: Final = "/etcdserverpb.KV/Range"


class Measurement(NamedTuple):
    """One measurement. `cpu_us` is the CPU time of all server processes per request; 0: not measured."""

    per_s: float
    p50_ms: float
    p99_ms: float
    cpu_us: float = 0.0


@contextmanager
def busy_processes(count: int) -> Iterator[None]:
    """Run `count` processes that use all CPU time they get."""
    follow = functools.partial(die_with_parent, os.getpid(), signal.SIGKILL)
    command = [sys.executable, "-c", "while True: pass"]
    running = [subprocess.Popen(command, preexec_fn=follow) for _ in range(count)]
    try:
        yield
    finally:
        for process in running:
            process.kill()
            process.wait()


def prepare(address: str, cases: list[Case]) -> None:
    """Put the keys for the range loads, because a range without a result is cheaper."""
    put = rpc.PutRequest(key=KEY, value=b"v" * VALUE_BYTES)
    grpc_load.unary(address, PUT_PATH, put.SerializeToString())
    if any(case.varied and not case.writes for case in cases):
        varied(address, Case("put varied", 1000, grpc_load.BODIES_MAX))


def body_of(case: Case) -> bytes:
    """Return the request of a load with one fixed key."""
    if case.writes:
        return rpc.PutRequest(key=KEY, value=b"v" * VALUE_BYTES).SerializeToString()
    return rpc.RangeRequest(key=KEY, serializable=case.serializable).SerializeToString()


def h2load(address: str, url: str, case: Case) -> Measurement:
    """Run one case with h2load against `url`; `address` is the same member's client port without TLS.

    Raises:
        BenchFailed: h2load is not installed, or a response is missing or incomplete.
    """
    binary = shutil.which("h2load")
    if binary is None:
        raise BenchFailed("h2load is not installed (Debian: apt-get install nghttp2-client)")
    path = PUT_PATH if case.writes else RANGE_PATH
    body = body_of(case)
    answer = b"" if case.writes else grpc_load.unary(address, path, body)
    if not case.writes and not rpc.RangeResponse.FromString(answer).kvs:
        raise BenchFailed(f"{case.name}: the key {KEY!r} does not exist")
    connections, streams = INFLIGHT[case.inflight]
    with tempfile.TemporaryDirectory() as directory:
        data, log = Path(directory, "body"), Path(directory, "log")
        data.write_bytes(b"\0" + struct.pack(">I", len(body)) + body)
        command = [binary, "-n", str(case.requests), "-c", str(connections), "-m", str(streams), "-d", str(data)]
        command += ["-H", "content-type: application/grpc", "-H", "te: trailers", "--log-file", str(log)]
        command.append(url + path)
        text = subprocess.run(command, check=True, capture_output=True, text=True).stdout
        return h2load_measurement(case, text, log.read_text(), 5 + len(answer) if answer else 0)


def h2load_measurement(case: Case, text: str, log: str, answer_bytes: int) -> Measurement:
    """Return the measurement in h2load's report.

    h2load counts each HTTP 200 as a success, including gRPC errors. These have no message, so the total size of the
    messages shows whether all calls succeeded.

    Args:
        case: the case that was run.
        text: the output of h2load.
        log: its log file, with start time, status and duration in µs of each request.
        answer_bytes: size of one response with its length prefix; 0 for puts, which the revision verifies.

    Raises:
        BenchFailed: a request failed.
    """
    rate = re.search(r"finished in .*?, ([\d.]+) req/s", text)
    succeeded = re.search(r"(\d+) succeeded", text)
    data = re.search(r"\((\d+)\) data", text)
    if rate is None or succeeded is None or data is None or int(succeeded[1]) != case.requests:
        raise BenchFailed(f"{case.name}: h2load: {text.strip()}")
    if answer_bytes and int(data[1]) != answer_bytes * case.requests:
        raise BenchFailed(f"{case.name}: {data[1]} bytes came for {case.requests} answers of {answer_bytes}")
    rows = [line.split("\t") for line in log.splitlines()]
    if len(rows) != case.requests or any(row[1] != "200" for row in rows):
        raise BenchFailed(f"{case.name}: h2load logged {len(rows)} answers, or some that failed")
    latencies = sorted(int(row[2]) for row in rows)
    p50, p99 = (latencies[len(latencies) * share // 100] / 1000 for share in (50, 99))
    return Measurement(float(rate[1]), p50, p99)


def varied(address: str, case: Case) -> Measurement:
    """Run a load with varied keys in its own process."""
    connections, streams = INFLIGHT[case.inflight]
    method = "Put" if case.writes else "Range"
    arguments: list[str | int] = [address, method, connections, streams, case.requests, KEYS_VARIED, VALUE_BYTES]
    return _run([sys.executable, "-m", "tools.bench.clients.grpc_load", *arguments], case)


def zmq(endpoint: str, case: Case) -> Measurement:
    """Run one case with one Python process over ZeroMQ."""
    return _run(
        [sys.executable, "-m", "tools.bench.clients.zmq_load", endpoint, case.load, case.inflight, case.requests], case
    )


def go(url: str, case: Case) -> Measurement:
    """Run one case of `go_client/` against a member or an API server."""
    return _run([go_client(), url, case.load.removesuffix(" beside kubernetes"), case.inflight, case.requests], case)


def _run(command: list[str | int], case: Case) -> Measurement:
    done = subprocess.run([str(word) for word in command], check=False, capture_output=True, text=True)
    if done.returncode:
        raise BenchFailed(f"{case.name}: {done.stderr.strip()[-1000:]}")
    measured = json.loads(done.stdout)
    if measured["failed"] or measured["answered"] != case.requests:
        raise BenchFailed(
            f"{case.name}: {measured['failed']:.0f} of {case.requests} requests failed, "
            f"{measured['answered']:.0f} were answered"
        )
    return Measurement(measured["per_s"], measured["p50_ms"], measured["p99_ms"])
