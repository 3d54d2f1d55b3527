"""Random requests to etcd's v2 keys API, and responses in a form that two servers share.

Indexes, times and the names of in-order keys differ between servers. Requests have them relative to the server's first
index, and responses are converted back.
"""

import json
import re
from collections.abc import Callable
from random import Random
from typing import Any, Final, NamedTuple
from urllib.parse import quote_from_bytes, urlencode

NAMES: Final = (b"a", b"b", b"a-", b"a.", b"_h", b"c d", b"\xc3\xbc", b"\xff<&")
VALUES: Final = ("", "x", "y", "long " * 40, "\u2028<&>\n\x01", "ü")
TTLS_S: Final = ("1000000", "5000000", "", "", "900000000")
"""None of them ends during a run."""
INVALID: Final = ("", "-1", "1 ", "x", "0x1", "1_0", "tru", "18446744073709551616")
_NUMBER: Final = re.compile(r"\b\d+\b")
_IN_ORDER: Final = re.compile(r"(?<=/)\d{20}\b")


class V2HttpRequest(NamedTuple):
    """One request; `previous_index` is a value for `prevIndex`, relative to the server's first index."""

    method: str
    path: str
    """Percent-encoded, after `/v2/keys`."""
    parameters: dict[str, str]
    previous_index: int | None
    in_query: bool
    """Parameters are in the query also where a form could have them."""

    def encoded_parameters(self, index_of: Callable[[int], int]) -> str:
        """Return the parameters for a server that has `index_of(n)` as its n-th index."""
        index = {} if self.previous_index is None else {"prevIndex": str(index_of(self.previous_index))}
        return urlencode(self.parameters | index)


def random_v2_request(rng: Random, changes: int) -> V2HttpRequest:
    """Return a request; `changes` is the number of changes so far, which limits useful indexes."""
    method = rng.choice(("GET", "GET", "HEAD", "PUT", "PUT", "PUT", "PUT", "POST", "DELETE", "DELETE"))
    parts = [
        rng.choice(NAMES[:3] if rng.random() < 0.8 else NAMES) for _ in range(rng.choice((0, 1, 1, 2, 2, 2, 3, 4)))
    ]
    path = "".join("/" + quote_from_bytes(part) for part in parts) or rng.choice(("", "/"))
    parameters: dict[str, str] = {}
    index = None

    def maybe(probability: float, name: str, *values: str) -> None:
        if rng.random() < probability:
            parameters[name] = rng.choice(values)

    if method in ("GET", "HEAD"):
        maybe(0.5, "recursive", "true", "1", "false")
        maybe(0.3, "sorted", "true")
        maybe(0.3, "quorum", "true", "false")
    elif method == "DELETE":
        maybe(0.4, "dir", "true")
        maybe(0.25, "recursive", "true")
    else:
        maybe(0.8, "value", *VALUES)
        maybe(0.15, "dir", "true", "false")
        maybe(0.25, "ttl", *TTLS_S)
        maybe(0.3, "prevExist", "true", "false")
        maybe(0.1, "refresh", "true", "false")
        maybe(0.1, "noValueOnSuccess", "true")
        if parameters.get("refresh") == "true" and rng.random() < 0.8:
            parameters.pop("value", None)
            parameters["ttl"] = TTLS_S[0]
    if method in ("PUT", "DELETE"):
        maybe(0.15, "prevValue", *VALUES[:3])
        if rng.random() < 0.15:
            index = rng.randint(max(1, changes - 20), changes + 1)
    if rng.random() < 0.03:
        names = ("recursive", "dir", "ttl", "prevExist", "refresh", "sorted", "quorum", "waitIndex", "stream", "wait")
        parameters[rng.choice(names)] = rng.choice(INVALID)
        parameters.pop("wait", None) if parameters.get("wait") in ("1", "true") else None
    return V2HttpRequest(method, path, parameters, index, in_query=rng.random() < 0.3)


def random_v2_wait(rng: Random, changed_path: str) -> V2HttpRequest:
    """Return a wait without its `waitIndex`, which a change of the node at `changed_path` ends."""
    parts = changed_path.split("/")
    recursive = rng.random() < 0.6
    path = "/".join(parts[: rng.randint(1, len(parts))]) if recursive else changed_path
    return V2HttpRequest("GET", path, {"wait": "true", "recursive": str(recursive)}, None, in_query=True)


def comparable_json(text: bytes, number_of: Callable[[int], int]) -> Any:
    """Return a response's JSON without times, and with relative indexes.

    `number_of(index)` is the reverse of the function that `V2HttpRequest.encoded_parameters` gets.
    """
    return _comparable(json.loads(text), number_of) if text else None


def _comparable(value: Any, number_of: Callable[[int], int]) -> Any:
    if isinstance(value, list):
        # Unsorted lists of etcd are in random order.
        return sorted((_comparable(item, number_of) for item in value), key=lambda node: str(node.get("key")))
    if not isinstance(value, dict):
        return value
    result = {name: _comparable(item, number_of) for name, item in value.items() if name != "expiration"}
    result["expires"] = "expiration" in value
    for name in ("modifiedIndex", "createdIndex", "index"):
        if result.get(name):
            result[name] = number_of(result[name])
    if "ttl" in result:
        result["ttl"] = float(f"{result['ttl']:.1g}")
    for name in ("key", "cause"):
        if name in result:
            result[name] = _IN_ORDER.sub(lambda match: str(number_of(int(match.group()))), result[name])
    if result.get("errorCode") == 101:
        result["cause"] = _NUMBER.sub(lambda match: str(number_of(int(match.group()))), result["cause"])
    return result
