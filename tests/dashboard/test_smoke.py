"""One path through the dashboard in real Chromium, and a cluster whose dashboard fails."""

from collections.abc import Callable
from pathlib import Path

import psutil
import pytest
from clusters import STABLE_LEADER, START_S, Cluster, free_ports, wait_until
from dashboard_process import running_dashboard

from testing.browser import running_browser

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.needs("chromium")]
PAGE_BYTES_MAX = 300_000
PROCESS_BYTES_MAX = 96 << 20


def test_user_changes_a_key_in_the_browser(make_cluster: Callable[..., Cluster], tmp_path: Path) -> None:
    """Names and values that look like markup are shown as text. Pages and process stay small."""
    cluster = make_cluster(nodes=1)
    cluster.start()
    key = "/a/<img src=x onerror=alert(1)>"
    with cluster.client() as client:
        client.put(key, "<script>document.title = 'changed'</script>")
    with running_dashboard([cluster.zmq("n1")]) as dashboard, running_browser(tmp_path) as browser:
        page = browser.open(f"{dashboard.url}/keys")
        page.click(".tree .name", "onerror")
        page.wait_for_text("document.title = 'changed'", ".value")
        assert page.received_bytes() < PAGE_BYTES_MAX
        page.click("button", "Edit")
        page.wait_for("document.activeElement.matches('textarea')")
        page.evaluate("document.activeElement.select()")
        page.type('{"new": true}')
        page.click("button", "Save")
        page.wait_for_text('"new": true', ".value")
        page.wait_for("document.querySelectorAll('.versions button').length === 3")
        page.click("button", "Changes")
        page.wait_for_text("+ {", "ins")
        assert page.evaluate("document.querySelector('img')") is None
        assert page.errors() == []
        page.call("Network.clearBrowserCache")
        page.show("/raft")
        page.wait_for("document.querySelector('.ring .leader')")
        assert page.received_bytes() < PAGE_BYTES_MAX
        with cluster.client() as client:
            assert client.get(key).text == '{"new": true}'
        assert dashboard.resident_bytes < PROCESS_BYTES_MAX


@pytest.mark.long
def test_cluster_serves_while_its_dashboard_hangs_and_dies(
    make_cluster: Callable[..., Cluster], tmp_path: Path
) -> None:
    """The launcher prints the address. The dashboard stops while it watches all keys."""
    (port,) = free_ports(1)
    cluster = make_cluster(raft=STABLE_LEADER, dashboard={"listen": f"127.0.0.1:{port}"})
    cluster.start()
    url = f"http://127.0.0.1:{port}/"
    wait_until(lambda: url in cluster.log, START_S, "the launcher prints the address")
    (launcher,) = cluster.launchers
    (dashboard,) = [one for one in psutil.Process(launcher.pid).children() if "commands.dashboard" in one.cmdline()]
    with running_browser(tmp_path) as browser, cluster.client(timeout_s=START_S) as client:
        browser.open(f"{url}keys").wait_for_text("Live: changes appear here")
        for fault in (dashboard.suspend, dashboard.kill):
            fault()
            for _ in range(200):
                revision = client.put("key", b"x" * 100_000).revision
            for name in cluster.names:
                cluster.await_serving(name)
            assert len(set(cluster.hashes(revision).values())) == 1
    assert launcher.poll() is None


@pytest.mark.long
def test_dashboard_with_open_pages_ends_without_output(
    make_cluster: Callable[..., Cluster], tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    """As after Ctrl-C of the demo, a stream is open and a request waits for the stopped cluster."""
    cluster = make_cluster(nodes=1)
    cluster.start()
    with running_browser(tmp_path) as browser, running_dashboard([cluster.zmq("n1")]) as dashboard:
        page = browser.open(f"{dashboard.url}/raft")
        page.wait_for("document.querySelector('.ring .leader')")
        cluster.stop()
        page.evaluate("void fetch('/api/keys/count', {headers: {'Dashboard-Session': ''}})")
        page.evaluate("fetch('/static/icon.svg', {cache: 'no-store'}).then((one) => one.status)")
    assert capfd.readouterr().err == ""
