"""The dashboard as a process of its own, for tests."""

import contextlib
import subprocess
import sys
from collections.abc import Iterator, Sequence

import psutil
from clusters import ROOT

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

    def __init__(self, endpoints: Sequence[str]) -> None:
        """Return when it listens on a free port."""
        command = [
            sys.executable,
            "-m",
            "tools.dashboard",
            "--listen",
            "127.0.0.1:0",
            "--endpoints",
            ",".join(endpoints),
        ]
        self.process = subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, start_new_session=True)
        assert self.process.stdout is not None, "a pipe was requested"
        self.url = self.process.stdout.readline().strip().rstrip("/")
        assert self.url.startswith("http://"), "the dashboard has not started"

    @property
    def resident_bytes(self) -> int:
        return int(psutil.Process(self.process.pid).memory_info().rss)

    def close(self) -> None:
        self.process.terminate()
        with self.process:
            self.process.wait(30)


@contextlib.contextmanager
def running_dashboard(endpoints: Sequence[str]) -> Iterator[Dashboard]:
    dashboard = Dashboard(endpoints)
    try:
        yield dashboard
    finally:
        dashboard.close()
