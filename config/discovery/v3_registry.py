"""A cluster of etcd or actd in which members register, for --discovery-endpoints.

An operator creates `/_etcd/registry/TOKEN/_config/size`. Each member adds `/_etcd/registry/TOKEN/members/ID` with
`NAME=URL,...`.
"""

import base64
import http.client
import json
import ssl
import urllib.error
import urllib.request
from collections.abc import Callable, Sequence
from typing import Any, Final

from config.discovery.member_registry import Registration

REGISTRY: Final = "/_etcd/registry"

Call = Callable[[str, dict[str, Any]], dict[str, Any]]
"""Sends a request to the JSON gateway and returns the response. Raises `OSError` if no endpoint answers."""


class V3Registry:
    """The keys of the new cluster with the name `token`; see `Registry`."""

    def __init__(self, token: str, call: Call) -> None:
        self.size_key = f"{REGISTRY}/{token}/_config/size"
        self._prefix = f"{REGISTRY}/{token}/members/"
        self._call = call

    def size(self) -> str:
        """Return the value of `size_key`, or an empty string."""
        found = self._call("/v3/kv/range", {"key": _encode(self.size_key)}).get("kvs", [])
        return _decode(found[0].get("value", "")) if found else ""

    def members(self) -> list[Registration]:
        prefix = self._prefix
        request = {"key": _encode(prefix), "range_end": _encode(prefix[:-1] + "0")}  # the character after "/"
        found = self._call("/v3/kv/range", request).get("kvs", [])
        found.sort(key=lambda pair: int(pair["create_revision"]))
        return [
            Registration(_decode(pair["key"]).removeprefix(prefix), _decode(pair.get("value", ""))) for pair in found
        ]

    def register(self, own: Registration) -> None:
        self._call("/v3/kv/put", {"key": _encode(self._prefix + own.member), "value": _encode(own.urls)})


def _encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def _decode(text: str) -> str:
    return base64.b64decode(text).decode(errors="replace").strip()


class JsonClient:
    """Sends requests to the JSON gateway of a cluster, to the first endpoint that answers.

    Args:
        endpoints: URLs.
        timeout_s: the time limit of a request.
        context: the TLS settings for https URLs.
        user: the user, or an empty string without authentication.
        password: the user's password.
    """

    def __init__(
        self, endpoints: Sequence[str], timeout_s: float, context: ssl.SSLContext | None, user: str, password: str
    ) -> None:
        self._endpoints = endpoints
        self._timeout_s = timeout_s
        self._credentials = {"name": user, "password": password}
        # As in etcd, a proxy for HTTP is not used.
        handlers = [urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)]
        self._opener = urllib.request.build_opener(*handlers)

    def call(self, path: str, body: dict[str, Any]) -> dict[str, Any]:
        """Return the response to a request.

        Raises:
            OSError: no endpoint has answered with success.
        """
        error = OSError("there are no endpoints")
        for endpoint in self._endpoints:
            try:
                headers = {}
                if self._credentials["name"]:
                    granted = self._post(f"{endpoint}/v3/auth/authenticate", self._credentials, {})
                    headers = {"Authorization": str(granted.get("token", ""))}
                return self._post(f"{endpoint}{path}", body, headers)
            except urllib.error.HTTPError as refused:
                with refused:
                    error = OSError(f"{endpoint}: {refused.read(1000).decode(errors='replace').strip()}")
            except (OSError, ValueError, http.client.HTTPException) as failed:
                error = OSError(f"{endpoint}: {failed}")
        raise error

    def _post(self, url: str, body: dict[str, Any], headers: dict[str, str]) -> dict[str, Any]:
        request = urllib.request.Request(url, json.dumps(body).encode(), headers)  # noqa: S310 - http or https
        with self._opener.open(request, timeout=self._timeout_s) as response:
            answer = json.load(response)
        if not isinstance(answer, dict):
            raise ValueError("the response is not a JSON object")
        return answer
