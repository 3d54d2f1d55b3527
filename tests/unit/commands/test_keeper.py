"""Keepers in threads, without their nodes: whom they trust, what they log, and the rounds of a rotation."""

import os
import shutil
import socket
import ssl
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
import typer
from structlog.testing import capture_logs
from typer.testing import CliRunner

from actd import Member, StatusResult
from actors.supervisor.data_dir import IDENTITY_FILE
from actors.tls import x509
from actors.tls.expiry import DAMAGED_FILE, ROTATING_FILE
from actors.tls.x509 import make_key, signing_request
from commands import init, join, join_token, renew, rotate
from commands.pki import directory, keeper, port
from commands.pki.authorities import AUTHORITIES_MAX, SIDES, Authorities, Authority, Side
from commands.pki.directory import NodeDirectory, new_member
from protocol.documents.status import Link
from protocol.errors import ConfigError
from protocol.protobuf.rpc_pb2 import ResponseHeader, StatusResponse

WAIT_S = 60
HOUR_S = 3600
AT_ONCE: dict[Side, float] = dict.fromkeys(SIDES, 0)


@contextmanager
def kept_node(path: Path, authorities: Authorities) -> Iterator[NodeDirectory]:
    """A node's directory, whose keeper answers."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        node, own = NodeDirectory(path), new_member("127.0.0.1", listener.getsockname()[1] - port.ABOVE_CLIENT_PORT)
        node.create(own, [own], authorities.model_copy(deep=True))
        serving = keeper.Keeper(path, NodeDirectory(path).settings())

        def serve() -> None:
            with suppress(OSError):
                while True:
                    connection, (host, _) = listener.accept()
                    serving._callers.append(host)
                    threading.Thread(target=serving._serve, args=(connection, host), daemon=True).start()

        accepting = threading.Thread(target=serve, daemon=True)
        accepting.start()
        yield node
        listener.shutdown(socket.SHUT_RDWR)
        accepting.join()


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[list[NodeDirectory]]:
    authorities = Authorities.make(HOUR_S)
    with ExitStack() as stack:
        yield [stack.enter_context(kept_node(tmp_path / name, authorities)) for name in "ab"]


def rotation_at(node: NodeDirectory, nodes: list[NodeDirectory]) -> rotate.Rotation:
    return rotate.Rotation(node, [each.member() for each in nodes], SIDES)


def files_of(nodes: list[NodeDirectory]) -> dict[Path, bytes]:
    return {path: path.read_bytes() for node in nodes for path in node.path.rglob("*") if path.is_file()}


@pytest.mark.skipif(os.getuid() != 0, reason="only root can give a folder away")
@pytest.mark.parametrize("planted", [".", "node", "node/pki", "node/users", "node/data"])
def test_no_keys_are_written_where_another_user_can_take_them(tmp_path: Path, planted: str) -> None:
    (tmp_path / planted).mkdir(parents=True, exist_ok=True)
    os.chown(tmp_path / planted, 4242, 4242)
    node, own = NodeDirectory(tmp_path / "node"), new_member("127.0.0.1", 2379)
    with pytest.raises(ConfigError, match="belongs to the user 4242"):
        node.create(own, [own], Authorities.make(HOUR_S))
    assert not files_of([node])


@pytest.mark.parametrize(("shared", "mode"), [(".", 0o777), ("node", 0o777), ("node", 0o1777)])
def test_no_keys_are_written_where_everybody_can_exchange_them(tmp_path: Path, shared: str, mode: int) -> None:
    (tmp_path / "node").mkdir()
    (tmp_path / shared).chmod(mode)
    node, own = NodeDirectory(tmp_path / "node"), new_member("127.0.0.1", 2379)
    with pytest.raises(ConfigError, match="other users can write there"):
        node.create(own, [own], Authorities.make(HOUR_S))
    assert not files_of([node])


@pytest.mark.parametrize("can_undo", [True, False])
def test_node_whose_ports_trust_an_ended_ca_undoes_that_or_stops(nodes: list[NodeDirectory], *, can_undo: bool) -> None:
    node, rotation = nodes[0], rotation_at(nodes[0], nodes)
    node.data.mkdir(exist_ok=True)
    (node.data / IDENTITY_FILE).touch()
    saved = {path: path.read_bytes() for path in (node.authorities_file, node.ca("clients"))}
    rotation.begin()
    rotation.finish({"members": 0, "clients": 0})
    if not can_undo:
        node.authorities_file.write_text("damaged")
    serving = keeper.Keeper(node.path, node.settings())
    serving._supervisor = 4711
    for path, content in saved.items():
        path.write_bytes(content)
    with capture_logs() as logs, mock.patch.object(os, "kill") as kill, suppress(ConfigError):
        serving._renew()
    assert "ended_ca_was_trusted" in [each["event"] for each in logs]
    assert (kill.called, bool(node.trusting_ended())) == (not can_undo, not can_undo)


def test_secrets_that_everybody_can_read_are_restricted_and_reported_once(nodes: list[NodeDirectory]) -> None:
    node = nodes[0]
    (node.data / "store").mkdir(parents=True, exist_ok=True)
    node.credentials("alice").path.mkdir()
    node.renew()
    for path in node.path.rglob("*"):
        path.chmod(0o755)
    serving = keeper.Keeper(node.path, node.settings())
    with capture_logs() as logs:
        serving._renew()
        serving._renew()
    folders = [Path(each["folder"]) for each in logs if each["event"] == "secrets_were_readable"]
    with_keys = {path.parent for path, content in files_of([node]).items() if b"PRIVATE KEY" in content}
    assert sorted(folders) == sorted({*with_keys, node.data})
    assert len(folders) == 4
    assert not any(each.stat().st_mode & 0o7 for each in folders)


def test_rotation_is_unfinished_between_its_steps_and_each_keeper_logs_each_recipient(
    nodes: list[NodeDirectory],
) -> None:
    rotation, before = rotation_at(nodes[1], nodes), files_of(nodes)
    rotation.check()
    assert files_of(nodes) == before
    with capture_logs() as logs:
        rotation.begin()
    urls = [node.member().peer_urls[0] for node in reversed(nodes)]
    assert [each["peer_url"] for each in logs if each["event"] == "rotation_recipient"] == urls * 2
    assert [(node.pki / ROTATING_FILE).exists() for node in nodes] == [True, True]
    with pytest.raises(ConfigError, match="give --grace"):
        rotation_at(nodes[0], nodes).check(has_grace=False)
    rotation.finish(AT_ONCE)
    assert [(node.pki / ROTATING_FILE).exists() for node in nodes] == [False, False]
    assert nodes[0].authorities() == nodes[1].authorities()


def test_no_rotation_begins_while_another_one_runs(nodes: list[NodeDirectory], monkeypatch: pytest.MonkeyPatch) -> None:
    members = [node.member().model_copy(update={"id": at}) for at, node in enumerate(nodes, 1)]
    with rotate.alone(nodes[0], members), monkeypatch.context() as patch:
        patch.setattr(keeper, "ROTATION_WAIT_S", 0)
        with pytest.raises(ConfigError, match="is running a rotation"), rotate.alone(nodes[1], members[::-1]):
            pass
    monkeypatch.setattr(keeper, "ROTATION_WAIT_S", WAIT_S)
    with rotate.alone(nodes[1], members):
        rotation_at(nodes[1], nodes).check()


def test_command_changes_nothing_beside_another_rotation(
    nodes: list[NodeDirectory], monkeypatch: pytest.MonkeyPatch
) -> None:
    members = [node.member().model_copy(update={"id": at}) for at, node in enumerate(nodes, 1)]
    monkeypatch.setattr(rotate, "read_members", lambda _node: members)
    monkeypatch.setattr(rotate, "choose_recipients", lambda listed, _to: listed)
    before = files_of(nodes)
    with rotate.alone(nodes[0], members):
        monkeypatch.setattr(keeper, "ROTATION_WAIT_S", 0)
        with pytest.raises(ConfigError, match="is running a rotation"):
            rotate.main(node_dir=nodes[1].path)
    assert files_of(nodes) == before


@pytest.mark.parametrize(("ahead_s", "text"), [(2 * HOUR_S, "behind"), (-300, "ahead of")])
def test_first_round_refuses_a_wrong_clock(
    nodes: list[NodeDirectory], monkeypatch: pytest.MonkeyPatch, ahead_s: int, text: str
) -> None:
    monkeypatch.setattr(rotate, "time", SimpleNamespace(time=lambda: time.time() + ahead_s))
    with pytest.raises(ConfigError, match=f"{text} this one"):
        rotation_at(nodes[0], nodes).check()


def test_rotation_supersedes_an_interrupted_one_that_its_member_has_missed(nodes: list[NodeDirectory]) -> None:
    for _ in range(2):
        rotation_at(nodes[0], nodes[:1]).begin()
    rotation = rotation_at(nodes[1], nodes)
    rotation.check()
    rotation.begin()
    rotation.finish(AT_ONCE)
    assert [node.ca("members").read_bytes() for node in nodes] == [rotation._authorities.bundle("members")] * 2


def test_authority_that_a_thief_plants_between_the_steps_fails_the_rotation(nodes: list[NodeDirectory]) -> None:
    stolen, rotation = nodes[0].authorities(), rotation_at(nodes[0], nodes)
    rotation.begin()
    for _ in range(2):
        stolen.sides["clients"].append(Authority.make("clients", stolen.signer("clients")))
    nodes[1].merge(stolen)
    with pytest.raises(ConfigError, match="somebody else has begun a rotation"):
        rotation.finish(AT_ONCE)


def test_new_authority_that_a_thief_has_pushed_out_and_put_back_fails_the_rotation(nodes: list[NodeDirectory]) -> None:
    rotation = rotation_at(nodes[0], nodes)
    rotation.begin()
    stolen = nodes[1].authorities()
    new, filler = stolen.signer("members"), {"generation": 3, "predecessors_end_s": None}
    stolen.sides["members"] = [Authority.make("members").model_copy(update=filler) for _ in range(AUTHORITIES_MAX)]
    nodes[1].merge(stolen)
    stolen.sides["members"] = [new.model_copy(update={"generation": 4, "predecessors_end_s": 0})]
    nodes[1].merge(stolen)
    with pytest.raises(ConfigError, match="somebody else has begun a rotation"):
        rotation.finish(AT_ONCE)


def test_previous_key_changes_nothing_between_the_steps(nodes: list[NodeDirectory]) -> None:
    """With an end for the old clients' authority, the thief could renew its certificate by the new one."""
    thief = port.tls_context(ssl.PROTOCOL_TLS_CLIENT, b"", nodes[0].certificate("members"))
    rotation_at(nodes[0], nodes).begin()
    forged = nodes[0].authorities()
    forged.signer("clients").predecessors_end_s = 4e9
    with pytest.raises(ConfigError, match="somebody else"):
        port.ask(port.keeper_address(nodes[0].member().peer_urls[0]), thief, port.Merge(authorities=forged))
    assert nodes[0].authorities().signer("clients").predecessors_end_s is None


@pytest.mark.parametrize("side", SIDES)
def test_request_is_refused_if_its_authority_has_ended_since_the_handshake(
    nodes: list[NodeDirectory], side: Side, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(keeper, "STRANGER_S_MAX", WAIT_S)
    node, planted = nodes[0], Authorities.make(HOUR_S)
    planted.signer("members").generation = 9
    request, certificate, name = {
        "members": (port.Merge(authorities=planted), node.certificate("members"), port.MEMBERS_NAME),
        "clients": (port.Renew(signing_request=signing_request(make_key())), node.root.certificate, "node"),
    }[side]
    address = port.keeper_address(node.member().peer_urls[0])
    context = port.tls_context(ssl.PROTOCOL_TLS_CLIENT, b"", certificate)
    plain = socket.create_connection((address.host, address.port), WAIT_S)
    with context.wrap_socket(plain, server_hostname=name) as connection:
        rotation = rotation_at(node, nodes)
        rotation.begin()
        rotation.finish(AT_ONCE)
        port.send(connection, request)
        assert b"was replaced" in port.receive(connection, port.MESSAGE_BYTES_MAX, WAIT_S)
    assert node.authorities().generations == {"clients": 2, "members": 2}


def test_wrong_token_is_logged_with_its_caller_and_without_its_text(nodes: list[NodeDirectory]) -> None:
    expired = nodes[0].authorities().token(1)
    address = port.keeper_address(nodes[0].member().peer_urls[0])
    with capture_logs() as logs:
        for text in (expired.text, expired._replace(end_s=2).text, "nonsense"):
            with pytest.raises(ConfigError):
                port.ask(address, port.tls_context(ssl.PROTOCOL_TLS_CLIENT, b""), port.Join(token=text, peer_url=None))
    assert [(each["event"], each["caller"]) for each in logs] == [("join_token_refused", "127.0.0.1")] * 3
    assert expired.secret not in str(logs)


def test_member_with_data_gets_the_keys_from_a_node_that_serves_nothing_without_it(
    nodes: list[NodeDirectory], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(keeper, "CALL_S_MAX", 0.01)
    token, own = nodes[0].authorities().token(int(time.time()) + HOUR_S).text, nodes[1].member()
    address, context = (
        port.keeper_address(nodes[0].member().peer_urls[0]),
        port.tls_context(ssl.PROTOCOL_TLS_CLIENT, b""),
    )
    with pytest.raises(ConnectionError):
        port.ask(address, context, port.Join(token=token, peer_url=own.peer_urls[0]))
    recipients = nodes[0].pki / "recipients.log"
    recipients.mkdir()  # so that it cannot be written
    with pytest.raises(ConfigError, match=recipients.name):
        port.ask(address, context, port.Join(token=token, peer_url=None))
    recipients.rmdir()
    reply = port.ask(address, context, port.Join(token=token, peer_url=None))
    assert (reply.authorities, recipients.read_text().split()[1:]) == (nodes[0].authorities(), ["127.0.0.1"])
    nodes[1].remember([node.member() for node in nodes])
    before = files_of(nodes)
    nodes[1].create(own, reply.members, reply.authorities)
    assert files_of(nodes) == before


def test_no_node_joins_one_that_has_missed_its_rotation(
    nodes: list[NodeDirectory], monkeypatch: pytest.MonkeyPatch
) -> None:
    rotation = rotation_at(nodes[0], nodes[:1])
    rotation.begin()
    rotation.finish(AT_ONCE)
    monkeypatch.setattr(join.console, "check_ports", lambda _own: None)
    token, before = nodes[1].authorities().token(int(time.time()) + HOUR_S), files_of(nodes)
    address = port.keeper_address(nodes[1].member().peer_urls[0])
    with pytest.raises(ConfigError, match="a rotation has replaced here"):
        join.join(nodes[0], nodes[0].member(), address, token, nodes[0].authorities().certificates())
    assert files_of(nodes) == before


def test_damaged_authorities_keep_no_node_from_starting(nodes: list[NodeDirectory]) -> None:
    nodes[0].authorities_file.write_text("damaged")
    before = files_of(nodes)
    keeper.Keeper(nodes[0].path, nodes[0].settings())
    assert files_of(nodes) == before | {nodes[0].pki / DAMAGED_FILE: b""}


@pytest.mark.parametrize(("size", "grace", "status"), [(1, "0s", 0), (1, "1h", 2), (2, "0s", 2)])
def test_only_an_only_member_replaces_damaged_authorities(
    nodes: list[NodeDirectory], monkeypatch: pytest.MonkeyPatch, size: int, grace: str, status: int
) -> None:
    node, old = nodes[0], nodes[0].ca("clients").read_bytes()
    node.authorities_file.write_text("damaged")
    keeper.Keeper(node.path, node.settings())
    monkeypatch.setattr(rotate, "read_members", lambda _node: MEMBERS[:size])
    monkeypatch.setattr(rotate, "TRUST_CHECK_S", 0)
    result = CliRunner().invoke(rotate.app, ["--dir", str(node.path), "--grace", grace, "--to", "a"])
    assert (old in node.ca("clients").read_bytes(), (node.pki / DAMAGED_FILE).exists()) == (bool(status),) * 2
    assert result.exit_code if status else node.authorities().lifetime_s == HOUR_S


MEMBERS = [
    Member(id=1, name="a", peer_urls=("https://a:2380",)),
    Member(id=2, name="b", peer_urls=("https://b:12380",)),
    Member(id=3, name="\x1b[2Ka", peer_urls=("https://thief:2380", "https://a:2380"), is_learner=True),
]


def test_named_recipients_can_lack_only_learners(capsys: pytest.CaptureFixture[str]) -> None:
    assert rotate.choose_recipients(MEMBERS, "a, b:12380") == MEMBERS[:2]
    assert rotate.address_of(Member(id=4, name="", peer_urls=("http://a:2380",))) == "http://a:2380"
    thief = "https://thief:2380+https://a:2380"
    assert capsys.readouterr().out.splitlines()[-1].split() == [thief, "3", "learner", r"\x1b[2Ka"]
    for named, reason in ((f"a,{thief}", "lacks the voter at b:12380"), ("a,b", "no member has the address 'b'")):
        with pytest.raises(ConfigError, match=reason):
            rotate.choose_recipients(MEMBERS, named)


def test_list_is_confirmed_only_at_a_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    for is_terminal, answer in ((False, True), (True, False), (True, True)):
        monkeypatch.setattr("sys.stdin", SimpleNamespace(isatty=lambda is_terminal=is_terminal: is_terminal))
        monkeypatch.setattr(typer, "confirm", lambda _question, answer=answer: answer)
        recipients = None
        with suppress(typer.Exit):
            recipients = rotate.choose_recipients(MEMBERS, "")
        assert recipients == (MEMBERS if is_terminal and answer else None)


def test_copy_of_a_node_does_not_use_the_files_of_its_original(nodes: list[NodeDirectory], tmp_path: Path) -> None:
    original = nodes[0]
    copy = NodeDirectory(shutil.copytree(original.path, tmp_path / "copy"))
    with pytest.raises(ConfigError, match=f"is a copy of {original.path}"):
        copy.member()
    copy.config.write_text(copy.config.read_text().replace(f"{original.path}/", f"{copy.path}/"))
    assert copy.data == copy.path / "data"


def test_credentials_of_a_deleted_user_are_not_renewed(nodes: list[NodeDirectory]) -> None:
    node = nodes[0]
    for name in ("kept", "deleted"):
        node.credentials(name).path.mkdir()
    assert node.retire_users(lambda: ["kept"]) == ["deleted"]
    assert [each.name for each in node.unnoted.iterdir()] == ["deleted"], "the keeper lets the cluster refuse the name"
    assert node.renew() == [node.credentials("kept").certificate]


@pytest.mark.slow
def test_keeper_that_reaches_no_member_renews_only_the_users_of_the_rotation(nodes: list[NodeDirectory]) -> None:
    users = [nodes[1].credentials(name) for name in ("kept", "deleted")]
    for user in users:
        user.path.mkdir()
    rotation_at(nodes[0], nodes).begin(["kept"])
    assert [user.certificate.exists() for user in users] == [True, False]


def test_node_that_joins_again_keeps_no_authority_of_its_own(nodes: list[NodeDirectory]) -> None:
    node, real = nodes[0], nodes[1].authorities()
    node.merge(Authorities.make(HOUR_S))
    node.replace_authorities(real)
    assert len(node.renew()) == 3
    assert node.authorities() == real


@pytest.mark.parametrize("years_ahead", [-40, 1])
def test_authorities_from_a_wrong_clock_are_valid_when_it_is_right(tmp_path: Path, years_ahead: int) -> None:
    with mock.patch.object(x509, "datetime") as clock:
        clock.now.return_value = datetime.now(UTC) + timedelta(days=365 * years_ahead)
        authorities = Authorities.make(HOUR_S)
        first = authorities.signer("members")
        authorities.sides["members"].append(Authority.make("members", first))
    with kept_node(tmp_path, authorities) as node:
        context = port.tls_context(ssl.PROTOCOL_TLS_CLIENT, first.certificate, node.certificate("members"))
        assert port.ask(port.keeper_address(node.member().peer_urls[0]), context, port.Hello()).certificates


def test_init_founds_no_cluster_where_a_member_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener, ExitStack() as stack:
        monkeypatch.setattr(init, "listen", lambda _address: listener.dup())
        socket.create_connection(listener.getsockname()).close()
        init.check_uncalled("https://127.0.0.1:2380", 0.1)
        stack.enter_context(socket.create_connection(listener.getsockname())).sendall(b"\x16\x03\x01")
        with pytest.raises(ConfigError, match="calls this machine"):
            init.check_uncalled("https://127.0.0.1:2380", WAIT_S)


def test_renewal_keeps_the_files_if_the_new_certificate_is_not_valid_yet(nodes: list[NodeDirectory]) -> None:
    node, before = nodes[0], files_of(nodes)
    reply = port.Reply(certificates=[b"", node.root.certificate.read_bytes()])
    with mock.patch.object(renew, "ask", return_value=reply), mock.patch.object(renew, "datetime") as clock:
        clock.now.return_value = datetime.now(UTC) - timedelta(days=1)
        assert "clocks is wrong" in CliRunner().invoke(renew.app, [str(node.root.path)]).output
    assert files_of(nodes) == before


def test_running_clone_gets_no_client_of_its_original_but_a_node_behind_nat_does(tmp_path: Path) -> None:
    node, own = NodeDirectory(tmp_path), new_member("192.0.2.1", 2379)
    node.create(own, [own], Authorities.make(HOUR_S))
    node.running = node.settings()
    here = StatusResponse(header=ResponseHeader(member_id=1), leader=1, raftTerm=7)
    with mock.patch.object(directory, "LocalClient") as local, mock.patch.object(directory, "Client") as remote:
        local().call.return_value = here.SerializeToString()
        status = remote().__enter__().status
        status.return_value = StatusResult(member_id=1, leader=1, raft_term=7)
        node.client(1)
        status.return_value = StatusResult(member_id=1, leader=1, raft_term=3)
        with pytest.raises(ConfigError, match="is a copy"):
            node.client(1)


def test_rotation_renews_no_user_that_has_just_been_deleted(nodes: list[NodeDirectory]) -> None:
    alice = nodes[0].credentials("alice")
    alice.path.mkdir()
    with mock.patch.object(keeper.Keeper, "_users", return_value=["root"]):
        rotation_at(nodes[1], nodes).begin()
    assert not alice.certificate.exists()


def test_node_that_joins_refuses_whom_the_members_refuse_and_keeps_its_own_place(tmp_path: Path) -> None:
    authorities, crl = Authorities.make(HOUR_S), tmp_path / "revoked.pem"
    old, new = NodeDirectory(tmp_path / "old"), NodeDirectory(tmp_path / "new")
    members = [new_member(host, 2379) for host in ("127.0.0.1", "127.0.0.2")]
    old.create(members[0], members, authorities)
    shared = {"client-crl-file": str(crl), "tls-min-version": "TLS1.3", "enable-pprof": "true"}
    own = "wal-dir: /log\nforce-new-cluster: true\nlisten-zmq-urls: tcp://127.0.0.1:1\n"
    old.config.write_text(
        old.config.read_text() + own + "".join(f"{flag}: {value}\n" for flag, value in shared.items())
    )
    assert old.shared_flags() == shared
    new.create(members[1], members, authorities, old.shared_flags())
    assert new.shared_flags() == shared
    with pytest.raises(ConfigError, match=r"revoked\.pem; copy it from 127\.0\.0\.1"):
        join.check_shared_files(new, join.keeper_of("127.0.0.1"))


@pytest.mark.parametrize(
    ("left_s", "ahead_s", "is_over"),
    [(-60, [0, 0], True), (-60, [0, -HOUR_S], False), (-60, [], False), (60, [0, HOUR_S, HOUR_S], True)],
)
def test_grace_is_over_for_good_by_the_clocks_of_most_members(
    nodes: list[NodeDirectory], left_s: int, ahead_s: list[float], *, is_over: bool
) -> None:
    node, rotation = nodes[0], rotation_at(nodes[0], nodes)
    rotation.begin()
    rotation.finish({"members": 0, "clients": time.time() + left_s})
    serving = keeper.Keeper(node.path, node.settings())
    with mock.patch.object(NodeDirectory, "clocks_ahead_s", return_value=ahead_s):
        serving._end_graces()
    assert (node.authorities().signer("clients").predecessors_end_s == 0) == is_over


@pytest.mark.parametrize(
    ("run_s", "stepped_s", "is_over"), [(HOUR_S + 60, 0, True), (HOUR_S - 60, 0, False), (60, 2 * HOUR_S, False)]
)
@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("ran_s", [0, 700 * HOUR_S], ids=["one process", "after earlier ones"])
def test_only_member_ends_a_grace_for_good_that_has_passed_on_its_monotonic_clock(
    nodes: list[NodeDirectory], run_s: int, stepped_s: int, ran_s: int, *, is_over: bool, restarts: bool
) -> None:
    node, rotation, now_s = nodes[0], rotation_at(nodes[0], nodes), time.time() + ran_s
    rotation.begin()
    rotation.finish({"members": 0, "clients": now_s + HOUR_S})
    with (
        mock.patch.object(NodeDirectory, "clocks_ahead_s", return_value=[0]),
        mock.patch.object(keeper, "time", wraps=time) as clock,
    ):
        clock.monotonic.return_value, clock.time.return_value = 0, now_s + stepped_s * restarts
        serving = keeper.Keeper(node.path, node.settings())
        for later_s in (0, 20):  # the second look is after the measuring that follows a step
            clock.monotonic.return_value = run_s + later_s
            clock.time.return_value = now_s + run_s + stepped_s + later_s
            serving._end_graces()
    assert (node.authorities().signer("clients").predecessors_end_s == 0) == is_over


@pytest.mark.parametrize(("ahead_s", "status"), [([], 0), ([0, 1, -HOUR_S], 0), ([0, -HOUR_S, -HOUR_S], 2)])
def test_clock_that_is_ahead_makes_no_token(nodes: list[NodeDirectory], ahead_s: list[float], status: int) -> None:
    with mock.patch.object(NodeDirectory, "clocks_ahead_s", return_value=ahead_s):
        result = CliRunner().invoke(join_token.app, ["--dir", str(nodes[0].path)])
    assert (result.exit_code, "actd join" in result.output) == (status, not status)


@pytest.mark.parametrize(
    ("left_s", "ahead_s", "is_valid"),
    [
        (60, [0, 0, 900], True),
        (60, [0, 900, 900], False),
        (9 * HOUR_S, [0], True),
        (9 * HOUR_S, [], False),
        (60, [], False),
        (HOUR_S - 5, [], True),
    ],
)
def test_clock_that_is_behind_revives_no_token(left_s: int, ahead_s: list[float], *, is_valid: bool) -> None:
    assert (not keeper._doubt_of_end(left_s, ahead_s, steady_s=10)) == is_valid


@pytest.mark.parametrize("step_s", [-HOUR_S, HOUR_S])
def test_comparisons_from_before_a_clock_was_set_do_not_count(step_s: int) -> None:
    now_s, unix_s = [0.0], [1e9]
    with mock.patch.object(keeper, "time", SimpleNamespace(monotonic=lambda: now_s[0], time=lambda: unix_s[0])):
        clock, found = keeper.Clock(mock.Mock(**{"clocks_ahead_s.return_value": [0, 0]})), []
        for passed_s, set_s in ((1, 0), (500, step_s), (keeper.MEASURING_S, 0)):
            now_s[0], unix_s[0] = now_s[0] + passed_s, unix_s[0] + passed_s + set_s
            found.append((clock.others_ahead_s(), clock.steady_s))
    assert found == [([0, 0], 1), ([], 0), ([0, 0], keeper.MEASURING_S)]


@pytest.mark.parametrize(("voters", "second_s", "known"), [(3, None, []), (3, 9, [0, 9]), (1, None, [0])])
def test_clocks_are_known_only_with_those_of_most_voters(
    nodes: list[NodeDirectory], voters: int, second_s: int | None, known: list[int]
) -> None:
    client = mock.MagicMock()
    client.__enter__().members.return_value = [Member(id=each, is_learner=each > voters) for each in (1, 2, 3)]
    client.__enter__().member_status().links = (Link(member="2", clock_ahead_s=second_s), Link(member="3"))
    with mock.patch.multiple(NodeDirectory, has_leader=True, client=mock.Mock(return_value=client)):
        assert nodes[0].clocks_ahead_s() == known


def test_recipients_must_still_be_a_quorum_after_the_confirmation() -> None:
    rotate.check_quorum(MEMBERS, MEMBERS[:2])
    rotate.check_quorum([*MEMBERS, Member(id=4, name="c", peer_urls=("https://c:2380",))], MEMBERS[:2])
    with pytest.raises(ConfigError, match="b:12380 has become a voter"):
        rotate.check_quorum(MEMBERS, MEMBERS[:1])
