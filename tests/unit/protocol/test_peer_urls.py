"""Peer URLs: which ones etcd accepts, and in which form it stores them."""

import pytest

from protocol.node import member_id_of
from protocol.urls import connect_urls, parse_peer_urls


@pytest.mark.parametrize(
    "url",
    [
        "127.0.0.1:2380", "ftp://127.0.0.1:2380", "http://127.0.0.1", "http://127.0.0.1:", "http://127.0.0.1:x",
        "http://127.0.0.1:2380/path", "http://127.0.0.1:2380/", "http://", "", "http://[::1", "http://h:99999", "unix://",
    ],
)  # fmt: skip
def test_url_needs_exactly_scheme_host_and_port(url: str) -> None:
    """One invalid URL makes the whole list invalid; so does an empty list."""
    assert parse_peer_urls([url]) is None
    assert parse_peer_urls(["http://127.0.0.1:1", url]) is None
    assert parse_peer_urls([]) is None


def test_urls_are_trimmed_and_sorted() -> None:
    """The member id is derived from the sorted URLs."""
    urls = parse_peer_urls([" http://b:2 ", "https://a:1", "unix://here:3"])
    assert urls == ("http://b:2", "https://a:1", "unix://here:3")
    assert member_id_of(["http://b:1", "http://a:1"], "7") == member_id_of(["http://a:1", "http://b:1"], "7")


def test_connect_urls_returns_all_valid_urls_with_socket_files_last() -> None:
    given = ["unix://x", "nonsense", "https://a:1", "http://b:2"]
    assert connect_urls(given) == ("https://a:1", "http://b:2", "unix://x")
    assert connect_urls(["nonsense"]) == ()


def test_repeated_url_is_stored_once() -> None:
    assert parse_peer_urls(["http://b:2", "http://a:1", "http://b:2"]) == ("http://a:1", "http://b:2")
