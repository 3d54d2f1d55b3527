"""The HTTP pages of the client port over HTTP/1.1 and HTTP/2, with etcd's responses."""

import contextlib
import http.client
import json
import socket
from collections.abc import Iterator

import pytest
from clusters import wait_until
from echo_gateway import EchoGateway, echo_gateway
from http2_peer import Peer, frame, get_http2, plain, read_frames

from actors.gateway.apis.asgi import BODY_BYTES_MAX
from actors.gateway.transports.http2 import frames as wire
from config.cluster import LimitsConfig
from protocol.errors import ErrorCode
from protocol.types import NO_MEMBER

VERSION = {"etcdserver": "3.7.5", "etcdcluster": "3.7.0", "storage": "3.7.0"}


@pytest.fixture(name="gateway")
def running_gateway() -> Iterator[EchoGateway]:
    with echo_gateway() as gateway:
        yield gateway


def get(gateway: EchoGateway, path: str, method: str = "GET") -> tuple[int, str, dict[str, str]]:
    """Return status, body and header fields of one HTTP/1.1 request."""
    connection = http.client.HTTPConnection("127.0.0.1", gateway.client_port.port, timeout=20)
    try:
        connection.request(method, path)
        response = connection.getresponse()
        return response.status, response.read().decode(), {name.lower(): value for name, value in response.getheaders()}
    finally:
        connection.close()


def test_version_names_server_cluster_and_storage(gateway: EchoGateway) -> None:
    """Without a leader the cluster version is `not_decided`."""
    status, body, _ = get(gateway, "/version")
    assert (status, json.loads(body)) == (200, VERSION)

    gateway.core.leader = NO_MEMBER

    assert json.loads(get(gateway, "/version")[1])["etcdcluster"] == "not_decided"


def test_debug_vars_contains_raft_status(gateway: EchoGateway) -> None:
    """The page has etcd's variables."""
    status, body, _ = get(gateway, "/debug/vars")
    shown = json.loads(body)
    assert status == 200
    assert set(shown) == {"cmdline", "file_descriptor_limit", "raft.status"}
    assert shown["raft.status"]["id"] == "1f"


def test_health_of_healthy_node_is_true(gateway: EchoGateway) -> None:
    """The body is etcd's."""
    assert get(gateway, "/health")[:2] == (200, '{"health":"true","reason":""}')


def test_health_without_leader_is_false_unless_serializable(gateway: EchoGateway) -> None:
    """With `serializable=true` a local read is enough."""
    gateway.core.leader = NO_MEMBER

    assert get(gateway, "/health")[:2] == (503, '{"health":"false","reason":"RAFT NO LEADER"}')
    assert get(gateway, "/health?serializable=true")[0] == 200


def test_health_reports_alarms_unless_excluded(gateway: EchoGateway) -> None:
    gateway.core.errors = ["memberID:31 alarm:NOSPACE "]

    assert get(gateway, "/health")[:2] == (503, '{"health":"false","reason":"ALARM NOSPACE"}')
    assert get(gateway, "/health?exclude=CORRUPT&exclude=NOSPACE")[0] == 200
    gateway.core.errors = ["memberID:31 alarm:3 "]
    assert get(gateway, "/health")[:2] == (503, '{"health":"false","reason":"ALARM UNKNOWN"}')
    assert get(gateway, "/health?exclude=3")[0] == 200


def test_health_reports_reason_of_failed_read(gateway: EchoGateway) -> None:
    gateway.core.code = ErrorCode.TIMEOUT

    assert get(gateway, "/health")[:2] == (
        503,
        '{"health":"false","reason":"RANGE ERROR:etcdserver: request timed out"}',
    )


@pytest.mark.parametrize("path", ["/version", "/health", "/metrics", "/livez", "/readyz"])
def test_page_refuses_methods_other_than_get(gateway: EchoGateway, path: str) -> None:
    status, _, fields = get(gateway, path, "POST")

    assert (status, fields["allow"]) == (405, "GET")


def test_unknown_page_is_not_found(gateway: EchoGateway) -> None:
    """The text is etcd's."""
    assert get(gateway, "/nope")[:2] == (404, "404 page not found\n")
    assert get(gateway, "/readyz/nope")[:2] == (404, "404 page not found\n")


def test_livez_and_readyz_of_healthy_node_are_ok(gateway: EchoGateway) -> None:
    """With `verbose` there is one line per check, and each check has its own page."""
    assert get(gateway, "/livez")[:2] == (200, "ok\n")
    assert get(gateway, "/readyz")[:2] == (200, "ok\n")
    assert get(gateway, "/readyz/linearizable_read")[:2] == (200, "ok\n")
    assert get(gateway, "/livez?verbose")[1] == "[+]serializable_read ok\nok\n"
    assert get(gateway, "/readyz?verbose&exclude=non_learner")[1] == (
        "[+]data_corruption ok\n[+]linearizable_read ok\n[+]serializable_read ok\nok\n"
    )


def test_readyz_reports_failed_checks(gateway: EchoGateway) -> None:
    gateway.core.errors = ["memberID:31 alarm:CORRUPT "]
    gateway.core.learner = True

    status, body, _ = get(gateway, "/readyz")

    assert status == 503
    assert "[-]data_corruption failed: alarm activated: CORRUPT\n" in body
    assert "[-]non_learner failed: this member is a learner\n" in body
    assert "[+]serializable_read ok\n" in body
    assert get(gateway, "/livez")[0] == 200
    assert get(gateway, "/readyz?exclude=data_corruption&exclude=non_learner")[0] == 200


def test_member_that_does_not_vote_yet_is_alive_but_neither_ready_nor_healthy(gateway: EchoGateway) -> None:
    gateway.core.is_joining = True
    assert "[-]non_learner failed: this member does not vote yet" in get(gateway, "/readyz")[1]
    assert get(gateway, "/health")[:2] == (503, '{"health":"false","reason":"RAFT NO VOTER YET"}')
    assert [get(gateway, path)[0] for path in ("/livez", "/health?serializable=true")] == [200, 200]


@pytest.mark.parametrize(("code", "alive"), [(ErrorCode.UNHEALTHY, 200), (ErrorCode.TIMEOUT, 503)])
def test_member_without_a_store_is_alive_but_not_ready(gateway: EchoGateway, code: ErrorCode, alive: int) -> None:
    gateway.core.code = code
    paths = "/livez", "/health?serializable=true", "/readyz", "/health"
    assert [get(gateway, path)[0] for path in paths] == [alive, alive, 503, 503]


def test_member_whose_store_is_busy_is_alive(gateway: EchoGateway) -> None:
    gateway.core.answer_after_ms = 3_600_000
    assert [get(gateway, path)[0] for path in ("/livez", "/health?serializable=true")] == [200, 200]


def test_metrics_page_is_prometheus_text(gateway: EchoGateway) -> None:
    get(gateway, "/health")
    get(gateway, "/readyz")

    status, body, fields = get(gateway, "/metrics")

    assert status == 200
    assert fields["content-type"].startswith("text/plain")
    assert 'etcd_server_version{server_version="3.7.5"} 1.0\n' in body
    assert 'etcd_server_id{server_id="1f"} 1.0\n' in body
    assert "etcd_server_health_success 1.0\n" in body
    assert 'etcd_server_healthchecks_total{name="non_learner",status="success",type="readyz"} 1.0\n' in body
    resident = next(line for line in body.splitlines() if line.startswith("process_resident_memory_bytes "))
    assert float(resident.split()[1]) > 1_000_000


def test_keep_alive_serves_several_requests(gateway: EchoGateway) -> None:
    connection = http.client.HTTPConnection("127.0.0.1", gateway.client_port.port, timeout=20)
    for _ in range(3):
        connection.request("GET", "/version")
        assert json.loads(connection.getresponse().read()) == VERSION
    connection.close()


def test_content_types_are_those_of_etcd(gateway: EchoGateway) -> None:
    """Also for a scraper that accepts only one version of the metrics format."""
    text = "text/plain; charset=utf-8"
    expected = {
        "/version": "application/json",
        "/health": text,
        "/livez": text,
        "/metrics": "text/plain; version=0.0.4; charset=utf-8",
        "/debug/vars": "application/json; charset=utf-8",
        "/version/": text,
    }
    assert {path: get(gateway, path)[2]["content-type"] for path in expected} == expected
    assert get(gateway, "/version/")[0] == 404


@pytest.mark.parametrize("path", ["/version", "/health", "/nope"])
def test_short_response_is_sent_in_one_piece(gateway: EchoGateway, path: str) -> None:
    """Some clients read once, and would miss a body that is sent after the head."""
    with socket.create_connection(("127.0.0.1", gateway.client_port.port), timeout=20) as raw:
        raw.sendall(f"GET {path} HTTP/1.1\r\nhost: x\r\n\r\n".encode())
        received = raw.recv(65_536)

    head, _, body = received.partition(b"\r\n\r\n")
    assert f"content-length: {len(body)}".encode() in head
    assert body


def test_v2_key_can_have_a_line_feed(gateway: EchoGateway) -> None:
    """The page of the keys refuses the method, so the path has reached it."""
    assert get(gateway, "/v2/keys/a%0Ab", "PATCH")[0] == 405


@pytest.mark.parametrize("field", [b"host: \xff", b"host: xn--", b"host: a\r\nsec-websocket-protocol: \xff"])
def test_undecodable_websocket_handshake_affects_only_its_connection(gateway: EchoGateway, field: bytes) -> None:
    upgrade = b"connection: upgrade\r\nupgrade: websocket\r\nsec-websocket-version: 13\r\nsec-websocket-key: "
    upgrade += b"A" * 22 + b"=="
    with socket.create_connection(("127.0.0.1", gateway.client_port.port), timeout=20) as raw:
        raw.sendall(b"GET /v3/watch HTTP/1.1\r\n%b\r\n%b\r\n\r\n" % (field, upgrade))
        with contextlib.suppress(ConnectionResetError):
            assert raw.recv(100)[:10] in (b"", b"HTTP/1.1 1", b"HTTP/1.1 4")
    assert get(gateway, "/version")[0] == 200


def test_absolute_url_is_served(gateway: EchoGateway) -> None:
    """Proxies send it."""
    for url in ("http://some.host:2379/version", "HTTPS://some.host/version"):
        status, body, _ = get(gateway, url)
        assert (status, json.loads(body)) == (200, VERSION)


def test_protocol_is_detected_when_bytes_arrive_one_by_one(gateway: EchoGateway) -> None:
    """PUT and the HTTP/2 preface begin with the same letter."""
    peer = Peer(send_preface=False)
    http1 = b"GET /version HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n"
    http2 = wire.PREFACE + wire.settings(()) + peer.headers(1, plain(b"/version"), end_stream=True)
    for data, expected in ((http1, b'"etcdserver"'), (b"PUT" + http1[3:], b"405"), (http2, b'"etcdserver"')):
        with socket.create_connection(("127.0.0.1", gateway.client_port.port), timeout=20) as raw:
            raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            for byte in data:
                raw.sendall(bytes((byte,)))
            received = b""
            while expected not in received:
                part = raw.recv(65_536)
                assert part, received
                received += part


def test_connection_with_unknown_protocol_is_closed(gateway: EchoGateway) -> None:
    with socket.create_connection(("127.0.0.1", gateway.client_port.port), timeout=20) as raw:
        raw.sendall(b"\x16\x03\x01\x02\x00 a TLS hello")
        assert raw.recv(100) == b""

    wait_until(lambda: gateway.client_port.idle, 20, "the connection is forgotten")


def test_pages_over_http2(gateway: EchoGateway) -> None:
    """Requests that are not gRPC get the same pages, as with `curl --http2-prior-knowledge`."""
    for path, status, text in (
        (b"/health", 200, '{"health":"true","reason":""}'),
        (b"/readyz?verbose&exclude=non_learner&exclude=data_corruption", 200, "[+]linearizable_read ok\n"),
        (b"/nope", 404, "404 page not found\n"),
    ):
        peer = Peer(send_preface=False)
        got = get_http2(gateway.client_port.port, peer.headers(1, plain(path), end_stream=True), peer)
        assert got[0] == status
        assert text in got[1]


def test_large_body_over_http2_is_refused(gateway: EchoGateway) -> None:
    peer = Peer(send_preface=False)
    body = frame(wire.DATA, 0, 1, bytes(16_384)) * (BODY_BYTES_MAX // 16_384 + 2)

    status, _ = get_http2(gateway.client_port.port, peer.headers(1, plain(b"/health", b"POST")) + body, peer)

    assert status in (405, 413)


def test_concurrent_page_requests_over_http2_all_get_responses(gateway: EchoGateway) -> None:
    count = 3000
    peer = Peer(send_preface=False)
    request = b"".join(peer.headers(2 * number + 1, plain(b"/livez"), end_stream=True) for number in range(count))
    assert get(gateway, "/livez")[0] == 200
    statuses: list[int] = []
    received = b""
    with socket.create_connection(("127.0.0.1", gateway.client_port.port), timeout=20) as raw:
        raw.sendall(wire.PREFACE + wire.settings(()) + request)
        while len(statuses) < count:
            part = raw.recv(65_536)
            assert part, "the server closed the connection without a response"
            received += part
            while len(received) >= 9 and len(received) >= 9 + int.from_bytes(received[:3]):
                size = 9 + int.from_bytes(received[:3])
                (sent,) = read_frames(received[:size])
                received = received[size:]
                if sent.kind == wire.HEADERS:
                    statuses.append(int(dict(peer.fields(sent.payload))[b":status"]))

    assert set(statuses) == {200}


def test_connection_over_the_limit_is_closed() -> None:
    with echo_gateway(LimitsConfig(max_connections=1)) as gateway:
        first = http.client.HTTPConnection("127.0.0.1", gateway.client_port.port, timeout=20)
        first.request("POST", "/v3/kv/range", b"{}")
        assert first.getresponse().read()
        second = socket.create_connection(("127.0.0.1", gateway.client_port.port), timeout=20)
        with second, contextlib.suppress(ConnectionResetError):  # also closed
            assert second.recv(1) == b""
        first.request("GET", "/version")
        assert json.loads(first.getresponse().read()) == VERSION
        first.close()
