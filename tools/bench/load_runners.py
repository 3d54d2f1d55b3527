"""Runs the loads of small requests, with h2load or `go_client/`. A failed, empty or lost response is an error."""

import functools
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
from typing import Final

from actors.supervisor.process import die_with_parent
from protocol.protobuf import rpc_pb2 as rpc
from tools.bench.clients import grpc_load
from tools.bench.clients.grpc_load import BenchFailed
from tools.bench.go_programs import run_load
from tools.bench.load_table import BUSY_PROCESSES, INFLIGHT, KEY, VALUE_BYTES, Case
from tools.bench.target import Target

PUT_PATH: Final = "/etcdserverpb.KV/Put"
RANGE_PATH: Final = "/etcdserverpb.KV/Range"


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


def body_of(case: Case) -> bytes:
    """Return the request of a load of h2load."""
    request = rpc.PutRequest(key=KEY, value=b"v" * VALUE_BYTES) if case.writes else rpc.RangeRequest(key=KEY)
    return request.SerializeToString()


def rate_of(case: Case, target: Target, api_server_url: str) -> float:
    """Run one case against the leader or the API server. Return its requests per second, or raise `BenchFailed`."""
    if case.in_go:
        urls = [api_server_url] if case.needs_api_server else target.load_urls()
        (took_ms,) = run_load(case.load, urls, clients=case.inflight, requests=case.requests)["all"]
        return case.requests / took_ms * 1000
    with busy_processes(BUSY_PROCESSES if case.busy else 0):
        return _h2load(case, target)


def _h2load(case: Case, target: Target) -> float:
    binary = shutil.which("h2load")
    if binary is None:
        raise BenchFailed("h2load is not installed (Debian: apt-get install nghttp2-client)")
    leader, body = target.leader(), body_of(case)
    # A range without a result would be cheaper.
    grpc_load.unary(leader, PUT_PATH, body_of(case._replace(load="put")))
    answer = b"" if case.writes else grpc_load.unary(leader, RANGE_PATH, body)
    revision = target.revision()
    connections, streams = INFLIGHT[case.inflight]
    with tempfile.NamedTemporaryFile(buffering=0) as data:
        data.write(b"\0" + struct.pack(">I", len(body)) + body)
        command = [binary, "-n", str(case.requests), "-c", str(connections), "-m", str(streams), "-d", data.name]
        command += ["-H", "content-type: application/grpc", "-H", "te: trailers"]
        command.append(target.load_url(leader) + (PUT_PATH if case.writes else RANGE_PATH))
        text = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    return h2load_rate(case, text, 5 + len(answer), target.revision() - revision)


def h2load_rate(case: Case, text: str, answer_bytes: int, revisions: int) -> float:
    """Return the requests per second in h2load's output.

    h2load counts each HTTP 200 as a success, including gRPC errors. So puts are checked by the `revisions` that they
    have made, and ranges by the size of their responses, each of `answer_bytes` with its length prefix.

    Raises:
        BenchFailed: a request failed.
    """
    rate = re.search(r"finished in .*?, ([\d.]+) req/s", text)
    succeeded = re.search(r"(\d+) succeeded", text)
    data = re.search(r"\((\d+)\) data", text)
    if rate is None or succeeded is None or data is None or int(succeeded[1]) != case.requests:
        raise BenchFailed(f"h2load: {text.strip()}")
    if case.writes and revisions != case.requests:
        raise BenchFailed(f"{case.requests} puts moved the revision by {revisions}")
    if not case.writes and int(data[1]) != answer_bytes * case.requests:
        raise BenchFailed(f"{data[1]} bytes came for {case.requests} answers of {answer_bytes}")
    return float(rate[1])
