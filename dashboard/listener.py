"""The address of the pages, for the launcher and the command."""

import os
import socket
from typing import Final

TOKEN_VARIABLE: Final = "ACTD_DASHBOARD_TOKEN"  # noqa: S105 (only its name)
"""The token of the dashboard's own login. Other users of the machine could read it in a command line."""
LOOPBACK: Final = frozenset({"127.0.0.1", "localhost", "::1"})


class ListenRefused(Exception):
    """The address cannot be used; the text says why and what to do."""


def open_listener(address: str, *, allow_insecure: bool = False) -> socket.socket:
    """Return a socket that listens on `host:port`.

    Raises:
        ListenRefused: the address is invalid, in use, or reachable from other machines without `allow_insecure`.
    """
    host, _, port = address.rpartition(":")
    host = host.strip("[]")
    if not host or not port.isdigit() or int(port) > 65535:
        raise ListenRefused(f"{address!r} is not host:port")
    if host not in LOOPBACK and not allow_insecure:
        raise ListenRefused(
            f"{host} is not a loopback address, and passwords would be plain text on the network: use `ssh -L` or a "
            "proxy with TLS, or allow it with allow_insecure_listen"
        )
    try:
        return socket.create_server((host, int(port)), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
    except OSError as error:
        reason = os.strerror(error.errno) if error.errno else error  # `create_server` adds the address to its text
        raise ListenRefused(f"{address}: {reason}") from error


def url_of(listener: socket.socket, token: str = "") -> str:
    """Return the address of the pages for a browser on this machine. With `token`, it logs the browser in."""
    host, port = listener.getsockname()[:2]
    return f"http://{f'[{host}]' if ':' in host else host}:{port}/{token and f'#login={token}'}"
