"""All views of the dashboard in real Chromium: with real clients, under load, while a member is killed, and for a user.

With `ACTD_SCREENSHOTS=DIRECTORY` the tests write pictures of the views, for the documentation.
"""

import itertools
import json
import os
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import pytest
from clusters import STABLE_LEADER, START_S, Cluster, free_ports, put_until_acknowledged, running, wait_until
from dashboard_process import OBSERVE_RAFT_VIEW, Dashboard, add_users, log_in, running_dashboard
from loads import Load

from actd import Client, Put, calls
from actd.errors import ActdError
from actd.txn import TxnParts
from testing.browser import Page, running_browser

pytestmark = [pytest.mark.long, pytest.mark.processes, pytest.mark.needs("chromium")]
OPERATIONS_MAX = 128
"""Limit of operations of a transaction."""
HOSTILE = [
    "<img src=x onerror=alert(1)>",
    "</pre><script>alert(1)</script>",
    '"><svg onload=alert(1)>',
    "javascript:alert(1)",
    "${alert(1)}{{7*7}}",
    "\u202egnp.exe",
    "a\x00b\x1b[31m",
]
SHOP = {
    "name": "checkout",
    "replicas": 3,
    "timeout_ms": 800,
    "features": {"express": False, "gift_cards": True, "rollout_percent": 0},
    "upstreams": [{"host": "10.0.3.17", "port": 8443}, {"host": "10.0.3.18", "port": 8443}],
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three nodes with the keys of a shop."""
    with running(Cluster(tmp_path_factory.mktemp("shop"), raft=STABLE_LEADER)) as made:
        made.start_separately()
        with made.client() as client:
            for percent in range(0, 101, 10):
                SHOP["features"] = {"express": percent > 40, "gift_cards": True, "rollout_percent": percent}
                client.put("/shop/config/checkout", json.dumps(SHOP))
            client.put("/shop/config/search", "engine: fast\nlanguages:\n  - en\n  - de\n")
            client.put("/shop/notice", "Maintenance tonight at 22:00.")
            for number in range(40):
                client.put(f"/shop/carts/{number * 7919:06d}", json.dumps({"items": number % 5}))
            for host in (17, 18, 19):
                lease = client.lease_grant(3600).lease
                client.put(f"/shop/services/checkout/10.0.3.{host}:8443", "{}", lease=lease)
            for prefix, values in (("/locks/nightly-report", ["", "", ""]), ("/elections/scheduler", ["a", "b"])):
                for value in values:
                    lease = client.lease_grant(600).lease
                    client.put(f"{prefix}/{lease:x}", value, lease=lease)
        yield made


@pytest.fixture(scope="module")
def dashboard(cluster: Cluster) -> Iterator[Dashboard]:
    with running_dashboard([cluster.zmq(name) for name in cluster.names]) as started:
        yield started


@pytest.fixture
def page(dashboard: Dashboard, tmp_path: Path) -> Iterator[Page]:
    """A page of the dashboard, which causes no error in the browser."""
    with running_browser(tmp_path) as browser:
        opened = browser.open(f"{dashboard.url}/keys")
        yield opened
        assert opened.errors() == []


def photograph(page: Page, name: str, tmp_path: Path) -> None:
    """Write a picture of the page in light and dark colours."""
    directory = Path(os.environ.get("ACTD_SCREENSHOTS", tmp_path))
    for scheme in ("dark", "light"):
        page.use_colours(scheme)
        page.screenshot(directory / f"{name}{'-dark' if scheme == 'dark' else ''}.png")


def test_history_of_a_key_leads_back_to_an_earlier_value(page: Page, cluster: Cluster, tmp_path: Path) -> None:
    """The tree opens at the key. Each version shows its difference, and one can be restored."""
    page.show("/keys?key=/shop/config/checkout")
    page.wait_for("document.querySelectorAll('.versions button').length === 12")
    page.click(".versions button", "created")
    page.wait_for_text('"rollout_percent": 0', ".value")
    page.click(".versions li:nth-child(6) button")
    page.wait_for("document.querySelectorAll('ins').length >= 2")
    photograph(page, "keys", tmp_path)
    page.click("button", "Restore revision")
    page.wait_for("document.querySelectorAll('.versions button').length === 13")
    with cluster.client() as client:
        assert json.loads(client.get("/shop/config/checkout").text)["features"]["rollout_percent"] == 50


def test_heading_describes_the_selected_version(page: Page, cluster: Cluster) -> None:
    with cluster.client() as client:
        first = client.put("/versions", "old").revision
        client.put("/versions", "longer")
    page.show("/keys?key=/versions")
    page.click(".versions button", "created")
    page.wait_for_text("old", ".value")
    expected = f"version 1 · written at revision {first:,} · key created at revision {first:,} · value size 3 B"
    assert page.text(".facts").startswith(expected)


def test_keys_can_be_used_by_keyboard(page: Page) -> None:
    """The arrow keys move and open, Enter selects, and a slash leads to the search."""
    page.wait_for("document.querySelectorAll('.tree li').length > 3")
    page.evaluate("document.querySelector('.tree [tabindex=\"0\"]').focus()")
    for _ in range(20):
        if "notice" in page.evaluate("document.activeElement.innerText"):
            break
        page.press("ArrowRight" if "shop" in page.evaluate("document.activeElement.innerText") else "ArrowDown")
    page.press("End")
    page.press("Home")
    page.press("/")
    assert page.evaluate("document.activeElement.type") == "search"
    page.type("NIGHTLY")
    page.press("Enter")
    page.wait_for_text("3 found", ".results")
    page.press("Escape")
    page.wait_for("!document.querySelector('.tree').hidden")


def test_changes_appear_while_they_happen(page: Page, cluster: Cluster) -> None:
    """Of more changes than the page can show, it gets samples. Then it is complete again."""
    page.show("/keys?prefix=/live/")
    page.wait_for_text("Live: changes appear here")
    with cluster.client() as client:
        client.put("/live/a", "first")
        page.wait_for_text("first", ".events")
        client.delete("/live/a")
        page.wait_for_text("deleted", ".events")
        put_many(client, "/live", folders=1, keys=OPERATIONS_MAX)
        page.wait_for_text("too fast to show")
        client.put("/live/b", "last")
        page.wait_for_text("last", ".events")
    assert page.evaluate("document.querySelectorAll('.events li').length") < OPERATIONS_MAX


def test_folder_has_pages_of_bounded_size_and_looks_further_back(page: Page, cluster: Cluster) -> None:
    with cluster.client() as client:
        for number in range(7):
            client.put(f"/large/{number}", b"x" * 1_000_000)
        put_in_a_row = [client.submit(calls.put("/elsewhere", "")) for _ in range(1001)]
        for call in put_in_a_row:
            call.result()
    page.show("/keys?prefix=/large/")
    page.wait_for("document.querySelectorAll('.contents tbody tr').length === 5")
    page.click(".contents button", "Show more")
    page.wait_for("document.querySelectorAll('.contents tbody tr').length === 7")
    assert page.text(".events") == ""
    page.click("button", "Look further back")
    page.wait_for_text("/large/0", ".events")


def test_busy_key_shows_its_last_value(page: Page, cluster: Cluster) -> None:
    """The page reads the key again after changes that it has skipped."""
    with cluster.client() as client:
        client.put("/busy", "first")
        page.show("/keys?key=/busy")
        page.wait_for_text("first", ".value")
        with client.pipeline() as pipeline:
            for number in range(3000):
                pipeline.put("/busy", str(number))
        client.put("/busy", "last")
    page.wait_for_text("last", ".value")


def test_key_is_created_with_a_time_to_live(page: Page, cluster: Cluster) -> None:
    page.click("button", "New key")
    page.type("/made/here")
    page.evaluate("document.querySelector('textarea').focus()")
    page.type('{"a": [1]}')
    page.evaluate("document.querySelector('form select').focus()")
    page.press("ArrowDown")
    page.press("Tab")
    page.type("600")
    page.press("Enter")
    page.wait_for_text('"a": [', ".value")
    page.click("button", "Hex")
    page.wait_for_text("7b22 6122", ".value")
    with cluster.client() as client:
        assert client.lease_time_to_live(client.get("/made/here").lease).granted_ttl_s == 600


def test_yaml_and_kubernetes_objects_are_readable(page: Page, cluster: Cluster) -> None:
    """The object is a ConfigMap as the API server stores it."""
    with cluster.client() as client:
        client.put("/registry/map", b"k8s\0\x0a\x0f\x0a\x02v1\x12\x09ConfigMap\x12\x08\x0a\x06\x0a\x04conf")
    page.show("/keys?key=/registry/map")
    page.wait_for_text("kind: ConfigMap", ".value")
    page.show("/keys?key=/shop/config/checkout")
    page.click("button", "YAML")
    page.wait_for_text("name: checkout", ".value")


def test_store_is_shown_as_it_was(page: Page, cluster: Cluster) -> None:
    """A key that was deleted later is there, and can be restored."""
    with cluster.client() as client:
        revision = client.put("/past/key", "old").revision
        client.delete("/past/key")
    page.show(f"/keys?key=/past/key&revision={revision}")
    page.wait_for_text("as it was at revision")
    page.wait_for_text("old", ".value")
    page.click("button", "Restore revision")
    with cluster.client() as client:
        wait_until(lambda: client.get("/past/key"), 60, "the key is back")
    page.click("button", "Back to now")
    page.wait_for("document.querySelector('.past').hidden")


def test_deletion_in_a_folder_is_seen_at_its_time_and_undone(page: Page, cluster: Cluster, tmp_path: Path) -> None:
    with cluster.client() as client:
        for name in ("a", "b", "c"):
            revision = client.put(f"/undone/{name}", "old").revision
        (change,) = client.changes("/undone/c").changes
        page.show("/keys?prefix=/undone/")
        page.wait_for_text("3 keys at revision")
        client.delete_prefix("/undone/")
        client.put("/undone/b", "new")
        page.wait_for("[...document.querySelectorAll('.author')].filter((one) => one.innerText).length === 7")
        page.click(".events .delete button", "Undo")
        page.wait_for_text("stays: changed meanwhile", ".undo")
        photograph(page, "undo", tmp_path)
        page.click(".undo button", "Change 2 keys")
        page.wait_for_text("Changed 2 keys")
        assert [pair.text for pair in client.get_prefix("/undone/")] == ["old", "new", "old"]
    page.click("aside label input")
    page.type(change.time.astimezone().strftime("%H:%M:%S.%f"))
    page.press("Enter")
    page.wait_for_text(f"as it was at revision {revision:,}.")


def test_change_of_a_changed_key_is_refused(page: Page, cluster: Cluster) -> None:
    with cluster.client() as client:
        client.put("/edited", "one")
        page.show("/keys?key=/edited")
        page.click("button", "Edit")
        page.wait_for("document.activeElement.matches('textarea')")
        client.put("/edited", "two")
        page.type("mine ")
        page.click("button", "Save")
        page.wait_for_text("was changed by somebody else", "#notices")
        assert client.get("/edited").text == "two"
    assert "mine" in page.evaluate("document.querySelector('textarea').value")
    assert "409" in page.errors()[0]


def test_names_and_values_are_never_markup(page: Page, cluster: Cluster) -> None:
    """This holds for keys, values, leases, locks, watched ranges, and names of clients, users and roles."""
    with cluster.client() as client, Client(cluster.zmq("n1"), name=HOSTILE[0]) as other:
        for text in HOSTILE:
            lease = client.lease_grant(600).lease
            client.put(f"/evil/{text}/{lease:x}", text, lease=lease)
            other.watch(text)
            client.auth.role_add(text)
            client.auth.role_grant_prefix(text, "read", text)
        client.auth.user_add(HOSTILE[0], "password")
        other.get("/evil")
        for path, place in (
            ("/keys?prefix=/evil/", ".tree"),
            ("/overview?prefix=/evil/", ".treemap"),
            ("/keys?prefix=/evil/", ".contents"),
            ("/clients#connections", ".content"),
            ("/clients#leases", ".content"),
            ("/clients#locks", ".content"),
            ("/clients#access", ".content"),
        ):
            page.show(path)
            page.wait_for_text("onerror", place)
            assert page.evaluate("document.querySelectorAll('main img, main svg[onload], main script').length") == 0
        for text in ("onerror", "onload", "javascript:"):
            page.show("/keys?prefix=/evil/")
            page.click(".tree .name", text)
            page.click(".tree [aria-selected] ul .name")
            page.wait_for_text(text, ".value")


def test_clients_view_shows_who_uses_the_cluster(page: Page, cluster: Cluster, tmp_path: Path) -> None:
    with cluster.client() as client, client.watch_prefix("/shop/config/"):
        page.show("/clients")
        page.wait_for_text("/shop/config/*")
        page.wait_for_text("up to date")
        photograph(page, "clients", tmp_path)
    page.click(".tabs a", "Locks")
    page.wait_for_text("/locks/nightly-report")
    assert page.evaluate("document.querySelectorAll('ol li').length") >= 3
    photograph(page, "locks", tmp_path)
    page.click(".tabs a", "Leases")
    page.wait_for_text("/shop/services/checkout/10.0.3.17:8443")


def test_clients_view_limits_long_lists(page: Page, cluster: Cluster) -> None:
    with cluster.client() as client, cluster.client() as other:
        for one, number in itertools.product((client, other), range(300)):
            one.watch(f"/watched/{number}")
        page.show("/clients")
        page.wait_for_text("Shown are 500.")
        assert page.evaluate("document.querySelectorAll('table')[1].tBodies[0].rows.length") == 500


def test_live_view_watches_at_the_leader(cluster: Cluster, tmp_path: Path) -> None:
    """A watch at a follower would end its lazy replication."""
    leader = cluster.await_leader()
    endpoints = [cluster.zmq(name) for name in sorted(cluster.names, key=leader.__eq__)]
    with running_dashboard(endpoints) as dashboard, running_browser(tmp_path) as browser:
        page = browser.open(f"{dashboard.url}/keys?prefix=/where/")
        page.wait_for_text("Live: changes appear here")
        request = "fetch('/api/clients/connections', {headers: {'Dashboard-Session': ''}}).then((one) => one.json())"

        def watching() -> list[str]:
            members = page.evaluate(request)["members"]
            return [member["name"] for member in members for one in member["watchers"] if one["range"] == "/where/*"]

        wait_until(watching, 60, "the watch is listed")
        assert watching() == [leader]


def test_keys_and_clients_are_shown_while_a_member_is_killed(page: Page, cluster: Cluster) -> None:
    """The dashboard leaves the member that it uses. The live view continues without a new load of the page."""
    page.show("/keys?prefix=/failover/")
    page.wait_for_text("Live: changes appear here")
    with cluster.client() as client:
        for down in cluster.each_node_down():
            put_until_acknowledged(client, f"/failover/{down}", "x")
            page.wait_for_text(f"/failover/{down}", ".events")
    page.show("/clients")
    page.wait_for_text("does not answer", ".problem")
    page.click(".tabs a", "Locks")
    page.wait_for_text("/locks/nightly-report")
    cluster.launch(down)
    cluster.await_serving(down)
    assert [error for error in page.errors() if "503" not in error] == []


def test_each_view_follows_a_cluster_under_load(page: Page, cluster: Cluster) -> None:
    with Load(cluster).running():
        for path, place in (
            ("/raft", ".members-table tbody tr:has(.leader) td:last-child"),
            ("/keys", ".events li"),
            ("/clients", ".content tbody"),
            ("/health", "[aria-label=Members] tbody"),
            ("/health", ".revision"),
        ):
            page.show(path)
            shown = f"document.querySelector('{place}')?.innerText"
            page.wait_for(f"(window.first ||= {shown}) && {shown} && {shown} !== window.first")


def test_raft_view_of_a_busy_cluster_animates_only_elections(page: Page, cluster: Cluster) -> None:
    """Animations take CPU time from nodes on the same machine."""
    page.show("/raft")
    page.wait_for("document.querySelector('.message')?.getAnimations().length")
    page.evaluate(OBSERVE_RAFT_VIEW)
    with Load(cluster).running(), cluster.client() as client:
        page.wait_for_text("many writes")
        page.wait_for("drawnAt.length > 2 && drawnAt[0] - drawnAt[1] > 1900 && drawnAt[1] - drawnAt[2] > 1900")
        page.wait_for("document.querySelector('.message') && !document.getAnimations().length")
        leader = cluster.await_leader()
        target = next(name for name in cluster.names if name != leader)
        with client.at(cluster.zmq(leader)) as at_leader:
            at_leader.move_leader(cluster.member(target))
        page.wait_for("window.vote")
        page.wait_for_text(f"{target} was elected", ".elections li")


def test_header_shows_a_killed_follower_before_the_next_metrics(page: Page, cluster: Cluster) -> None:
    """The first response after the kill has it."""
    follower = next(name for name in cluster.names if name != cluster.await_leader())
    request = "fetch('/api/cluster/', {headers: {'Dashboard-Session': ''}}).then((one) => one.json())"
    cluster.kill_node(follower)
    assert follower in [member["name"] for member in page.evaluate(request)["members"] if member["role"] == "down"]
    page.wait_for_text(follower, ".member.down")
    cluster.launch(follower)
    cluster.await_serving(follower)
    page.wait_for("document.querySelector('.member') && !document.querySelector('.member.down')")


def test_overview_survives_a_killed_leader(page: Page, cluster: Cluster, tmp_path: Path) -> None:
    """It names the dead member under load, and is well again when the member is back."""
    page.show("/overview")
    page.wait_for_text("3 of 3 members answer")
    with Load(cluster).running():
        leader = cluster.await_leader()
        cluster.kill_node(leader)
        page.wait_for_text(f"{leader} is down", ".findings")
        page.wait_for("document.querySelector('.member.leader')")
        photograph(page, "member-down", tmp_path)
        cluster.launch(leader)
        page.wait_for_text("3 of 3 members answer")


def test_overview_says_what_to_do_about_an_alarm(make_cluster: Callable[..., Cluster], tmp_path: Path) -> None:
    """The store has reached its quota."""
    cluster = make_cluster(nodes=1, storage={"quota_bytes": 100_000})
    cluster.start()
    with cluster.client() as client, pytest.raises(ActdError, match="space exceeded"):
        put_many(client, "/full", folders=1, keys=20_000)
    with running_dashboard([cluster.zmq("n1")]) as dashboard, running_browser(tmp_path) as browser:
        page = browser.open(dashboard.url)
        page.wait_for_text("No space: writes are refused", ".finding")
        assert "actdctl alarm disarm" in page.text(".finding")


def test_name_of_a_member_is_never_markup(make_cluster: Callable[..., Cluster], tmp_path: Path) -> None:
    """The views Raft and Health show no keys, but they show this name."""
    name = HOSTILE[0] + HOSTILE[2]
    cluster = make_cluster(nodes=1, node_lines=[f'data_dir = "{tmp_path}/hostile"'])
    cluster.file.write_text(cluster.file.read_text().replace('"n1"', json.dumps(name)))
    cluster.launch()
    wait_until(lambda: "actd is up" in cluster.log, START_S, "the node starts")
    with running_dashboard([cluster.zmq("n1")]) as dashboard, running_browser(tmp_path) as browser:
        page = browser.open(dashboard.url)
        with cluster.client() as client, client.watch("key"):
            for path, places in (
                ("/raft", [".members", ".stage", ".elections", ".timeline", ".members-table"]),
                ("/health", [".charts", "[aria-label=Members]"]),
                ("/clients", [".content"]),
            ):
                page.show(path)
                for place in places:
                    page.wait_for(f"document.querySelector('{place}')?.textContent.includes({json.dumps(name)})")
                assert page.evaluate("document.querySelectorAll('img, [onload]').length") == 0
        assert page.errors() == []


def test_user_sees_only_what_it_may_read(make_cluster: Callable[..., Cluster], tmp_path: Path) -> None:
    """With authentication one logs in. The tree begins with the ranges of the user's permissions."""
    cluster = make_cluster(nodes=1)
    cluster.start()
    with cluster.client() as client:
        for key in ("/app/a", "/app/b", "/secret"):
            client.put(key, "value")
        add_users(client)
    with running_dashboard([cluster.zmq("n1")]) as dashboard, running_browser(tmp_path) as browser:
        page = browser.open(f"{dashboard.url}/keys")
        log_in(page, "alice", "wrong")
        page.wait_for_text("authentication failed")
        page.evaluate("document.querySelector('[name=user]').focus()")
        log_in(page, "alice", "wonder")
        page.wait_for_text("a", ".tree")
        page.click(".tree .name", "b")
        page.wait_for_text("value", ".value")
        assert "secret" not in page.text()
        page.show("/keys?key=/secret")
        page.wait_for_text("you do not have permission")
        page.show("/clients")
        page.wait_for_text("you do not have permission")
        page.show("/")
        page.wait_for_text("1 of 1 member answers")  # the dashboard has no credentials, so it uses alice's
        assert dashboard.request("overview/findings")[0] == dashboard.request("health/history")[0] == 401
        page.click("button", "Log out alice")
        log_in(page, "root", "root")
        page.wait_for_text("Log out root")
        page.show("/clients#access")
        page.wait_for_text("/app/*")
        page.evaluate("document.querySelector('select').value = 'alice'")
        page.evaluate("document.querySelector('.question input').focus()")
        page.type("/secret")
        page.press("Enter")
        page.wait_for_text("No role of alice allows to read /secret.")
        photograph(page, "access", tmp_path)
        page.evaluate("document.activeElement.select()")
        page.type("/app/a")
        page.press("Enter")
        page.wait_for_text("Yes. The role app has the permission read on /app/*.")


def put_many(client: Client, prefix: str, folders: int, keys: int, leases: Sequence[int] = (0,)) -> None:
    """Put keys in folders, in large transactions. The folders use the leases in turn."""
    for folder, lease in zip(range(folders), itertools.cycle(leases)):
        calls = []
        for start in range(0, keys, OPERATIONS_MAX):
            parts = TxnParts()
            numbers = range(start, min(keys, start + OPERATIONS_MAX))
            parts.add((), tuple(Put(f"{prefix}/{folder:03d}/{n:05d}", b"x", lease=lease) for n in numbers), ())
            calls.append(client.submit(parts.call()))
        for call in calls:
            call.result()


@pytest.mark.timeout(900)
def test_each_view_works_with_a_million_keys(make_cluster: Callable[..., Cluster], tmp_path: Path) -> None:
    """All keys have leases. The views read only a part of the keys, and the process stays small."""
    cluster = make_cluster(nodes=1)
    cluster.start()
    folders, keys = 100, 10_000
    with cluster.client(timeout_s=600) as client:
        put_many(client, "/many", folders, keys, [client.lease_grant(3600).lease for _ in range(folders)])
    with running_dashboard([cluster.zmq("n1")]) as dashboard, running_browser(tmp_path) as browser:
        page = browser.open(f"{dashboard.url}/keys?prefix=/many/")
        page.wait_for(f"document.querySelectorAll('.tree ul ul .folder').length === {folders}")
        page.wait_for_text("1,000,000 keys")
        page.click(".tree .name", "007/")
        page.wait_for("document.querySelectorAll('.tree .key').length === 200")
        page.click(".more .name")
        page.wait_for("document.querySelectorAll('.tree .key').length === 400")
        page.press("/")
        page.type("09999")
        page.press("Enter")
        page.wait_for_text("1 found in 10,000 keys", ".results")
        page.show("/keys")
        page.wait_for("document.querySelector('.tree .name')")
        page.press("/")
        page.type("001/09999")
        page.press("Enter")
        page.wait_for_text("/many/001/09999", ".results")
        for path, text in (
            ("/keys?key=/many/099/09999", "created"),
            ("/clients#connections", "Watches"),
            ("/clients#leases", "and 9,980 more"),
            ("/clients#locks", "Searched were 3 of 100 leases."),
            ("/health", "1,000,000"),
            ("/raft", "term"),
        ):
            page.show(path)
            page.wait_for_text(text)
        assert page.errors() == []
        assert dashboard.resident_bytes < 150_000_000, "a search holds one page of keys, not all"


def test_member_without_zmq_endpoint_is_not_shown_as_down(make_cluster: Callable[..., Cluster], tmp_path: Path) -> None:
    """It sends no reports. It has no contact only when the leader does not hear it either."""
    cluster = make_cluster(raft=STABLE_LEADER)
    cluster.start_separately()
    silent = next(name for name in cluster.names if name != cluster.await_leader())
    endpoints = [cluster.zmq(name) for name in cluster.names if name != silent]
    cluster.kill_node(silent)
    address = cluster.zmq(silent).removeprefix("tcp://")
    cluster.file.write_text(cluster.file.read_text().replace(f'zmq = "{address}"', 'zmq = ""'))
    cluster.launch(silent)
    with running_dashboard(endpoints) as dashboard, running_browser(tmp_path) as browser:
        page = browser.open(f"{dashboard.url}/raft")
        role = f"tr:has([data-member={silent}]) .role"
        page.wait_for_text("no reports: it has no ZeroMQ endpoint", role)
        photograph(page, "no-reports", tmp_path)
        cluster.kill_node(silent)
        page.wait_for_text("no contact", role)


def test_raft_view_says_that_no_endpoint_answers(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    with running_dashboard([f"tcp://127.0.0.1:{port}"]) as dashboard, running_browser(tmp_path) as browser:
        browser.open(f"{dashboard.url}/raft").wait_for_text("Check --endpoints", ".sentence")


def test_keys_without_majority_load_and_then_say_so(make_cluster: Callable[..., Cluster], tmp_path: Path) -> None:
    """The page looks neither empty nor live."""
    cluster = make_cluster()
    cluster.start_separately()
    for name in cluster.names:
        cluster.await_serving(name)
    with running_dashboard([cluster.zmq("n1")]) as dashboard, running_browser(tmp_path) as browser:
        cluster.kill_node("n2")
        cluster.kill_node("n3")
        wait_until(lambda: cluster.leader() is None, START_S, "no member leads")
        page = browser.open(f"{dashboard.url}/keys")
        page.wait_for("/Loading|cannot be read/.test(document.querySelector('.tree').innerText)")
        page.wait_for_text("No majority: n2 and n3 did not answer.", ".detail")
        page.wait_for_text("cannot be read", ".tree")
        photograph(page, "no-majority", tmp_path)
        assert "Live" not in page.text(".detail")


def test_legend_explains_messages_and_timeline(page: Page) -> None:
    """The dots and the red bars have no text of their own."""
    page.show("/raft")
    for text in ("heartbeat", "reply", "down or paused"):
        page.wait_for_text(text, ".legend")


def test_chart_draws_a_value_without_neighbours_as_a_wide_dot(page: Page, tmp_path: Path) -> None:
    """An idle cluster writes to its disk only in some intervals."""
    page.show("/health")
    page.evaluate("""import('/static/parts/chart.js').then(({Chart}) => {
        const chart = new Chart({title: 'Test', format: String});
        document.querySelector('.charts').prepend(chart.node);
        chart.update([0, 50, 100, 150, 200, 250], [{name: 'n1', values: [1, 2, null, 3, null, 4]}]);
    })""")
    photograph(page, "dots", tmp_path)
    dots = "document.querySelector('.chart .dots')"
    assert page.evaluate(f"{dots}.getAttribute('d')").count("M") == 2
    assert page.evaluate(f"parseFloat(getComputedStyle({dots}).strokeWidth)") >= 5
