"""Starts one node with etcd's flags, `ETCD_*` variables or YAML configuration file: `actd --name s1 --data-dir ...`.

Replaces `etcd` in systemd units and Kubernetes manifests. SIGTERM to this process stops the whole node cleanly, and
SIGKILL kills it with all its actors. All flags: [flags.md](flags.md).
"""

import os
import socket
import sys
import time
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Final, TextIO, cast

from actors.gateway.services.usage.audit_file import check_audit_file
from actors.runtime.logs import configure_logs, get_logger, ignore_failed_output, open_log
from actors.supervisor.data_dir import IDENTITY_FILE, has_identity
from actors.supervisor.force_new_cluster import force_new_cluster, note_start
from actors.supervisor.log_file import RotatingLog
from actors.supervisor.ports import check_ports, wait_for_previous_process
from actors.supervisor.supervisor import Supervisor
from actors.supervisor.systemd import Notifier, ReadyNotifier
from actors.tls.certificates import check_tls
from commands.command import describe
from commands.launch import PRODUCTION_ROLES, check_keys, preload
from commands.restore import restore_at_start
from commands.takeover.new_directory import TakeoverOptions, needs_takeover, node_directory
from commands.takeover.process import take_over_in_child
from config.discovery import find_initial_members
from config.flags.help import USAGE, version_text
from config.flags.sources import CONFIG_FILE_VARIABLE, CommandLineError, HelpRequested, read_command_line, read_settings
from config.flags.table import FLAGS
from config.flags.translation import LogPlan, NodePlan, advertise_own_address, plan
from config.flags.values import Settings, data_dir_of
from protocol.errors import ConfigError, NodeError
from protocol.files import exists
from protocol.message import Message
from protocol.messages.gateway_raft import LeadershipChanged

if TYPE_CHECKING:
    from commands.pki.directory import NodeDirectory
    from commands.pki.keeper import Keeper

EXIT_REFUSED: Final = 1
EXIT_USAGE: Final = 2
UNITS_DIRECTORY: Final = Path("/var/lib/actd")
IMAGES_DIRECTORY: Final = Path("/var/lib/etcd")
"""The working directories of the package and the image."""
DISCOVERY_PAUSE_S: Final = 1.0
OUTSIDE: Final = ("192.0.2.1", 9)
"""An address outside of this machine's networks; it is reserved for documentation."""


def start_node(arguments: Sequence[str]) -> int:
    """Run a node with etcd's flags until it ends, and return the exit status."""
    try:
        if arguments[:1] in (["gateway"], ["grpc-proxy"]):
            return refuse(
                f"{arguments[0]} is not supported: actd has no proxy; clients can connect to any member", EXIT_REFUSED
            )
        command_line = read_command_line(arguments, FLAGS)
        if command_line.get("version", "false") in ("true", "1", "t", "T", "True", "TRUE"):
            sys.stdout.write(version_text())
            return 0
        settings = settings_of(arguments)
        etcd_directory = data_dir_of(settings)
        takes_over = needs_takeover(
            etcd_directory, settings.text("wal-dir"), force=settings.boolean("force-new-cluster")
        )
        directory = node_directory(etcd_directory)
        has_data = takes_over or has_identity(directory)
        if not has_data and not (given := Path(settings.text("data-dir"))).is_absolute():
            check_default_directory(given if given.name else Path(etcd_directory.name))
        settings.given["data-dir"] = str(directory)
        if not has_data:
            find_initial_members(settings, resolve, pause_discovery)
        node = plan(settings, resolve, has_data=has_data)
        keeper = keeper_of(settings, Path(command_line.get("config-file") or os.environ.get(CONFIG_FILE_VARIABLE, "")))
        for problem in check_tls(node.node, is_alone=len(node.founding.initial_members) == 1):
            settings.warn("certificate_problem", reason=problem)
        check_keys(node.node)
        check_unix_sockets()
        check_audit_file(node.config.usage.audit_file)
        wait_for_previous_process(directory, lambda: check_ports([node.node]))
        ignore_failed_output()
        outputs = open_outputs(node.log)
    except HelpRequested:
        sys.stdout.write(USAGE)
        return 0
    except CommandLineError as error:
        return refuse(f"{error}. See 'actd --help'.", EXIT_USAGE)
    except ConfigError as error:
        return refuse(f"{error}. See 'actd --help-flags'.", EXIT_REFUSED)
    except KeyboardInterrupt:
        return refuse("interrupted", EXIT_REFUSED)
    except Exception as error:  # noqa: BLE001 - no command ends with a traceback
        return refuse(describe(error), EXIT_REFUSED)
    configure_logs(node.log.style, node.log.level, outputs)
    systemd = Notifier(os.environ)
    if takes_over:
        with_v2 = "enable-v2" in settings.given and node.config.http.v2_api
        options = TakeoverOptions(node.force_new_cluster, with_v2)
        if failure := take_over_in_child(etcd_directory, node.config, options, systemd):
            return refuse(failure, EXIT_REFUSED)
    if keeper is not None:
        keeper.start()  # only now does the data show ended keys, with which a thief could rotate
    return run(node, settings, systemd, keeper)


def settings_of(arguments: Sequence[str]) -> Settings:
    """Return a node's flags, from its command line, its variables or its file. Raises as `read_settings`."""
    settings = read_settings(arguments, os.environ, lambda path: Path(path).read_text())
    advertise_own_address(settings, own_address())
    return settings


def directory_of(settings: Settings, *places: Path) -> NodeDirectory | None:
    """Return the directory of `actd init` or `actd join` whose certificates a node uses, or else one of `places`."""
    names = (prefix + name for name in ("cert-file", "trusted-ca-file") for prefix in ("", "peer-"))
    for path in (*(Path(file).absolute().parent.parent for file in map(settings.text, names) if file), *places):
        marks = ("actd.yaml", "pki/authorities.json", "pki/place", "pki/lock")  # each can be left out of a copy
        if exists(path / "pki/clients-ca.pem") and any(exists(path / mark) for mark in marks):
            from commands.pki.directory import NodeDirectory  # other nodes do without its memory

            return NodeDirectory(path)
    return None


def keeper_of(settings: Settings, config_file: Path) -> Keeper | None:
    """Return the keeper of a node that `actd init` or `actd join` has made, after it has renewed what is due."""
    if (node := directory_of(settings)) is None:
        return None
    if os.getuid() == 0 and node.pki.stat().st_uid:  # its owner could not read the new files
        raise ConfigError(f"{node.path}: belongs to another user; run `actd start --dir {node.path}`")
    node.check_forked(data_dir_of(settings))
    if not exists(node.authorities_file):
        return None
    if not node.is_kept(settings):
        reason = f"cert-file is not {node.certificate('clients')}, so nothing there is renewed, rotated or replaced"
        settings.warn("certificate_problem", reason=reason)
        return None
    from commands.pki.directory import NodeDirectory
    from commands.pki.keeper import Keeper

    if (named := NodeDirectory(config_file.parent)).config == config_file.absolute() and exists(named.pki):
        named.settings()  # refuses a copy that names the files of its original
    node.check_not_rolled_back()
    return Keeper(node.path, settings)


def check_default_directory(relative: Path) -> None:
    """Raise `ConfigError` where earlier units and images had another default: the node would serve an empty store."""
    earlier = []
    if Path.cwd() == IMAGES_DIRECTORY:  # older images of etcd work in /
        earlier = [each for each in ("/" / relative, UNITS_DIRECTORY / relative) if exists(each)]
        earlier += [each.parent for each in UNITS_DIRECTORY.glob(f"*/{IDENTITY_FILE}")]
    if earlier or Path.cwd() == UNITS_DIRECTORY:
        places = earlier[0] if earlier else "/var/lib/etcd/default or /var/lib/actd/default"
        raise ConfigError(f"set ETCD_DATA_DIR to an absolute path, and ETCD_NAME as before; is the data in {places}?")


def check_unix_sockets() -> None:
    try:
        socket.socket(socket.AF_UNIX).close()
    except OSError as error:
        raise NodeError(f"the node's processes need Unix sockets ({error.strerror}); allow AF_UNIX") from error


def refuse(reason: str, status: int) -> int:
    """Print why the node was not started, and return `status`."""
    print(f"actd: {reason}", file=sys.stderr)
    return status


@cache
def resolve(name: str) -> frozenset[str]:
    """Return the IP addresses of a host name, or an empty set."""
    try:
        found = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
    except OSError:
        return frozenset()
    return frozenset(str(address[0]) for *_, address in found)


def pause_discovery(reason: str) -> None:
    """Print why the node still waits for the other members, then wait before the next attempt."""
    print(f"actd: discovery: {reason}; trying again", file=sys.stderr, flush=True)
    time.sleep(DISCOVERY_PAUSE_S)


def own_address() -> str:
    """Return the address from which this machine reaches other networks, or an empty string. Nothing is sent."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.connect(OUTSIDE)
        except OSError:
            return ""
        return str(probe.getsockname()[0])


def open_outputs(log: LogPlan) -> list[TextIO]:
    """Open the destinations of the log.

    Raises:
        ConfigError: a file cannot be written.
    """
    outputs: list[TextIO] = []
    for output in log.outputs:
        if output in ("stderr", "stdout"):
            outputs.append(sys.stderr if output == "stderr" else sys.stdout)
            continue
        try:
            if log.rotation is not None:
                outputs.append(cast("TextIO", RotatingLog(Path(output), log.rotation)))  # loggers only write and flush
            else:
                outputs.append(open_log(Path(output)))
        except OSError as error:
            raise ConfigError(f"--log-outputs: {output}: cannot be written: {error.strerror}") from error
    return outputs


def erase_keys(settings: Settings, data_dir: Path) -> None:
    """Give up the keys of the CAs, if this is a node of `actd init` or `actd join`."""
    remedy = "if others can read this disk, which has users' certificates, run `actd rotate --grace 0s` on a member"
    try:
        if (node := directory_of(settings)) and node.erase_authorities(data_dir):
            get_logger().warning("authorities_erased", remedy=remedy)
    except NodeError as error:
        get_logger().error("authorities_kept", reason=str(error), remedy=remedy)


def run(node: NodePlan, settings: Settings, systemd: Notifier, keeper: Keeper | None) -> int:
    """Run the node until it is stopped or fails. Return the exit status."""
    log = get_logger()
    for event, fields in settings.warnings:
        log.warning(event, **fields)
    preload()
    if node.force_new_cluster and exists(node.data_dir / IDENTITY_FILE):
        try:
            force_new_cluster(node.data_dir, node.config, node.node.name, node.founding)
        except NodeError as error:
            log.error("node_failed", reason=f"--force-new-cluster: {error}")
            return EXIT_REFUSED
    else:
        note_start(node.data_dir, is_forced=False)
    ready_notifier = ReadyNotifier(node.node, systemd)

    def on_message(message: Message) -> None:
        if node.force_new_cluster and isinstance(message, LeadershipChanged):  # a repair can have made the directory
            note_start(node.data_dir, is_forced=True)
        ready_notifier.on_message(message)

    roles = dict(PRODUCTION_ROLES)
    supervisor = Supervisor(node.config, node.node, node.data_dir, roles, None, node.founding, on_message)
    supervisor.note_listed(node.listed_urls)
    supervisor.restore = restore_at_start
    supervisor.on_removed = lambda: erase_keys(settings, node.data_dir)
    if keeper is not None:
        supervisor.check_data = keeper.check_not_rolled_back
    status = supervisor.run()
    for stream in (sys.stdout, sys.stderr):
        stream.flush()
    return status
