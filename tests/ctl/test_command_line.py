"""The commands of `actdctl` for keys and locks, against a real node."""

import contextlib
import os
import pty
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from clusters import Cluster, running, wait_until
from command_line import ctl, spawn

from actd import Alarm, Client, Compacted
from actd.ctl import keys, transfer
from actd.ctl.connection import seconds
from actd.ctl.failure import Exit
from actd.ctl.main import COMMANDS
from commands import main as server

pytestmark = pytest.mark.processes
HOSTILE = b"\x1b]0;title\x07\xff\n[bold]\xc2\x9b"
SHOWN = r"\x1b]0;title\x07\xff\n[bold]\x9b"


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with running(Cluster(tmp_path_factory.mktemp("node"), 1)) as made:
        made.start()
        yield made


@pytest.fixture
def client(node: Cluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    """A client of the node, which has no keys. `actdctl` finds the node through its variable."""
    monkeypatch.setenv("ETCDCTL_ENDPOINTS", node.client_address("n1"))
    with node.client() as made:
        made.delete_prefix("")
        yield made


def test_get_returns_exactly_the_bytes_that_put_has_read(client: Client) -> None:
    ctl("put", os.fsdecode(b"k\xff"), stdin=HOSTILE)
    ctl("put", os.fsdecode(b"k\xff"), stdin=b"", code=Exit.USAGE)
    ctl("put", os.fsdecode(b"k\xff"), "for ever", "--ttl=0s", code=Exit.USAGE)
    assert client.get(b"k\xff").value == HOSTILE
    assert ctl("get", os.fsdecode(b"k\xff")).out == HOSTILE
    (revision,) = ctl("put", "a", "ä", "--ttl", 60, "--json").json
    ctl("put", "a", "")
    (pair,) = ctl("get", "a", "--json", "--rev", revision["revision"]).json
    assert (pair["key"], pair["value"], pair["version"]) == ("a", "ä", 1)
    assert int(pair["lease"], 16) in client.leases()
    assert ctl("get", "a").out == b""
    assert ctl("get", "", "--prefix").lines == ["a\t", f"k\\xff\t{SHOWN}"]
    assert ctl("get", "k", "--prefix", "--json").json[0]["key_base64"] == "a/8="
    assert ctl("get", "missing", code=Exit.NO).err == "actdctl: there is no key missing\n"


def test_del_of_a_prefix_shows_its_plan_and_needs_a_confirmation(client: Client) -> None:
    for key in ("a/1", "a/2", "a", "b"):
        client.put(key)
    assert "Delete 2 keys (a/1, a/2)?" in ctl("del", "a/", "--prefix", code=Exit.USAGE).err
    assert ctl("del", "a").lines == ["deleted 1 key"]
    assert ctl("del", "a/", "--prefix", "--yes", "--json").json == [{"deleted": 2}]
    assert ctl("del", "a/", "--prefix").lines == ["deleted 0 keys"]
    assert [pair.key for pair in client.get_prefix("")] == [b"b"]


@pytest.mark.parametrize("page_keys", [1, 2, 1000])
def test_ls_shows_each_folder_once(client: Client, monkeypatch: pytest.MonkeyPatch, page_keys: int) -> None:
    monkeypatch.setattr(keys, "PAGE_KEYS", page_keys)
    names = ["a/", "a/b", "a/b/", "a/b/1", "a/b/2", "a/b0", "a/c/d/e", "b"]
    for key in names:
        client.put(key)
    assert ctl("ls").lines == ["a/", "b"]
    assert ctl("ls", "a/").lines == ["a/", "a/b", "a/b/", "a/b0", "a/c/"]
    assert ctl("ls", "-r").lines == names
    assert ctl("ls", "--json").json == [{"folder": "a/"}, {"key": "b"}]


def test_terminal_gets_no_control_characters_of_a_value(client: Client) -> None:
    client.put("k", HOSTILE)
    master, terminal = pty.openpty()
    with spawn("get", "k", stdout=terminal) as process, os.fdopen(master, "rb", buffering=0) as screen:
        os.close(terminal)
        shown = b""
        with contextlib.suppress(OSError):  # a terminal's end of file
            while piece := screen.read(4096):
                shown += piece
        assert (process.wait(), shown.decode()) == (0, SHOWN.replace(r"\n", "\r\n") + "\r\n")


def test_watch_prints_changes_at_once_and_ends_quietly(client: Client) -> None:
    first = client.put("w", HOSTILE).revision
    client.put("w2", "x")
    client.delete("w")
    with spawn("watch", "w", "--rev", first) as exact:
        assert exact.stdout.readline().decode() == f"{first}\tput\tw\t{SHOWN}\n"
        assert exact.stdout.readline().decode() == f"{first + 2}\tdelete\tw\n"
        exact.send_signal(signal.SIGINT)
        assert (exact.wait(), exact.stderr.read()) == (Exit.INTERRUPTED, b"")
    with spawn("watch", "w", "--prefix", "--json", "--rev", first + 1) as prefix:
        assert prefix.stdout.readline().startswith(b'{"event": "put", "key": "w2", "value": "x"')
        prefix.stdout.close()
        client.put("w3")
        assert (prefix.wait(), prefix.stderr.read()) == (Exit.CLOSED_PIPE, b"")


def test_output_that_cannot_be_written_is_an_error(client: Client) -> None:
    client.put("k", "v")
    with Path("/dev/full").open("wb") as full, spawn("get", "k", stdout=full) as process:
        assert process.stderr.read() == b"actdctl: the output is incomplete: No space left on device\n"
        assert process.wait() == Exit.USAGE


def test_exit_code_tells_a_write_without_an_answer_from_one_that_was_not_sent(node: Cluster, client: Client) -> None:
    refused = ctl("put", "k", "v", "--endpoints=127.0.0.1:1", "--command-timeout=500ms", code=Exit.UNAVAILABLE)
    assert "127.0.0.1:1" in refused.err
    ctl("status", "--endpoints=127.0.0.1:1", "--command-timeout=500ms", code=Exit.UNAVAILABLE)
    wal = node.processes_of("n1")["wal"]
    wal.suspend()
    try:
        assert "may still take effect" in ctl("put", "k", "v", "--command-timeout=3s", code=Exit.UNKNOWN).err
    finally:
        wal.resume()
    wait_until(lambda: client.get("k"), 60)


def test_top_and_du_name_the_heaviest_prefix(client: Client) -> None:
    client.put("large/" + "[bold]\x1b/1", bytes(100_000))
    client.put("small/1", "x")
    assert [line.split()[-1] for line in ctl("du", "--limit", 1).lines] == ["name", "large/", "more)", "(all)"]
    assert ctl("du", "large/").lines[1].endswith(r"large/[bold]\x1b/")
    with spawn("top", "--seconds", 1) as top:
        wait_until(lambda: client.get_prefix("large/") and top.poll() is not None, 60)
        assert re.search(r"^method +KV.Range .*\n(.*\n)*prefix +large/", top.stdout.read().decode(), re.MULTILINE)


def test_bug_is_one_line_that_names_the_file_with_its_traceback(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keys, "_children", lambda *_: 1 / 0)
    (line,) = ctl("ls", code=Exit.BUG).err.splitlines()
    assert "ZeroDivisionError" in Path(line.split()[-1]).read_text()


def test_flags_stand_before_or_after_the_command_and_override_variables(node: Cluster, monkeypatch) -> None:
    monkeypatch.setenv("ETCDCTL_ENDPOINTS", "127.0.0.1:1")
    ctl("--endpoints", node.zmq("n1"), "--dial-timeout=1m30s", "put", "--", "-k", "--user")
    assert ctl("get", f"--endpoints={node.zmq('n1')}", "--", "-k").out == b"--user"
    assert [seconds(text) for text in ("1m30s", "500ms", "1.5", "2h")] == [90, 0.5, 1.5, 7200]


@pytest.mark.parametrize(
    ("arguments", "line"),
    [
        ("gte k", "No such command 'gte'"),
        ("get k --command-timeout soon", "'soon' is no duration"),
        ("status --command-timeout 0", "must be longer than 0"),
        ("get k --endpoints ftp://a:1", "'ftp://a:1' is not an endpoint"),
        ("get k --cacert /missing.pem", "'/missing.pem' does not exist"),
        ("get k --user alice", "the password of alice is missing"),
        ("get k --rev 99999999999999999999", "--rev"),
    ],
)
def test_mistake_gets_a_line_that_names_it(arguments: str, line: str) -> None:
    assert line in ctl(*arguments.split(), code=Exit.USAGE).err.splitlines()[-1]


def test_shell_completes_commands_and_flags(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("_ACTDCTL_COMPLETE", "complete_bash")
    for words, expected in (("actdctl wa", "watch"), ("actdctl get --cac", "--cacert")):
        monkeypatch.setenv("COMP_WORDS", words)
        monkeypatch.setenv("COMP_CWORD", str(words.count(" ")))
        assert ctl().lines == [expected]


def test_missing_extra_is_named() -> None:
    program = "import sys; sys.modules['typer'] = None; from actd.ctl.__main__ import run; run()"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (2, "actdctl: typer or rich is missing: pip install typer rich grpcio\n")


# --- export and import -------------------------------------------------------------------------------


def pairs_of(client: Client, prefix: bytes) -> dict[bytes, bytes]:
    with client.range_stream(prefix) as pairs:
        return {pair.key.removeprefix(prefix): pair.value for pair in pairs}


def test_import_restores_any_bytes_and_sizes_under_another_prefix(client: Client) -> None:
    largest = bytes(range(256)) * (6 * 1024 - 1) + bytes(230)  # a put can carry it, a transaction cannot
    pairs = {b"": b"", HOSTILE: HOSTILE, b"large": largest} | {b"%03d" % at: b"x" * at * 40 for at in range(250)}
    with client.pipeline() as pipeline:
        for key, value in pairs.items():
            pipeline.put(b"a/" + key, value)
    client.put("a/leased", lease=client.lease_grant(600).lease)
    exported = ctl("export", "a/").out
    assert exported.isascii()
    done = ctl("import", "-", "--to", "b/", stdin=exported)
    assert done.lines == ["253 new, 0 to overwrite, 0 unchanged", "stored 253 keys"]
    assert "1 key with a lease left out" in done.err
    assert pairs_of(client, b"b/") == pairs
    (again,) = ctl("import", "-", "--to", "b/", "--leased", "--json", stdin=exported).json
    assert again == {"new": 1, "overwritten": 0, "unchanged": 253, "left_out": 0}
    assert client.get("b/leased").lease == 0


def test_export_has_one_revision_while_keys_change(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    revision = client.put("a/1", "old").revision
    print_json = transfer.print_json
    monkeypatch.setattr(transfer, "print_json", lambda line: (print_json(line), client.put("a/1"), client.put("a/2")))
    header, pair, end = ctl("export", "a/").json
    assert (header["revision"], pair["value"], end) == (revision, "old", {"keys": 1})


def test_import_overwrites_only_what_its_plan_has_shown(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    client.put("a/1", "old")
    client.put("a/2", "old")
    exported = ctl("export", "a/").out
    client.put("a/1", "new")
    client.delete("a/2")
    assert ctl("import", "-", "--dry-run", stdin=exported).lines == ["1 new, 1 to overwrite, 0 unchanged"]
    assert "Overwrite 1 key (a/1)?" in ctl("import", "-", stdin=exported, code=Exit.USAGE).err
    with monkeypatch.context() as patch:
        patch.setattr(transfer, "confirm", lambda *_: client.put("a/2", "meanwhile"))
        assert "0 of 2 keys are stored" in ctl("import", "-", stdin=exported, code=Exit.REFUSED).err
    assert pairs_of(client, b"a/") == {b"1": b"new", b"2": b"meanwhile"}
    ctl("import", "-", "--yes", stdin=exported)
    assert pairs_of(client, b"a/") == {b"1": b"old", b"2": b"old"}


def test_damaged_export_changes_nothing(client: Client) -> None:
    client.put("a/1", "x")
    client.put("a/2", "y")
    whole = ctl("export", "a/").out
    head, one, two, end = whole.splitlines(keepends=True)
    client.delete_prefix("a/")
    cut_off = [whole[:at] for at in range(0, len(whole) - 1, 23)]
    odd = [b'{"key": 1}', b"[]", b'"keys"', b"7", b"\xff", b'{"key": "a/3", "value_base64": "!"}', b"[" * 100_000]
    changed = [head + one + end, head + two + one + end, head + one + one + end, whole + whole]
    for damaged in (*cut_off, *changed, *(head + one + line + b"\n" + end for line in odd)):
        assert ctl("import", "-", stdin=damaged, code=Exit.USAGE).err.count("\n") == 1
    assert not client.get_prefix("")


# --- lock --------------------------------------------------------------------------------------------


def test_lock_runs_one_command_at_a_time_and_passes_on_signals_and_the_status(client: Client) -> None:
    script = "trap 'echo got TERM; exit 42' TERM; echo $ETCD_LOCK_KEY $ETCD_LOCK_REV; while :; do sleep 0.1; done"
    with spawn("lock", "job", "--ttl", 600, "--", "sh", "-c", script) as first:
        key, token = first.stdout.readline().split()
        assert client.get(key).create_revision == int(token)
        with spawn("lock", "job", "--wait", "0s", "--", "true") as impatient:
            assert impatient.wait() == Exit.LOCK_BUSY
        with spawn("lock", "job", "--ttl", 600, "--", "true") as leaving:
            wait_until(lambda: len(client.get_prefix("job/")) == 2, 60)
            leaving.terminate()
            assert (leaving.wait(), len(client.get_prefix("job/"))) == (128 + signal.SIGTERM, 1)
        with spawn("lock", "job", "--ttl", 600, "--", "sh", "-c", "kill -KILL $$") as second:
            wait_until(lambda: len(client.get_prefix("job/")) == 2, 60)
            assert second.poll() is None
            first.terminate()
            assert (first.wait(), first.stdout.read()) == (42, b"got TERM\n")
            assert second.wait() == 128 + signal.SIGKILL
    with spawn("lock", "job", "--", "/missing") as missing:
        assert (missing.wait(), missing.stderr.read()) == (127, b"actdctl: '/missing': No such file or directory\n")
    assert not client.get_prefix("job/")


def test_lost_lock_ends_the_command_and_its_children_although_they_ignore_sigterm(client: Client) -> None:
    script = "trap '' TERM; sleep 600 & echo $ETCD_LOCK_KEY; wait"
    with spawn("lock", "job", "--ttl", 600, "--", "sh", "-c", script) as holder:
        client.delete(holder.stdout.readline().strip())
        # The pipes end only when `sleep` has ended, too.
        assert holder.communicate(timeout=60) == (b"", b"actdctl: the lock job was lost while the command ran\n")
        assert holder.returncode == Exit.LOCK_LOST


@pytest.mark.usefixtures("client")
def test_command_is_ended_when_the_cluster_is_silent_for_the_ttl(node: Cluster) -> None:
    with spawn("lock", "job", "--ttl", 3, "--", "sh", "-c", "echo; exec sleep 600") as holder:
        holder.stdout.readline()
        node.launcher_of("n1").pause()
        try:
            assert holder.wait(60) == Exit.LOCK_LOST
        finally:
            node.launcher_of("n1").resume()


@pytest.mark.usefixtures("client")
def test_command_does_not_outlive_a_killed_holder() -> None:
    with spawn("lock", "job", "--", "sh", "-c", "echo; exec sleep 600") as holder:
        holder.stdout.readline()
        holder.kill()
        assert holder.communicate(timeout=60) == (b"", b"")


def test_users_and_roles_are_managed(client: Client) -> None:
    assert "standard input" in ctl("user", "add", "ann", code=Exit.USAGE).err
    for line in (
        "user add ann",
        "user passwd ann",
        "role add shop",
        "role grant shop read a/ --prefix",
        "user grant ann shop",
    ):
        ctl(*line.split(), stdin=b"secret\n")
    assert ctl("user", "list").lines == ["ann\tshop"]
    assert [(each.kind, each.range_end) for each in client.auth.role_permissions("shop")] == [("read", b"a0")]
    assert "users: ann" in ctl("role", "delete", "shop", code=Exit.USAGE).err
    ctl("role", "grant", "shop", "write", "b", "--end=d")
    ctl("role", "revoke", "shop", "a/", "--prefix")
    assert [(each.key, each.range_end) for each in client.auth.role_permissions("shop")] == [(b"b", b"d")]
    ctl("role", "revoke", "shop", "b", "--end=d")
    ctl("user", "revoke", "ann", "shop")
    assert ctl("user", "list").lines + ctl("role", "list").lines == ["ann", "shop"]
    ctl("user", "delete", "ann", "--yes")
    ctl("role", "delete", "shop", "--yes")
    assert not client.auth.users() + client.auth.roles()


def test_slips_give_no_rights_and_delete_no_history(client: Client) -> None:
    client.auth.role_add("user:bob")
    assert "was deleted" in ctl("user", "add", "bob", "--no-password", code=Exit.REFUSED).err
    for line in (
        ["user", "add", "ann:secret", "--no-password"],
        ["role", "grant", "user:bob", "read", "", "--prefix"],
        ["role", "grant", "user:bob", "read", "a", "--end="],
        ["role", "grant", "user:bob", "read", "a", "b"],
        ["role", "grant", "user:bob", "read", "a", "--from-key", "--prefix"],
        ["compact", "--to=0", "--yes"],
        ["compact", "--to=2999-01-01", "--yes"],
        ["snapshot", "status"],
    ):
        ctl(*line, code=Exit.USAGE)
    ctl("role", "delete", "user:bob", "--yes")
    ctl("user", "add", "bob", "--no-password", code=Exit.REFUSED)
    ctl("role", "delete", "actd:users", "--yes", code=Exit.REFUSED)
    client.auth.role_delete("actd:users")


def test_member_with_a_wrong_url_costs_no_quorum(client: Client) -> None:
    assert ",n2=http://127.0.0.1:9 " in ctl("member", "add", "n2", "http://127.0.0.1:9").lines[1]
    (added,) = [line.split()[2] for line in ctl("member", "list").lines if "not started" in line]
    assert ctl("member", "promote", added, code=None).code
    ctl("member", "update", added, "http://127.0.0.1:8", "--yes")
    assert "127.0.0.1:8? Voters that remain: 1" in ctl("member", "remove", added, code=Exit.USAGE).err
    ctl("member", "remove", added, "--yes")
    assert len(client.members()) == 1


def test_maintenance_asks_before_it_destroys(client: Client, tmp_path: Path) -> None:
    revision = client.put("a").revision
    ctl("snapshot", tmp_path / "a.db")
    client.arm(Alarm(member_id=10, kind=2))
    assert ctl("alarm", "list").lines == ["CORRUPT\ta"]
    assert ctl("get", "a", "--prefix", "--local").lines == ["a\t"]
    for line in (["alarm", "disarm"], ["snapshot", tmp_path / "a.db"], ["compact"]):
        ctl(*line, code=Exit.USAGE)
        ctl(*line, "--yes")
    with pytest.raises(Compacted):
        client.get("a", revision=revision - 1)


@pytest.mark.usefixtures("client")
def test_backup_says_how_to_get_one() -> None:
    assert "s3://BUCKET/PREFIX" in ctl("backup", "status", code=Exit.NO).err


def test_each_tool_names_the_other_for_its_commands(capsys: pytest.CaptureFixture[str]) -> None:
    for name in server.COMMANDS.keys() - COMMANDS.keys():
        assert f"`actd {name}`" in ctl(name, code=Exit.USAGE).err
    for line in (*(COMMANDS.keys() - server.COMMANDS.keys()), "backup status", "user list"):
        assert server.main(line.split()) == 2
        assert f"`actdctl {line}`" in capsys.readouterr().err
