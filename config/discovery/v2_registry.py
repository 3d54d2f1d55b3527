"""The discovery service of etcd 2, for --discovery: discovery.etcd.io, or a directory of any server with the v2 API.

An operator creates `URL/_config/size`. Each member adds `URL/ID` with `NAME=URL,...`.
"""

import http.client
import json
import urllib.error
import urllib.parse
import urllib.request
from typing import Any, Final

from config.discovery.member_registry import Registration

CONFIG_DIRECTORY: Final = "_config"


class V2Registry:
    """The keys below a discovery URL; see `Registry`.

    Args:
        url: the http or https URL of the directory.
        proxy: the URL of an HTTP proxy, or an empty string. As in etcd, proxies in the environment are not used.
        timeout_s: the time limit of a request.
    """

    def __init__(self, url: str, proxy: str, timeout_s: float) -> None:
        self._url = url.rstrip("/")
        self._timeout_s = timeout_s
        self.size_key = f"{self._url}/{CONFIG_DIRECTORY}/size"
        proxies = dict.fromkeys(("http", "https"), proxy) if proxy else {}
        self._opener = urllib.request.build_opener(urllib.request.ProxyHandler(proxies))

    def size(self) -> str:
        """Return the value of `size_key`, or an empty string."""
        return str(self._node(self.size_key).get("value", ""))

    def members(self) -> list[Registration]:
        try:
            nodes = sorted(self._node(self._url).get("nodes", []), key=lambda node: int(node["createdIndex"]))
            found = [Registration(node["key"].rpartition("/")[2], str(node.get("value", ""))) for node in nodes]
        except (AttributeError, KeyError, TypeError, ValueError) as error:
            raise OSError(f"{self._url}: the response is not a directory of the v2 API") from error
        return [each for each in found if each.member != CONFIG_DIRECTORY]

    def register(self, own: Registration) -> None:
        """Add a member. Fails if it exists: a repeated request must not change the order of the members."""
        url, form = f"{self._url}/{own.member}?prevExist=false", urllib.parse.urlencode({"value": own.urls}).encode()
        if not self._node(url, form):
            raise OSError(f"{url}: the member was not registered")

    def _node(self, url: str, form: bytes | None = None) -> dict[str, Any]:
        """Return the node in the response to a GET, or to a PUT of `form`. It is empty if it does not exist."""
        request = urllib.request.Request(url, form, method="PUT" if form else "GET")  # noqa: S310 - http or https
        try:
            with self._opener.open(request, timeout=self._timeout_s) as response:
                return dict(json.load(response)["node"])
        except urllib.error.HTTPError as refused:
            with refused:
                if refused.code == http.HTTPStatus.NOT_FOUND:
                    return {}
                raise OSError(f"{url}: {refused.read(1000).decode(errors='replace').strip()}") from refused
        except (OSError, http.client.HTTPException) as error:
            raise OSError(f"{url}: {error}") from error
        except (KeyError, TypeError, ValueError) as error:
            raise OSError(f"{url}: the response is not one of the v2 API") from error
