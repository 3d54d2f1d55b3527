"""URLs as in etcd's flags: parsing, and errors with etcd's texts."""

import pytest

from config.cluster import ClusterConfig
from protocol.urls import parse_listen_url, parse_url

NODE = {"name": "n1", "client": "127.0.0.1:1", "peer": "127.0.0.1:2", "zmq": "127.0.0.1:3"}


@pytest.mark.parametrize(
    ("text", "scheme", "host", "port"),
    [
        ("http://127.0.0.1:2379", "http", "127.0.0.1", 2379),
        (" https://example.org:443 ", "https", "example.org", 443),
        ("HTTP://[::1]:1", "http", "::1", 1),
        ("http://:2379", "http", "", 2379),
        ("unix://localhost:m0", "unix", "localhost:m0", 0),
        ("unixs:///run/actd/client.sock", "unixs", "/run/actd/client.sock", 0),
    ],
)
def test_valid_url_is_parsed(text: str, scheme: str, host: str, port: int) -> None:
    """`text` is not changed, because member ids are derived from it."""
    address = parse_url(text)
    assert (address.scheme, address.host, address.port) == (scheme, host, port)
    assert address.text == text.strip()


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("127.0.0.1:2379", "URL scheme must be http, https, unix, or unixs: 127.0.0.1:2379"),
        ("ftp://127.0.0.1:2379", "URL scheme must be http, https, unix, or unixs"),
        ("http://127.0.0.1", 'URL address does not have the form "host:port": http://127.0.0.1'),
        ("http://127.0.0.1:x", 'does not have the form "host:port"'),
        ("http://127.0.0.1:65536", 'does not have the form "host:port"'),
        ("http://::1:1", 'does not have the form "host:port"'),
        ("http://127.0.0.1:1/", "URL must not contain a path"),
        ("http://user@127.0.0.1:1", "URL must not contain a user"),
        ("unix://", "URL names no socket file"),
        ("", "URL scheme must be"),
    ],
)
def test_invalid_url_is_refused_with_etcds_text(text: str, expected: str) -> None:
    with pytest.raises(ValueError) as refused:
        parse_url(text)
    assert expected in str(refused.value)


def test_listen_url_requires_ip_address_or_localhost() -> None:
    """An empty host means all addresses of this machine."""
    with pytest.raises(ValueError, match=r"expected IP in URL for binding \(http://example.org:1\)"):
        parse_listen_url("http://example.org:1")
    assert parse_listen_url("http://localhost:1").zmq_bind() == "tcp://127.0.0.1:1"
    assert parse_listen_url("http://:1").host_port == "0.0.0.0:1"
    assert parse_listen_url("http://[::1]:1").zmq_bind() == "tcp://[::1]:1"


def test_ids_are_derived_from_advertised_peer_urls() -> None:
    """Members connect to the advertised URL, which can be that of a proxy."""
    settings = {"listen_peer_urls": ["http://127.0.0.1:7"], "advertise_peer_urls": ["http://proxy.example:2380"]}
    config = ClusterConfig.model_validate({"nodes": [{**NODE, **settings}]})
    plain = ClusterConfig.model_validate({"nodes": [NODE]})
    node, initial_member = config.nodes[0], config.founding().initial_members[0]
    assert [address.host_port for address in node.peer_listeners] == ["127.0.0.1:7"]
    assert initial_member.peer_urls == ("http://proxy.example:2380",)
    assert initial_member.member != plain.founding().initial_members[0].member
    assert config.founding().cluster != plain.founding().cluster


@pytest.mark.parametrize(
    ("key", "url", "expected"),
    [
        ("listen_client_urls", "http://10.0.0.1:1", "is not a loopback address"),
        ("listen_peer_urls", "http://10.0.0.1:1", "is not a loopback address"),
        ("advertise_peer_urls", "example.org:1", "URL scheme must be"),
        ("advertise_client_urls", "example.org:1", "URL scheme must be"),
        ("listen_metrics_urls", "http://127.0.0.1:1", "n1.listen_metrics_urls and n1.client are both 127.0.0.1:1"),
    ],
)
def test_unusable_address_in_configuration_is_refused(key: str, url: str, expected: str) -> None:
    with pytest.raises(ValueError) as refused:
        ClusterConfig.model_validate({"nodes": [{**NODE, key: [url]}]})
    assert expected in str(refused.value)
