"""The dashboard in real Chromium, through the client ports of a cluster with TLS, client certificates and users.

With `ACTD_SCREENSHOTS=DIRECTORY` the long test writes a picture of each view, for a desk and for a phone.
"""

import contextlib
import json
import os
import re
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil
import pytest
from certificate_files import CertificateFiles
from clusters import STABLE_LEADER, START_S, Cluster, free_ports, running, wait_until
from dashboard_process import Dashboard, add_users, certificate_options, log_in, request, running_dashboard

from actd import Client
from actd.recipes import Lock
from testing.browser import Browser, Page, running_browser

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.needs("chromium")]
MB = 1_000_000
CUT_OFF = """[...document.querySelectorAll('header *, main, main *')].filter((one) => {
    const box = one.getBoundingClientRect();
    const hidesRows = one.matches('.panel') && one.scrollHeight > one.clientHeight + 2;
    return box.width > 0 && (box.right > innerWidth + 1 || box.left < -1 || hidesRows);
}).map((one) => one.outerHTML.slice(0, 80))"""


class Secured:
    """Three members. `/reports/` has 90 % of the bytes, and the user alice may read only `/app/`."""

    def __init__(self, directory: Path) -> None:
        self.files = files = CertificateFiles(directory / "keys", days=365)
        tls = [f'cert_file = "{files.cert_file}"', f'key_file = "{files.key_file}"', "client_cert_auth = true"]
        tls.append(f'trusted_ca_file = "{files.ca_file}"')
        lines = ["[nodes.client_transport_security]", *tls]
        self.cluster = Cluster(directory / "cluster", node_lines=lines, raft=STABLE_LEADER)
        self.urls = [f"https://{self.cluster.client_address(name)}" for name in self.cluster.names]
        for name in ("root", "alice", "exporter", "web", "scheduler"):
            files.client(name)

    def client(self, user: str) -> Client:
        directory = self.files.directory
        certificate = {"cert": directory / f"{user}.pem", "key": directory / f"{user}-key.pem"}
        return Client(self.urls, ca=self.files.ca_file, timeout_s=60, **certificate)

    def fill(self) -> None:
        with self.client("root") as root:
            for month in range(1, 13):
                root.put(f"/reports/2026-{month:02d}.csv", b"day,orders\n".ljust(MB, b"7"))
            for _ in range(2):
                root.put("/images/logo.png", b"\x89PNG\0" * 60_000)
                root.put("/sessions/all", b"s" * 200_000)
            root.put("/app/catalog", json.dumps({"items": ["x" * 100] * 3000}))
            for replicas in (2, 3):
                root.put("/app/config", json.dumps({"name": "checkout", "replicas": replicas, "timeout_ms": 800}))
            root.put("/app/services/10.0.3.17", "{}")
            root.put("/app/banner", "Closed on Sunday")
            root.delete("/app/banner")
            root.put("/app/notice", "Maintenance tonight at 22:00.")
            for user in ("exporter", "web", "scheduler"):
                root.auth.user_add(user, no_password=True)
                root.auth.role_add(user)
                root.auth.role_grant_prefix(user, "readwrite", "/")
                root.auth.user_grant_role(user, user)
            add_users(root)

    @contextlib.contextmanager
    def three_clients(self) -> Iterator[None]:
        """Let exporter read 12 MB in a loop, web read a small key ten times as often, and scheduler hold a lock."""
        stop = threading.Event()

        def read(user: str, prefix: str, pause_s: float) -> None:
            with self.client(user) as client:
                while not stop.wait(pause_s):
                    client.get_prefix(prefix)

        loops = (("exporter", "/reports/", 1), ("web", "/app/config", 0.1))
        threads = [threading.Thread(target=read, args=loop) for loop in loops]
        with self.client("scheduler") as client, Lock(client, "/locks/nightly", ttl_s=60), client.watch_prefix("/app/"):
            for thread in threads:
                thread.start()
            try:
                yield
            finally:
                stop.set()
                for thread in threads:
                    thread.join()


@pytest.fixture(scope="module")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Secured]:
    made = Secured(tmp_path_factory.mktemp("secured"))
    with running(made.cluster):
        made.cluster.start()
        made.fill()
        yield made


@pytest.fixture(scope="module")
def dashboard(secured: Secured) -> Iterator[Dashboard]:
    """A dashboard with root's certificate."""
    with running_dashboard(secured.urls[:1], *certificate_options(secured.files, "root")) as started:
        yield started


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with running_browser(tmp_path_factory.mktemp("browser")) as started:
        yield started


@pytest.fixture
def page(browser: Browser, dashboard: Dashboard) -> Iterator[Page]:
    """A page of a browser that is not logged in."""
    opened = browser.open(f"{dashboard.url}/login")
    opened.evaluate("localStorage.clear()")
    opened.errors()
    yield opened
    opened.call("Page.close")


@pytest.mark.long
def test_overview_names_the_heavy_client_and_the_large_prefix(
    page: Page, secured: Secured, dashboard: Dashboard
) -> None:
    """The printed link logs in. The view Clients has the same user, and its connection goes when the client does."""
    with secured.three_clients():
        page.go(dashboard.link)
        page.wait_for_text("3 of 3 members answer. 1 more may fail.", ".verdict")
        assert page.evaluate("location.href") == f"{dashboard.url}/overview"
        page.wait_for("document.querySelectorAll('.member:is(.leader, .follower)').length === 3")
        page.wait_for_text("exporter", ".load .users td")
        page.wait_for_text("/reports/", ".load .prefixes td")
        page.wait_for("/^reports\\/.*90 %$/s.test(document.querySelector('.treemap button')?.innerText)")
        page.wait_for("/KV.Range \\/reports\\/\\*[^\\n]*exporter 127/.test(document.querySelector('.slow').innerText)")
        page.click(".treemap button", "reports/")
        page.wait_for_text("2026-01.csv", ".treemap")
        page.show("/clients#locks")
        page.wait_for_text("scheduler 127.0.0.1:", ".holder")
        page.click(".tabs a", "Connections")
        page.wait_for("/^exporter 127.0.0.1:.*MiB\\/s/s.test(document.querySelector('tbody tr')?.innerText)")
        assert "root" not in page.text(".content"), "the dashboard's own connections are not listed"
    page.wait_for("!document.querySelector('.content').innerText.includes('exporter')")
    assert page.errors() == []


def test_visitor_without_the_link_gets_none_of_roots_rights(dashboard: Dashboard) -> None:
    """Neither does a wrong or empty password, although the connection has root's certificate."""
    for path in ("cluster/", "keys/tree", "overview/findings", "overview/usage", "health/history", "raft/events"):
        assert dashboard.request(path) == (401, {"error": "log in first"})
    for user, password in (("root", ""), ("root", "wrong"), ("exporter", ""), ("nobody", "x")):
        assert dashboard.request("cluster/login", body={"user": user, "password": password})[0] == 400
    assert dashboard.request("keys/tree", dashboard.token)[0] == 200


def test_logged_in_user_sees_only_what_it_may_read(page: Page, secured: Secured, dashboard: Dashboard) -> None:
    """Root has measured the store before, and other clients use other keys meanwhile."""
    assert "/reports/" in str(dashboard.request("overview/usage?prefix=/", dashboard.token))
    with secured.three_clients():
        page.show("/")
        log_in(page, "alice", "wonder")
        page.wait_for_text("These are the keys that you may read.", ".usage")
        page.wait_for_text("All clients", ".load")
        page.wait_for_text("members answer", ".verdict")
        token = page.evaluate("localStorage.session")
        for path in ("overview/usage?prefix=/", "overview/load", "overview/slow", "overview/findings", "clients/locks"):
            status, body = dashboard.request(path, token)
            assert status in (200, 403)
            assert not [word for word in ("reports", "exporter", "nightly") if word in str(body)], path
    for path in ("keys/value?key=/sessions/all", "keys/folder?prefix=/reports/", "clients/connections"):
        assert dashboard.request(path, token)[0] == 403
    page.show("/keys")
    page.click(".contents button", "/app/")
    page.wait_for("/notice\\s+29 B.*Maintenance tonight/s.test(document.querySelector('.contents').innerText)")
    page.wait_for("/banner\\s+deleted.*banner\\s+Closed on Sunday/s.test(document.querySelector('.events').innerText)")


def test_invalid_json_over_valid_json_needs_a_second_click(page: Page, secured: Secured, dashboard: Dashboard) -> None:
    with secured.client("root") as root:
        root.put("/edited", '{"a": 1}')
        page.go(f"{dashboard.url}/keys?key=/edited#login={dashboard.token}")
        page.click("button", "Edit")
        page.wait_for("document.activeElement.matches('textarea')")
        page.evaluate("document.activeElement.select()")
        page.type('{"a": 2,}')
        page.click("button", "Save")
        page.wait_for_text("The stored value is valid JSON, but this one is not", ".invalid")
        assert root.get("/edited").text == '{"a": 1}'
        page.click("button", "Save anyway")
        page.wait_for_text('{"a": 2,}', ".value")


@pytest.mark.long
def test_no_view_is_cut_off(page: Page, secured: Secured, dashboard: Dashboard, tmp_path: Path) -> None:
    """The Raft view also has the terms of its entries."""
    directory = Path(os.environ.get("ACTD_SCREENSHOTS", tmp_path))
    cut_off = {}
    with secured.three_clients():
        for name, path, ready in (
            ("login", "/login", ["form"]),
            ("overview", f"/#login={dashboard.token}", [".verdict p", ".load .users", ".treemap b", ".slow td"]),
            ("folder", "/keys?prefix=/app/", [".contents td", ".events .delete"]),
            ("key", "/keys?key=/app/config", [".versions li + li", ".tree [aria-selected]"]),
            ("connections", "/clients", [".content table ~ table"]),
            ("leases", "/clients?#leases", [".meter"]),
            ("locks", "/clients?1#locks", [".holder b"]),
            ("access", "/clients?2#access", [".question"]),
            ("health", "/health", ["[aria-label='gRPC methods'] td"]),
            ("raft", "/raft", [".ring .leader .committed", ".members-table tr + tr + tr", ".bars i"]),
        ):
            for width, height in ((1400, 800), (390, 844)):
                page.resize(width, height)
                if width == 1400 or name in ("overview", "raft"):  # their drawings are laid out once
                    page.show("/static/icon.svg")
                    page.show(path)
                page.wait_for(f"{json.dumps(ready)}.every((one) => document.querySelector(one))")
                cut_off[name, width] = page.evaluate(CUT_OFF)
                page.resize(width, height + page.evaluate("view.scrollHeight - view.clientHeight"))
                page.screenshot(directory / f"{name}-{width}.png")
    assert int(page.evaluate("document.querySelector('.ring .leader .committed').textContent")) >= 1
    assert {place: found for place, found in cut_off.items() if found} == {}


@pytest.mark.long
def test_launcher_gives_its_dashboard_the_certificate_and_prints_the_link(
    secured: Secured, make_cluster: Callable[..., Cluster]
) -> None:
    """The secret of the link is in no command line. Without users, no password opens the dashboard."""
    files, (port,) = secured.files, free_ports(1)
    settings: dict[str, object] = {"listen": f"127.0.0.1:{port}", "ca_file": str(files.ca_file)}
    settings |= {"cert_file": f"{files.directory}/root.pem", "key_file": f"{files.directory}/root-key.pem"}
    cluster = make_cluster(nodes=1, node_lines=secured.cluster.node_lines["n1"], dashboard=settings)
    cluster.start()
    wait_until(lambda: re.search(r"#login=\S+\n", cluster.log), START_S, "the launcher prints the link")
    (token,) = re.findall(r"#login=(\S+)", cluster.log)
    url = f"http://127.0.0.1:{port}"
    assert request(url, "cluster/", token)[1]["members"][0]["name"] == "n1"
    assert request(url, "keys/tree")[0] == 401
    status, refusal = request(url, "cluster/login", body={"user": "anybody", "password": "anything"})
    assert (status, "authentication disabled" in refusal["error"]) == (400, True)
    assert not [one for one in psutil.Process(cluster.launchers[0].pid).children() if token in str(one.cmdline())]
