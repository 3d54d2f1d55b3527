"""The endpoints that a client connects to first, and what the environment says about them."""

import os
import re
import shlex
import socket
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

ENDPOINTS_VARIABLE: Final = "ACTD_ENDPOINTS"
"""Environment variable with endpoints for clients that are created without any, separated by commas."""
DROP_IN: Final = Path("/etc/systemd/system/actd.service.d/directory.conf")
"""Points the Debian package's unit to a node with another `--dir`."""
LOCAL_ENDPOINTS: Final = ("tcp://127.0.0.1:2381", "tcp://127.0.0.1:22381", "tcp://127.0.0.1:32381")
"""The nodes of the shipped `cluster.toml`. A single node with default settings has the first one."""
_ENDPOINT: Final = re.compile(
    r"(?:(tcp|https?)://)?((?:[a-zA-Z0-9][\w.-]*|\[[0-9a-fA-F.]*:[\w:.%]*\]):(\d{1,5}))(?(1)/?)", re.ASCII
)


def is_zmq(endpoint: str) -> bool:
    """Return whether an endpoint speaks ZeroMQ; the others speak gRPC."""
    return endpoint.startswith("tcp://")


def is_local(host: str) -> bool:
    """Return whether a name or address is one of this machine."""
    with suppress(OSError, ValueError):
        for family, kind, _, _, address in socket.getaddrinfo(host, 0, type=socket.SOCK_DGRAM):
            with suppress(OSError), socket.socket(family, kind) as probe:
                probe.bind(address)
                probe.connect(probe.getsockname())  # a machine can be set to bind any address
                return True
    return False


def parse_endpoint(text: str, default_scheme: str = "tcp") -> str:
    """Return an endpoint in the form `scheme://host:port`, as servers name it.

    Raises:
        ValueError: `text` has none of the accepted forms, which the message names.
    """
    found = _ENDPOINT.fullmatch(text.strip()) if isinstance(text, str) else None
    if found is None or not 0 < int(found[3]) < 1 << 16:
        raise ValueError(
            f"{text!r} is not an endpoint: write http://host:2379 or https://host:2379 for gRPC, or tcp://host:2381 "
            "for ZeroMQ, with an IPv6 address in brackets"
        )
    return f"{found[1] or default_scheme}://{found[2]}"


def initial_endpoints(endpoints: str | Sequence[str] | None, *, has_tls: bool = False) -> tuple[str, ...]:
    """Return the given endpoints; for None, those of `ACTD_ENDPOINTS`, of `ETCDCTL_ENDPOINTS`, or of this machine.

    A string can contain several endpoints, separated by commas. With `has_tls`, `host:port` means `https://host:port`.
    Otherwise it means ZeroMQ, unless one has the port 2379.

    Raises:
        ValueError: there is no endpoint, one is invalid, or they are of both transports.
    """
    scheme = "https" if has_tls else "tcp"
    of_grpc = "https" if has_tls or etcdctl_variable("CACERT") or etcdctl_variable("CERT") else "http"
    if endpoints is None:
        endpoints = os.environ.get(ENDPOINTS_VARIABLE)
    if endpoints is None and (endpoints := etcdctl_variable("ENDPOINTS")):
        scheme = of_grpc
    if endpoints is None:
        endpoints = "127.0.0.1:2379" if has_tls else LOCAL_ENDPOINTS
    endpoints = list(filter(str.strip, endpoints.split(",")) if isinstance(endpoints, str) else endpoints)
    if any(re.fullmatch(r"[^/]*:2379\s*", str(each)) for each in endpoints):
        scheme = of_grpc
    found = tuple(dict.fromkeys(parse_endpoint(endpoint, scheme) for endpoint in endpoints))
    if not found:
        raise ValueError("a client needs at least one endpoint")
    if len(set(map(is_zmq, found))) > 1:
        raise ValueError(f"a client speaks either ZeroMQ (tcp://) or gRPC (http://, https://): {', '.join(found)}")
    return found


def default_directory() -> Path:
    """Return where this machine's node is: where its unit says, or where `actd init` makes it."""
    with suppress(OSError, ValueError, IndexError):
        if os.geteuid() == 0:
            return Path(shlex.split(DROP_IN.read_text().partition("RequiresMountsFor=")[2])[0].replace("%%", "%"))
    return Path("/var/lib/actd" if os.geteuid() == 0 else os.path.expanduser("~/.local/state/actd"))  # noqa: PTH111 - a user can lack a home


def endpoints_in(variables: Path) -> list[str]:
    """Return the endpoints in a file `env` of `actd init` or `actd user`; none if it names none."""
    found = re.search(r"ETCDCTL_ENDPOINTS='?([^\s']+)", variables.read_text())
    return found[1].split(",") if found else []


def etcdctl_variable(name: str) -> str | None:
    """Return the value of `ETCDCTL_<name>`, or None if it is missing or empty."""
    return os.environ.get(f"ETCDCTL_{name}") or None


def etcdctl_credentials() -> tuple[str, str]:
    """Return user and password as etcdctl reads them: `ETCDCTL_USER` is `name:password` without `ETCDCTL_PASSWORD`."""
    user, password = etcdctl_variable("USER") or "", etcdctl_variable("PASSWORD")
    if password is None:
        user, _, password = user.partition(":")
    return user, password
