"""The commands of `actdctl` for keys, against a real node."""

import contextlib
import os
import pty
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from clusters import Cluster, running
from command_line import ctl, spawn

from actd import Client
from actd.ctl import keys
from actd.ctl.connection import seconds
from actd.ctl.failure import Exit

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
    monkeypatch.setenv("ETCDCTL_ENDPOINTS", node.zmq("n1"))
    with node.client() as made:
        made.delete_prefix("")
        yield made


def test_get_returns_exactly_the_bytes_that_put_has_read(client: Client) -> None:
    ctl("put", os.fsdecode(b"k\xff"), stdin=HOSTILE)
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
    assert (done.returncode, done.stderr) == (2, "actdctl: typer or rich is missing: pip install 'actd[cli]'\n")
