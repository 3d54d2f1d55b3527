"""A joining node: its request, the answers it accepts, and its timeout."""

import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from certificate_files import CertificateFiles
from clusters import wait_until

from actors.links import push
from actors.links.poller import SocketPoller
from actors.links.pull import PullSocket
from actors.links.push import PushSocket
from actors.links.zmtp import handshake, pack_packet, unpack_packet
from actors.runtime.actor import ActorMetrics
from actors.runtime.bootstrap import JoinedCluster, ask_members
from actors.supervisor.process import run_in_child_process
from actors.supervisor.repair import Repair, ask_for_repair
from actors.tls.peers import PeerTls
from actors.tls.x509 import issue
from config.tls import PeerTlsConfig
from protocol import codec
from protocol.damage import Damage, Damaged
from protocol.errors import StartRefused
from protocol.messages import peer
from protocol.messages.membership import MemberView
from protocol.peer_header import PEER_HEADER_BYTES, PEER_WIRE_VERSION, PeerHeader, is_from_joining_node
from protocol.timeline import NO_TIMELINE
from protocol.types import ClusterId, MemberId, StoreId
from protocol.urls import parse_listen_url, parse_url
from testing.launcher.machine import free_ports

NEW, OLD = MemberId(7), MemberId(1)


class ExistingMember:
    """The peer port of a member that answers each join request with the given packets."""

    def __init__(
        self, answers: list[tuple[PeerHeader, peer.ClusterDescription]], config: PeerTlsConfig | None = None
    ) -> None:
        """With `config`, connections use TLS."""
        scheme = "http" if config is None else "https"
        self.url, self.new_node_url = (f"{scheme}://127.0.0.1:{port}" for port in free_ports(2))
        self.requests: list[tuple[str, ...]] = []
        self._answers = answers
        self._tls = PeerTls(config or PeerTlsConfig(), Path(), ActorMetrics())
        self._sockets = SocketPoller()
        self._pull_socket = PullSocket(self._sockets, 100_000, accept_tls=self._tls.accept_from)
        self._pull_socket.listen(parse_listen_url(self.url).peer_listen())
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._serve)
        self._thread.start()

    def _serve(self) -> None:
        address = parse_url(self.new_node_url).peer_connect()
        push_socket = PushSocket(self._sockets, address, 100, (5, 50), connect_to=self._tls.connect)
        while not self._stop.is_set():
            self._sockets.wait(50)
            for packet in self._pull_socket.take():
                assert is_from_joining_node(PeerHeader.unpack(bytes(packet[:PEER_HEADER_BYTES])))
                (body,) = unpack_packet(packet, PEER_HEADER_BYTES)
                join_request = codec.decode(body, peer.JOINING_NODE_KINDS)
                assert isinstance(join_request, peer.JoinRequest)
                self.requests.append(join_request.peer_urls)
                for header, description in self._answers:
                    push_socket.send([pack_packet(header.pack(), [codec.encode(description)])])
        push_socket.close(drain=False)

    def close(self) -> None:
        self._stop.set()
        self._thread.join()
        self._pull_socket.close()
        self._sockets.close()

    def ask(self, timeout_s: float = 10.0) -> JoinedCluster:
        return ask_members(
            (self.new_node_url,), [parse_listen_url(self.new_node_url)], [self.url], self._tls, timeout_s
        )


def head(actor: str = "joiner", version: int = PEER_WIRE_VERSION) -> PeerHeader:
    return PeerHeader(version, ClusterId(9), OLD, NEW, StoreId(3), NO_TIMELINE, actor)


VIEWS = (
    MemberView(OLD, "old", ("http://o:1",), ("http://o:2",), is_learner=False),
    MemberView(NEW, "", ("http://n:1",), (), is_learner=False),
)
DESCRIPTION = peer.ClusterDescription(members=VIEWS, refusal="")


@pytest.fixture
def member(request: pytest.FixtureRequest) -> Iterator[ExistingMember]:
    made = ExistingMember(request.param)
    yield made
    made.close()


@pytest.mark.parametrize(
    "member", [[(head("raft"), DESCRIPTION), (head(version=1), DESCRIPTION), (head(), DESCRIPTION)]], indirect=True
)
def test_joining_node_receives_its_ids_and_starts_as_a_learner(member: ExistingMember) -> None:
    """Packets that are not answers are ignored, such as the leader's first appends."""
    joined = member.ask()
    assert member.requests[0] == (member.new_node_url,)
    assert (joined.founding.cluster, joined.member) == (9, NEW)
    assert [initial_member.is_learner for initial_member in joined.founding.initial_members] == [False, True]
    assert [initial_member.auto_promote for initial_member in joined.founding.initial_members] == [False, True]
    again = JoinedCluster.unpack(joined.pack())
    assert (again.founding, again.member) == (joined.founding, joined.member)


def test_joining_with_tls(tmp_path: Path) -> None:
    files = CertificateFiles(tmp_path)
    pair = issue(files.ca, "member", ("127.0.0.1",), 10, server=True, client=True)
    cert_file, key_file = map(str, files.write("member", pair))
    config = PeerTlsConfig(cert_file=cert_file, key_file=key_file, trusted_ca_file=str(files.ca_file))
    member = ExistingMember([(head(), DESCRIPTION)], config)
    try:
        assert member.ask().member == NEW
    finally:
        member.close()


@pytest.mark.parametrize(
    "member", [[(head(), peer.ClusterDescription(members=VIEWS, refusal="it was wiped"))]], indirect=True
)
def test_refused_join_request_raises_start_refused(member: ExistingMember) -> None:
    with pytest.raises(StartRefused, match="it was wiped"):
        member.ask()


@pytest.mark.parametrize("member", [[]], indirect=True)
def test_join_timeout_names_the_command_member_add(member: ExistingMember) -> None:
    """The node was not added, or the members cannot reach it."""

    def request_arrived() -> bool:
        with pytest.raises(StartRefused, match="member add"):
            member.ask(timeout_s=0.5)
        return bool(member.requests)

    wait_until(request_arrived, 10, "the request arrives")


def test_child_process_returns_the_result_or_raises_the_refusal() -> None:
    assert run_in_child_process(lambda: b"x" * 100_000, lambda: False) == b"x" * 100_000

    def refused() -> bytes:
        raise StartRefused("no")

    with pytest.raises(StartRefused, match="no"):
        run_in_child_process(refused, lambda: False)
    never_set = threading.Event()
    with pytest.raises(StartRefused, match="stopped"):
        run_in_child_process(lambda: bytes(never_set.wait()), lambda: True)


def test_repair_asks_on_a_new_connection_if_one_stalls(monkeypatch: pytest.MonkeyPatch) -> None:
    """The first connection is accepted and never read, as by a proxy that hangs."""
    monkeypatch.setattr(push, "PONG_TIMEOUT_S", 0.0)
    with socket.create_server(("127.0.0.1", 0)) as proxy, ThreadPoolExecutor(1) as thread:
        contact, own = f"http://127.0.0.1:{proxy.getsockname()[1]}", f"http://127.0.0.1:{free_ports(1)[0]}"
        history, tls = (ClusterId(1), NO_TIMELINE), PeerTls(PeerTlsConfig(), Path(), ActorMetrics())
        repair = Repair(Damaged(Damage.EMPTY, ""), (OLD, StoreId(1)), StoreId(3), (own,), (contact,), history)
        thread.submit(ask_for_repair, repair, [parse_listen_url(own)], tls, lambda _waits_for: None)
        proxy.settimeout(60)
        try:
            with proxy.accept()[0] as stalled:
                stalled.sendall(handshake("PULL"))
                proxy.accept()[0].close()
        finally:
            monkeypatch.setattr(repair, "has_given_up", lambda _now_s: True)
