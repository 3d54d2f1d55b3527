"""Starts the nodes of a cluster file like `tools.launch`, and lets the dashboard stop them and cut their links.

`python -m tools.demo.controlled_launcher cluster.toml`. With the number of a file descriptor as second argument, it
writes the line about the dashboard there when the cluster has a leader, instead of printing it. The dashboard has one
end of a socket pair and sends requests as lines of JSON: `{"action": "kill", "member": "n1"}`, for links with `other`.
The response is one line with the states of all `members`, the links in `cuts`, and an `error` if the request was
refused.
"""

from tools.compile import import_compiled

if __name__ == "__main__":
    import_compiled.use()

import json
import os
import signal
import socket
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Final

import typer

from actors.runtime.logs import configure_logs
from actors.supervisor.ports import check_ports
from commands.command import Command
from commands.launch import PRODUCTION_ROLES, Launcher, preload
from config.cluster import ClusterConfig, DashboardConfig
from config.loader import load_config
from config.node import NodeConfig
from protocol.errors import ConfigError
from tools.demo.breakable_links import LinkSwitches, with_breakable_links

SIGNALS: Final = {
    "kill": signal.SIGKILL,
    "stop": signal.SIGTERM,
    "pause": signal.SIGSTOP,
    "continue": signal.SIGCONT,
}
REQUEST_BYTES_MAX: Final = 4096


class Refused(Exception):
    """A request is not possible; the text says why."""


class ControlledLauncher(Launcher):
    """A launcher that also stops, kills, pauses and restarts single nodes, and cuts links between them."""

    def __init__(self, config: ClusterConfig, nodes: list[NodeConfig], leader_found: int | None = None) -> None:
        self._switches = LinkSwitches([node.name for node in nodes])
        roles = {name: with_breakable_links(role, self._switches) for name, role in PRODUCTION_ROLES.items()}
        super().__init__(config, nodes, None, roles)
        self._leader_found = leader_found
        self._paused: set[str] = set()
        self._requests, self._dashboard_end = socket.socketpair()
        self.inputs[self._requests.fileno()] = self._on_request

    def start_dashboard(
        self, settings: DashboardConfig, more_options: Sequence[str] = (), descriptors: Sequence[int] = ()
    ) -> str:
        """Start the dashboard with its end of the socket pair."""
        descriptor = self._dashboard_end.fileno()
        with self._dashboard_end:
            return super().start_dashboard(
                settings, [*more_options, "--controls-fd", str(descriptor)], [*descriptors, descriptor]
            )

    def _print_last_line(self, text: str) -> None:
        if self._leader_found is None:
            super()._print_last_line(text)
        else:
            os.write(self._leader_found, f"{text}\n".encode())
            os.close(self._leader_found)

    # --- requests ----------------------------------------------------------------------------------

    def _on_request(self) -> None:
        """Handle a request of the dashboard, which waits for the response before it sends another one."""
        line = self._requests.recv(REQUEST_BYTES_MAX)
        if not line:
            del self.inputs[self._requests.fileno()]
            self._requests.close()
            return
        try:
            request = json.loads(line)
            self._carry_out(str(request.get("action")), str(request.get("member")), str(request.get("other")))
            error = ""
        except Refused as refusal:
            error = str(refusal)
        members = {node.name: self._state_of(node) for node in self._nodes}
        response = {"members": members, "cuts": self._switches.all_cut(), "error": error}
        self._requests.sendall(json.dumps(response).encode() + b"\n")

    def _carry_out(self, action: str, name: str, other: str) -> None:
        if action == "show":
            return
        nodes = {node.name: node for node in self._nodes}
        if name not in nodes:
            raise Refused(f"there is no member {name} in this demo")
        if action in ("cut", "repair"):
            if other not in nodes or other == name:
                raise Refused(f"there is no link between {name} and {other}")
            self._switches.cut(name, other, is_cut=action == "cut")
        elif action == "start":
            if self._state_of(nodes[name]) != "stopped":
                raise Refused(f"{name} runs already")
            self._fork(nodes[name])
        elif action in SIGNALS:
            self._signal(name, action)
        else:
            raise Refused(f"there is no action {action}")

    def _signal(self, name: str, action: str) -> None:
        pid = self._pids().get(name)
        if pid is None:
            raise Refused(f"{name} does not run")
        if action in ("kill", "stop"):
            self.expected_ends.add(pid)
        if action == "stop":
            # Only the supervisor stops the actors in order. A process that stands still cannot do that.
            os.killpg(pid, signal.SIGCONT)
            os.kill(pid, signal.SIGTERM)
        else:
            os.killpg(pid, SIGNALS[action])
        if action == "pause":
            self._paused.add(name)
        else:
            self._paused.discard(name)

    def _pids(self) -> dict[str, int]:
        return {name: pid for pid, (name, _) in self._running.items()}

    def _state_of(self, node: NodeConfig) -> str:
        """Return `running`, `paused`, `stopped`, or `external` if a process outside of the demo has its ports."""
        if node.name in self._pids():
            return "paused" if node.name in self._paused else "running"
        try:
            check_ports([node])
        except ConfigError:
            return "external"
        return "stopped"

    # --- the end -----------------------------------------------------------------------------------

    @property
    def has_ended(self) -> bool:
        """Whether no node runs or can be started. The dashboard, which starts nodes, exists since the first leader."""
        return not self._running and (self._stopping or not self._announced)

    def _on_end(self, pid: int) -> None:
        super()._on_end(pid)
        has_majority = 2 * len(self._running) > len(self._nodes)
        if self._running and not (self._announced or self._stopping or has_majority):
            self._on_stop_signal(signal.SIGTERM, None)  # there will be no leader

    def _on_stop_signal(self, number: int, frame: object) -> None:
        for name in self._paused:
            os.killpg(self._pids()[name], signal.SIGCONT)
        super()._on_stop_signal(number, frame)
        if not self._running:
            sys.exit(0)  # nothing else would wake the launcher


app = Command("actd", __doc__)


@app.command()
def main(
    cluster: Path, leader_found: Annotated[int | None, typer.Argument(help="descriptor of a pipe")] = None
) -> None:
    """Run the nodes of CLUSTER under the control of the dashboard."""
    config = load_config(cluster)
    check_ports(list(config.nodes))
    configure_logs("console", "warning")
    preload()
    raise typer.Exit(ControlledLauncher(config, list(config.nodes), leader_found).run())


if __name__ == "__main__":
    app()
