"""The commands in `docs/workshop/` print what the pages show."""

import os
import re
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest
from clusters import ROOT
from namespaces import NO_NAMESPACES
from programs import need
from run_pages import namespaces
from workshop_pages import File, ReadersValues, Step, steps_of

from config.loader import load_config
from protocol.versions import RELEASE

sys.path.append(str(Path(__file__).parents[1] / "interop"))
from etcd_versions import newest_etcdctl

PAGES = sorted((ROOT / "docs" / "workshop").glob("[01]*.md"))
QUICK = {"introduction", "how-it-works", "connecting", "data", "http-api"}
"""Pages that need only the cluster of the first page. A normal test run includes them."""
SECURITY = f"{ROOT}/docs/security.md#A secured cluster with your own certificates"


def follow(pages: Sequence[Path | str]) -> None:
    """Do what the pages say, with a new cluster."""
    need("curl", "etcdctl", "fuser", "git", "ip", "openssl")
    if not namespaces():
        pytest.skip(NO_NAMESPACES)
    command = [sys.executable, str(Path(__file__).with_name("run_pages.py")), *map(str, pages)]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr[-3000:]


def test_page_is_divided_into_steps() -> None:
    """Commands can have several lines. In other terminals, the last one keeps running."""
    page = """
```toml a.toml
x = 1
```
```console
$ cat <<'EOF' | \\
    sort
b
$ a
EOF
$ a
b
b
```
```console other
$ c
$ d
```
```console other
e
^C
```
"""
    assert list(steps_of(page)) == [
        File("a.toml", "x = 1\n"),
        Step("", "cat <<'EOF' | \\\n    sort\nb\n$ a\nEOF", "", 11, keeps_running=False),
        Step("", "a", "b\nb\n", 12, keeps_running=False),
        Step("other", "c", "", 17, keeps_running=False),
        Step("other", "d", "", 18, keeps_running=True),
        Step("other", "", "e\n", 20, keeps_running=True),
        Step("other", "^C", "", 22, keeps_running=False),
    ]


@pytest.mark.parametrize(
    ("page", "output", "is_equal"),
    [
        ("a  b\n", "a     b  \n", True),
        ("a b\n", "a c\n", False),
        ("a\n...\nb\n", "a\n1\n2\nb\n", True),
        ("a ... b\n", "a\nb\n", False),
        ("took = 12.5ms\n", "took = 3ms\n", True),
        ("37e9d118ee8a4006 37e9d118ee8a4006\n", "aaaaaaaaaaaaaaaa aaaaaaaaaaaaaaaa\n", True),
        ("37e9d118ee8a4006 37e9d118ee8a4006\n", "aaaaaaaaaaaaaaaa bbbbbbbbbbbbbbbb\n", False),
        ("n1 true\nn2 false\n", "n1 false\nn2 true\n", True),
        ("n1 true\nn2 false\n", "n1 true\nn2 true\n", False),
    ],
)
def test_output_can_differ_only_in_what_readers_have_of_their_own(page: str, output: str, is_equal: bool) -> None:
    """These are ids, times and sizes, the leader, and what the page omits."""
    assert (ReadersValues().matched(page, output) is not None) == is_equal


def test_outputs_of_the_pages_match_themselves() -> None:
    """Otherwise `ACCEPTED` lacks something that `VARYING` has, which a run shows only after its time limit."""
    for step in [step for page in (ROOT / "docs").rglob("*.md") for step in steps_of(page.read_text())]:
        assert isinstance(step, File) or ReadersValues().matched(step.output, step.output) is not None, step


def test_commands_use_printed_ids_and_revisions() -> None:
    """The page has those of its author."""
    values = ReadersValues()
    assert values.matched('37e9d118ee8a4006\n"Revision" : 5\n', 'bbbbbbbbbbbbbbbb\n"Revision" : 70\n') is not None
    assert (
        values.command("get a --rev=5; member remove 37e9d118ee8a4006")
        == "get a --rev=70; member remove bbbbbbbbbbbbbbbb"
    )
    assert values.matched("37e9d118ee8a4006\n", "cccccccccccccccc\n") is None


@pytest.mark.processes
@pytest.mark.slow
def test_quick_chapters_show_what_their_commands_print() -> None:
    """The chapters share a cluster."""
    pages = [page for page in PAGES if page.stem.partition("-")[2] in QUICK]
    assert len(pages) == len(QUICK)
    follow(pages)


@pytest.mark.processes
@pytest.mark.long
@pytest.mark.timeout(900)
def test_chapter_with_three_hosts_shows_what_its_commands_print() -> None:
    follow([page for page in PAGES if page.name == "17-secured-cluster.md"])


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.needs("etcd")
def test_chapter_with_two_sites_shows_what_its_commands_print() -> None:
    follow([page for page in PAGES if page.name == "18-moving-in.md"])


@pytest.mark.processes
@pytest.mark.long
def test_pages_of_actdctl_show_what_their_commands_print() -> None:
    follow([ROOT / "docs" / "actdctl.md", ROOT / "docs" / "doctor.md"])


@pytest.mark.processes
@pytest.mark.slow
def test_page_on_history_shows_what_its_commands_print() -> None:
    follow([ROOT / "docs" / "history.md"])


@pytest.mark.processes
@pytest.mark.long
@pytest.mark.timeout(1800)
def test_whole_workshop_shows_what_its_commands_print() -> None:
    """A reader goes through all chapters without a break. `test_container_chapter.py` has the one with podman."""
    follow([page for page in PAGES if page.name != "05-in-a-container.md"])


@pytest.mark.processes
@pytest.mark.long
@pytest.mark.timeout(1800)
def test_pages_show_what_etcdctl_3_7_prints(monkeypatch: pytest.MonkeyPatch) -> None:
    """The other tests use the etcdctl on PATH, which is Debian's 3.4."""
    monkeypatch.setenv("PATH", f"{newest_etcdctl().parent}:{os.environ['PATH']}")
    follow([page for page in PAGES if page.name != "05-in-a-container.md"])
    follow([SECURITY])


@pytest.mark.processes
@pytest.mark.long
def test_security_page_leads_to_a_restricted_user() -> None:
    follow([SECURITY])


def text_of(chapter: str) -> str:
    """Return the page whose name begins with this number."""
    return next(page for page in PAGES if page.name.startswith(chapter)).read_text()


def test_decimal_lease_id_equals_the_granted_one() -> None:
    """The comparison with the real output treats the two as independent ids."""
    (granted,) = re.findall(r"lease (\w+) granted", text_of("07"))
    assert f'"Lease" : {int(granted, 16)}\n' in text_of("07")


@pytest.mark.parametrize("compiled", ["", f"actd_server-{RELEASE}-cp314-cp314-linux_x86_64.whl\n"])
def test_list_of_packages_fits_with_and_without_compiled_modules(compiled: str) -> None:
    """A reader's checkout has compiled modules after `bin/compile`. The copy for the tests has none."""
    (step,) = [step for step in steps_of(text_of("04")) if isinstance(step, Step) and step.command == "ls dist"]
    output = f"actd-{RELEASE}-py3-none-any.whl\n{compiled}actd_server-{RELEASE}-py3-none-any.whl\n"
    assert ReadersValues().matched(step.output, output) is not None


def test_repaired_members_listen_on_the_endpoints_of_the_dashboard() -> None:
    """A node with other `--listen-...` flags has no ZeroMQ port by default."""
    commands = {step.terminal: step.command for step in steps_of(text_of("16")) if isinstance(step, Step)}
    for node in load_config(ROOT / "cluster.toml").nodes:
        assert f"--listen-zmq-urls http://{node.zmq}" in commands[node.name]


@pytest.mark.processes
@pytest.mark.long
@pytest.mark.timeout(900)
def test_runbooks_show_what_their_commands_print() -> None:
    follow([ROOT / "docs" / "operations.md"])
