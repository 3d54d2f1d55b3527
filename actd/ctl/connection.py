"""etcdctl's connection flags and variables, for every command that talks to a cluster."""

import asyncio
import functools
import getpass
import inspect
import os
import re
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import datetime
from pathlib import Path
from typing import Annotated, Any, Final
from urllib.parse import urlsplit

import typer

from actd import ActdError, AsyncClient, Client, CurveKeys
from actd._tls import TlsFiles
from actd.clocks import check_clocks
from actd.ctl.server import server_module
from actd.endpoints import ENDPOINTS_VARIABLE, default_directory, endpoints_in, is_local
from actd.metrics import fetch_status
from protocol.durations import duration_s

DEFAULT_ENDPOINT: Final = "127.0.0.1:2379"
ENABLED_UNIT: Final = Path("/etc/systemd/system/multi-user.target.wants/actd.service")
DURATION_S_MAX: Final = 365 * 86400


def seconds(text: str | float) -> float:
    """Return a duration in seconds. It is written as for etcdctl, such as `1m30s`, or as a number of seconds."""
    with suppress(ValueError):
        total = duration_s(f"{text}s" if str(text)[-1:].isdigit() else str(text))
        if total <= DURATION_S_MAX:
            return total
    raise typer.BadParameter(f"{text!r} is no duration of up to a year: write 500ms, 5s or 1m30s")


def duration_option(*names: str, **options: Any) -> Any:
    """Return a `typer.Option` whose value is converted by `seconds`."""
    return typer.Option(*names, parser=seconds, metavar="DURATION", **options)


@dataclass(frozen=True)
class Connection:
    """Where a cluster is, and the credentials for it. `endpoints` are URLs, separated by commas."""

    endpoints: str
    timeout_s: float
    ca: Path | None = None
    cert: Path | None = None
    key: Path | None = None
    user: str = ""
    password: str = field(default="", repr=False)
    curve: CurveKeys | None = None
    discover: bool = True

    def options(self) -> dict[str, Any]:
        """Return the keyword arguments of a client: all but the endpoints and its name."""
        return {name: value for name, value in vars(self).items() if name != "endpoints"}

    def client(self) -> Client:
        return self._make(Client)

    def lasting_client(self) -> Client:
        """Return one that outlasts this machine's node. Without a leader that can list another cluster."""
        is_led = False
        if not self.discover:
            with suppress(ActdError), self.client() as local:
                is_led = bool(local.status().leader)
        return replace(self, discover=self.discover or is_led).client()

    def async_client(self) -> AsyncClient:
        return self._make(AsyncClient)

    def _make[AnyClient: (Client, AsyncClient)](self, kind: type[AnyClient]) -> AnyClient:
        try:
            return kind(self.endpoints, name="actdctl", **self.options())
        except (ValueError, ImportError) as error:
            raise typer.BadParameter(str(error)) from error


def _flag(name: str, text: str, **options: Any) -> Any:
    variable = f"ETCDCTL_{name.upper().replace('-', '_')}"
    return typer.Option(f"--{name}", envvar=variable, help=text, rich_help_panel="Connection", **options)


def _file(name: str, text: str) -> Any:
    return _flag(name, text, exists=True, dir_okay=False)


def _timeout(name: str, text: str) -> Any:
    return _flag(name, text, parser=seconds, metavar="DURATION")


def _connection(
    endpoints: Annotated[
        str | None, _flag("endpoints", f"host:port or URLs, with commas; default {DEFAULT_ENDPOINT}")
    ] = None,
    cacert: Annotated[Path | None, _file("cacert", "the CA of the members' certificates")] = None,
    cert: Annotated[Path | None, _file("cert", "this client's certificate")] = None,
    cert_key: Annotated[Path | None, _file("key", "the key of that certificate")] = None,
    login: Annotated[str | None, _flag("user", "NAME or NAME:PASSWORD; a missing password is asked for")] = None,
    login_password: Annotated[str, _flag("password", "the password of the user")] = "",
    command_timeout: Annotated[float, _timeout("command-timeout", "time limit of each request")] = 5,
    dial_timeout: Annotated[float, _timeout("dial-timeout", "raises that limit, which includes connecting")] = 0,
    curve_key: Annotated[Path | None, _file("curve-key", "this client's .key_secret file, for tcp://")] = None,
    curve_servers: Annotated[Path | None, _file("curve-servers", "the members' .key file, for tcp://")] = None,
) -> Connection:
    if endpoints == "":
        raise typer.BadParameter("--endpoints is empty")
    # An unset variable of a script must not mean root of this machine's cluster.
    is_empty = "" in (login, *map(os.environ.get, ("ETCDCTL_ENDPOINTS", "ETCDCTL_USER", "ETCDCTL_CERT", "ACTD_DIR")))
    is_elsewhere = ENDPOINTS_VARIABLE in os.environ or "ETCDCTL_DISCOVERY_SRV" in os.environ
    is_given = is_empty or cacert or cert or login or curve_key or is_elsewhere
    root = Path(os.environ.get("ACTD_DIR") or default_directory()) / "users" / "root"
    discover = True
    if not is_given and os.access(root / "env", os.R_OK):
        known = endpoints_in(root / "env")
        if not endpoints or set(endpoints.split(",")) <= set(known):
            endpoints, cacert, discover = endpoints or _local_endpoints(root.parents[1], known), root / "ca.pem", False
            cert = cert_key = root / "client.pem"
    if endpoints:
        scheme = "https" if cacert or cert else "http"
    elif endpoints := os.environ.get(ENDPOINTS_VARIABLE, ""):
        scheme = "https" if cacert or cert else "tcp"  # as for `Client`
    elif "ACTD_DIR" in os.environ or _has_node(root.parents[1]):  # another store can be on loopback
        cause = "this user cannot read" if _has_node(root.parents[1]) else "no node has written"
        cause = "a flag or a variable rules out" if is_given else cause
        raise typer.BadParameter(f"{cause} the credentials in {root}, so give --endpoints")
    else:
        endpoints, scheme = DEFAULT_ENDPOINT, "https" if cacert or cert else "http"
    given = [each.strip() for each in endpoints.split(",") if each.strip()]
    urls = ",".join(each if "://" in each else f"{scheme}://{each}" for each in given)
    if bool(curve_key) != bool(curve_servers):
        raise typer.BadParameter("give both --curve-key and --curve-servers")
    try:
        curve = CurveKeys.load(curve_key, curve_servers) if curve_key and curve_servers else None
    except ValueError as error:
        raise typer.BadParameter(str(error)) from error
    timeout_s = max(command_timeout, dial_timeout)
    if not timeout_s:
        raise typer.BadParameter("--command-timeout must be longer than 0")
    return Connection(
        urls, timeout_s, cacert, cert, cert_key, *_credentials(login or "", login_password), curve, discover
    )


def _has_node(directory: Path) -> bool:
    """Whether this machine has a node of `actd init`, also one that only root may look at."""
    return os.access(directory / "actd.yaml", os.F_OK) or (os.geteuid() != 0 and os.access(ENABLED_UNIT, os.F_OK))


def _local_endpoints(directory: Path, known: list[str]) -> str:
    """Return this machine's node; if that is a learner, has no store or does not run, a member of its timeline.

    The `known` endpoints can be those of the cluster from which it was copied, or on the other side of a recovery.
    """
    settings = directory / "actd.yaml"
    found = re.search(r"^advertise-client-urls:\W*([^\s,'\"]+)", settings.read_text(), re.MULTILINE)
    own = urlsplit(found[1] if found else "")
    if not is_local(own.hostname or ""):
        raise typer.BadParameter(
            f"{settings} advertises no address of this machine, so it can be a copy. If you mean the cluster that it "
            f"is from, add --endpoints {','.join(known)}"
        )
    if own.geturl() in known:
        with suppress(OSError), socket.create_connection((own.hostname, own.port or 0), timeout=1):
            if not _lacks_store(own.geturl(), directory / "users" / "root"):
                return own.geturl()
    with server_module("commands.pki.directory") as pki:
        return ",".join(pki.NodeDirectory(directory).other_endpoint() or [own.geturl()])


def _lacks_store(url: str, root: Path) -> bool:
    with suppress(ActdError, ValueError):
        damage = fetch_status(url, TlsFiles(root / "ca.pem", root / "client.pem", root / "client.pem"), 1).damage
        return damage is not None and not damage.usable
    return False


def _credentials(user: str, password: str) -> tuple[str, str]:
    if password or not user:
        return user, password
    name, colon, password = user.partition(":")
    if colon:
        return name, password
    if not sys.stdin.isatty():
        raise typer.BadParameter(f"the password of {name} is missing: set ETCDCTL_PASSWORD")
    return name, getpass.getpass(f"Password of {name}: ")


_PARAMETERS: Final = inspect.signature(_connection).parameters
FLAGS: Final = frozenset(parameter.annotation.__metadata__[0].default for parameter in _PARAMETERS.values())
"""The names of the connection flags. Each has a value."""


async def check_times(connection: Connection, times: list[datetime], *, is_for_writing: bool = False) -> None:
    """Call `check_clocks` for each."""
    async with connection.async_client() as client:
        for each in times:
            await check_clocks(client, each, is_for_writing=is_for_writing)


def with_connection(command: Callable[..., None], *, checks_clocks: bool = True) -> Callable[..., None]:
    """Return a function for typer that has the connection flags in place of the parameter `connection` of `command`.

    If it `checks_clocks`, it first calls `check_clocks` for each time among the arguments.
    """

    @functools.wraps(command)
    def connected(**arguments: Any) -> None:
        connection = _connection(**{name: arguments.pop(name) for name in _PARAMETERS})
        if times := [each for each in arguments.values() if checks_clocks and isinstance(each, datetime)]:
            asyncio.run(check_times(connection, times))
        command(connection=connection, **arguments)

    own = [each for each in inspect.signature(command).parameters.values() if each.name != "connection"]
    parameters = [each.replace(kind=each.KEYWORD_ONLY) for each in (*own, *_PARAMETERS.values())]
    vars(connected)["__signature__"] = inspect.Signature(parameters)
    connected.__annotations__ = {each.name: each.annotation for each in parameters}
    return connected
