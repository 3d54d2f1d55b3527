"""The members of a new cluster are found by SRV records, or by registering in another cluster."""

import base64
import socket
import struct
import threading
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from node_plans import addresses, settings_of

from config.discovery import Registration, V3Registry, find_initial_members, join_registry
from config.srv import SrvRecord, lookup_srv, name_servers, pack_question, parse_reply
from protocol.errors import ConfigError

NAME = "_etcd-server._tcp.example.org"
RECORDS = [SrvRecord("a.example", 2380), SrvRecord("c.example", 2380), SrvRecord("d.example", 7)]
SRV_FLAGS = ("--name=n1", "--discovery-srv=example.org", "--initial-advertise-peer-urls=http://10.0.0.1:2380")


def found(*arguments: str, records: list[SrvRecord]) -> str:
    """Return the initial cluster that a node finds with these records for http."""
    settings = settings_of(arguments)
    find_initial_members(settings, addresses, pytest.fail, lambda name: records if name == NAME else [])
    return settings.text("initial-cluster")


def test_members_are_found_by_srv_records() -> None:
    """The record with this node's address has its name. The others have numbers, as in etcd."""
    assert found(*SRV_FLAGS, records=RECORDS) == (
        "n1=http://a.example:2380,1=http://c.example:2380,2=http://d.example:7"
    )
    with pytest.raises(ConfigError, match=r"no SRV record is for this node, http://10\.0\.0\.1:2380; found 0=http://c"):
        found(*SRV_FLAGS, records=RECORDS[1:])
    with pytest.raises(ConfigError, match="there are no SRV records"):
        found(*SRV_FLAGS, "--discovery-srv-name=other", records=RECORDS)
    with pytest.raises(ConfigError, match="--initial-cluster and --discovery-srv both say who the members are"):
        found(*SRV_FLAGS, "--initial-cluster=n1=http://a.example:1", records=RECORDS)


def reply_to(question: bytes, flags: int = 0x8180) -> bytes:
    """Return a DNS reply with `RECORDS`. Its names refer to the question and to each other."""
    answers = b""
    for target, port in RECORDS:
        host = target.removesuffix(".example").encode()
        # The name of the first record is written in full; the others refer to its second label.
        end = b"\x07example\0" if not answers else struct.pack(">H", 0xC000 | (len(question) + 20))
        data = struct.pack(">HHH", 0, 0, port) + bytes((len(host),)) + host + end
        answers += struct.pack(">HHHIH", 0xC00C, 33, 1, 60, len(data)) + data
    return question[:2] + struct.pack(">HHHHH", flags, 1, len(RECORDS), 0, 0) + question[12:] + answers


def test_srv_records_are_read_from_dns_server() -> None:
    """A long reply is truncated, and is sent again over TCP."""
    with socket.create_server(("127.0.0.1", 0)) as streams, socket.socket(type=socket.SOCK_DGRAM) as datagrams:
        port = streams.getsockname()[1]
        datagrams.bind(("127.0.0.1", port))

        def serve() -> None:
            question, client = datagrams.recvfrom(1000)
            datagrams.sendto(reply_to(question, 0x8380)[:60], client)
            connection, _ = streams.accept()
            with connection:
                reply = reply_to(connection.recv(1000)[2:])
                connection.sendall(struct.pack(">H", len(reply)) + reply)

        server = threading.Thread(target=serve)
        server.start()
        assert lookup_srv(NAME, ["127.0.0.1"], port) == RECORDS
        server.join(60)
    assert name_servers("search x\nnameserver 10.0.0.1\n# nameserver y\nnameserver ::1\n") == ["10.0.0.1", "::1"]


def test_dns_error_is_reported() -> None:
    """A name that does not exist has no records."""
    question = pack_question(NAME, 7)
    assert parse_reply(reply_to(question, 0x8183), 7) == []
    with pytest.raises(ValueError, match="the server reports error 2"):
        parse_reply(reply_to(question, 0x8182), 7)
    with pytest.raises(ValueError, match="another question"):
        parse_reply(reply_to(question), 8)
    with pytest.raises(ValueError, match="not a valid DNS message"):
        parse_reply(question[:12] + b"\xc0\x0c\0\0\0\0", 7)


@given(st.binary(max_size=80))
def test_any_dns_reply_is_read_or_refused(data: bytes) -> None:
    question = pack_question(NAME, 7)
    for reply in (question[:4] + data, reply_to(question)[:60] + data):
        try:
            parse_reply(reply, 7)
        except ValueError:
            continue


class RegistryKeys:
    """The keys of a cluster, as its JSON gateway shows them."""

    def __init__(self, size: str) -> None:
        self.pairs = {"/_etcd/registry/t/_config/size": size} if size else {}
        self.failures = 1
        """Number of requests that fail first."""

    def call(self, path: str, body: dict[str, Any]) -> dict[str, Any]:
        if self.failures:
            self.failures -= 1
            raise OSError("no answer")
        key, *rest = (base64.b64decode(value).decode() for value in body.values())
        if path == "/v3/kv/put":
            self.pairs[key] = rest[0]
            return {}
        matching = [each for each in self.pairs if (key <= each < rest[0] if rest else each == key)]
        return {
            "kvs": [
                {
                    "key": base64.b64encode(each.encode()).decode(),
                    "value": base64.b64encode(self.pairs[each].encode()).decode(),
                    "create_revision": str(list(self.pairs).index(each) + 1),
                }
                for each in sorted(matching)
            ]
        }


def join(keys: RegistryKeys, member: str, urls: str, pause: Callable[[str], None]) -> str:
    """Return the initial cluster that a member finds."""
    return join_registry(V3Registry("t", keys.call), Registration(member, urls), pause)


def test_member_waits_until_all_have_registered() -> None:
    registry = RegistryKeys("2")
    reasons: list[str] = []

    def pause(reason: str) -> None:
        reasons.append(reason)
        if "registered" in reason:
            registry.pairs["/_etcd/registry/t/members/1"] = "b=http://b:1"

    expected = "a=http://a:1,b=http://b:1"
    assert join(registry, "9", "a=http://a:1", pause) == expected
    assert reasons == ["no answer", "1 of 2 members have registered"]
    assert join(registry, "1", "b=http://b:1", pause) == expected, "after a restart"
    with pytest.raises(ConfigError, match=r"the cluster is full: .*/t/_config/size allows 2 members"):
        join(registry, "5", "c=http://c:1", pause)


@pytest.mark.parametrize("size", ["", "0", "many"])
def test_registry_without_valid_size_is_refused(size: str) -> None:
    """An operator has to create the key."""
    with pytest.raises(ConfigError, match="/_etcd/registry/t/_config/size must be the number of members"):
        join(RegistryKeys(size), "9", "a=http://a:1", lambda _reason: None)


def test_members_with_one_name_are_refused() -> None:
    """They would count as one member with two URLs."""
    registry = RegistryKeys("2")
    registry.pairs["/_etcd/registry/t/members/1"] = "default=http://b:1"
    with pytest.raises(ConfigError, match="two members have the same --name"):
        join(registry, "9", "default=http://a:1", lambda _reason: None)


def test_discovery_url_must_be_http() -> None:
    """Otherwise the node would read a local file, or wait without an end."""
    with pytest.raises(ConfigError, match="--discovery=file:///x: must be an http:// or https:// URL"):
        found("--discovery=file:///x", records=[])
