"""Requests of the v2 and the v3 API on the same few keys, and reads that meet an injected bug."""

import base64
import http.client
from collections.abc import Iterator
from contextlib import closing
from random import Random
from typing import Final

from protocol.errors import WIRE_ERRORS, ErrorCode
from protocol.protobuf import rpc_pb2 as rpc
from testing.chaos.cluster.actors_with_faults import FAILING_KEY
from testing.chaos.random_requests.requests_to_all_rpcs import ROOT, TRANSPORTS, Step
from testing.chaos.random_requests.rpc_list import RPCS
from testing.chaos.random_requests.rpc_transports import NO_ANSWER, CallResult
from testing.chaos.random_requests.v2_requests import V2HttpRequest, random_v2_request

INTERNAL_TEXT: Final = WIRE_ERRORS[ErrorCode.INTERNAL].text
PATHS: Final = ("/a", "/a/b", "/a/b", "/a/b/c")
CHANGES_PER_DIRECTORY: Final = 10
"""A write by v2 makes the directories above it permanent, so the rarer states arise only in a new directory."""
_HEADERS: Final = {"Authorization": "Basic " + base64.b64encode(f"{ROOT}:{ROOT}".encode()).decode()}


def shared_key_requests(rng: Random, directory: str) -> Iterator[Step | V2HttpRequest]:
    """Yield changes of `PATHS` in a new directory, each followed by a listing, and then reads of `FAILING_KEY`."""

    def v3(name: str, request: rpc.PutRequest | rpc.DeleteRangeRequest | rpc.RangeRequest) -> Step:
        return Step(RPCS[f"etcdserverpb.KV/{name}"], (request,), ROOT, rng.choice(TRANSPORTS))

    for number in range(CHANGES_PER_DIRECTORY):
        path = directory + rng.choice(PATHS)
        chance = rng.random()
        if number < 3 or chance < 0.15:
            yield v3("Put", rpc.PutRequest(key=path.encode()))
        elif chance < 0.45:
            yield v3("DeleteRange", rpc.DeleteRangeRequest(key=path.encode()))
        elif chance < 0.65:
            yield V2HttpRequest("PUT", path, {"dir": "true"}, None, in_query=True)
        else:
            yield random_v2_request(rng, 1)._replace(path=path)
        yield V2HttpRequest("GET", directory, {"recursive": "true", "quorum": "true"}, None, in_query=True)
    yield v3("Range", rpc.RangeRequest(key=FAILING_KEY, serializable=rng.random() < 0.5))
    yield V2HttpRequest("GET", FAILING_KEY.decode(), {}, None, in_query=True)


def must_fail(request: Step | V2HttpRequest) -> bool:
    """Return whether a request reads `FAILING_KEY`."""
    if isinstance(request, V2HttpRequest):
        return request.path == FAILING_KEY.decode()
    return any(getattr(message, "key", b"") == FAILING_KEY for message in request.messages)


def send_v2(address: str, request: V2HttpRequest, timeout_s: float) -> CallResult:
    """Make a request as root. Every response of the store counts as "OK", also a refusal."""
    with closing(http.client.HTTPConnection(address, timeout=timeout_s)) as connection:
        try:
            target = f"/v2/keys{request.path}?{request.encoded_parameters(int)}"
            connection.request(request.method, target, headers=_HEADERS)
            response = connection.getresponse()
            text = response.read().decode(errors="replace")
        except (OSError, http.client.HTTPException) as error:
            return CallResult(NO_ANSWER, f"{type(error).__name__}: {error}")
    if INTERNAL_TEXT in text:
        return CallResult("INTERNAL", INTERNAL_TEXT)
    is_served = response.status < 500 and response.status != 401
    return CallResult("OK" if is_served else f"HTTP {response.status}", "")
