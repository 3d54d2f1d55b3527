"""The workshop's chapter 5 with real podman: it builds `deploy/Containerfile` and runs a node."""

import subprocess
import sys

import pytest
from clusters import ROOT
from containers import own_podman


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.timeout(3600)
def test_container_chapter_shows_what_its_commands_print() -> None:
    command = [sys.executable, "tests/workshop/run_pages.py", "--here", "docs/workshop/05-in-a-container.md"]
    with own_podman():
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout[-6000:] + done.stderr
