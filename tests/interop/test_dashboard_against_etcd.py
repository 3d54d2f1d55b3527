"""The dashboard in real Chromium, against etcd 3.7 with TLS, client certificates and users."""

import os
from pathlib import Path

import pytest
from certificate_files import CertificateFiles
from dashboard_process import add_users, certificate_options, log_in, running_dashboard
from etcd_versions import etcd_version

from actd import Client
from actd.recipes import Lock
from testing.browser import running_browser
from testing.launcher.cluster import EtcdCluster

pytestmark = [pytest.mark.long, pytest.mark.processes, pytest.mark.needs("chromium")]


def test_dashboard_shows_etcd_and_says_what_it_cannot(tmp_path: Path, request: pytest.FixtureRequest) -> None:
    files = CertificateFiles(tmp_path / "keys")
    files.client("root")
    tls = {"cert-file": files.cert_file, "key-file": files.key_file, "trusted-ca-file": files.ca_file}
    cluster = EtcdCluster(tmp_path / "etcd", [etcd_version("3.7").server], 1, tls | {"client-cert-auth": "true"})
    request.addfinalizer(cluster.close)
    url = f"https://{cluster.client_address('n1')}"
    cluster.flags["n1"] |= {"listen-client-urls": url, "advertise-client-urls": url}
    cluster.launch("n1")
    certificate = {"cert": files.directory / "root.pem", "key": files.directory / "root-key.pem"}
    with (
        Client(url, ca=files.ca_file, timeout_s=60, **certificate) as root,
        running_dashboard([url], *certificate_options(files, "root")) as dashboard,
        running_browser(tmp_path) as browser,
    ):
        root.put("/reports/all", b"x" * 90_000)
        root.put("/app/config", b"y" * 10_000)
        status, refusal = dashboard.request("cluster/login", body={"user": "anybody", "password": "anything"})
        assert (status, "authentication disabled" in refusal["error"]) == (400, True)
        add_users(root)
        page = browser.open(dashboard.link)
        for text in ("1 of 1 member answers", "etcd does not count requests", "only to its log", "size of the history"):
            page.wait_for_text(text)
        page.wait_for_text("90 %", ".treemap button")
        page.screenshot(Path(os.environ.get("ACTD_SCREENSHOTS", tmp_path), "etcd.png"))
        with Lock(root, "/locks/nightly", ttl_s=60):
            for path, text in (
                ("/keys?prefix=/app/", "9.8 KiB"),
                ("/keys?prefix=/app/", "Since revision 1."),
                ("/clients", "etcd does not list its connections"),
                ("/clients?#locks", "etcd does not tell which client"),
                ("/health", "Written to the log"),
                ("/raft", "etcd does not report what Raft does"),
            ):
                page.show(path)
                page.wait_for_text(text)
        page.click("button", "Log out")
        log_in(page, "alice", "wonder")
        page.wait_for("document.querySelector('.member.leader')")
        page.wait_for_text("You may not read all of this.", ".usage")
        page.show("/keys?prefix=/app/")
        page.click("a", "What fills it")
        page.wait_for_text("config", ".treemap")
        assert "reports" not in page.text()
        assert dashboard.request("keys/value?key=/reports/all", page.evaluate("localStorage.session"))[0] == 403
