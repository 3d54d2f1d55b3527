"""Requests to the peer ports of etcd. They need a peer certificate, but no user."""

import json
import socket
import ssl
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException, HTTPResponse, HTTPSConnection
from typing import Any, Final

from actors.feeder.position import EtcdMember, SourceProblem
from actors.feeder.settings import FeederSettings, TlsFiles
from protocol.certificate import load_certificate
from protocol.urls import parse_url

SILENCE_S: Final = 5.0
"""etcd's own limit for its connections."""
PROBE_S: Final = 0.5


def tls_context(files: TlsFiles, side: ssl._SSLMethod) -> ssl.SSLContext:
    """Read the files anew, because they can be renewed. Without a CA nothing is verified, as with --peer-auto-tls."""
    context = ssl.SSLContext(side)
    context.check_hostname &= bool(files.ca)
    context.verify_mode = ssl.CERT_REQUIRED if files.ca else ssl.CERT_NONE
    if files.ca:
        context.load_verify_locations(files.ca)
    if files.cert:
        load_certificate(context, files.cert, files.key)
    return context


@contextmanager
def opened(
    settings: FeederSettings,
    url: str,
    path: str,
    headers: dict[str, str],
    timeout_s: float = SILENCE_S,
    body: str | None = None,
) -> Iterator[HTTPResponse]:
    """Return a context with the response to a GET. Any failure, also in the context, becomes a `SourceProblem`."""
    try:
        address = parse_url(url)
        connection = HTTPConnection(address.host, address.port, timeout=SILENCE_S)
        if address.secure:
            context = tls_context(settings.peer_tls, ssl.PROTOCOL_TLS_CLIENT)
            connection = HTTPSConnection(address.host, address.port, timeout=SILENCE_S, context=context)
        with closing(connection):
            connection.request("GET", path, body, {"X-Etcd-Cluster-ID": f"{settings.cluster:x}", **headers})
            connection.sock.settimeout(timeout_s)
            with connection.getresponse() as response:
                if response.status != HTTPStatus.OK:
                    raise HTTPException(f"{response.status} {response.read(200).decode(errors='replace').strip()}")
                if int(response.getheader("X-Etcd-Cluster-ID", f"{settings.cluster:x}"), 16) != settings.cluster:
                    raise HTTPException("is of another cluster")
                yield response
    except (OSError, HTTPException, ValueError) as error:
        raise SourceProblem(f"{url}{path}: {error}") from error


def ask(
    settings: FeederSettings,
    members: Sequence[EtcdMember],
    path: str,
    timeout_s: float = SILENCE_S,
    body: str | None = None,
) -> Any:
    """Return the JSON of the first member that answers, or raise `SourceProblem`."""
    failure = SourceProblem("etcd has no member")
    for url in [url for each in members for url in each.peer_urls]:
        try:
            with opened(settings, url, path, {}, timeout_s, body) as response:
                return json.load(response)
        except SourceProblem as problem:
            failure = problem
    raise failure


def members_of(settings: FeederSettings, asked: Sequence[EtcdMember]) -> tuple[EtcdMember, ...]:
    """Return the member list of etcd. Raises as `ask`."""
    return tuple(
        EtcdMember(
            id=each["id"],
            name=each.get("name", ""),
            peer_urls=each["peerURLs"],
            client_urls=each.get("clientURLs") or (),
            is_learner=each.get("isLearner", False),
        )
        for each in ask(settings, asked, "/members")
    )


def has_removed(settings: FeederSettings, member: int, version: str) -> bool:
    """Return whether etcd remembers the removal of an id that is no member. After a restore it does not."""
    headers = {"X-Server-Version": version, "X-Min-Cluster-Version": "3.0.0"}
    for url in [url for each in settings.members for url in each.peer_urls]:
        try:
            with opened(settings, url, f"/raft/stream/message/{member:x}", headers):
                pass
        except SourceProblem as problem:
            if str(problem.__cause__).startswith(f"{HTTPStatus.GONE} "):
                return True
    return False


def is_open(url: str) -> bool | None:
    """Return whether something listens at a URL; None if its machine does not say."""
    try:
        address = parse_url(url)
        socket.create_connection((address.host, address.port), PROBE_S, all_errors=True).close()
    except ExceptionGroup as errors:
        if errors.subgroup(ConnectionResetError):  # it is being closed
            return True
        return False if errors.subgroup(ConnectionRefusedError) and not errors.subgroup(TimeoutError) else None
    except OSError, ValueError:
        return None
    return True


def running(members: Sequence[EtcdMember]) -> dict[EtcdMember, bool | None]:
    """Return for each member what `is_open` says of its peer ports, which etcd closes last."""

    def probe(member: EtcdMember) -> bool | None:
        answers = set(map(is_open, member.peer_urls))
        return True if True in answers else None if None in answers else False

    with ThreadPoolExecutor(len(members) or 1) as threads:
        return dict(zip(members, threads.map(probe, members), strict=True))
