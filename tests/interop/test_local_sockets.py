"""The abstract sockets of a node serve only those who can read its directory, whatever their user is."""

import socket
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import msgpack
import pytest
from flag_nodes import single_node

from actors.feeder.client import LocalClient
from actors.gateway.transports.local import STRANGERS_MAX
from actors.supervisor import control
from protocol.errors import NodeError
from protocol.protobuf import rpc_pb2 as rpc

pytestmark = pytest.mark.processes


def test_caller_without_the_secret_gets_only_a_nonce(tmp_path: Path) -> None:
    data = tmp_path / "s1"
    with closing(single_node(tmp_path)) as node:
        node.start()
        node.await_ready()
        put = msgpack.packb(("Put", rpc.PutRequest(key=b"forged").SerializeToString()))
        for name, kind in (("gateway", socket.SOCK_STREAM), ("control", socket.SOCK_SEQPACKET)):
            for request in (put, bytes(control.NONCE_BYTES + control.PROOF_BYTES)):
                with socket.socket(socket.AF_UNIX, kind) as stranger:
                    stranger.connect(control.address_of(data, name))
                    assert len(stranger.recv(100)) == control.NONCE_BYTES
                    stranger.sendall(request)
                    with suppress(ConnectionResetError):
                        assert not stranger.recv(100)
        control.connect(data).close()
        found = LocalClient(data).call("Range", rpc.RangeRequest(key=b"forged").SerializeToString())
        assert not rpc.RangeResponse.FromString(found).kvs


def test_command_believes_no_listener_without_the_secret(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with closing(single_node(tmp_path)) as node:
        node.start()
        node.await_ready()
        real = control._proof
        monkeypatch.setattr(control, "_proof", lambda *all_: b"other" if "node" in all_[1] else real(*all_))
        with pytest.raises(NodeError):
            control.connect(tmp_path / "s1")


def test_proof_of_another_connection_and_silent_ones_gain_nothing(tmp_path: Path) -> None:
    data = tmp_path / "s1"
    with closing(single_node(tmp_path)) as node, ExitStack() as stack:
        node.start()
        node.await_ready()
        strangers = [stack.enter_context(socket.socket(socket.AF_UNIX)) for _ in range(STRANGERS_MAX + 1)]
        for each in strangers:
            each.connect(control.address_of(data, "gateway"))
            nonce = each.recv(control.NONCE_BYTES)
        assert not strangers[0].recv(100)
        strangers[-1].sendall(bytes(control.NONCE_BYTES) + control._proof(data, "gateway caller", nonce + b"\0other"))
        assert not strangers[-1].recv(100)
        assert LocalClient(data).call("Status")
