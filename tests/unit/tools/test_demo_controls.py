"""The demo ends if its nodes cannot start. Its launcher carries out what the dashboard requests."""

import json
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from clusters import free_ports

from actors.supervisor.link import SupervisorLink
from commands.command import EXIT_FAILED
from config.cluster import ClusterConfig
from config.node import NodeConfig
from tools.demo.breakable_links import BreakableConnection, LinkSwitches
from tools.demo.controlled_launcher import ControlledLauncher

RUNNING = {"n1": "running", "n2": "running", "n3": "running"}


class SleepingNodes(ControlledLauncher):
    """A launcher whose nodes are processes that only sleep."""

    def __init__(self) -> None:
        self.ports = free_ports(9)
        addresses = [[f"127.0.0.1:{port}" for port in self.ports[at : at + 3]] for at in (0, 3, 6)]
        nodes = [
            NodeConfig(name=f"n{number}", client=client, peer=peer, zmq=zmq)
            for number, (client, peer, zmq) in enumerate(addresses, 1)
        ]
        super().__init__(ClusterConfig(nodes=tuple(nodes)), nodes)
        self.processes: list[subprocess.Popen[bytes]] = []
        for node in nodes:
            self._fork(node)

    def _fork(self, node: NodeConfig) -> None:
        ours, theirs = SupervisorLink.pair()
        process = subprocess.Popen(["sleep", "1000"], process_group=0, pass_fds=(theirs.fileno(),))
        theirs.close()
        self.processes.append(process)
        self._running[process.pid] = (node.name, ours)

    def request(self, **request: str) -> dict[str, object]:
        """Send a request as the dashboard does; return the response."""
        self._dashboard_end.sendall(json.dumps(request).encode() + b"\n")
        self._watch()
        response: dict[str, object] = json.loads(self._dashboard_end.recv(4096))
        return response


@pytest.fixture
def launcher() -> Iterator[SleepingNodes]:
    made = SleepingNodes()
    yield made
    for process in made.processes:
        process.kill()
        process.wait()
    for _, supervisor_link in made._running.values():
        supervisor_link.close()
    made._requests.close()
    made._dashboard_end.close()


@pytest.mark.slow
def test_demo_writes_nothing_if_another_cluster_uses_its_addresses(tmp_path: Path) -> None:
    """It would be the other cluster that answers."""
    file = tmp_path / "cluster.toml"
    with socket.create_server(("127.0.0.1", 0)) as other:
        address = f"127.0.0.1:{other.getsockname()[1]}"
        file.write_text(f'[[nodes]]\nname = "n1"\nclient = "{address}"\npeer = "127.0.0.1:2"\nzmq = "127.0.0.1:3"\n')
        done = subprocess.run([sys.executable, "-m", "tools.demo", str(file)], capture_output=True, text=True)
    assert done.returncode == EXIT_FAILED
    assert f"{address}: Address already in use" in done.stderr
    assert done.stdout == "Starting n1 ...\n"


def test_demo_ends_if_most_nodes_cannot_start(launcher: SleepingNodes) -> None:
    """There would never be a leader."""
    launcher.processes[0].kill()
    launcher._watch()
    assert not launcher._stopping
    launcher.processes[1].kill()
    while not launcher.has_ended:
        launcher._watch()
    assert launcher._failed
    assert not launcher._running


@pytest.mark.parametrize("action", ["kill", "stop"])
def test_stopped_member_can_start_again(launcher: SleepingNodes, action: str) -> None:
    launcher.request(action=action, member="n2")
    launcher._watch()
    assert launcher.request(action="show")["members"] == {**RUNNING, "n2": "stopped"}
    assert (launcher._failed, launcher.has_ended) == (False, False)
    assert launcher.request(action="start", member="n2")["members"] == RUNNING
    assert launcher.request(action="start", member="n2")["error"] == "n2 runs already"


def test_member_started_outside_of_the_demo_is_not_shown_as_stopped(launcher: SleepingNodes) -> None:
    launcher.request(action="kill", member="n1")
    launcher._watch()
    with socket.create_server(("127.0.0.1", launcher.ports[0])):
        response = launcher.request(action="start", member="n1")
    assert (response["members"], response["error"]) == ({**RUNNING, "n1": "external"}, "n1 runs already")
    assert launcher.request(action="show")["members"] == {**RUNNING, "n1": "stopped"}


def test_paused_member_continues(launcher: SleepingNodes) -> None:
    assert launcher.request(action="pause", member="n1")["members"] == {**RUNNING, "n1": "paused"}
    assert launcher.request(action="continue", member="n1")["members"] == RUNNING
    launcher.request(action="pause", member="n1")
    launcher.request(action="stop", member="n1")
    launcher._watch()
    assert launcher.request(action="show")["members"] == {**RUNNING, "n1": "stopped"}


@pytest.mark.parametrize(
    ("request_", "error"),
    [
        ({"action": "kill", "member": "n9"}, "there is no member n9 in this demo"),
        ({"action": "cut", "member": "n1", "other": "n1"}, "there is no link between n1 and n1"),
        ({"action": "format", "member": "n1"}, "there is no action format"),
    ],
)
def test_impossible_request_is_refused(launcher: SleepingNodes, request_: dict[str, str], error: str) -> None:
    response = launcher.request(**request_)
    assert response == {"members": RUNNING, "cuts": [], "error": error}


def test_cut_link_resets_connections_in_both_directions(launcher: SleepingNodes) -> None:
    """They work again after the repair; other links do not change."""
    switches: LinkSwitches = launcher._switches
    near, far = socket.socketpair()
    connection = BreakableConnection(near, lambda: switches.is_cut("n2", "n1"))
    assert launcher.request(action="cut", member="n1", other="n2")["cuts"] == [["n1", "n2"]]
    for use in (lambda: connection.send(b"x"), lambda: connection.recv_into(memoryview(bytearray(1)))):
        with pytest.raises(ConnectionResetError):
            use()
    assert not switches.is_cut("n1", "n3")
    assert launcher.request(action="repair", member="n2", other="n1")["cuts"] == []
    assert connection.send(b"x") == 1
    connection.close()
    far.close()
