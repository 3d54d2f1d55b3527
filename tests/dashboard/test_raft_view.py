"""The demo in real Chromium: kill the leader in the page, and watch the election."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from clusters import ROOT, START_S, Cluster, free_ports, wait_until
from dashboard_process import OBSERVE_RAFT_VIEW

from testing.browser import Page, running_browser

pytestmark = [pytest.mark.processes, pytest.mark.long, pytest.mark.needs("chromium")]
LEADER = "document.querySelector('.ring .leader .name')?.textContent"
COUNT_NEW_TIMERS = """{
  const [set, clear] = [setInterval, clearInterval];
  window.timers = new Set();
  window.setInterval = (...values) => { const timer = set(...values); timers.add(timer); return timer; };
  window.clearInterval = (timer) => { timers.delete(timer); clear(timer); };
}"""


@pytest.fixture
def page(tmp_path: Path) -> Iterator[Page]:
    """Return the Raft view of a demo with three nodes."""
    (port,) = free_ports(1)
    dashboard = {"listen": f"127.0.0.1:{port}"}
    cluster = Cluster(tmp_path, raft={"election_timeout_ms": 3000, "heartbeat_interval_ms": 300}, dashboard=dashboard)
    command = [sys.executable, "-m", "tools.demo.controlled_launcher", str(cluster.file)]
    output = tmp_path / "demo.log"
    with output.open("wb") as log:
        environment = os.environ | {"PYTHONPATH": str(ROOT)}
        demo = subprocess.Popen(command, cwd=tmp_path, env=environment, stdout=log, stderr=log, start_new_session=True)
    try:
        wait_until(lambda: f":{port}" in output.read_text(), 3 * START_S, output.read_text)
        with running_browser(tmp_path) as browser:
            shown = browser.open(f"http://127.0.0.1:{port}/raft")
            shown.wait_for(LEADER)
            yield shown
            assert shown.errors() == []
    finally:
        demo.terminate()
        demo.wait(START_S)


def test_leader_is_killed_in_the_page_and_replaced(page: Page, tmp_path: Path) -> None:
    """The page says who was killed and who has voted. Leadership moves, and links are cut, by keyboard too."""
    leader = page.evaluate(LEADER)
    page.wait_for_text("Kill is a crash.")
    page.evaluate(OBSERVE_RAFT_VIEW)
    page.click(f"button[aria-label='Kill {leader}']")
    page.wait_for("window.vote?.currentTime > 150")
    page.screenshot(Path(os.environ.get("ACTD_SCREENSHOTS", tmp_path), "raft.png"))
    page.wait_for(f"{LEADER} && {LEADER} !== '{leader}'")
    successor = page.evaluate(LEADER)
    page.wait_for_text(f"{successor} was elected", ".elections li")
    reason = page.text(".elections li")
    assert f"{leader} was killed." in reason
    assert "votes of" in reason
    page.click(f"button[aria-label='Start {leader}']")
    page.wait_for(
        f"[...document.querySelectorAll('.ring .follower .name')].some((one) => one.textContent === '{leader}')"
    )

    page.click(f"button[aria-label='Make leader {leader}']")
    page.wait_for_text(f"{successor} handed over leadership", ".elections li")

    page.evaluate("document.querySelector('.link[role=button]').focus()")
    page.press("Enter")
    page.wait_for("!!document.querySelector('.link.cut')")
    page.evaluate("document.querySelector('.link.cut').focus()")
    page.press("Enter")
    page.wait_for("!document.querySelector('.link.cut')")


def test_member_is_paused_and_stopped_in_the_page(page: Page) -> None:
    leader = page.evaluate(LEADER)
    for button, status in (("Pause", "paused"), ("Continue", "follower"), ("Stop", "stopped")):
        page.click(f"button[aria-label='{button} {leader}']")
        page.wait_for(
            f"[...document.querySelectorAll('.ring .{status} .name')].some((one) => one.textContent === '{leader}')"
        )
        page.wait_for(f"{LEADER} && {LEADER} !== '{leader}'")


def test_member_started_outside_of_the_demo_follows_in_the_page(page: Page, tmp_path: Path) -> None:
    """The demo has no buttons for it."""
    leader = page.evaluate(LEADER)
    page.click(f"button[aria-label='Kill {leader}']")
    page.wait_for(f"document.querySelector(\"button[aria-label='Start {leader}']\")")
    assert page.text(f"tr:has([data-member={leader}]) .role") == "down"
    command = [sys.executable, "-m", "tools.launch", "cluster.toml", "--node", leader]
    with subprocess.Popen(command, cwd=tmp_path, env=os.environ | {"PYTHONPATH": str(ROOT)}) as launcher:
        try:
            row = f"tr:has([data-member={leader}])"
            page.wait_for_text("started outside of the demo", row)
            page.wait_for(f"document.querySelector('{row} :is(.follower, .leader)')")
        finally:
            launcher.terminate()


def test_killed_members_can_be_started_after_a_reload(page: Page, tmp_path: Path) -> None:
    """No member reports, so only the launcher knows their names."""
    names = ("n1", "n2", "n3")
    for name in names:
        page.click(f"button[aria-label='Kill {name}']")
        page.wait_for(f"document.querySelector(\"button[aria-label='Start {name}']\")")
    page.show("/raft?again")
    page.wait_for_text("No member runs.", ".sentence")
    page.wait_for("document.querySelectorAll('.ring .stopped').length === 3")
    page.screenshot(Path(os.environ.get("ACTD_SCREENSHOTS", tmp_path), "all-killed.png"))
    for name in names:
        page.evaluate(f"document.querySelector(\"button[aria-label='Start {name}']\").click()")
    page.wait_for_text("leader", ".members-table")
    page.wait_for(LEADER)
    assert page.evaluate("document.querySelectorAll('.ring .node').length") == len(names)
    assert "No member" not in page.text(".sentence")
    assert [error for error in page.errors() if "503" not in error] == []


def choose_recording(page: Page, directory: Path, seed: int) -> Path:
    """Record a run of the simulator, open it in the page, and return its file."""
    file = directory / f"{seed}.trace"
    options = (f"--seed={seed}", "--nodes=3", "--faults=none", "--extreme-settings=none", f"--record={file}")
    subprocess.run([sys.executable, "-m", "tools.simulate", *options], cwd=ROOT, check=True)
    chooser = page.call("Runtime.evaluate", expression="document.querySelector('[type=file]')")["result"]["objectId"]
    page.call("DOM.setFileInputFiles", files=[str(file)], objectId=chooser)
    page.wait_for_text(f"Seed {seed}", ".source")
    return file


def test_recorded_run_is_replayed_step_by_step(page: Page, tmp_path: Path) -> None:
    """The page shows the recording's leaders instead of the cluster's, and then returns to the cluster."""
    file = choose_recording(page, tmp_path, 7)
    records = [json.loads(line) for line in file.read_text().splitlines()]
    elected = next(record for record in records if record.get("event") == "leader_elected")
    position = "document.querySelector('.player [type=range]')"
    page.evaluate(f"{position}.value = {int(elected['at']) - 1}; {position}.dispatchEvent(new Event('input'))")
    page.wait_for(f"!{LEADER}")

    elections = "document.querySelector('.elections').innerText"

    def has_leader_after_step() -> bool:
        page.click("button", "Step")
        # The role and the election are two records, and others can lie between them.
        return bool(page.evaluate(f"{LEADER} && {elections}.includes('was elected')"))

    wait_until(has_leader_after_step, START_S, "a step shows the first leader")
    page.screenshot(Path(os.environ.get("ACTD_SCREENSHOTS", tmp_path), "replay.png"))
    assert page.evaluate("document.querySelector(\"button[aria-label^='Kill']\")") is None
    page.click("button", "Back to the cluster")
    page.wait_for_text("live", ".source")
    page.wait_for(LEADER)


def test_second_recording_stops_the_first(page: Page, tmp_path: Path) -> None:
    """Two replays that play together would mix their records in one picture."""
    page.evaluate(COUNT_NEW_TIMERS)
    for seed in (7, 8):
        choose_recording(page, tmp_path, seed)
        assert page.evaluate("timers.size") == 1
