"""Moves in from a running etcd 3.4 to 3.7: `actd migrate start`, `status`, `switch`, `cancel` and `back`.

`start` makes a cluster that follows etcd, which serves as before. `switch` lets actd take over, and `back` makes data
directories for etcd again. Run them on the machine of that first member. Each shows its plan, and can be repeated after
an interruption ([migration.md](../migration.md)).
"""

import signal
import subprocess
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Final

import psutil
import typer

from actd.endpoints import etcdctl_variable, is_local
from actd.units import duration_text
from actors.feeder import peers
from actors.feeder.client import LocalClient
from actors.feeder.comparison import is_small
from actors.feeder.etcd import is_fenced
from actors.feeder.learner import COPY_ANEW
from actors.feeder.position import EtcdMember, Position
from actors.feeder.settings import FeederSettings, TlsFiles, read_settings
from commands.command import Command
from commands.follower import Flags, Follower, Host, NoRun, Yes, confirm, ended_text, equal_text, exclusive, local_node
from commands.init import BackupRecipients, BackupUrl
from commands.local_node import DataDir, member_directory
from commands.migrate.back import WHICH_IS_NEWER, go_back, stay
from commands.migrate.etcd import Etcd
from commands.migrate.start import LEARNER_PORT, Start, following_position
from commands.migrate.switch import POLL_S, SWITCHED, UNDO, Switch, blockers
from commands.pki import console
from commands.pki.directory import CLIENT_PORT
from config.flags.values import split
from protocol.errors import ConfigError, NodeError
from protocol.protobuf.rpc_pb2 import MemberListResponse
from protocol.urls import parse_peer_urls, parse_url

EXIT_BLOCKED: Final = 1
NOT_FOUND: Final = 127
"""The exit status of a shell."""

ClientFile = Annotated[Path | None, typer.Option(exists=True, help="for etcd, as for etcdctl or in its variables")]
User = Annotated[str, typer.Option(help="NAME:PASSWORD with the role root, or in ETCDCTL_USER; it is not stored")]
Endpoints = Annotated[str, typer.Option(help="etcd's client URLs; by default those of `start`")]
PeerFile = Annotated[Path | None, typer.Option(exists=True, help="as for a member of etcd on this machine")]
Gone = Annotated[
    list[str] | None, typer.Option(help="a member of etcd that counts as stopped if its address is silent")
]
LearnerUrl = Annotated[str, typer.Option(help=f"where etcd reaches the feeder; by default port {LEARNER_PORT}")]

app = Command("migrate", __doc__)


def _files(*paths: Path | str | None) -> TlsFiles:
    ca, cert, key = (str(Path(each).absolute()) if each else "" for each in paths)
    return TlsFiles(ca=ca, cert=cert, key=key or cert)


def _etcd(known: FeederSettings | None, endpoints: str, user: str, *files: Path | None, **fields: Any) -> Etcd:
    """Options come before what `start` has stored, and that before etcdctl's variables, which can be for actd."""
    known = known or FeederSettings()
    stored = (known.client_tls.ca, known.client_tls.cert, known.client_tls.key)
    defaults = stored if known.endpoints else [etcdctl_variable(name) for name in ("CACERT", "CERT", "KEY")]
    tls = _files(*(given or default for given, default in zip(files, defaults, strict=True)))
    fields |= {"endpoints": tuple(split(endpoints)) or known.endpoints, "client_tls": tls}
    return Etcd(known.model_copy(update=fields), user)


def _clean_up_on_signals() -> None:
    """A terminal that is closed must not leave etcd with a learner or a fence."""
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is signal.SIG_DFL:
            signal.signal(number, signal.default_int_handler)


@app.command()
def start(
    endpoints: Annotated[str, typer.Argument(help="etcd's client URLs, separated by commas")],
    flags: Flags = None,
    cacert: ClientFile = None,
    cert: ClientFile = None,
    key: ClientFile = None,
    user: User = "",
    learner_url: LearnerUrl = "",
    peer_trusted_ca_file: PeerFile = None,
    peer_cert_file: PeerFile = None,
    peer_key_file: PeerFile = None,
    peer_cert_allowed_cn: Annotated[list[str] | None, typer.Option(help="as etcd has it")] = None,
    peer_auto_tls: Annotated[bool, typer.Option("--peer-auto-tls", help="etcd has that flag: verify no peer")] = False,
    host: Host = "",
    node_dir: console.Directory = None,
    port: console.Port = CLIENT_PORT,
    systemd: console.Systemd = False,
    backup_url: BackupUrl = "",
    backup_recipients: BackupRecipients = "",
    no_run: NoRun = False,
    yes: Yes = False,
) -> None:
    """Copy etcd into a new cluster, and run its first node, which follows etcd.

    On a running member of such a cluster, it replaces a feeder that is lost or has a problem.
    """
    follower = Follower(flags, host, node_dir, port, systemd=systemd)
    if peer_cert_file and bool(peer_trusted_ca_file) == peer_auto_tls:
        raise ConfigError("give either --peer-trusted-ca-file or --peer-auto-tls, as etcd has it")
    if learner_url and (parse_peer_urls([learner_url]) is None or parse_url(learner_url).is_unix):
        raise ConfigError(f"--learner-url {learner_url}: give one such as https://10.0.0.4:{LEARNER_PORT}")
    peer_tls, names = _files(peer_trusted_ca_file, peer_cert_file, peer_key_file), tuple(peer_cert_allowed_cn or ())
    settings = FeederSettings(learner_url=learner_url, peer_tls=peer_tls, allowed_names=names)
    _clean_up_on_signals()
    if follower.is_running:
        with exclusive(node := LocalClient(follower.data_dir)):
            position, report = following_position(node.state()), node.report()
            etcd = _etcd(settings, endpoints, user, cacert, cert, key, cluster=position.cluster)
            if report and (hopeless := [each for each in report.problems if each.endswith(COPY_ANEW)]):
                raise NodeError(hopeless[0])
            is_learner = any(each.id == position.learner and each.is_learner for each in etcd.members())
            if report is None or report.problems or not is_learner:
                again = Start(etcd, position.learner)
                confirm(again.plan(node.data_dir, is_new=False), yes=yes)
                again.attach(node)
        return typer.echo("This member has the feeder. `actd migrate status` shows how far it is.")
    if not follower.has_data:
        first = Start(_etcd(settings, endpoints, user, cacert, cert, key))
        confirm(first.plan(follower.data_dir, is_new=True), yes=yes)
        first.copy(follower.prepare(backup_url, backup_recipients, "all"))  # etcd's clients may need it
    else:
        follower.check_repeated(split(endpoints))
    typer.echo(f"When the node runs: actd migrate status {follower.data_dir}")
    return follower.run(no_run=no_run)


@app.command()
def status(data_dir: DataDir = None) -> None:
    """Show the lag, the last equal hash, what blocks the switch, and the next command.

    Exit status: 0 ready or switched, 1 blocked, 2 failed.
    """
    node = local_node(data_dir)
    state, report, place = node.state(), node.report(), f" {data_dir}" if data_dir else ""
    position = Position.of(state)
    if not state.is_following and position.learner:
        typer.echo(f"Switched: actd takes writes, and has revision {state.revision}.")
        found, command = list(report.problems if report else ()), f"none; to return, actd migrate back{place} --to DIR"
        own = {url for each in MemberListResponse.FromString(node.call("MemberList")).members for url in each.peerURLs}
        others = peers.running([each for each in position.others if report is None and own.isdisjoint(each.peer_urls)])
        found += [f"something runs at etcd's {at.peer_urls[0]}; {WHICH_IS_NEWER}" for at in others if others[at]]
    else:
        names = ", ".join(sorted(each.title for each in following_position(state).others))
        typer.echo(f"Following etcd's cluster {position.cluster:x} ({names}) as its learner {position.learner:x}.")
        lag = f"{report.lag_s:.1f} s" if report and report.current_at else "unknown"
        typer.echo(f"Revision {state.revision}, etcd's entry {position.index}, lag {lag}.")
        equal = equal_text(position)
        equal += "" if is_small(node) else " (a large store has only those of compactions; the switch compares pairs)"
        equal = "none, after etcd's --bump-revision (the switch compares pairs)" if position.is_bumped else equal
        typer.echo(f"Last equal hash: {equal}.")
        found, command = list(blockers(node, state)), f"actd migrate switch{place}"
        if is_fenced(state):
            found.insert(0, f"a switch is unfinished, and has stopped etcd's writes; repeat `{command}`, or run {UNDO}")
    for problem in found:
        typer.echo(f"Problem: {problem}.")
    if found:
        raise typer.Exit(EXIT_BLOCKED)
    typer.echo(f"Next: {command}")


@app.command()
def switch(
    data_dir: DataDir = None,
    stop: Annotated[list[str] | None, typer.Option(help="shell command that stops etcd; all run at once")] = None,
    gone: Gone = None,
    wait: Annotated[str, typer.Option(help="take the switch back if etcd has not stopped after so long")] = "5m",
    force: Annotated[bool, typer.Option("--force", help="go on although the feeder has not seen etcd stop")] = False,
    busy: Annotated[bool, typer.Option("--busy", help="of etcd's last changes, compare only their number")] = False,
    undo: Annotated[bool, typer.Option("--undo", help="let etcd take writes again; actd goes on following")] = False,
    endpoints: Endpoints = "",
    cacert: ClientFile = None,
    cert: ClientFile = None,
    key: ClientFile = None,
    user: User = "",
    yes: Yes = False,
) -> None:
    """Stop etcd's writes, wait until all its members have stopped, and let actd take writes."""
    wait_s = console.seconds("--wait", wait, 1)
    with exclusive(node := local_node(data_dir)):
        state = node.state()
        if not state.is_following and Position.of(state).learner and not undo:
            return typer.echo(f"actd takes writes. {ended_text(node, state)}")
        position = following_position(state)
        for name in set(gone or ()) - {each.title for each in position.others}:
            raise ConfigError(f"--gone {name}: etcd has no such member; see `actd migrate status`")
        etcd = _etcd(read_settings(node.data_dir), endpoints, user, cacert, cert, key, cluster=position.cluster)
        steps, etcd.compares_changes = Switch(node, etcd, _say), not busy
        if undo:
            if not force:
                _check_feeder_is_here(node, position.members, position.learner)
            etcd.check_is_other(node)
            return steps.undo()
        try:
            _fence(node, etcd, steps, stop or [], gone or [], force=force, yes=yes)
        finally:
            etcd.note_suspect(node)
        is_awaited = partial(steps.not_stopped, position.others, gone or ())
        return steps.finish(partial(_run_all, stop or [], wait_s, is_awaited), gone or (), wait_s, force=force)


def _fence(
    node: LocalClient, etcd: Etcd, steps: Switch, stop: list[str], gone: list[str], *, force: bool, yes: bool
) -> None:
    """Check, show the plan, and raise the fence, unless etcd has lost its quorum behind it already."""
    position = Position.of(state := node.state())

    def silent() -> set[str]:
        return {each.title for each, runs in peers.running(position.others).items() if runs is None}

    if is_checked := steps.needs_fence(state):
        etcd.check_is_other(node)
        if position.learner not in [each.id for each in etcd.members()] and not list(blockers(node, state)):
            raise ConfigError("this etcd does not have the feeder; give --endpoints of the one that actd follows")
        steps.check(state, gone)
    elif stop and not force:
        etcd.check_is_same(position.others)
    off = silent()
    trusted = [f"{name} does not answer NOW, and counts as stopped." for name in sorted(off.intersection(gone))]
    confirm(_switch_plan(node, position, stop) + trusted, yes=yes)
    _clean_up_on_signals()
    if is_checked and steps.needs_fence(state):
        if not is_fenced(state) and (names := silent() - off):
            raise NodeError(f"etcd has just fallen silent on {', '.join(sorted(names))}; find out why, and repeat this")
        steps.fence(state, gone)


def _check_feeder_is_here(node: LocalClient, members: Iterable[EtcdMember], learner: int) -> None:
    """Raise `NodeError` if a feeder runs elsewhere: a copy of its directory has all that it takes to command etcd."""
    for url in [url for each in members if each.id == learner for url in each.peer_urls if peers.is_open(url)]:
        with suppress(NodeError):
            if is_local(parse_url(url).host) and node.report():
                continue
        raise NodeError(f"the feeder runs at {url}, and this node can be a copy; run this there, or add --force")


def _say(line: str) -> None:
    with suppress(OSError):  # a terminal that has gone must not leave a step half done
        typer.echo(line)


def _switch_plan(node: LocalClient, position: Position, stop: list[str]) -> list[str]:
    voters = [each for each in MemberListResponse.FromString(node.call("MemberList")).members if not each.isLearner]
    theirs, urls = len(position.others), ", ".join(url for each in voters for url in each.clientURLs)
    return [
        f"Switch from etcd at {', '.join(each.peer_urls[0] for each in position.others)} to actd:",
        "etcd gets the alarm CORRUPT, so its writes fail from then on, and no lease expires.",
        "Under any alarm, etcd 3.4 and 3.5 let every client change users. actd takes only the changes of root.",
        *([f"Run: {each}" for each in stop] or ["You stop every member of etcd. With --stop, the pause is shorter."]),
        "If the address of a member ends with it, as in a container, name it with --gone now.",
        "While etcd runs, Ctrl-C takes the switch back.",
        "Killing etcd loses nothing, and with open watches is about 10 s faster than a graceful stop.",
        f"When none of them runs, actd takes writes at {urls}, and at its --inherited-client-urls.",
        *["If etcd has --enable-v2: the keys of API v2 are LOST."] * (position.version < "3.6"),
        *[f"Note that actd has fewer voters ({len(voters)}) than etcd ({theirs})."] * (len(voters) < theirs),
    ]


def _run_all(commands: list[str], wait_s: float, is_awaited: Callable[[], object]) -> None:
    """Only etcd's ports show whether they have worked: such a command can fail or hang because its etcd is gone."""
    processes = [subprocess.Popen(each, shell=True) for each in commands]  # noqa: S602 - the operator's own
    until = time.monotonic() + wait_s
    try:
        while None in [each.poll() for each in processes] and is_awaited():
            if time.monotonic() > until:
                raise NodeError(f"etcd has not stopped within {duration_text(wait_s)}")
            time.sleep(POLL_S)
        for process in [each for each in processes if each.returncode]:
            _say(f"`{process.args!s}` has ended with status {process.returncode}.")
        if {each.returncode for each in processes} == {NOT_FOUND}:
            raise NodeError("the command of --stop was not found")
    except BaseException:  # or one would stop etcd after the switch was taken back
        for process in [each for each in processes if each.poll() is None]:
            for each in [shell := psutil.Process(process.pid), *shell.children(recursive=True)]:
                with suppress(psutil.Error):
                    each.kill()
            _say(f"`{process.args!s}` was killed. What it has begun elsewhere can still stop etcd.")
        raise


@app.command()
def cancel(
    data_dir: DataDir = None,
    endpoints: Endpoints = "",
    learner_url: LearnerUrl = "",
    force: Annotated[bool, typer.Option("--force", help="go on although actd cannot be asked here")] = False,
    cacert: ClientFile = None,
    cert: ClientFile = None,
    key: ClientFile = None,
    user: User = "",
    yes: Yes = False,
) -> None:
    """Leave etcd as it was: without the learner, and without the fence. With --endpoints it needs no node of actd."""
    place = member_directory(data_dir)
    node, state, known = place and LocalClient(place), None, read_settings(place) if place else None
    with suppress(NodeError):
        state = node and node.state()
    own = Position.of(state) if state and Position.of(state).learner else known or FeederSettings()
    if isinstance(own, Position) and own.ended_s:
        raise NodeError(SWITCHED)
    etcd = _etcd(known, endpoints, user, cacert, cert, key, cluster=own.cluster)
    members, fences = etcd.members(), set(etcd.fences())
    nameless = {each.id: each.peer_urls[0] for each in members if not each.name}
    ending = learner_url or f":{LEARNER_PORT}"
    learner = own.learner or next((each for each, url in nameless.items() if url.endswith(ending)), 0)
    learner = learner or max(fences - {each.id for each in members}, default=0)  # somebody has removed it
    is_fence_raised = bool(learner) and learner in fences
    if not learner and nameless:
        raise ConfigError(f"if the feeder is at {' or '.join(nameless.values())}, give that as --learner-url")
    if is_fence_raised and not isinstance(own, Position) and not force:
        raise NodeError(
            "etcd has the fence of a switch, so actd may have taken writes. Run this on a member of actd; or add "
            "--force, if all of them are stopped for good"
        )
    if node and not force:
        _check_feeder_is_here(node, members, learner)
    steps = [f"Remove the learner {learner:x} at {nameless.get(learner)} from etcd."] * (learner in nameless)
    steps += ["Disarm the alarm of the switch."] * is_fence_raised
    if not steps and not isinstance(own, Position):  # after a switch, actd itself can be at these endpoints
        return typer.echo("This cluster has no feeder and no fence, so nothing was changed.")
    confirm(["Cancel the migration:", *steps, "actd stays a read-only copy, and can never take over."], yes=yes)
    if node and isinstance(own, Position):
        with exclusive(node):
            etcd.check_is_other(node)
            Switch(node, etcd, _say).cancel()
        if learner not in nameless or own.mismatch:  # etcd can have been wiped, restored or rolled back
            return typer.echo(
                "Cancelled. actd can have data that etcd has LOST: stop it, and keep that with `actd snapshot`."
            )
        return typer.echo("etcd is as it was. Stop the nodes of actd, and delete their directories.")
    if is_fence_raised:
        etcd.set_fence(learner, is_raised=False)
    etcd.remove(learner)
    return typer.echo("etcd is as it was.")


@app.command()
def back(
    data_dir: DataDir = None,
    to: Annotated[Path | None, typer.Option(help="new directory, for one data directory per member of etcd")] = None,
    initial_cluster: Annotated[str, typer.Option(help="etcd's members; by default those at the switch")] = "",
    etcdutl: Annotated[str, typer.Option(help="etcdutl of your etcd, or etcdctl of 3.4; by default from PATH")] = "",
    undo: Annotated[bool, typer.Option("--undo", help="let actd take writes again")] = False,
    gone: Gone = None,
    yes: Yes = False,
) -> None:
    """Stop actd's writes, and make data directories for etcd with all of them. It says first how long that takes."""
    if (to is None) != undo:
        raise ConfigError("give either --to with a new directory, or --undo")
    with exclusive(node := local_node(data_dir)):
        if to is None:
            return stay(node, gone or (), yes=yes)
        return go_back(node, to.absolute(), initial_cluster, etcdutl, yes=yes)


if __name__ == "__main__":
    app()
