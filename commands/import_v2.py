"""Copies the keys of a running server with API v2 (etcd 2.0 to 3.5) to actd: files, directories and times to live.

`actd import-v2 http://old:2379 --to http://new:2379`. Each run copies only what differs, and reports the
remaining differences, so repeat it when no program writes to the old server any more. It also raises the index of the
new server above that of the old one: programs that continue with an old index get the error 401, and read again. Hidden
keys are in no list; name them with `--hidden`.
"""

import http.client
import json
import re
import ssl
import time
from base64 import b64encode
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from pathlib import Path
from typing import Annotated, Any, Final, NamedTuple
from urllib.parse import quote, unquote, urlencode, urlsplit

import typer
from rich.console import Console
from rich.progress import track

from commands.command import Command
from protocol.certificate import load_certificate
from protocol.errors import NodeError

EXIT_DIFFERENT: Final = 1
TIMEOUT_S: Final = 60
KEY_NOT_FOUND: Final = 100
TTL_TOLERANCE_S: Final = 3
"""Both servers round times to live to seconds, and are read one after the other."""
SHOWN_DIFFERENCES: Final = 20

app = Command("import-v2", __doc__)


class ImportFailed(NodeError):
    """A server cannot be reached, or has refused a request; the text says which and why."""


class Node(NamedTuple):
    """A file, or a directory if `value` is None."""

    value: str | None
    created: int
    ttl_s: int
    """Remaining time to live; 0: none."""

    def equals(self, other: Node | None) -> bool:
        """Return whether another server has the same node."""
        if other is None or self.value != other.value or bool(self.ttl_s) != bool(other.ttl_s):
            return False
        return abs(self.ttl_s - other.ttl_s) <= TTL_TOLERANCE_S


class V2Server:
    """The API v2 of one server; `url` can contain a name and password."""

    def __init__(self, url: str, context: Callable[[], ssl.SSLContext]) -> None:
        shown = re.sub(r"^(\w+://)?.*@", r"\1", url)
        try:
            parts = urlsplit(url)
            port = parts.port or 2379
        except ValueError as error:  # its text can have a part of the password
            raise ImportFailed(f"{shown}: {error if shown == url else 'is no valid URL'}") from error
        if parts.scheme not in ("http", "https") or not parts.hostname:
            raise ImportFailed(f"{shown}: must begin with http:// or https:// and have a host")
        self.name = f"{parts.scheme}://{parts.hostname}:{port}"
        address = parts.hostname, port
        self._connection = (
            http.client.HTTPSConnection(*address, timeout=TIMEOUT_S, context=context())
            if parts.scheme == "https"
            else http.client.HTTPConnection(*address, timeout=TIMEOUT_S)
        )
        self._headers = {}
        if parts.username:
            login = f"{unquote(parts.username)}:{unquote(parts.password or '')}"
            self._headers["Authorization"] = f"Basic {b64encode(login.encode()).decode()}"

    def close(self) -> None:
        self._connection.close()

    def call(self, method: str, path: str, body: str = "", content_type: str = "") -> tuple[Any, int]:
        """Return the JSON of a response and its `X-Etcd-Index`.

        Raises:
            ImportFailed: the server does not respond, or refuses the request.
        """
        headers = self._headers | ({"Content-Type": content_type} if content_type else {})
        where = f"{self.name}{path.partition('?')[0]}"
        try:
            self._connection.request(method, path, body.encode() or None, headers)
            response = self._connection.getresponse()
            text = response.read().decode(errors="replace")
        except (OSError, http.client.HTTPException) as error:
            raise ImportFailed(f"{where}: {error or type(error).__name__}") from error
        try:
            found = json.loads(text)
        except ValueError:
            raise ImportFailed(f"{where}: status {response.status}; is API v2 turned on (--enable-v2)?") from None
        if response.status >= 300 and found.get("errorCode") != KEY_NOT_FOUND:
            raise ImportFailed(f"{where}: {text.strip()}")
        return found, int(response.headers.get("X-Etcd-Index", 0))

    def read(self, paths: list[str]) -> tuple[dict[str, Node], int]:
        """Return all nodes at and below some paths, and the index of the last change."""
        self._connection.close()  # it can have been idle for too long; the next request opens it again
        nodes: dict[str, Node] = {}
        index = 0
        for path in paths:
            found, index = self.call("GET", f"/v2/keys{quote(path)}?recursive=true&quorum=true")
            nodes |= _nodes_of(found.get("node"))
        return nodes, index

    def change(self, method: str, path: str, **parameters: str) -> None:
        if method == "PUT":
            self.call(method, f"/v2/keys{quote(path)}", urlencode(parameters), "application/x-www-form-urlencoded")
        else:
            self.call(method, f"/v2/keys{quote(path)}?{urlencode(parameters)}")


def _nodes_of(top: Mapping[str, Any] | None) -> Iterator[tuple[str, Node]]:
    """Yield a node of a response and all nodes below it, with their paths. The root is no node."""
    waiting = [top] if top else []
    while waiting:
        node = waiting.pop()
        waiting += node.get("nodes") or ()
        if node.get("key", "/") != "/":
            value = None if node.get("dir") else node.get("value", "")
            yield node["key"], Node(value, node["createdIndex"], node.get("ttl", 0))


def copy(old: dict[str, Node], new: dict[str, Node], target: V2Server, began: float) -> Iterator[str]:
    """Create and change nodes of `target`; yield the path of each.

    Nodes are created in their original order, so queues keep theirs. A file that should be a directory, or the reverse,
    does not change. `began` is the time at which `old` was read.
    """
    for path, node in sorted(old.items(), key=lambda item: (item[1].created, item[0])):
        known = new.get(path)
        if node.equals(known) or (known is not None and (known.value is None) != (node.value is None)):
            continue
        parameters = {"dir": "true"} if node.value is None else {"value": node.value}
        if known is not None and node.value is None:
            parameters["prevExist"] = "true"
        if node.ttl_s:
            parameters["ttl"] = str(max(1, node.ttl_s - round(time.monotonic() - began)))
        target.change("PUT", path, **parameters)
        yield path


def differences(old: dict[str, Node], new: dict[str, Node]) -> list[str]:
    """Return a line for each node that the new server lacks or has differently."""
    return [
        f"{path}: {'differs' if path in new else 'missing'}"
        for path, node in sorted(old.items())
        if not node.equals(new.get(path))
    ]


def copy_changes(
    old_server: V2Server, new_server: V2Server, paths: list[str], *, delete: bool, console: Console
) -> tuple[int, int]:
    """Copy what differs; return the number of copied nodes and of all nodes. With `delete`, delete all other nodes."""
    began = time.monotonic()
    old, index = old_server.read(paths)
    new_server.call("PUT", "/v2/index", json.dumps({"above": index}), "application/json")
    new, _ = new_server.read(paths)
    for path in sorted(new.keys() - old.keys()) if delete else ():
        new_server.change("DELETE", path, recursive="true")
    pending = sum(not node.equals(new.get(path)) for path, node in old.items())
    copied = sum(1 for _ in track(copy(old, new, new_server, began), "copying", pending, console=console))
    return copied, len(old)


@app.command()
def main(
    source: Annotated[str, typer.Argument(help="URL of the old server; can contain NAME:PASSWORD@")],
    to: Annotated[str, typer.Option(help="URL of the new server")] = "http://127.0.0.1:2379",
    hidden: Annotated[
        list[str] | None, typer.Option(help="also copy this hidden key or directory; can be repeated")
    ] = None,
    delete: Annotated[bool, typer.Option(help="delete the keys that only the new server has")] = False,
    compare: Annotated[bool, typer.Option(help="only report the differences")] = False,
    cacert: Annotated[Path | None, typer.Option(help="CA of both servers, PEM; default: those of the system")] = None,
    cert: Annotated[Path | None, typer.Option(help="client certificate for both servers, PEM")] = None,
    key: Annotated[Path | None, typer.Option(help="private key of the certificate, PEM")] = None,
) -> None:
    """Copy the keys of API v2 from one server to another. Exit with status 1 if differences remain."""
    console = Console()

    def context() -> ssl.SSLContext:
        made = ssl.create_default_context(cafile=cacert)
        if cert is not None:
            load_certificate(made, cert, key)
        return made

    paths = ["/", *(hidden or ())]
    with closing(V2Server(source, context)) as old_server, closing(V2Server(to, context)) as new_server:
        if not compare:
            copied, known = copy_changes(old_server, new_server, paths, delete=delete, console=console)
            console.print(f"{copied} of {known} keys and directories copied")
        old, new = old_server.read(paths)[0], new_server.read(paths)[0]
    found = differences(old, new)
    for line in found[:SHOWN_DIFFERENCES]:
        console.print(line, markup=False, highlight=False)
    console.print(
        f"{len(found)} differences; {len(new.keys() - old.keys())} keys and directories only on the new server"
    )
    raise typer.Exit(EXIT_DIFFERENT if found else 0)


if __name__ == "__main__":
    app()
