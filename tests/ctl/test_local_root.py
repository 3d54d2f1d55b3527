"""Without flags, actdctl is root of the node on its machine, and never of the cluster from which that was copied."""

import socket
from pathlib import Path
from unittest import mock

import pytest
import typer

from actd.ctl.connection import Connection, _connection

ELSEWHERE = "https://192.0.2.1:2379"


def write_node(directory: Path, own: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ACTD_DIR", str(directory))
    (directory / "users/root").mkdir(parents=True)
    (directory / "users/root/env").write_text(f"export ETCDCTL_ENDPOINTS={ELSEWHERE},{own}\n")
    (directory / "actd.yaml").write_text(f'name: n\nadvertise-client-urls: "{own}"\n')


def test_voter_that_runs_is_the_only_endpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.2", 0)) as node:
        write_node(tmp_path, own := f"https://127.0.0.2:{node.getsockname()[1]}", monkeypatch)
        connection = _connection()
    assert (connection.endpoints, connection.discover) == (own, False)


def test_copy_with_the_address_of_its_original_needs_endpoints(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_node(tmp_path, ELSEWHERE, monkeypatch)
    with pytest.raises(typer.BadParameter, match="can be a copy"):
        _connection()
    assert _connection(endpoints=ELSEWHERE).cert == tmp_path / "users/root/client.pem"


def test_voter_without_a_store_leaves_it_to_another(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with (
        socket.create_server(("127.0.0.2", 0)) as node,
        mock.patch("actd.ctl.connection.fetch_status") as status,
        mock.patch("actd.ctl.connection.TlsFiles"),
        mock.patch("commands.pki.directory.NodeDirectory.other_endpoint", return_value=[ELSEWHERE]),
    ):
        status().damage.usable = False
        write_node(tmp_path, f"https://127.0.0.2:{node.getsockname()[1]}", monkeypatch)
        assert _connection().endpoints == ELSEWHERE


def test_directory_without_credentials_does_not_mean_loopback(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ACTD_DIR", str(tmp_path))
    with pytest.raises(typer.BadParameter, match="give --endpoints"):
        _connection()


@pytest.mark.parametrize("leader", [0, 7])
def test_watch_or_lock_leaves_the_local_node_only_for_members_that_it_names_with_a_leader(leader: int) -> None:
    with mock.patch("actd.ctl.connection.Client") as client:
        client().__enter__().status().leader = leader
        Connection(ELSEWHERE, 1, discover=False).lasting_client()
    assert client.call_args.kwargs["discover"] == bool(leader)
