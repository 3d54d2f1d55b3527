"""Starts the nodes of a cluster file on this machine.

`actd launch cluster.toml`, or `python -m tools.launch cluster.toml` in a checkout. The process imports all modules,
forks one supervisor per node, and reports when the cluster has a leader. It ends when all nodes have ended.
"""

import gc
import importlib
import os
import secrets
import select
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from types import MappingProxyType
from typing import Annotated, Final

import structlog
import typer

from actors.gateway.main import run_gateway
from actors.gateway.services.usage.audit_file import check_audit_file
from actors.gateway.transports.zmq.curve import check_curve
from actors.roles import ROLES
from actors.runtime.logs import LEVELS, configure_logs, ignore_failed_output
from actors.runtime.process import Role
from actors.supervisor.data_dir import IDENTITY_FILE
from actors.supervisor.force_new_cluster import force_new_cluster, note_start
from actors.supervisor.link import SupervisorGone, SupervisorLink
from actors.supervisor.ports import check_ports
from actors.supervisor.process import die_with_parent
from actors.supervisor.supervisor import Supervisor
from actors.tls.certificates import check_tls
from commands.command import Command
from commands.restore import restore_at_start
from config.cluster import ClusterConfig, DashboardConfig
from config.loader import load_config
from config.node import NodeConfig
from dashboard.listener import TOKEN_VARIABLE, ListenRefused, open_listener, url_of
from protocol.errors import ConfigError
from protocol.files import exists
from protocol.messages import gateway_raft, lifecycle
from protocol.release import is_compiled

PRODUCTION_ROLES: Final[Mapping[str, Role]] = MappingProxyType({**ROLES, "gateway": run_gateway})

ACTOR_MODULES: Final = (
    "actors.applier.actor",
    "actors.raft.actor",
    "actors.snapshot_export",
    "actors.wal",
    "storage.engine.disk",
    "storage.engine.rocksdb",
)

app = Command("actd", __doc__)


def preload() -> None:
    """Import the modules of all actors before the fork, so that the processes share their memory and start quickly.

    `gc.freeze` excludes these objects from garbage collection, which writes to every object that it visits. Otherwise
    each process would get its own copy of almost all pages.
    """
    for module in ACTOR_MODULES:
        importlib.import_module(module)
    gc.freeze()


def check_keys(node: NodeConfig) -> None:
    """Check that the CURVE keys of a node are usable.

    Raises:
        ConfigError: a key is not usable; the message names the node and the file.
    """
    try:
        check_curve(node.curve)
    except ConfigError as error:
        raise ConfigError(f"{node.name}: curve: {error}") from error


def directory_of(config: ClusterConfig, node: NodeConfig, parent: Path | None) -> Path:
    """Return the data directory of a node: the one in `parent`, or the one that the cluster file names."""
    return (parent / node.name if parent else Path(config.data_dir_of(node))).resolve()


class Launcher:
    """The supervisors of this machine's nodes.

    Args:
        roles: the functions that run the actors. Only tests replace them.
    """

    def __init__(
        self,
        config: ClusterConfig,
        nodes: list[NodeConfig],
        data_dir: Path | None,
        roles: Mapping[str, Role] = PRODUCTION_ROLES,
    ) -> None:
        self._config = config
        self._nodes = nodes
        self._data_dir = data_dir
        self._roles = dict(roles)
        self._running: dict[int, tuple[str, SupervisorLink]] = {}
        self.inputs: dict[int, Callable[[], None]] = {}
        """Other descriptors to watch, and what to call when one can be read."""
        self.expected_ends: set[int] = set()
        """The processes of nodes that were stopped on request: their end is no failure."""
        self._failed = False
        self._reported_failures: set[str] = set()
        """Nodes that have sent `NodeStopped` with their own reason."""
        self._announced = False
        self._stopping = False
        self._dashboard: subprocess.Popen[bytes] | None = None

    def run(self) -> int:
        """Start the nodes and wait until all have ended. Return the exit status."""
        for node in self._nodes:
            self._fork(node)
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, self._on_stop_signal)
        while not self.has_ended:
            self._watch()
        return 1 if self._failed else 0

    @property
    def has_ended(self) -> bool:
        return not self._running

    def _fork(self, node: NodeConfig) -> None:
        ours, theirs = SupervisorLink.pair()
        parent = os.getpid()
        directory = self._directory_of(node)
        pid = os.fork()
        if pid == 0:
            status = 1
            try:
                die_with_parent(parent, signal.SIGTERM)
                # In its own process group it gets no SIGINT from Ctrl-C. The launcher stops the nodes with SIGTERM.
                os.setpgid(0, 0)
                ours.close()
                for _, supervisor_link in self._running.values():
                    supervisor_link.close()
                supervisor = Supervisor(self._config, node, directory, self._roles, theirs)
                supervisor.restore = restore_at_start
                status = supervisor.run()
            except BaseException:  # noqa: BLE001 - a forked child must not return into the launcher's code
                structlog.get_logger().exception("supervisor_failed", node=node.name)
            finally:
                sys.stderr.flush()
                os._exit(status)
        theirs.close()
        self._running[pid] = (node.name, ours)

    def _on_stop_signal(self, _number: int, _frame: object) -> None:
        self._stopping = True
        for pid in self._running:
            os.kill(pid, signal.SIGTERM)

    def _watch(self) -> None:
        poller = select.poll()
        by_descriptor = {supervisor_link.fileno(): pid for pid, (_, supervisor_link) in self._running.items()}
        for descriptor in (*by_descriptor, *self.inputs):
            poller.register(descriptor, select.POLLIN)
        for descriptor, _ in poller.poll():
            if descriptor in self.inputs:
                self.inputs[descriptor]()
                continue
            pid = by_descriptor[descriptor]
            name, supervisor_link = self._running[pid]
            try:
                for message in supervisor_link.receive():
                    if isinstance(message, gateway_raft.LeadershipChanged):
                        self._announce(message)
                    elif isinstance(message, lifecycle.NodeStopped):
                        self._reported_failures.add(name)
                        if message.failure:
                            self._print_failure(name, message.failure)
            except SupervisorGone:
                self._on_end(pid)

    def _print_failure(self, name: str, failure: str) -> None:
        directory = self._directory_of(self._config.node(name))
        where = "" if str(directory) in failure else f" (its data: {directory})"
        typer.secho(f"actd: {name} stopped: {failure}{where}", fg=typer.colors.RED, err=True)

    def _directory_of(self, node: NodeConfig) -> Path:
        return directory_of(self._config, node, self._data_dir)

    def _on_end(self, pid: int) -> None:
        name, supervisor_link = self._running.pop(pid)
        supervisor_link.close()
        status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        if status == 0 or pid in self.expected_ends:
            self.expected_ends.discard(pid)
            return
        self._failed = True
        if name not in self._reported_failures:
            how = f"killed by signal {-status}" if status < 0 else f"exit status {status}"
            typer.secho(f"actd: {name} ended unexpectedly: {how}", fg=typer.colors.RED, err=True)

    def _announce(self, changed: gateway_raft.LeadershipChanged) -> None:
        if self._announced or not changed.leader:
            return
        self._announced = True
        from rich.console import Console
        from rich.table import Table

        table = Table(title="actd is up", title_justify="left", box=None, pad_edge=False)
        for column in ("member", "id", "role", "gRPC and HTTP", "ZeroMQ"):
            # Wrap long addresses instead of truncating them.
            table.add_column(column, overflow="fold")
        known = {node.name: node for node in self._config.nodes}
        names = list(known)
        for view in sorted(
            changed.members, key=lambda view: names.index(view.name) if view.name in known else len(names)
        ):
            role = "leader" if view.member == changed.leader else "learner" if view.is_learner else "follower"
            node = known.get(view.name)
            zmq = f"tcp://{node.zmq}" if node is not None and node.zmq else ""
            client = node.client if node is not None else " ".join(view.client_urls)
            table.add_row(view.name, f"{view.member:x}", role, client, zmq)
        console = Console()
        console.print(table)
        first = self._nodes[0]
        console.print("\nTry:", highlight=False)
        console.print(f"  etcdctl --endpoints {first.client} put greeting hello", highlight=False, soft_wrap=True)
        if first.zmq:
            python = "python" if shutil.which("python") == sys.executable else sys.executable
            console.print(
                f"""  {python} -c "from actd import Client; print(Client('tcp://{first.zmq}').get('greeting'))\"""",
                highlight=False,
                soft_wrap=True,
            )
        sys.stdout.flush()
        self._print_last_line("" if self._config.dashboard is None else self.start_dashboard(self._config.dashboard))

    def _print_last_line(self, text: str) -> None:
        if text:
            print(f"\n{text}", flush=True)

    def start_dashboard(
        self, settings: DashboardConfig, more_options: Sequence[str] = (), descriptors: Sequence[int] = ()
    ) -> str:
        """Start the dashboard in a process of its own; return a text with its address, or why there is none.

        Args:
            settings: the section of the cluster file.
            more_options: more options of its command.
            descriptors: open files that it inherits.
        """
        try:
            listener = open_listener(settings.listen, allow_insecure=settings.allow_insecure_listen)
        except ListenRefused as error:
            return f"The dashboard is not started: {error}"
        options = [*dashboard_connection(settings, self._config.nodes), "--listen-fd", str(listener.fileno())]
        options += [*more_options, *(f"--host-name={name}" for name in settings.host_names)]
        token = secrets.token_urlsafe(32) if settings.cert_file or settings.curve_key else ""
        # The variables of etcdctl may be those of another cluster.
        environment = {name: value for name, value in os.environ.items() if not name.startswith("ETCDCTL_")}
        with listener:
            self._dashboard = subprocess.Popen(
                [sys.executable, "-m", "commands.dashboard", *options],
                env=environment | {"PYTHONPATH": str(Path(__file__).parents[1]), TOKEN_VARIABLE: token},
                stdin=subprocess.DEVNULL,
                pass_fds=(listener.fileno(), *descriptors),
                # In its own process group it gets no SIGINT from Ctrl-C. It ends with the launcher.
                process_group=0,
                preexec_fn=partial(die_with_parent, os.getpid(), signal.SIGTERM),
            )
            return f"See the cluster in your browser: {url_of(listener, token)}"


def dashboard_connection(settings: DashboardConfig, nodes: Sequence[NodeConfig]) -> list[str]:
    """Return the dashboard's connection flags: for the ZeroMQ ports if its settings fit them, else the client ports."""
    if settings.curve_key or (all(node.zmq for node in nodes) and not (settings.ca_file or settings.cert_file)):
        endpoints = [f"tcp://{node.zmq}" for node in nodes if node.zmq]
    else:
        endpoints = [node.client_urls[0] for node in nodes]
    files = {"cacert": settings.ca_file, "cert": settings.cert_file, "key": settings.key_file}
    files |= {"curve-key": settings.curve_key, "curve-servers": settings.curve_servers}
    return [f"--endpoints={','.join(endpoints)}", *(f"--{name}={path}" for name, path in files.items() if path)]


@app.command()
def launch(
    cluster: Annotated[Path, typer.Argument(help="cluster file, for example cluster.toml")],
    node: Annotated[list[str] | None, typer.Option(help="start only this node; can be repeated")] = None,
    data_dir: Annotated[
        Path | None, typer.Option(help="parent of the data directories; overrides the cluster file")
    ] = None,
    log_format: Annotated[str, typer.Option(help="console or json")] = "console",
    log_level: Annotated[str, typer.Option(help="debug, info, warning or error")] = "info",
    force: Annotated[
        bool, typer.Option("--force-new-cluster", help="as etcd's flag, for one node; `actd recover` is safer")
    ] = False,
) -> None:
    """Start the nodes of CLUSTER on this machine and keep them running.

    Prints a table of the members when the cluster has a leader. Ctrl-C or SIGTERM stops all nodes cleanly. Each node
    keeps its data in DATA_DIR/NAME and continues with it after a restart. With several machines, start one node on
    each: --node n1.

    Exit status: 0 stopped by a signal, 1 a node has failed (see the last lines of the log), 2 invalid settings, nothing
    was started.
    """
    if not __debug__:
        raise ConfigError("cannot run with python -O: it removes assertions that protect your data")
    if log_format not in ("console", "json"):
        raise ConfigError(f"--log-format must be console or json, not {log_format!r}")
    if log_level not in LEVELS:
        raise ConfigError(f"--log-level must be one of {', '.join(LEVELS)}, not {log_level!r}")
    config = load_config(cluster)
    nodes = [config.node(name) for name in dict.fromkeys(node)] if node else list(config.nodes)
    if force and (len(nodes) > 1 or not exists(directory_of(config, nodes[0], data_dir) / IDENTITY_FILE)):
        raise ConfigError("--force-new-cluster needs exactly one node, with data; name it with --node")
    check_ports(nodes)
    problems = []
    for entry in nodes:
        problems += check_tls(entry, is_alone=len(config.nodes) == 1)
        check_keys(entry)
    check_audit_file(config.usage.audit_file)
    ignore_failed_output()
    configure_logs(log_format, log_level)
    for problem in problems:
        structlog.get_logger().warning("certificate_problem", reason=problem)
    if force:
        force_new_cluster(directory_of(config, nodes[0], data_dir), config, nodes[0].name, config.founding())
    for entry in () if force else nodes:
        note_start(directory_of(config, entry, data_dir), is_forced=False)
    preload()
    for entry in nodes:
        structlog.get_logger().info("modules_loaded", node=entry.name, actor="launcher", compiled=is_compiled())
    raise typer.Exit(Launcher(config, nodes, data_dir).run())


if __name__ == "__main__":
    app()
