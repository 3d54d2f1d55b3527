"""The start of a migration: a learner joins etcd, and its first snapshot becomes the store of a new cluster."""

import re
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from itertools import count
from pathlib import Path
from typing import Final

import typer

import actd
from actd.units import size_text
from actors.feeder import peers
from actors.feeder.client import LocalClient
from actors.feeder.learner import COPY_ANEW, Learner, snapshot_file
from actors.feeder.position import EtcdMember, Position, SourceProblem
from actors.feeder.settings import FeederSettings, read_settings
from actors.feeder.transport import EtcdTransport, listen
from actors.supervisor.data_dir import RESTORING_DIR
from commands.follower import check_room, clear_feeder, write_follower
from commands.join import address_towards
from commands.migrate.etcd import PROGRESS_S, Etcd
from commands.migrate.switch import SWITCHED, UNDO
from commands.restore import NewNode, restoring, summary
from protocol.errors import ConfigError, NodeError
from protocol.feed import SourceState
from protocol.timeline import Origin
from protocol.types import Index, Term
from protocol.urls import parse_url
from storage.bbolt import BoltFile
from storage.engine.disk import PosixDisk, mapped
from storage.engine.rocksdb import RocksEngine
from storage.etcd.takeover import consistent_index
from storage.snapshot_dirs import STORE_DIR
from storage.snapshot_file import StoreBuilder

LEARNER_PORT: Final = 2390
VERSIONS: Final = re.compile(r"3\.[4-7]\.")
COPIES: Final = 3
"""The disk needs room for the snapshot, the store, and a merge of that."""
SILENCE_S_MAX: Final = 30.0
POLL_S: Final = 0.1


class Start:
    """One run of `actd migrate start`."""

    def __init__(self, etcd: Etcd, own_learner: int = 0) -> None:
        """Check all that can be checked without a change. `own_learner` is that of a cluster which follows already."""
        self._etcd, settings = etcd, etcd.settings
        try:
            etcd.client.auth.users()  # the switch needs root
        except (actd.AuthenticationFailed, actd.PermissionDenied) as error:
            raise ConfigError(f"{error}; give --user NAME:PASSWORD of a user with the role root") from error
        self._status, members = etcd.client.status(), etcd.members()
        started = [each for each in members if each.name]
        peer = parse_url(started[0].peer_urls[0])
        url = settings.learner_url or peer._replace(host=address_towards(peer), port=LEARNER_PORT).url
        self._old = [each for each in members if each.id == own_learner or (not each.name and url in each.peer_urls)]
        self._settings = settings = settings.model_copy(
            update={"cluster": etcd.client.cluster_id, "learner_url": url, "members": tuple(started)}
        )
        if not VERSIONS.match(self._status.version):
            raise ConfigError(f"this is etcd {self._status.version}, and actd follows only 3.4 to 3.7")
        if peer.secure and not (settings.peer_tls.cert and url.startswith("https")):
            remedy = "give --peer-cert-file, --peer-key-file and --peer-trusted-ca-file as for a new member"
            raise ConfigError(f"etcd's members use TLS, so the feeder at {url} must too; {remedy}")
        if etcd.fences():
            raise NodeError(f"etcd has the alarm CORRUPT; if that is of an unfinished switch, run {UNDO}")
        try:
            peers.members_of(settings, started)
        except SourceProblem as problem:
            raise ConfigError(f"{problem}; this machine must reach etcd's peer ports as a member") from None
        is_listed = own_learner in (0, *(each.id for each in members))
        if not is_listed and not peers.has_removed(settings, own_learner, self._status.version):
            raise NodeError(f"etcd has never had this cluster's feeder, so it was restored; {COPY_ANEW}")

    def plan(self, data_dir: Path, *, is_new: bool) -> list[str]:
        status, settings = self._status, self._settings
        if is_new:
            check_room(data_dir, COPIES * status.db_size_bytes)
        return [
            f"Follow etcd {status.version}, cluster {settings.cluster:x} of {_names(settings.members)}:",
            *(f"Remove the earlier feeder {each.title} at {each.peer_urls[0]} from etcd." for each in self._old),
            f"Add a learner at {settings.learner_url} to etcd. It never votes, so nothing may promote it.",
            "etcd must reach it directly (NO_PROXY): as for any peer, a member EXITS if a proxy answers with 403.",
            "By default etcd has a place for only one learner, so `kubeadm join` of a control plane fails meanwhile.",
            *[f"Copy {size_text(status.db_size_bytes)} to {data_dir}, without the keys of API v2."] * is_new,
            "etcd serves as before, and actd only for reading. `actd migrate cancel` leaves etcd as it was.",
        ]

    @contextmanager
    def _joined(self) -> Iterator[FeederSettings]:
        """Return a context in which etcd has the learner. A failure removes it again."""
        for each in self._old:
            self._etcd.remove(each.id)
        learner = self._etcd.add_learner(self._settings.learner_url)
        try:
            yield self._settings.model_copy(update={"learner": learner})
        except BaseException:
            try:
                self._etcd.remove(learner)
                typer.echo("The learner was removed from etcd again.", err=True)
            except actd.ActdError as error:
                typer.echo(f"etcd still has the learner ({error}); run `etcdctl member remove {learner:x}`.", err=True)
            raise

    def copy(self, node: NewNode) -> None:
        """Make the directory of the first member. The learner keeps etcd's new entries all the while."""
        with (
            listen(self._settings.learner_url) as listener,
            restoring(node.data_dir) as target,
            self._joined() as settings,
        ):
            directory = clear_feeder(target)
            learner = Learner(PosixDisk(directory), settings.cluster, settings.learner)
            with closing(EtcdTransport(settings, learner, directory)) as transport:
                transport.start(listener)
                first = self._await_log(transport) or self._fetch_snapshot(directory)
                with closing(RocksEngine(target / RESTORING_DIR, STORE_DIR, node.config.storage)) as engine:
                    builder = StoreBuilder(engine, Term(learner.term), Index(max(first, 1)))
                    engine.on_progress = _progress(builder)
                    file = BoltFile(mapped(directory / snapshot_file(first)))
                    typer.echo(f"Copied {summary(builder.build(file, keep_alarms=True))}.")
                position = Position(
                    source="etcd",
                    cluster=settings.cluster,
                    index=first,
                    learner=learner.member,
                    is_bumped=builder.has_met_bump,
                    members=transport.members,
                )
                write_follower(target, node, position, Origin.TAKEOVER)
                settings.write(target)

    def _fetch_snapshot(self, directory: Path) -> int:
        """Ask for one, and return its index. A replay of the whole log would serve with the users of the past."""
        typer.echo("Asking etcd for a snapshot...", err=True)
        client, path = self._etcd.client, directory / "fetched"
        client.snapshot(path)
        index = consistent_index(BoltFile(mapped(path)))
        path.rename(directory / snapshot_file(index))
        return index

    def _await_log(self, transport: EtcdTransport) -> int:
        """Return the index of etcd's snapshot when that has arrived, or 0 when its first entry has."""
        until = time.monotonic() + SILENCE_S_MAX
        for turn in count(1):
            with transport.lock:
                if transport.learner.last:
                    break
            if transport.crash is not None:
                raise transport.crash
            if received := transport.snapshot_bytes:
                until = time.monotonic() + SILENCE_S_MAX
                if turn % round(PROGRESS_S / POLL_S) == 0:
                    typer.echo(
                        f"Received {size_text(received)} of {size_text(self._status.db_size_bytes)}...", err=True
                    )
            elif time.monotonic() > until:
                reason = transport.failure or "it does not connect"
                raise NodeError(
                    f"etcd sends nothing to {self._settings.learner_url} ({reason}); "
                    "open that port, with a peer certificate that is valid for its host, or give another --learner-url"
                )
            time.sleep(POLL_S)
        return transport.learner.first

    def attach(self, node: LocalClient) -> None:
        """Give a running member of a following cluster the feeder, in the place of any earlier one."""
        with self._joined() as settings:
            known = read_settings(node.data_dir)
            directory = clear_feeder(node.data_dir)  # not before: to remove a promoted one, etcd needs its answers
            position = following_position(node.note(learner=settings.learner, members=settings.members))
            Learner(PosixDisk(directory), settings.cluster, settings.learner, position.index).close()
            settings.succeeding(known).write(node.data_dir)


def following_position(state: SourceState) -> Position:
    """Return the position of a cluster that follows etcd; for any other, raise `NodeError` with what it is."""
    position = Position.of(state)
    if state.is_following and position.source == "etcd":
        return position
    if position.is_going_back:
        raise NodeError("this cluster has gone back to etcd; unless that has run since, repeat or --undo `back`")
    if position.source == "backup":
        raise NodeError("this cluster is from a backup; see `actd standby status`")
    if state.is_following:
        raise NodeError("this migration was cancelled; stop the nodes, and start again with empty directories")
    raise NodeError(SWITCHED if position.ended_s else "this cluster has data of its own; a copy needs new directories")


def _progress(builder: StoreBuilder) -> Callable[[], None]:
    due = time.monotonic() + PROGRESS_S

    def show() -> None:
        nonlocal due
        if time.monotonic() > due:
            due = time.monotonic() + PROGRESS_S
            typer.echo(f"Converted {size_text(builder.built_bytes)}...", err=True)

    return show


def _names(members: tuple[EtcdMember, ...]) -> str:
    return ", ".join(sorted(each.title for each in members))
