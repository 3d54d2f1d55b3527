"""`actdctl history` and `undo`, and times in the client, against real nodes."""

import asyncio
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest.mock import AsyncMock
from zoneinfo import ZoneInfo

import pyrage
import pytest
from clusters import Cluster, running, wait_until
from command_line import ctl

from actd import AsyncClient, Client, Compacted, Delete, Put, RequestRefused, Unavailable, clocks, undo
from actd.calls import Call, expiring
from actd.ctl import history
from actd.ctl.failure import Exit
from actd.moments import aware, parse_moment
from actd.results import Member
from actd.watch import AsyncWatch
from protocol.documents.history import CHANGES
from protocol.documents.rpc import wrap
from protocol.documents.status import Link, MemberStatus

sys.path.append(str(Path(__file__).parents[1] / "interop"))
import client_servers

pytestmark = pytest.mark.processes
MS = timedelta(milliseconds=1)


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with running(
        Cluster(tmp_path_factory.mktemp("node"), 1, limits={"max_txn_ops": 50, "max_key_bytes": 65_536})
    ) as made:
        made.start()
        yield made


@pytest.fixture
def client(node: Cluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    """A client of the node, which has neither keys nor history."""
    monkeypatch.setenv("ETCDCTL_ENDPOINTS", node.client_address("n1"))
    with node.client() as made:
        made.delete_prefix("")
        made.compact(made.put("start").revision)
        yield made


def moment() -> datetime:
    """Return a time after all earlier writes, and before all later ones."""
    now = datetime.now().astimezone()
    wait_until(lambda: datetime.now().astimezone() > now + MS, 10)
    return now


def contents(client: Client, prefix: str) -> dict[str, bytes]:
    return {pair.key_text: pair.value for pair in client.range_stream(prefix)}


def test_first_write_of_a_new_cluster_has_the_same_time_on_all_members(cluster: Cluster) -> None:
    before = moment()
    with cluster.client() as client:
        client.put("a")
    changes = set()
    for name in cluster.names:
        with cluster.client(name) as client, client.at(cluster.zmq(name)) as member:
            changes |= set(member.changes("a").changes)
    (change,) = changes
    assert before - timedelta(seconds=30) < change.time <= moment()


def test_history_shows_changes_of_a_key_or_prefix_newest_first(client: Client) -> None:
    began = moment()
    first = client.put("a", b"\x1b" + b"x" * 200).revision
    client.put("ab", "1", ttl_s=1)
    between = moment()
    client.put("a", "2")
    wait_until(lambda: client.get("ab") is None, 60)
    client.delete("a")
    lines = [line.split("\t") for line in ctl("history", "a").lines]
    assert [line[2:] for line in lines] == [
        ["-", "delete", "a"],
        ["-", "put", "a", "2"],
        ["-", "create", "a", "\\x1b" + "x" * 99 + "..."],
    ]
    assert (int(lines[2][0]), began < parse_moment(lines[2][1]) <= between) == (first, True)
    every = [(each["key"], each["change"]) for each in ctl("history", "a", "--prefix", "--json").json]
    assert [change for key, change in every if key == "ab"] == ["expire", "create"]
    assert len(ctl("history", "a", "--since", between).lines) == 2
    assert len(ctl("history", "a", "--until", between).lines) == 1
    assert "the last 2 changes" in ctl("history", "", "--limit", 2).err
    assert f"before revision {first - 1} is compacted" in ctl("history", "missing").err


def test_pages_of_changes_continue_within_a_revision(client: Client) -> None:
    keys = [f"k{number:02}" for number in range(40)]
    client.txn().then(*map(Put, keys)).commit()
    for wanted, limit, expected in ((("k", "l"), 7, keys * 2), (("k05",), 1, ["k05"] * 2)):
        client.delete_prefix("k")
        found, before = [], None
        while not found or before:
            page = client.changes(*wanted, before=before, limit=limit)
            found, before = found + [change.key.decode() for change in page.changes], page.following
        assert found == expected[::-1]


@pytest.mark.parametrize("json", [b"{", b'{"key": ""}', b'{"key": "YQ==", "before": [-1, 0]}', b" " * 100_000])
def test_invalid_request_is_refused(client: Client, json: bytes) -> None:
    with pytest.raises(RequestRefused):
        client._send(Call(CHANGES.number, wrap(json), bytes, True))


def test_time_stands_for_a_revision(client: Client, node: Cluster) -> None:
    revision = client.put("d/a", "old").revision
    then = moment()
    client.put("d/a", "new")
    client.put("d/b", "new")
    assert client.revision_at(then.replace(tzinfo=None)) == revision
    assert client.hash_kv(then).hash == client.hash_kv(revision).hash
    assert ctl("get", "d/a", "--at", then).out == b"old"
    assert ctl("get", "d/a", "--at", "0 s ago").out == b"new"
    assert ctl("get", "d/", "--prefix", "--rev", then).lines == ["d/a\told"]
    assert ctl("ls", "d/", "--at", then).lines == ["d/a"]
    assert [each.get("revision") or each.get("value") for each in ctl("export", "d/", "--at", then).json[:2]] == [
        revision,
        "old",
    ]
    assert "neither a revision nor a time" in ctl("get", "a", "--at", "5 ms ago", code=Exit.USAGE).err
    ctl("get", "a", "--at", "10 days ago", code=Exit.REFUSED)
    with client.watch_prefix("d/", start_revision=then) as events:
        assert next(events).revision == revision + 1

    async def first_event() -> int:
        async with AsyncClient(node.zmq("n1")) as other:
            return (await anext(other.watch_prefix("d/", start_revision=then))).revision

    assert asyncio.run(first_event()) == revision + 1
    client.compact(moment())
    with pytest.raises(Compacted):
        client.get("d/a", revision=then)


def test_commands_refuse_a_time_that_is_another_revision_by_the_members_clock(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = client.put("p/a", "old").revision
    earlier = moment()
    client.put("p/a", "good")
    then = moment()
    last = client.put("p/a", "wrong").revision
    behind = earlier - then
    skewed = MemberStatus(
        time=time.time(), links=(Link(member="2", clock_ahead_s=3), Link(member="3", clock_ahead_s=0))
    )
    monkeypatch.setattr(AsyncClient, "member_status", AsyncMock(return_value=skewed))
    monkeypatch.setattr(clocks, "CLOCK_SKEW_S", 0)
    monkeypatch.setattr(clocks, "clock_ahead_s", lambda *_: behind.total_seconds())
    for command in (("undo", "p/", "--yes", "--to"), ("get", "p/a", "--at"), ("export", "p/", "--at")):
        refused = ctl(*command, then, code=Exit.REFUSED)
        assert f"revision {first} if the time is of this machine, or {last - 1} if" in refused.err
    of_other_history = ctl("undo", "p/", "--generation=1", "--to", then, code=Exit.REFUSED)
    assert "give a revision" in of_other_history.err


@pytest.mark.parametrize(
    ("is_own_wrong", "is_other_wrong", "learner", "is_refused"),
    [
        (True, False, 0, True),
        (False, True, 0, True),
        (True, False, 2, True),
        (False, True, 2, False),
        (True, False, 1, False),
        (False, True, 1, True),
    ],
)
def test_undo_compares_with_both_of_two_voters_and_with_no_learner(
    learner: int, *, is_own_wrong: bool, is_other_wrong: bool, is_refused: bool
) -> None:
    """Member 1 answers. A wrong clock is a minute ahead of this machine's, and each second has a revision."""
    link = Link(member="2", clock_ahead_s=60 * (is_other_wrong - is_own_wrong))
    client = AsyncMock()
    client.member_status.return_value = MemberStatus(
        time=time.time() + 60 * is_own_wrong, links=(link,), is_learner=learner == 1
    )
    client.members.return_value = [Member(id=each, is_learner=each == learner) for each in (1, 2)]
    client.revision_at.side_effect = lambda at: int(at.timestamp())
    with pytest.raises(RequestRefused, match="give revision") if is_refused else nullcontext():
        asyncio.run(clocks.check_clocks(client, datetime.now(UTC)))


@pytest.mark.parametrize("is_quiet", [False, True])
def test_revisions_of_the_cluster_say_nothing_of_a_time_in_a_named_backup(*, is_quiet: bool) -> None:
    client = AsyncMock()
    client.member_status.return_value = MemberStatus(time=time.time() + 60)
    client.revision_at.side_effect = lambda at: 7 if is_quiet else int(at.timestamp())
    with undo.Undo(client, b"", only_backup=True) as plan, pytest.raises(RequestRefused, match="give a revision"):
        asyncio.run(plan.plan_return(datetime.now(UTC)))


@pytest.mark.parametrize("status", [MemberStatus(), Unavailable("no route")])
def test_undo_takes_no_time_if_the_clock_of_the_cluster_is_unknown(status: object) -> None:
    client = AsyncMock()
    client.member_status.side_effect = [status]
    with undo.Undo(client, b"") as plan, pytest.raises(RequestRefused, match="clock is unknown"):
        asyncio.run(plan.plan_return(datetime.now(UTC)))


def test_undo_takes_no_time_before_the_first_write() -> None:
    client = AsyncMock()
    client.member_status.return_value = MemberStatus(time=time.time())
    client.revision_at.return_value = 1
    with undo.Undo(client, b"") as plan, pytest.raises(RequestRefused, match="before the first write"):
        asyncio.run(plan.plan_return(datetime.now(UTC)))


def test_undo_to_a_time_asks_and_spares_later_work(client: Client) -> None:
    living, ended = client.lease_grant(600).lease, client.lease_grant(600).lease
    for key in ("same", "deleted", "wrong", "recreated", "twice"):
        client.put(f"p/{key}", "old")
    client.put("p/living", "old", lease=living)
    client.put("p/ended", "old", lease=ended)
    then, before = moment(), contents(client, "p/")
    for key in ("deleted", "recreated", "living"):
        client.delete(f"p/{key}")
    client.lease_revoke(ended)
    for key in ("p/wrong", "p/recreated", "p/twice", "p/twice", "p/new", "other"):
        client.put(key, "new")
    last = client.put("p/lock", "new", lease=living).revision

    refused = ctl("undo", "p/", "--to", then, code=Exit.USAGE)
    assert "Change 4 keys? Nothing is changed" in refused.err
    assert {line.split("\t")[1][2:]: line.split("\t")[0] for line in refused.lines[:-3]} == {
        "deleted": "restore",
        "living": "restore",
        "wrong": "revert",
        "new": "delete",
        "ended": "expired",
        **dict.fromkeys(("recreated", "twice", "lock"), "changed"),
    }
    assert ctl("undo", "p/", "--to", then, "--dry-run", "--yes").lines == refused.lines
    assert client.range("p/").revision == last

    ctl("undo", "p/", "--to", then, "--yes")
    assert [key for key, value in contents(client, "p/").items() if value == b"new"] == [
        *("p/lock", "p/recreated", "p/twice")
    ]
    assert (client.get("p/living").lease, client.range("p/").revision) == (living, last + 1)
    for changed in ("changed 4 keys", "0 to restore, 0 to revert, 0 to delete"):
        assert ctl("undo", "p/", "--to", then, "--yes", "--overwrite", "--leased").lines[-1] == changed
    assert (contents(client, "p/"), client.get("p/ended").lease, client.get("other").value) == (before, 0, b"new")


@pytest.mark.parametrize("kind", client_servers.kinds(client_servers.ETCD))
def test_undo_of_revisions_needs_only_the_api_of_etcd(kind: str, tmp_path: Path) -> None:
    with client_servers.running(kind, tmp_path) as servers, Client(servers.endpoint) as client:
        first = client.txn().then(Put("a", "1"), Put("b", "1"), Put("c", "1")).commit().revision
        wrong = client.txn().then(Delete("a"), Put("b", "2"), Put("c", "2"), Put("d", "2")).commit().revision
        client.txn().then(Put("c", "3"), Put("e", "3")).commit()
        command = ("--endpoints", servers.endpoint, "undo", "--yes")
        assert ("look through" in ctl(*command, "--revision", wrong).err) == kind.startswith("etcd")
        assert contents(client, "") == {"a": b"1", "b": b"1", "c": b"3", "e": b"3"}
        ctl(*command, "", "--to", first, "--overwrite")
        assert contents(client, "") == {"a": b"1", "b": b"1", "c": b"1"}
        ctl(*command, "--revision", 1000, code=Exit.REFUSED)
        if kind.startswith("etcd"):
            ctl(*command, "", "--to", "1 min ago", code=Exit.UNSUPPORTED)
        client.compact(wrong)
        assert "--backup URL" in ctl(*command, "--revision", wrong, code=Exit.REFUSED).err


def test_undo_of_a_deletion_spares_a_key_that_was_made_and_deleted_again(client: Client) -> None:
    client.txn().then(Put("p/a", "old"), Put("p/b", "old"), Put("p/c", "old"), Put("p/" + "d" * 50_000, "")).commit()
    revision = client.delete_prefix("p/").revision
    client.put("p/b", "new")
    client.delete("p/b")
    for _ in range(21):  # more than a page of later changes
        client.txn().then(*(Put(f"p/b{number}", "") for number in range(50))).commit()
    undone = ctl("undo", "--revision", revision, "--yes")
    assert undone.lines[:3] == ["restore\tp/a", "changed\tp/b", "restore\tp/c"]
    assert "look through" not in undone.err


def test_undo_of_a_revision_that_has_changed_a_key_twice(client: Client) -> None:
    client.txn().then(Put("\xff/a", "old"), Put("\xff/b", "old")).commit()
    revision = client.txn().then(Delete("\xff/", b"\0"), Put("\xff/a", "new")).commit().revision
    assert ctl("undo", "--revision", revision, "--yes").lines[-2] == "1 to restore, 1 to revert, 0 to delete"
    assert set(contents(client, "\xff/").values()) == {b"old"}


def test_undo_spares_a_key_that_is_made_and_deleted_while_it_asks(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    client.put("p/a", "old")
    revision = client.delete("p/a").revision
    monkeypatch.setattr("actd.ctl.history.confirm", lambda *_: (client.put("p/a", "new"), client.delete("p/a")))
    ctl("undo", "--revision", revision, code=Exit.REFUSED)
    assert client.get("p/a") is None


def test_undo_of_a_revision_whose_events_are_late_compares_the_keys(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def never(_events: object) -> None:
        await asyncio.Event().wait()

    client.put("p/a", "old")
    revision = client.delete_prefix("p/").revision
    monkeypatch.setattr(undo, "SILENCE_S", 0.5)
    monkeypatch.setattr(AsyncWatch, "__anext__", never)
    ctl("undo", "--revision", revision, "--yes")
    assert contents(client, "p/") == {"p/a": b"old"}


@pytest.mark.parametrize(
    ("text", "utc"),
    [("2026-10-25 02:30", ""), ("2026-03-29 02:30", ""), ("23:30", "21:30"), ("2026-10-25 02:30:00 UTC", "02:30")],
)
def test_time_in_the_zone_of_a_browser_is_exact_or_refused(text: str, utc: str) -> None:
    now, zone = datetime.fromisoformat("2026-10-25 09:00+01:00"), ZoneInfo("Europe/Berlin")
    if utc:
        assert f"{parse_moment(text, now, zone).astimezone(UTC):%H:%M}" == utc
    else:
        with pytest.raises(ValueError, match="twice or not at all"):
            parse_moment(text, now, zone)


@pytest.mark.parametrize("fold", [0, 1])
@pytest.mark.parametrize("text", ["2026-10-25 02:30", "2026-03-29 02:30"])
def test_datetime_that_its_own_zone_has_twice_or_never_is_refused(text: str, fold: int) -> None:
    moment = datetime.fromisoformat(text).replace(tzinfo=ZoneInfo("Europe/Berlin"), fold=fold)
    with pytest.raises(ValueError, match="twice or not at all"):
        aware(moment)
    for exact in (moment.replace(hour=3), moment.astimezone(UTC), datetime.min.replace(tzinfo=UTC)):
        assert aware(exact) is exact


@pytest.mark.parametrize("text", ["2026-12-29 14.05", "2026-12-29-14-05", "14:05.30", "2026-12-29 1405", "1:05+0299"])
def test_time_that_could_be_misread_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match="write it like"):
        parse_moment(text)


@pytest.mark.parametrize("text", ["3:05:30.5 +0300", "2026-12-29 3:05:30,5 +03:00", "2026-12-29T0:05:30.500 Z"])
def test_time_can_have_a_short_hour_and_a_space_before_its_zone(text: str) -> None:
    assert parse_moment(text, datetime.fromisoformat("2026-12-29 09:00Z")).timestamp() == 1798502730.5


def test_undo_above_all_limits_is_interrupted_and_repeated(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    for part in range(6):
        client.txn().then(*(Put(f"p/{part}/{number}", b"x" * 5000) for number in range(50))).commit()
    client.put("p/largest", b"x" * (1536 * 1024 - 20))
    before = contents(client, "p/")
    command = ("undo", "--revision", client.delete_prefix("p/").revision, "--yes")
    write = undo.Undo._try_to_write

    async def write_until_ctrl_c(plan: undo.Undo, batch: list[undo.Step]) -> bool:
        if plan.written:
            raise KeyboardInterrupt
        return await write(plan, batch)

    with monkeypatch.context() as patches:
        patches.setattr(undo.Undo, "_try_to_write", write_until_ctrl_c)
        assert "32 of 301 keys are undone" in ctl(*command, code=Exit.INTERRUPTED).err
    assert ctl(*command).lines[-1] == "changed 269 keys"
    assert contents(client, "p/") == before


def test_undo_keeps_what_changes_after_the_plan(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    lease = client.lease_grant(600).lease
    revision = client.txn().then(Put("p/a", "old"), Put("p/b", "old"), Put("p/c", lease=lease)).commit().revision
    client.delete_prefix("p/")
    monkeypatch.setattr(history, "confirm", lambda *_: (client.put("p/a", "theirs"), client.lease_revoke(lease)))
    assert "1 of 3 keys" in ctl("undo", "p/", "--to", revision, "--overwrite", code=Exit.REFUSED).err
    assert contents(client, "p/") == {"p/a": b"theirs", "p/b": b"old"}


def await_backup(client: Client, revision: int) -> None:
    wait_until(lambda: (client.metrics().value("actd_backup_restorable_revision", end="to") or 0) >= revision, 120)


def test_undo_reads_the_backup_if_the_history_is_compacted(
    make_cluster: Callable[..., Cluster], tmp_path: Path
) -> None:
    identity = pyrage.x25519.Identity.generate()
    (tmp_path / "key").write_text(str(identity))
    cluster = make_cluster(1, backup={"url": f"file://{tmp_path}/bucket", "recipients": [str(identity.to_public())]})
    cluster.start()
    with cluster.client() as client:
        await_backup(client, client.txn().then(Put("p/a", "1"), Put("p/b", "1"), Put("q", "1")).commit().revision)
        then = moment()
        client.delete_prefix("p/")
        wrong = client.put("q", "2").revision
        last = client.put("p/b", "later").revision
        client.compact(last)
        await_backup(client, last)
        command = ("--endpoints", cluster.client_address("n1"), "undo", "--yes")
        assert "encrypted" in ctl(*command, "p/", "--to", then, code=Exit.REFUSED).err
        ctl(*command, "p/", "--to", then, "--identity", tmp_path / "key")
        ctl(*command, "--revision", wrong, "--identity", tmp_path / "key")
        assert contents(client, "") == {"p/a": b"1", "p/b": b"later", "q": b"1"}


@pytest.mark.parametrize("is_compacted", [False, True])
def test_undo_and_export_take_a_time_to_live_of_v2_for_a_lease(
    make_cluster: Callable[..., Cluster], tmp_path_factory: pytest.TempPathFactory, *, is_compacted: bool
) -> None:
    cluster = make_cluster(1, backup={"url": tmp_path_factory.mktemp("bucket").as_uri()})
    cluster.start()

    def v2(method: str, path: str) -> None:
        url = f"http://{cluster.client_address('n1')}/v2/keys/p/{path}"
        urllib.request.urlopen(urllib.request.Request(url, method=method)).close()

    with cluster.client() as client:
        for path in ("gone?ttl=900", "ended?ttl=900&dir=true", "ended/a", "plain", "refreshed?ttl=900"):
            v2("PUT", path)
        await_backup(client, then := client.put("other").revision)
        for path in ("gone", "ended?recursive=true", "plain"):
            v2("DELETE", path)
        for path in ("held?ttl=900", "alive?ttl=900&dir=true", "alive/a", "new", "refreshed?ttl=900&value=2"):
            v2("PUT", path)
        last = client.put("other").revision
        v2("PUT", "alive/a?value=2")
        if is_compacted:
            client.compact(last)
            await_backup(client, last)
        pairs = ctl("--endpoints", cluster.client_address("n1"), "export", "/p/").json[1:-1]
        assert [each["key"] for each in pairs if "lease" in each] == ["/p/alive/a", "/p/held", "/p/refreshed"]
        command = ("--endpoints", cluster.client_address("n1"), "undo", "/p/", "--yes")
        assert b"/p/" not in ctl(*command, "--revision", last, "--overwrite", "--leased").out, "it has changed none"
        plan = dict(reversed(line.split("\t")) for line in ctl(*command, "--to", then).lines if "\t" in line)
        assert plan == {
            "/p/plain": "restore",
            "/p/new": "delete",
            **dict.fromkeys(["/p/gone", "/p/ended/a", "/p/refreshed"], "expired"),
            **dict.fromkeys(["/p/held", "/p/alive/a"], "changed"),
        }
        ctl(*command, "--revision", client.get("/p/held").mod_revision)
        assert client.get("/p/held") is None, "unless its own revision is named"


@pytest.mark.parametrize("arguments", [(), ("p/",), ("--to", 5), ("p/", "--to", 5, "--revision", 5)])
def test_undo_needs_exactly_one_target(arguments: tuple) -> None:
    assert "give either" in ctl("undo", *arguments, code=Exit.USAGE).err


def test_undo_refuses_an_empty_url_and_a_time_that_has_not_come(client: Client) -> None:
    client.put("p/a", "1")
    assert "is empty" in ctl("undo", "p/", "--to", 2, "--backup", "", code=Exit.USAGE).err
    assert "has not come" in ctl("undo", "p/", "--to", "2099-01-01T00:00Z", code=Exit.USAGE).err


def test_user_sees_and_undoes_only_keys_of_own_roles(client: Client, node: Cluster) -> None:
    auth = client.auth
    for name, prefix in (("root", ""), ("ann", "ann/")):
        auth.user_add(name, "secret")
        auth.role_add(name)
        auth.role_grant_prefix(name, "readwrite", prefix)
        auth.user_grant_role(name, name)
    url = f"http://{node.client_address('n1')}/v2/keys/lock?ttl=900"
    urllib.request.urlopen(urllib.request.Request(url, method="PUT")).close()
    revisions = (client.status().revision,)
    auth.enable()
    with Client(node.zmq("n1"), user="root", password="secret") as root:
        try:
            with Client(node.zmq("n1"), user="ann", password="secret") as limited:
                answers = [each.submit(expiring(revisions)).result() for each in (root, limited)]
            assert [each.revisions for each in answers] == [revisions, ()]
            ann = ("--user", "ann:secret")
            ctl(*ann, "put", "ann/a", "1")
            root.put("hidden", "1")
            revision = root.delete_prefix("").revision
            assert [each["user"] for each in ctl(*ann, "history", "ann/", "--json").json] == ["root", "ann"]
            for name in ("", "hidden", "an"):
                assert not ctl(*ann, "history", name, code=Exit.DENIED).out
            assert "PREFIX" in ctl(*ann, "undo", "--revision", revision, "--yes", code=Exit.DENIED).err
            ctl(*ann, "undo", "ann/", "--revision", revision, "--yes")
            assert contents(root, "") == {"ann/a": b"1"}
            with pytest.raises(RequestRefused):
                client.revision_at(moment())
        finally:
            root.auth.disable()
