"""Finds the initial members of a new cluster if the flags name a place to ask instead of the members.

The result becomes the value of --initial-cluster, as if an operator had given it. The place is the DNS or a registry,
in which each member registers and waits until all have. The registries use the keys of etcd, so that they work with its
tools:

- --discovery names discovery.etcd.io, or a directory of any server with the v2 API. An operator creates
  `URL/_config/size`, and each member adds `URL/ID` with `NAME=URL,...`.
- --discovery-endpoints names a cluster of etcd or actd. An operator creates `/_etcd/registry/TOKEN/_config/size`, and
  each member adds `/_etcd/registry/TOKEN/members/ID` with the same value.
"""

import base64
import http.client
import json
import ssl
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple, Protocol

from config.flags.translation import Resolve, advertised_peer_urls
from config.flags.values import Settings
from config.srv import SrvRecord, lookup_srv
from protocol.errors import ConfigError
from protocol.node import member_id_of
from protocol.urls import parse_url

CONFIG_DIRECTORY: Final = "_config"

REGISTRY: Final = "/_etcd/registry"
Call = Callable[[str, dict[str, Any]], dict[str, Any]]
"""Sends a request to the JSON gateway and returns the response. Raises `OSError` if no endpoint answers."""

SOURCES: Final = ("initial-cluster", "discovery", "discovery-srv", "discovery-endpoints")
"""Flags that say who the members are. Only one can be given."""
SERVICES: Final = {"https": "etcd-server-ssl", "http": "etcd-server"}
"""The DNS service for each scheme of peer URLs."""


class Registration(NamedTuple):
    """One member in a registry."""

    member: str
    """The member id, in hexadecimal."""
    urls: str
    """Its name and peer URLs, `NAME=URL,NAME=URL`."""


class Registry(Protocol):
    """The place where the members of one new cluster register. Methods raise `OSError` if a request fails."""

    size_key: str
    """The key in which an operator has stored the number of members."""

    def size(self) -> str:
        """Return the value of `size_key`, or an empty string."""
        ...

    def members(self) -> list[Registration]:
        """Return the registered members, the first one first."""
        ...

    def register(self, own: Registration) -> None: ...


def join_registry(registry: Registry, own: Registration, pause: Callable[[str], None]) -> str:
    """Register a member. Return the value for --initial-cluster when all members have registered.

    `pause` is called with the reason before each further attempt.

    Raises:
        ConfigError: the size is not valid, the cluster is complete without this member, or two members have one name.
    """
    while True:
        try:
            size = _size(registry)
            members = registry.members()[:size]
            if not any(each.member == own.member for each in members):
                if len(members) == size:
                    raise ConfigError(f"discovery: the cluster is full: {registry.size_key} allows {size} members")
                registry.register(own)
            elif len(members) < size:
                pause(f"{len(members)} of {size} members have registered")
            elif len({each.urls.partition("=")[0] for each in members}) < size:
                raise ConfigError("discovery: two members have the same --name; give each its own, and use a new token")
            else:
                return ",".join(each.urls for each in members)
        except OSError as error:
            pause(str(error))


def _size(registry: Registry) -> int:
    size = registry.size()
    if not size.isascii() or not size.isdigit() or int(size) == 0:
        raise ConfigError(
            f"discovery: {registry.size_key} must be the number of members, not {size!r}; create the key first"
        )
    return int(size)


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


def find_initial_members(
    settings: Settings,
    resolve: Resolve,
    pause: Callable[[str], None],
    lookup: Callable[[str], list[SrvRecord]] = lookup_srv,
) -> None:
    """Set --initial-cluster if the members are found by DNS or by another cluster.

    Args:
        settings: the settings of a node without data.
        resolve: returns the IP addresses of a host name.
        pause: called with the reason before each further attempt.
        lookup: returns the SRV records of a name.

    Raises:
        ConfigError: several flags say who the members are, or the members cannot be found.
    """
    given = [name for name in SOURCES if settings.text(name) and name in settings.given]
    if len(given) > 1:
        raise ConfigError(f"{' and '.join(map(settings.source, given))} both say who the members are; remove one")
    if given == ["discovery-srv"]:
        settings.given["initial-cluster"] = _members_from_dns(settings, resolve, lookup)
    elif given == ["discovery"]:
        _join_registry(settings, _v2_registry(settings), settings.text("discovery"), pause)
    elif given == ["discovery-endpoints"] or settings.text("discovery-token"):
        _join_registry(settings, _v3_registry(settings), settings.text("discovery-token"), pause)


def _members_from_dns(settings: Settings, resolve: Resolve, lookup: Callable[[str], list[SrvRecord]]) -> str:
    """Return the members in the SRV records. This node is the one with its own advertised URL.

    The records have no names, so the others get numbers until they publish their names, as in etcd.
    """
    domain, suffix = settings.text("discovery-srv"), settings.text("discovery-srv-name")
    own = [parse_url(url) for url in advertised_peer_urls(settings)]
    own_places = {(each.scheme, address, each.port) for each in own for address in {each.host, *resolve(each.host)}}
    found: list[str] = []
    problems: list[str] = []
    for scheme, service in SERVICES.items():
        name = f"_{service}{f'-{suffix}' if suffix else ''}._tcp.{domain}"
        try:
            records = lookup(name)
        except OSError as error:
            problems.append(f"{name}: {error}")
            continue
        for record in sorted(records):
            places = {(scheme, address, record.port) for address in {record.target, *resolve(record.target)}}
            member = settings.text("name") if places & own_places else str(len(found))
            found.append(f"{member}={scheme}://{record.target}:{record.port}")
    source = f"{settings.source('discovery-srv')}={domain}"
    if not found:
        raise ConfigError(f"{source}: {'; '.join(problems) or 'there are no SRV records for _etcd-server._tcp'}")
    if not any(member.startswith(f"{settings.text('name')}=") for member in found):
        raise ConfigError(
            f"{source}: no SRV record is for this node, {','.join(each.text for each in own)}; found {', '.join(found)}"
        )
    return ",".join(found)


def _join_registry(settings: Settings, registry: Registry, token: str, pause: Callable[[str], None]) -> None:
    urls = advertised_peer_urls(settings)
    named = ",".join(f"{settings.text('name')}={url}" for url in urls)
    # As in etcd, the ids of members and cluster are derived from this token.
    settings.given["initial-cluster-token"] = token
    own = Registration(f"{member_id_of(list(urls), token):x}", named)
    settings.given["initial-cluster"] = join_registry(registry, own, pause)


def _v2_registry(settings: Settings) -> V2Registry:
    url = settings.text("discovery")
    if not url.startswith(("http://", "https://")):
        raise ConfigError(f"{settings.source('discovery')}={url}: must be an http:// or https:// URL")
    return V2Registry(url, settings.text("discovery-proxy"), settings.milliseconds("discovery-request-timeout") / 1000)


def _v3_registry(settings: Settings) -> V3Registry:
    token, endpoints = settings.text("discovery-token"), settings.parts("discovery-endpoints")
    if not token or not endpoints:
        raise ConfigError("both --discovery-token and --discovery-endpoints must be set")
    user, colon, password = settings.text("discovery-user").partition(":")
    certificate, ca_file = settings.text("discovery-cert"), settings.text("discovery-cacert")
    try:
        context = ssl.create_default_context(cafile=ca_file or None)
        if certificate:
            context.load_cert_chain(certificate, settings.text("discovery-key") or None, password=lambda: "")
    except (OSError, ValueError) as error:
        raise ConfigError(f"--discovery-cert, --discovery-key or --discovery-cacert cannot be used: {error}") from error
    if settings.boolean("discovery-insecure-skip-tls-verify"):
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    plain = settings.boolean("discovery-insecure-transport") and not certificate and not ca_file
    client = JsonClient(
        [url if "://" in url else f"{'http' if plain else 'https'}://{url}" for url in endpoints],
        settings.milliseconds("discovery-request-timeout") / 1000,
        context,
        user,
        password if colon else settings.text("discovery-password"),
    )
    return V3Registry(token, client.call)
