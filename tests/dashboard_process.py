"""The dashboard as a process of its own, for tests."""

import contextlib
import http.client
import json
import subprocess
import sys
from collections.abc import Iterator, Sequence
from typing import Any

import psutil
from certificate_files import CertificateFiles
from clusters import ROOT

from actd import Client
from testing.browser import Page

OBSERVE_RAFT_VIEW = """
    window.drawnAt = [];
    const changes = {childList: true, subtree: true};
    new MutationObserver(() => drawnAt.unshift(performance.now())).observe(document.querySelector('tbody'), changes);
    new MutationObserver(() => {
        const asked = [...document.querySelectorAll('.message.vote')].find((one) => one.textContent === 'vote?');
        window.vote ??= asked?.getAnimations()[0];
    }).observe(document.querySelector('.ring'), changes);
"""
"""Script that keeps what a slow test can miss: the times of changes in the table, and the animation of a vote."""


class Dashboard:
    """A running dashboard."""

    def __init__(self, endpoints: Sequence[str], *options: str) -> None:
        """Return when it listens on a free port."""
        command = [
            sys.executable,
            "-m",
            "commands.dashboard",
            "--listen",
            "127.0.0.1:0",
            "--endpoints",
            ",".join(endpoints),
            *options,
        ]
        self.process = subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, start_new_session=True)
        assert self.process.stdout is not None, "a pipe was requested"
        self.link = self.process.stdout.readline().strip()
        url, _, self.token = self.link.partition("#login=")
        self.url = url.rstrip("/")
        assert self.url.startswith("http://"), "the dashboard has not started"

    def request(self, path: str, token: str = "", body: object = None) -> tuple[int, Any]:
        return request(self.url, path, token, body)

    @property
    def resident_bytes(self) -> int:
        return int(psutil.Process(self.process.pid).memory_info().rss)

    def close(self) -> None:
        self.process.terminate()
        with self.process:
            self.process.wait(30)


@contextlib.contextmanager
def running_dashboard(endpoints: Sequence[str], *options: str) -> Iterator[Dashboard]:
    dashboard = Dashboard(endpoints, *options)
    try:
        yield dashboard
    finally:
        dashboard.close()


def request(url: str, path: str, token: str = "", body: object = None) -> tuple[int, Any]:
    """Return the status and the last line of JSON of a request to the API; with `body` it is a POST."""
    with contextlib.closing(http.client.HTTPConnection(url.removeprefix("http://"), timeout=60)) as connection:
        method, data = ("GET", None) if body is None else ("POST", json.dumps(body))
        connection.request(method, f"/api/{path}", data, {"Dashboard-Session": token})
        response = connection.getresponse()
        return response.status, json.loads(response.read().strip().splitlines()[-1])


def certificate_options(files: CertificateFiles, user: str) -> list[str]:
    directory = files.directory
    return [f"--cacert={files.ca_file}", f"--cert={directory}/{user}.pem", f"--key={directory}/{user}-key.pem"]


def add_users(client: Client) -> None:
    """Enable authentication for root (password root), and for alice (wonder), who may read `/app/`."""
    client.auth.user_add("root", "root")
    client.auth.user_grant_role("root", "root")
    client.auth.user_add("alice", "wonder")
    client.auth.role_add("app")
    client.auth.role_grant_prefix("app", "read", "/app/")
    client.auth.user_grant_role("alice", "app")
    client.auth.enable()


def log_in(page: Page, user: str, password: str) -> None:
    """Fill in and send the form, once the page shows it."""
    page.wait_for("document.activeElement?.name === 'user'")
    page.evaluate("document.querySelectorAll('input').forEach((input) => (input.value = ''))")
    page.type(user)
    page.press("Tab")
    page.type(password)
    page.press("Enter")
