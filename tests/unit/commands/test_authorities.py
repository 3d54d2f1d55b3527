"""Authorities, tokens, and the renewal of the files in a node's directory; no process runs."""

import itertools
import os
import shutil
import ssl
import subprocess
import time
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from unittest import mock

import pytest
import yaml
from clusters import accessible_to_others
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509 import load_pem_x509_certificate
from typer.testing import CliRunner

from actd import Member
from actd.errors import ActdError
from actors.supervisor.data_dir import IDENTITY_FILE
from actors.tls.certificates import _shake_hands
from actors.tls.contexts import Reloaded, RevocationLists, make_context
from actors.tls.trust import cas_of, is_still_trusted, trusted_part
from actors.tls.x509 import issue, time_with_life_left
from commands import init, join, start, user
from commands.command import Command
from commands.migrate import __main__ as migrate
from commands.node import directory_of, erase_keys, keeper_of
from commands.pki import console
from commands.pki.authorities import AUTHORITIES_MAX, AUTHORITY_BYTES_MAX, SIDES, Authorities, Authority, Caller, Side
from commands.pki.directory import NodeDirectory, new_member
from commands.pki.keeper import Keeper
from commands.pki.port import MESSAGE_BYTES_MAX, Renew, tls_context
from config.tls import TlsConfig
from protocol.errors import ConfigError
from protocol.files import replace_file

HOUR_S = 3600


def make_node(path: Path, authorities: Authorities, host: str = "10.0.0.1") -> NodeDirectory:
    node, own = NodeDirectory(path), new_member(host, 2379)
    node.create(own, [own], authorities.model_copy(deep=True))
    return node


def rotated(authorities: Authorities, side: Side, predecessors_end_s: float | None = None) -> Authorities:
    copy = authorities.model_copy(deep=True)
    copy.sides[side].append(Authority.make(side, copy.signer(side)))
    copy.signer(side).predecessors_end_s = predecessors_end_s
    return copy


def accept_each_other(server: NodeDirectory, server_side: Side, client_ca: Path, client_certificate: Path) -> bool:
    listening = tls_context(
        ssl.PROTOCOL_TLS_SERVER, server.ca(server_side).read_bytes(), server.certificate(server_side)
    )
    listening.verify_mode = ssl.CERT_REQUIRED
    connecting = tls_context(ssl.PROTOCOL_TLS_CLIENT, client_ca.read_bytes(), client_certificate)
    return _shake_hands(listening, connecting) is None


def are_peers(one: NodeDirectory, other: NodeDirectory) -> bool:
    return accept_each_other(one, "members", other.ca("members"), other.certificate("members"))


def test_users_cannot_pose_as_members_nor_nodes_as_users(tmp_path: Path) -> None:
    node = make_node(tmp_path, Authorities.make(HOUR_S))
    assert accept_each_other(node, "clients", node.root.ca, node.root.certificate)
    assert are_peers(node, node)
    assert not accept_each_other(node, "members", node.ca("members"), node.root.certificate)
    assert not accept_each_other(node, "clients", node.root.ca, node.certificate("members"))
    assert not accept_each_other(node, "clients", node.root.ca, node.certificate("clients"))
    secret = [path for path in tmp_path.rglob("*") if path.is_file() and b"PRIVATE KEY" in path.read_bytes()]
    assert len(secret) == 4
    assert not [found for path in secret for found in accessible_to_others(path)]


def test_members_at_all_steps_of_two_rotations_accept_each_other_until_the_old_authority_ends(tmp_path: Path) -> None:
    first = Authorities.make(HOUR_S)
    second = rotated(first, "members")
    steps = [first, second, rotated(second, "members")]
    nodes = [make_node(tmp_path / str(number), each) for number, each in enumerate(steps)]
    assert all(are_peers(*pair) for pair in itertools.permutations(nodes, 2))
    steps[2].signer("members").predecessors_end_s = 0
    nodes[2].merge(steps[2])
    assert [are_peers(nodes[2], other) for other in nodes] == [False, False, True]


def test_old_credentials_work_during_the_grace_which_a_later_rotation_can_only_shorten(tmp_path: Path) -> None:
    first = Authorities.make(HOUR_S)
    node, old = make_node(tmp_path / "node", first), make_node(tmp_path / "copy", first).root
    second = rotated(first, "clients", time.time() + HOUR_S)
    node.merge(second)
    assert accept_each_other(node, "clients", old.ca, old.certificate)
    third = rotated(second, "clients", 0)
    node.merge(third)
    third.signer("clients").predecessors_end_s = None
    node.merge(third)
    assert not accept_each_other(node, "clients", node.root.ca, old.certificate)
    assert accept_each_other(node, "clients", node.root.ca, node.root.certificate)


def test_grace_ends_also_if_the_files_are_gone(tmp_path: Path) -> None:
    now = time.time()
    second = rotated(Authorities.make(HOUR_S), "clients", now + 100)
    node = make_node(tmp_path, rotated(second, "clients", now + 200))
    pem, ca = node.certificate("clients"), str(node.ca("clients"))
    config = TlsConfig(cert_file=str(pem), key_file=str(pem), trusted_ca_file=ca)
    context = Reloaded(partial(make_context, config, pem, pem), [ca], lambda _: None, "tls")
    shutil.rmtree(node.pki)
    for later_s, trusted in ((99, 3), (101, 2), (201, 1), (0, 3)):
        with mock.patch("time.time", return_value=now + later_s):
            assert len(cas_of(context.current())) == trusted


def test_concurrent_rotations_merge_to_the_same_authorities_in_any_order() -> None:
    first = Authorities.make(HOUR_S)
    copies = [rotated(first, "members"), rotated(first, "members", 0), rotated(first, "clients")]
    results = set()
    for order in itertools.permutations(copies):
        merged = first.model_copy(deep=True)
        for each in order:
            merged.merge(each)
        results.add(merged.model_dump_json())
    assert len(results) == 1


def test_merge_keeps_the_key_of_a_known_authority() -> None:
    authorities = rotated(Authorities.make(HOUR_S), "members")
    forged, key = authorities.model_copy(deep=True), authorities.signer("members").key
    forged.signer("members").key, forged.signer("members").predecessors_end_s = Authority.make("members").key, -1
    authorities.merge(forged)
    assert (authorities.signer("members").key, authorities.signer("members").predecessors_end_s) == (key, -1)


def test_merge_refuses_a_new_authority_with_another_key() -> None:
    """A thief reads its certificate at the first keeper, and is at the last one before the rotation."""
    authorities = Authorities.make(HOUR_S)
    forged = rotated(authorities.model_copy(deep=True), "members")
    forged.signer("members").key = Authority.make("members").key
    with pytest.raises(ConfigError, match="another key"):
        authorities.merge(forged)


@pytest.mark.parametrize("kind", ["no CA", "two certificates", "large"])
def test_merge_refuses_what_no_rotation_makes(kind: str) -> None:
    authorities = Authorities.make(HOUR_S)
    forged = rotated(authorities.model_copy(deep=True), "clients")
    new = forged.signer("clients")
    if kind == "no CA":
        leaf = issue(new.pair, "root", (), 1, server=False, client=True)
        new.certificate, new.key = leaf.certificate_pem, leaf.key_pem
    elif kind == "large":
        new.cross_certificate *= 10
    else:
        new.certificate += authorities.signer("clients").certificate
    with pytest.raises(ConfigError, match="one small certificate"):
        authorities.merge(forged)


def test_authorities_fit_in_a_message_however_many_are_added() -> None:
    authorities, many = Authorities.make(HOUR_S), Authorities.make(HOUR_S)
    many.sides["clients"] += [Authority.make("clients") for _ in range(AUTHORITIES_MAX)]
    authorities.merge(many)
    assert len(authorities.sides["clients"]) == AUTHORITIES_MAX < MESSAGE_BYTES_MAX / 2 / AUTHORITY_BYTES_MAX


def test_connection_of_a_trusted_certificate_that_is_no_ca_ends_with_that_trust() -> None:
    authority = Authority.make("clients")
    leaf = issue(Authority.make("clients").pair, "root", (), 1, server=False, client=True)
    before, now = (
        cas_of(tls_context(ssl.PROTOCOL_TLS_SERVER, authority.certificate + more))
        for more in (leaf.certificate_pem, b"")
    )
    shown = ssl.PEM_cert_to_DER_cert(leaf.certificate_pem.decode())
    assert (is_still_trusted(shown, before, before), is_still_trusted(shown, before, now)) == (True, False)


def test_token_is_refused_if_it_is_expired_extended_or_older_than_a_rotation() -> None:
    authorities, now = Authorities.make(HOUR_S), int(time.time())
    valid, expired = authorities.token(now + HOUR_S), authorities.token(now - 1)
    authorities.check_token(valid.text)
    authorities.check_token(authorities.token(now + 48 * HOUR_S, 48 * HOUR_S).text)
    for judge, text, reason in (
        (authorities, expired.text, "has expired"),
        (authorities, authorities.token(now + 48 * HOUR_S, 2 * HOUR_S).text, "too far in the future"),
        (authorities, expired._replace(end_s=valid.end_s).text, "is wrong"),
        (rotated(authorities, "members"), valid.text, "older than a rotation"),
        (authorities, valid.text[:-1], "not a whole token"),
    ):
        with pytest.raises(ConfigError, match=reason):
            judge.check_token(text)


@pytest.mark.parametrize(("end_s", "is_refused"), [(0, True), (None, False), (1, False)])
def test_older_file_brings_back_no_authority_that_has_ended_on_every_clock(
    tmp_path: Path, end_s: float | None, *, is_refused: bool
) -> None:
    node = make_node(tmp_path, first := Authorities.make(HOUR_S))
    node.data.mkdir(exist_ok=True)
    node.merge(rotated(first, "clients", end_s))
    assert not any(node.data.iterdir()), "a restore needs an empty directory"
    (node.data / IDENTITY_FILE).touch()
    node.renew()
    node.check_not_rolled_back()
    node.authorities_file.write_bytes(first.to_file())
    for use in (NodeDirectory.check_not_rolled_back, NodeDirectory.renew):
        with pytest.raises(ConfigError, match="older than this node's data") if is_refused else nullcontext():
            use(NodeDirectory(tmp_path))
    node.ca("clients").write_bytes(first.bundle("clients"))
    node.renew()  # as its keeper, which has run all the time
    assert (first.signer("clients").certificate in node.ca("clients").read_bytes()) != is_refused


def test_older_file_of_trusted_cas_does_not_pass_beside_damaged_keys(tmp_path: Path) -> None:
    node = make_node(tmp_path, first := Authorities.make(HOUR_S))
    node.data.mkdir(exist_ok=True)
    (node.data / IDENTITY_FILE).touch()
    node.merge(rotated(first, "clients", 0))
    node.authorities_file.write_text("damaged")
    NodeDirectory(tmp_path).check_not_rolled_back()
    node.ca("clients").write_bytes(first.bundle("clients"))
    assert node.trusting_ended() == [node.ca("clients")]
    with pytest.raises(ConfigError, match=r"a rotation has ended, and .* is damaged"):
        NodeDirectory(tmp_path).check_not_rolled_back()
    node.renew()  # as its keeper, which has run all the time
    assert not node.trusting_ended()


def test_authority_that_is_filed_under_the_other_side_does_not_end_itself() -> None:
    authorities = Authorities.make(HOUR_S)
    authorities.sides["clients"].insert(0, authorities.signer("members").model_copy(update={"generation": 0}))
    assert not authorities.ended()


def test_file_from_a_grace_that_is_over_is_not_too_old(tmp_path: Path) -> None:
    node = make_node(tmp_path, first := Authorities.make(HOUR_S))
    node.data.mkdir(exist_ok=True)
    (node.data / IDENTITY_FILE).touch()
    saved = (later := rotated(first, "clients", 1)).to_file()
    later.signer("clients").predecessors_end_s = 0
    node.merge(later)
    node.authorities_file.write_bytes(saved)
    node.check_not_rolled_back()


def test_only_certificates_that_are_old_damaged_or_for_another_host_are_renewed(tmp_path: Path) -> None:
    node = make_node(tmp_path, Authorities.make(HOUR_S))
    assert node.renew() == []
    ended = issue(node.authorities().signer("clients").pair, "root", [], -1, client=True)
    replace_file(node.root.certificate, ended.certificate_pem + ended.key_pem, 0o600)
    node.certificate("members").write_text("damaged")
    assert node.renew() == [node.certificate("members"), node.root.certificate]
    assert ended.key_pem not in node.root.certificate.read_bytes()
    node.config.write_text(node.config.read_text().replace("10.0.0.1:2379", "db.example:2379"))
    assert node.renew() == [node.certificate("clients")]


@pytest.mark.parametrize("style", [None, ">", "|", "'"])
@pytest.mark.parametrize("is_flow", [False, True])
def test_member_list_is_written_into_any_style_of_yaml(tmp_path: Path, style: str | None, *, is_flow: bool) -> None:
    node = make_node(tmp_path, Authorities.make(HOUR_S), "a")
    before = yaml.safe_load(node.config.read_text())
    node.config.write_text(yaml.safe_dump(before, default_style=style, default_flow_style=is_flow))
    node.remember([node.member(), new_member("b", 2379)])
    assert yaml.safe_load(node.config.read_text()) == before | {"initial-cluster": "a=https://a:2380,b=https://b:2380"}


def test_member_list_is_written_without_other_changes_to_the_configuration(tmp_path: Path) -> None:
    node = make_node(tmp_path / "a b: #c", Authorities.make(HOUR_S), "::1")
    node.config.write_text(f"{node.config.read_text()}# mine\nlog-level: warn\n")
    node.remember([node.member(), new_member("b", 2379), Member(id=12, peer_urls=("https://c:2380",))])
    assert node.config.read_text().endswith("# mine\nlog-level: warn\n")
    assert node.settings().text("initial-cluster") == "::1=https://[::1]:2380,b=https://b:2380,c=https://c:2380"
    assert node.root.endpoints() == ["https://[::1]:2379", "https://b:2379"]
    assert node.data == node.path / "data"


@pytest.mark.parametrize(
    ("app", "arguments", "reason"),
    [
        (init.app, ["--host=0.0.0.0"], "by which other machines reach this one"),
        (init.app, ["--host=192.0.2.77"], "must be an address of this machine"),
        (init.app, ["--host=127.0.0.1", "--lifetime=1y"], "a number with s, m, h or d"),
        (init.app, ["--host=127.0.0.1", "--restore="], "--restore: is empty"),
        (init.app, ["--host=127.0.0.1", "--backup-recipients", ""], "--backup-recipients: is empty"),
        (init.app, ["--host=127.0.0.1", "--backup-recipients=a", "--backup-recipients", "b"], "is given twice"),
        (migrate.app, ["start", "a", "--backup-url=b", "--", "--backup-url="], "flag provided but not defined"),
        (join.app, ["127.0.0.1", "TOKEN"], "not a whole token"),
        (start.app, [], "has no node"),
        (user.app, ["root", "--prefix=/a"], "other than root"),
        (user.app, ["../a", "--prefix=/a"], "letters, digits"),
        (user.app, ["a", "--prefix="], "would allow all keys"),
        (user.app, ["a", "--read-only"], "needs each --prefix"),
    ],
)
def test_mistake_gets_one_line_and_leaves_no_file(
    tmp_path: Path, app: Command, arguments: list[str], reason: str
) -> None:
    done = CliRunner().invoke(app, [*arguments, f"--dir={tmp_path}"])
    assert (done.exit_code, done.output.count("\n"), list(tmp_path.iterdir())) == (2, 1, [])
    assert reason in done.output


def test_directory_of_another_user_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    make_node(tmp_path, Authorities.make(HOUR_S))
    monkeypatch.setattr("os.getuid", lambda: tmp_path.stat().st_uid + 1)
    assert "belongs to another user" in CliRunner().invoke(user.app, ["a", "--prefix=/a", f"--dir={tmp_path}"]).output


def test_interrupted_init_is_finished_but_lost_data_is_not_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node, arguments = NodeDirectory(tmp_path), ["--host=127.0.0.1", f"--dir={tmp_path}"]
    monkeypatch.setattr(console, "check_ports", lambda _own: None)
    monkeypatch.setattr(console, "run_node", lambda _node, systemd: None)  # noqa: ARG005
    with monkeypatch.context() as interrupted:
        interrupted.setattr(init.StoreBuilder, "build_with_root", lambda _self: open(tmp_path))  # noqa: PTH123, SIM115
        assert CliRunner().invoke(init.app, arguments).exit_code == 2
    authorities = node.authorities()
    assert not node.has_data
    assert "`actd init` has not finished" in CliRunner().invoke(start.app, arguments[1:]).output
    assert "<<<" not in CliRunner().invoke(init.app, arguments).output, "a log gets no token"
    assert "actd join 127.0.0.1 " in CliRunner().invoke(init.app, [*arguments, "--systemd"]).output
    assert (node.has_data, node.authorities()) == (True, authorities)
    assert "its own --dir" in CliRunner().invoke(init.app, ["--host=127.0.0.2", arguments[1]]).output
    node.data.rename(tmp_path / "lost")
    assert "has no data" in CliRunner().invoke(init.app, arguments).output
    assert not node.data.exists()


def test_init_takes_no_data_of_an_interrupted_run_for_a_restore(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    arguments = ["--host=127.0.0.1", f"--dir={tmp_path}"]
    monkeypatch.setattr(console, "check_ports", lambda _own: None)
    monkeypatch.setattr(init, "finish", lambda _node: open(tmp_path))  # noqa: PTH123, SIM115
    assert CliRunner().invoke(init.app, arguments).exit_code == 2
    assert "is of an interrupted run" in CliRunner().invoke(init.app, [*arguments, "--restore=good.db"]).output


def test_systemd_gets_a_valid_unit_and_another_one_is_not_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No systemd runs here, so `systemctl` only notes its arguments."""
    systemctl, analyze = tmp_path / "systemctl", shutil.which("systemd-analyze")
    systemctl.write_text(f'#!/bin/sh\necho "$@" >> {tmp_path}/calls\n')
    systemctl.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr("os.getresuid", lambda: (1000, 1000, 1000))
    first, second = (make_node(tmp_path / name, Authorities.make(HOUR_S)) for name in ("50% a", "b"))
    for _ in range(2):
        assert CliRunner().invoke(start.app, ["--systemd", f"--dir={first.path}"]).exit_code == 0
    assert "starts another node" in CliRunner().invoke(start.app, ["--systemd", f"--dir={second.path}"]).output
    assert (tmp_path / "calls").read_text() == "--user daemon-reload\n--user enable --now --no-block actd.service\n" * 2
    unit = tmp_path / ".config/systemd/user/actd.service"
    assert f"actd start --dir '{tmp_path}/50%% a'\n" in unit.read_text()
    if analyze:
        done = subprocess.run([analyze, "verify", unit], capture_output=True, text=True)
        assert "actd.service" not in done.stderr


@pytest.mark.parametrize(("is_listed", "timeline"), [(False, 1), (True, 1), (True, 3)])
def test_commands_of_a_copy_do_not_reach_its_original(tmp_path: Path, timeline: int, *, is_listed: bool) -> None:
    node, original = make_node(tmp_path, Authorities.make(HOUR_S)), new_member("original", 2379)
    node.remember([original])
    node.data.mkdir()
    (node.data / IDENTITY_FILE).touch()
    with (
        mock.patch("commands.pki.directory.Client") as connect,
        mock.patch("commands.pki.directory.read_timeline", return_value=0x100000001),
        mock.patch("commands.pki.directory.is_local"),
    ):
        connect().__enter__().members.return_value = [original, *[node.member()] * is_listed]
        connect().__enter__().member_status().timeline.timeline = f"10000000{timeline}"
        connect().__enter__().member_status().id = f"{original.id:x}"
        node.client(1)
    is_learner = is_listed and timeline == 1
    assert connect.call_args.args[0] == [*original.client_urls * is_learner, *node.member().client_urls]


def test_only_the_copy_of_a_whole_node_gets_authorities_of_its_own(tmp_path: Path) -> None:
    node = make_node(tmp_path / "node", Authorities.make(HOUR_S))
    with pytest.raises(ConfigError, match="whole directory"):
        node.check_fork(node.settings())
    copy = NodeDirectory(shutil.copytree(node.path, tmp_path / "copy", ignore=shutil.ignore_patterns("lock")))
    copy.config.write_text(copy.config.read_text().replace(f"{node.path}/", f"{copy.path}/"))
    assert directory_of(copy.settings())
    copy.check_fork(settings := copy.settings())
    renamed = copy.config.rename(copy.path / "staging.yaml")
    for refused in (partial(copy.check_fork, settings), partial(keeper_of, settings, renamed)):
        with pytest.raises(ConfigError, match="has no node"):
            refused()
    renamed.rename(copy.config)
    for flag, reason in (("data-dir", "whole directory"), ("cert-file", "because its cert-file")):
        settings = copy.settings()
        settings.given[flag] = "/other"
        with pytest.raises(ConfigError, match=reason):
            copy.check_fork(settings)
    copy.data.mkdir()
    (copy.data / "identity.json").write_text('{"is_fork": true}')
    with pytest.raises(ConfigError, match="has the keys of its original"):
        keeper_of(copy.settings(), copy.config)
    assert (copy.erase_authorities(node.data), copy.erase_authorities(copy.data)) == (False, True)
    with mock.patch.object(copy, "renew", side_effect=KeyboardInterrupt), pytest.raises(KeyboardInterrupt):
        copy.fork()
    assert copy.certificate("members").exists(), "the repetition listens with it"
    copy.fork()
    assert keeper_of(copy.settings(), copy.config)
    assert set(copy.authorities().certificates()).isdisjoint(node.authorities().certificates())
    assert copy.root.ca.read_bytes() != node.root.ca.read_bytes()
    copy.credentials("app").path.symlink_to(node.root.path)
    with pytest.raises(ConfigError, match="is a link"):
        copy.check_fork(copy.settings())


def test_keeper_ignores_settings_that_are_for_the_next_start(tmp_path: Path) -> None:
    node = make_node(tmp_path, Authorities.make(HOUR_S))
    keeper, before = Keeper(node.path, node.settings()), node.certificate("clients").read_bytes()
    node.config.write_text(node.config.read_text().replace("10.0.0.1", "10.0.0.9") + "quota-backend-bytes: 8GB\n")
    keeper._renew()
    assert node.certificate("clients").read_bytes() == before


@pytest.mark.parametrize("prefix", ["", "peer-"])
@pytest.mark.parametrize("flag", ["cert-file", "key-file", "client-cert-file", "trusted-ca-file"])
def test_rotation_is_refused_by_a_node_that_runs_with_a_file_of_its_own(tmp_path: Path, prefix: str, flag: str) -> None:
    node = make_node(tmp_path, Authorities.make(HOUR_S))
    settings = node.settings()
    assert not node.obstacle_to_rotation(settings)
    settings.given[prefix + flag] = "/etc/own.pem"
    assert f"its {prefix}{flag};" in node.obstacle_to_rotation(settings)


def test_node_with_a_server_certificate_of_its_own_has_no_keeper_and_keeps_its_cas(tmp_path: Path) -> None:
    node = make_node(tmp_path, Authorities.make(HOUR_S))
    node.config.write_text(node.config.read_text().replace(str(node.certificate("clients")), "/etc/own.pem"))
    settings = node.settings()
    assert (keeper_of(settings, node.config), settings.warnings[-1][0]) == (None, "certificate_problem")
    for change in (node.renew, lambda: node.replace_authorities(Authorities.make(HOUR_S))):
        with pytest.raises(ConfigError, match="would replace its CAs"):
            change()


def test_end_of_a_ca_spares_one_that_is_appended_to_the_file() -> None:
    second, other = rotated(Authorities.make(HOUR_S), "clients", time.time() + 100), Authority.make("clients")
    trusted = trusted_part(second.bundle("clients") + other.certificate, time.time() + 101)
    assert trusted == second.signer("clients").certificate + other.certificate


def test_revoked_certificate_is_not_renewed(tmp_path: Path) -> None:
    node = make_node(tmp_path, Authorities.make(HOUR_S))
    settings, certificate = node.settings(), load_pem_x509_certificate(node.root.certificate.read_bytes())
    settings.given["client-crl-file"] = "revoked.crl"
    caller = Caller("thief", "root", "clients", certificate.public_bytes(Encoding.DER), frozenset())
    lists = RevocationLists(frozenset([certificate.serial_number]), 0)
    with mock.patch("commands.pki.keeper.load_revocation_lists", return_value=lists):
        assert "revoked" in Keeper(node.path, settings)._reply(Renew(signing_request=b""), caller).refusal


@pytest.mark.slow
def test_no_flipped_bit_in_the_file_changes_the_authorities() -> None:
    """One in a generation would let an ended authority sign again, and one in a certificate lock the member out."""
    whole = Authorities.make(3600.5)
    data = whole.to_file()
    assert Authorities.from_file(data) == Authorities.from_file(whole.model_dump_json().encode()) == whole
    for at, bit in itertools.product(range(len(data)), range(8)):
        assert Authorities.from_file(data[:at] + bytes([data[at] ^ 1 << bit]) + data[at + 1 :]) in (None, whole)


@pytest.mark.slow
def test_no_flipped_bit_in_a_file_without_a_checksum_changes_the_trusted_cas() -> None:
    whole = Authorities.make(HOUR_S)
    data = whole.model_dump_json().encode()
    for at in range(len(data)):
        parsed = Authorities.from_file(data[:at] + bytes([data[at] ^ 1 << at % 7]) + data[at + 1 :]) or whole
        assert list(map(parsed.bundle, SIDES)) == list(map(whole.bundle, SIDES))


def test_signature_with_unused_bits_is_damage() -> None:
    made = iter(lambda: Authority.make("members"), None)
    whole = next(each for each in made if each.pair.certificate.signature[-1] % 2 == 0)
    der, signature = ssl.PEM_cert_to_DER_cert(whole.certificate.decode()), whole.pair.certificate.signature
    whole.certificate = ssl.DER_cert_to_PEM_cert(der.replace(b"\0" + signature, b"\1" + signature)).encode()
    with pytest.raises((ConfigError, ValueError)):
        whole.check()


def test_a_release_with_a_further_field_takes_the_file_for_whole() -> None:
    class Later(Authorities):
        further: int = 0

    assert Later.from_file(Authorities.make(HOUR_S).to_file()) is not None


@pytest.mark.parametrize("is_listed", [False, True])
def test_removed_member_leaves_the_keys_to_a_successor_at_its_address(tmp_path: Path, *, is_listed: bool) -> None:
    node, other = make_node(tmp_path, Authorities.make(HOUR_S)), new_member("other", 2379)
    node.remember([other])
    with mock.patch("commands.pki.directory.Client") as connect:
        connect().__enter__().members.side_effect = [ActdError("down"), [other, *[node.member()] * is_listed]]
        erase_keys(node.settings(), node.data)
        assert node.authorities_file.exists(), "silence is no evidence"
        node.erase_authorities(node.data)
    assert node.authorities_file.exists() == is_listed


def test_renewal_allows_for_a_clock_that_is_ahead_and_passes_a_folder_that_it_cannot_write(tmp_path: Path) -> None:
    node = make_node(tmp_path, Authorities.make(24 * HOUR_S))
    node.credentials("alice").ca.mkdir(parents=True)
    files = (node.certificate("members"), node.root.certificate)
    for file in files:
        file.write_text("damaged")
    node.credentials("bob").path.mkdir()
    os.mkfifo(node.credentials("bob").certificate)
    node.renew()
    assert list(node.user_failures) == ["alice"]
    member, _ = [load_pem_x509_certificate(file.read_bytes()) for file in files]
    assert member.not_valid_before_utc.timestamp() < time.time() - 23 * HOUR_S
    assert abs(time_with_life_left(member, 1) - time.time()) < HOUR_S


@pytest.mark.slow
def test_certificate_that_cannot_be_parsed_is_renewed(tmp_path: Path) -> None:
    node = make_node(tmp_path, Authorities.make(24 * HOUR_S))
    whole = node.root.certificate.read_bytes()
    for at in range(30, whole.index(b"-----END") - 10, 7):
        node.root.certificate.write_bytes(whole[:at] + bytes([whole[at] ^ 2]) + whole[at + 1 :])
        node.renew()
        assert load_pem_x509_certificate(node.root.certificate.read_bytes()).extensions


def test_folder_of_a_deleted_user_that_cannot_be_moved_is_not_renewed(tmp_path: Path) -> None:
    node = make_node(tmp_path, Authorities.make(24 * HOUR_S))
    (folder := node.credentials("alice").path).mkdir()
    node.retired.touch()
    for users in ([], ["alice"]):
        assert node.retire_users(users.copy) == node.renew() == []
        assert list(node.user_failures) == ["alice"]
    folder.rmdir()
    node.retire_users(tuple)
    folder.mkdir()
    assert node.renew() == [node.credentials("alice").certificate]
