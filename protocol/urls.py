"""URLs as in etcd's flags, and the socket addresses they stand for.

Parses a URL, and decides which hosts a node can listen on, which peer URLs are valid, and which ones other members
connect to. Opens no socket and resolves no name.
Invariant: `Address.text` is the URL as given, because member ids are derived from it.
"""

from collections.abc import Iterable
from contextlib import suppress
from ipaddress import ip_address
from typing import Final, NamedTuple
from urllib.parse import urlsplit

TCP_SCHEMES: Final = ("http", "https")
UNIX_SCHEMES: Final = ("unix", "unixs")


class Address(NamedTuple):
    """One parsed URL."""

    text: str
    scheme: str
    host: str
    """Without brackets; the path of a unix socket."""
    port: int
    """0 for a unix socket."""

    @property
    def is_unix(self) -> bool:
        return self.scheme in UNIX_SCHEMES

    @property
    def secure(self) -> bool:
        return self.scheme in ("https", "unixs")

    @property
    def host_port(self) -> str:
        """Return `host:port`, with brackets around an IPv6 host."""
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def url(self) -> str:
        """Return the URL of this scheme, host and port; `text` can differ."""
        return f"{self.scheme}://{self.host if self.is_unix else self.host_port}"

    @property
    def is_local(self) -> bool:
        """Return whether only this machine can reach the address."""
        if self.is_unix or self.host == "localhost":
            return True
        try:
            return ip_address(self.host).is_loopback
        except ValueError:
            return False

    def zmq_bind(self) -> str:
        """Return the endpoint for ZeroMQ to listen on. libzmq resolves no names here, so localhost becomes
        127.0.0.1.
        """
        if self.is_unix:
            return f"ipc://{self.host}"
        host = "127.0.0.1" if self.host == "localhost" else self.host
        return f"tcp://{self._replace(host=host).host_port}"

    def peer_listen(self) -> str:
        """Return the address to listen on for other members: `tls://` for https, `tcp://` for http, or `ipc://`."""
        return self.zmq_bind() if self.is_unix else f"{self._peer_scheme}{self.zmq_bind().removeprefix('tcp')}"

    def peer_connect(self) -> str:
        """Return the address for a connection to another member, with the same schemes as `peer_listen`."""
        return f"ipc://{self.host}" if self.is_unix else f"{self._peer_scheme}://{self.host_port}"

    @property
    def _peer_scheme(self) -> str:
        return "tls" if self.secure else "tcp"


def parse_url(text: str) -> Address:
    """Return the parsed URL.

    Raises:
        ValueError: `text` is not a valid URL; the error has etcd's text.
    """
    text = text.strip()
    scheme, separator, rest = text.partition("://")
    scheme = scheme.lower()
    if scheme in UNIX_SCHEMES and separator:
        # etcd uses host and port as the name of the file, and a longer path unchanged.
        if not rest or "\0" in rest:
            raise ValueError(f"URL names no socket file: {text}")
        return Address(text, scheme, rest, 0)
    if scheme not in TCP_SCHEMES or not separator:
        raise ValueError(f"URL scheme must be http, https, unix, or unixs: {text}")
    parts = urlsplit(text)
    if parts.path or parts.query or parts.fragment:
        raise ValueError(f"URL must not contain a path: {text}")
    host, separator, port = parts.netloc.rpartition(":")
    plain = port.isascii() and port.isdigit() and int(port) <= 65535
    if not separator or not plain or (":" in host and not host.startswith("[")):
        raise ValueError(f'URL address does not have the form "host:port": {text}')
    if "@" in host:
        raise ValueError(f"URL must not contain a user: {text}")
    return Address(text, scheme, host.strip("[]").lower(), int(port))


def parse_listen_url(text: str) -> Address:
    """Return a URL to listen on: its host is an IP address, `localhost` or a unix socket.

    Raises:
        ValueError: `text` is not such a URL.
    """
    address = parse_url(text)
    if address.is_unix or address.host == "localhost":
        return address
    if not address.host:
        return address._replace(host="0.0.0.0")  # noqa: S104 - as in etcd; the caller decides whether to allow it
    try:
        ip_address(address.host)
    except ValueError:
        raise ValueError(f"expected IP in URL for binding ({text})") from None
    return address


def parse_peer_urls(urls: Iterable[str]) -> tuple[str, ...] | None:
    """Return peer URLs as etcd stores them, sorted and without duplicates, or None if etcd would refuse them."""
    try:
        return tuple(sorted({parse_url(url).text for url in urls})) or None
    except ValueError:
        return None


def connect_urls(peer_urls: Iterable[str]) -> tuple[str, ...]:
    """Return the valid URLs in the order in which other members try them: as given, but socket files last."""
    valid = []
    for url in peer_urls:
        with suppress(ValueError):
            valid.append(parse_url(url))
    return tuple(dict.fromkeys(address.text for address in sorted(valid, key=lambda address: address.is_unix)))
