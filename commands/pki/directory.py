"""The directory of a node that `actd init` or `actd join` has made, and the credentials of users.

    actd.yaml     the configuration, in etcd's format
    data/         the data directory
    pki/          authorities.json, with the authorities' keys; the node's certificates and trusted CAs
    users/NAME/   credentials: ca.pem, client.pem, and `env` with the variables for actdctl and etcdctl
    deleted-users/  those of users that no longer exist; they are not renewed

Invariants: a key is in one file with its certificate, so that both are replaced at once; trusted CAs are written before
the certificates that need them; one process at a time writes.
"""

import fcntl
import json
import os
import pwd
import re
import shlex
import shutil
import stat
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

import yaml
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from cryptography.x509 import load_pem_x509_certificate, load_pem_x509_certificates

from actd import ActdError, Client, Member
from actd._tls import TlsFiles
from actd.endpoints import endpoints_in, is_local
from actd.metrics import fetch_status
from actors.feeder.client import LocalClient
from actors.supervisor.data_dir import ENDED_FILE, IDENTITY_FILE, is_fork, is_other_place, place_of, read_timeline
from actors.supervisor.ports import is_locked
from actors.tls.expiry import AUTHORITIES_FILE, DAMAGED_FILE, DAY_S, ROTATING_FILE, UNRENEWED_FILE
from actors.tls.x509 import alternative_names, issue, time_with_life_left
from commands.pki.authorities import SIDES, Authorities, Caller, Side, trusted_fingerprints
from commands.pki.ended import add_ended, read_ended
from config.flags.sources import read_settings
from config.flags.table import FLAGS
from config.flags.values import Settings, data_dir_of
from protocol.caller import ROOT
from protocol.errors import ConfigError, DiskFailed, NodeError
from protocol.files import exists, is_file, is_symlink, replace_file, sync_file
from protocol.protobuf.rpc_pb2 import StatusResponse
from protocol.timeline import NO_TIMELINE, UNHEARD, may_be_same, timeline_text
from protocol.urls import Address, parse_listen_url, parse_url
from storage.snapshot_dirs import STORE_DIR
from storage.wal.reader import WAL_DIR

CLIENT_PORT: Final = 2379
FOUNDING_FILE: Final = "founding"
"""Exists until the data directory is complete. Without it, missing data is lost data."""
YEAR_S: Final = 365 * DAY_S
ASKING_S: Final = 5.0
USER: Final = "actd"
"""That of the Debian package."""
KEY_PEM_BYTES_MAX: Final = 300
"""A user can put a larger key into its folder, whose primes take hours to check."""
RENEWAL_LIFE_LEFT: Final = 1 / 3
METRICS_ABOVE_CLIENT_PORT: Final = 2
HISTORY_FLAG: Final = "auto-compaction-retention"
OWN_FLAGS: Final = re.compile(
    "name|(data|wal)-dir|log-(format|outputs)|.*-urls|initial-cluster.*|discovery.*|force-new-cluster|unsafe-no-fsync"
    "|(peer-)?((client-)?(cert|key)-file|trusted-ca-file|client-cert-auth|auto-tls|skip-client-san-verification)"
    "|curve-secret-key-file|backup-(identity-file|verify-every|restore-at-start)|auto-disarm-nospace"
)
"""A node that joins takes over all others, so that it lets in nobody whom the members refuse."""
CONFIG: Final = """\
# One node of actd; `actd start` runs it. The keys are etcd's flags: `actd --help-flags`.
name: {name}
data-dir: {data}
log-format: console
listen-client-urls: {listen_client}
advertise-client-urls: {client}
listen-peer-urls: {listen_peer}
initial-advertise-peer-urls: {peer}
# Metrics and health, for anybody who reaches this port. They have no keys, but can name a user.
listen-metrics-urls: {listen_metrics}
auto-disarm-nospace: true
# The node keeps this list up to date, so that it finds the members after a loss of its data.
initial-cluster: {members}
initial-cluster-state: existing
client-transport-security:
  cert-file: {server}
  key-file: {server}
  trusted-ca-file: {clients_ca}
  client-cert-auth: true
peer-transport-security:
  cert-file: {member}
  key-file: {member}
  trusted-ca-file: {members_ca}
  client-cert-auth: true
  skip-client-san-verification: true  # only members have such a certificate, from whichever address they connect
"""


def _is_shared(flag: str) -> bool:
    return flag in FLAGS and not OWN_FLAGS.fullmatch(flag)


def _read(path: Path, bytes_max: int = 1 << 20) -> bytes:
    """A user who was given its folder can put a pipe there, or a file without end."""
    with open(path, "rb", opener=lambda name, flags: os.open(name, flags | os.O_NONBLOCK)) as file:
        return file.read(bytes_max) or b""


def write_if_changed(path: Path, content: bytes, mode: int = 0o644) -> None:
    """Leave an equal file alone, because its readers reload it when it is replaced."""
    if not is_file(path) or _read(path, len(content) + 1) != content:
        replace_file(path, content, mode)


def _with_setting(text: str, key: str, value: str) -> str:
    """Return YAML with another value for a key; unchanged unless all else means the same afterwards."""
    with suppress(yaml.YAMLError, ValueError):  # somebody may be editing it
        root, before = yaml.compose(text), yaml.safe_load(text)
        pairs = root.value if root and isinstance(before, dict) and before.get(key) != value else ()
        for old in [node for name, node in pairs if name.value == key]:
            end = len(text[: old.end_mark.index].rstrip())
            changed = text[: old.start_mark.index] + json.dumps(value) + text[end:]
            if yaml.safe_load(changed) == before | {key: value}:
                return changed
    return text


def new_member(host: str, client_port: int) -> Member:
    """Return the name and the URLs of a node."""
    client = Address("", "https", host, client_port)
    name = host if client_port == CLIENT_PORT else client.host_port
    return Member(name=name, client_urls=(client.url,), peer_urls=(client._replace(port=client_port + 1).url,))


def metrics_url(member: Member) -> str:
    client = parse_url(member.client_urls[0])
    return client._replace(scheme="http", port=client.port + METRICS_ABOVE_CLIENT_PORT).url


def listen_address(url: str) -> Address:
    """Return where to listen for connections to `url`: on all addresses if it has a host name."""
    try:
        return parse_listen_url(url)
    except ValueError:
        return parse_url(url)._replace(host="0.0.0.0")  # noqa: S104 - the name may not resolve to this machine here


def endpoints_of(members: Sequence[Member]) -> list[str]:
    return sorted(url for member in members if not member.is_learner for url in member.client_urls)


class Credentials:
    """The directory with the files of one user."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.ca = path / "ca.pem"
        self.certificate = path / "client.pem"
        self.variables = path / "env"

    def endpoints(self) -> list[str]:
        if not (found := endpoints_in(self.variables)):
            raise ConfigError(f"{self.variables}: has no ETCDCTL_ENDPOINTS; copy the directory that `actd user` made")
        return found

    def write_variables(self, endpoints: Sequence[str]) -> None:
        values = {"ENDPOINTS": ",".join(endpoints), "CACERT": self.ca, "CERT": self.certificate}
        values["KEY"] = self.certificate
        lines = (f"export ETCDCTL_{name}={shlex.quote(str(value))}\n" for name, value in values.items())
        write_if_changed(self.variables, "".join(lines).encode())


class _Holder(NamedTuple):
    """A file with a key and its certificate, and what the certificate must say."""

    path: Path
    side: Side
    name: str
    hosts: Sequence[str]
    """Empty for a user."""

    def is_due(self, authorities: Authorities) -> bool:
        signer = load_pem_x509_certificate(authorities.signer(self.side).certificate)
        try:
            pem = _read(self.path)
        except FileNotFoundError, PermissionError:
            return True
        with suppress(Exception):  # its parts are parsed when they are used, and fail with many types
            old = load_pem_x509_certificate(pem)
            old.verify_directly_issued_by(signer)
            is_fresh = old.not_valid_before_utc.timestamp() < time.time() < time_with_life_left(old, RENEWAL_LIFE_LEFT)
            fits = not self.hosts or alternative_names(self.hosts) in [each.value for each in old.extensions]
            key = load_pem_private_key(pem[-KEY_PEM_BYTES_MAX:], None)
            rest = pem.removeprefix(authorities.chain(self.side, old))
            is_whole = key.public_key() == old.public_key() and b"CERTIFICATE" not in rest
            return not (is_fresh and fits and is_whole)
        return True

    def issue(self, authorities: Authorities) -> Path:
        signer, days = authorities.signer(self.side).pair, authorities.lifetime_s / DAY_S
        connects = self.side == "members" or not self.hosts
        # This clock can be ahead, and the others would refuse somebody whom they have accepted so far.
        new = issue(
            signer,
            self.name,
            self.hosts,
            days,
            server=bool(self.hosts),
            client=connects,
            is_backdated=exists(self.path),
        )
        replace_file(self.path, authorities.chain(self.side, new.certificate) + new.key_pem, 0o600)
        return self.path


class AuthoritiesDamaged(ConfigError):
    """The file with the keys of the CAs does not match its checksum."""


class AuthoritiesRolledBack(AuthoritiesDamaged):
    """Their file trusts one that a rotation has ended, perhaps because a thief has it."""


class NodeDirectory:
    """The files of one node."""

    def __init__(self, path: Path) -> None:
        self.path = path.absolute()
        self.config = self.path / "actd.yaml"
        self.pki = self.path / "pki"
        self.authorities_file = self.pki / AUTHORITIES_FILE
        self._renewed_from: Authorities | None = None
        self.retired = self.path / "deleted-users"
        self.unretired = self.pki / "unretired"
        """Has a file for each folder that could not be moved there. It is not renewed."""
        self.root = self.credentials(ROOT)
        self.user_failures: dict[str, str] = {}
        self.running: Settings | None = None
        """The flags with which the node was started, if they are known. The file may be changed for the next start."""

    def credentials(self, user: str) -> Credentials:
        return Credentials(self.path / "users" / user)

    def certificate(self, side: Side) -> Path:
        return self.pki / ("server.pem" if side == "clients" else "member.pem")

    def ca(self, side: Side) -> Path:
        return self.pki / f"{side}-ca.pem"

    def _users(self) -> list[Credentials]:
        paths = sorted(self.path.glob("users/*"))
        return [Credentials(path) for path in paths if not os.path.isfile(path)]  # noqa: PTH113 - ours can raise

    @property
    def unnoted(self) -> Path:
        """Has a file for each name with a certificate for which the cluster may lack `claim_name`."""
        return self.pki / "unnoted"

    def note_recipient(self, host: str) -> None:
        """Add a caller that gets the keys for a token to `recipients.log`. The log drops lines on a full disk."""
        with (self.pki / "recipients.log").open("a") as file:
            print(time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()), host, file=file)
            sync_file(file)

    def has_namesake(self, user: str) -> bool:
        """Return whether a deleted user of this name got a certificate here that works."""
        with suppress(OSError, ValueError):
            old = load_pem_x509_certificate(_read(Credentials(self.retired / user).certificate))
            is_trusted = old.issuer in [each.subject for each in load_pem_x509_certificates(_read(self.ca("clients")))]
            return is_trusted and time.time() < old.not_valid_after_utc.timestamp()
        return False

    def retire_users(self, list_users: Callable[[], Collection[str]]) -> list[str]:
        """Move the credentials of deleted users aside, or a later user of the name gets them. Return the names."""
        folders = [user.path for user in self._users() if user.path != self.root.path]  # first: `actd user` may run
        existing = list_users() if folders else ()
        gone = [folder for folder in folders if folder.name not in existing]
        with self._locked():
            for folder in filter(os.path.lexists, gone):
                self.unnoted.mkdir(exist_ok=True)  # its note can have ended with a timeline
                write_if_changed(self.unnoted / folder.name, b"")
                try:
                    self.retired.mkdir(exist_ok=True, mode=0o700)
                    shutil.rmtree(self.retired / folder.name, ignore_errors=True)
                    folder.rename(self.retired / folder.name)
                except OSError:  # such as a mount point
                    self.unretired.mkdir(exist_ok=True)
                    write_if_changed(self.unretired / folder.name, b"")
            for mark in self.unretired.glob("*"):
                if not os.path.lexists(self.credentials(mark.name).path):
                    mark.unlink()
        return [folder.name for folder in gone if not os.path.lexists(folder)]

    @contextmanager
    def _locked(self) -> Iterator[None]:
        with (self.pki / "lock").open("a") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield

    # --- the configuration --------------------------------------------------------------------------

    def settings(self) -> Settings:
        """Return the node's flags. Raise `ConfigError` if there is no node, or they name the files of another one."""
        if self.running is not None:
            return self.running
        if not exists(self.config):
            raise ConfigError(
                f"{self.path}: has no node with an actd.yaml; give its --dir, or run `actd init` or `join`"
            )
        settings = read_settings(["--config-file", str(self.config)], {}, lambda path: Path(path).read_text())
        for other in (data_dir_of(settings).parent, Path(settings.text("cert-file")).absolute().parent.parent):
            if exists(other / self.config.name) and not other.samefile(self.path):
                raise ConfigError(
                    f"{self.path}: is a copy of {other}, and would use its files; replace that path in {self.config}"
                )
        return settings

    def _foreign_file(self, settings: Settings) -> str:
        """Return the first flag for TLS that does not name the plain file of this directory, if there is one."""
        for side, prefix in zip(SIDES, ("", "peer-"), strict=True):
            own = dict.fromkeys(("cert-file", "key-file", "client-cert-file"), self.certificate(side))
            for name, path in (own | {"trusted-ca-file": self.ca(side)}).items():
                file = settings.text(prefix + name)
                is_own = Path(file).resolve() == path.resolve() and not is_symlink(path)  # a renewal replaces a link
                if not is_own and (file or name != "client-cert-file"):
                    return prefix + name
        return ""

    def obstacle_to_rotation(self, settings: Settings) -> str:
        """Return why a node with these settings would not follow a rotation; nothing if it uses only these files."""
        flag = self._foreign_file(settings)
        return flag and f"no rotation changes its {flag}; restart it with the plain file in its folder pki"

    def is_kept(self, settings: Settings) -> bool:
        """Return whether a node with these settings has the server certificate that its keeper makes."""
        file = Path(settings.text("cert-file")).absolute()
        return file.parent.resolve() / file.name == self.pki.resolve() / self.certificate("clients").name

    def check_renewable(self) -> None:
        """Raise `ConfigError` if the node has no keeper. Its files of CAs can then have those of the operator."""
        if not self.is_kept(self.settings()):
            raise ConfigError(
                f"this node has its own cert-file, and this would replace its CAs; manage its certificates and users "
                f"yourself, or name {self.certificate('clients')} in {self.config}"
            )

    def member(self) -> Member:
        """Return the name and the URLs of this node."""
        settings = self.settings()
        return Member(
            name=settings.text("name"),
            client_urls=settings.parts("advertise-client-urls"),
            peer_urls=settings.parts("initial-advertise-peer-urls"),
        )

    @property
    def data(self) -> Path:
        return data_dir_of(self.settings()) if exists(self.config) else self.path / "data"

    @property
    def has_data(self) -> bool:
        return exists(self.data / IDENTITY_FILE)

    def shared_flags(self) -> dict[str, str]:
        """Return the settings that a node which joins takes over."""
        return {flag: value for flag, value in self.settings().given.items() if value and _is_shared(flag)}

    def restrict_secrets(self) -> list[Path]:
        """Close each folder in which every user could read a key or the data, and return these.

        Only folders change: a user who was given its folder can put a link there.
        """
        secrets = [self.authorities_file, *map(self.certificate, SIDES), self.data / STORE_DIR, self.data / WAL_DIR]
        secrets += [Credentials(each).certificate for each in (*self.path.glob("users/*"), *self.retired.glob("*"))]
        exposed = []
        for path in secrets:
            with suppress(OSError):  # it is missing, or of another user
                mode = path.parent.stat().st_mode
                if mode & stat.S_IXOTH and path.stat().st_mode & stat.S_IROTH:
                    path.parent.chmod(stat.S_IMODE(mode) & ~stat.S_IRWXO)
                    exposed.append(path.parent)
        return exposed

    def check_owners(self) -> None:
        """Raise `ConfigError` if another user can take the keys that this directory is to get."""
        trusted = {0, os.getresuid()[2], Path("/").stat().st_uid, int(os.environ.get("SUDO_UID") or 0)}
        with suppress(KeyError):
            trusted.add(pwd.getpwnam(USER).pw_uid)
        own = (self.path, *self.path.glob("*"), self.root.path)
        for path in filter(exists, (*own, *self.path.parents, *self.path.resolve().parents)):
            status = path.stat()
            if owners := {path.lstat().st_uid, status.st_uid} - trusted:
                raise ConfigError(
                    f"{path}: belongs to the user {min(owners)}, who would get the keys of the cluster; run this "
                    "command as that user, or give another --dir"
                )
            others = stat.S_IWOTH | stat.S_IWGRP * (status.st_gid not in (0, os.getgid()))
            if status.st_mode & others and (path in own or not status.st_mode & stat.S_ISVTX):
                raise ConfigError(
                    f"{path}: other users can write there, and so exchange the keys of the cluster; take that right "
                    "away (`chmod go-w`), or give another --dir"
                )

    def create(
        self, own: Member, members: Sequence[Member], authorities: Authorities, shared: dict[str, str] | None = None
    ) -> None:
        """Write the files that are missing or out of date, except the data. `shared` is as `shared_flags`."""
        self.path.mkdir(parents=True, exist_ok=True)
        for path in (self.pki, self.root.path.parent, self.root.path):
            path.mkdir(exist_ok=True, mode=0o700)
        self.check_owners()
        client, peer = own.client_urls[0], own.peer_urls[0]
        values = {
            "name": own.name, "data": self.data, "members": f"{own.name}={peer}",
            "client": client, "listen_client": listen_address(client).url,
            "peer": peer, "listen_peer": listen_address(peer).url,
            "listen_metrics": listen_address(metrics_url(own)).url,
            "server": self.certificate("clients"), "clients_ca": self.ca("clients"),
            "member": self.certificate("members"), "members_ca": self.ca("members"),
        }  # fmt: skip
        if not exists(self.config):
            quoted = {key: json.dumps(str(value), ensure_ascii=False) for key, value in values.items()}
            more = [f"{flag}: {json.dumps(value)}\n" for flag, value in (shared or {}).items() if _is_shared(flag)]
            replace_file(self.config, "".join([CONFIG.format_map(quoted), *more]).encode(), 0o644)
        self.merge(authorities)
        self.remember(members)
        self.note_place()

    def remember(self, members: Sequence[Member]) -> None:
        """Write the member list to the configuration, and its endpoints to the users' variables. Empty is unknown."""
        if not members:
            return
        own = self.member()
        everybody = [own, *(each for each in members if set(each.peer_urls).isdisjoint(own.peer_urls))]
        # A member has no name before its first start.
        named = sorted(f"{each.name or f'{each.id:x}'}={url}" for each in everybody for url in each.peer_urls)
        with self._locked():
            text = _with_setting(self.config.read_text(), "initial-cluster", ",".join(named))
            write_if_changed(self.config, text.encode(), self.config.stat().st_mode & 0o777)
            for user in self._users():
                with suppress(OSError, DiskFailed):  # `renew` reports such a folder
                    user.write_variables(endpoints_of(members) or own.client_urls)

    def client(self, timeout_s: float) -> Client:
        """Return a client for root in this node's cluster. It prefers this node, unless that is a learner."""
        own = self.member().client_urls[0]
        if not is_local(parse_url(own).host):  # a clone, or a node behind NAT
            self._check_answers_at(own)
        other = self.other_endpoint()
        return self._connect([own, *other] if own in self.root.endpoints() else [*other, own], timeout_s)

    def clocks_ahead_s(self) -> list[float]:
        """Return by how much the clock of each member is ahead of this one; nothing unless most voters are known."""
        if self.has_leader:
            with suppress(ActdError), self.client(ASKING_S) as client:
                ahead_s = {each.member: each.clock_ahead_s for each in client.member_status().links}
                voters = [f"{each.id:x}" for each in client.members(linearizable=False) if not each.is_learner]
                if 2 * sum(ahead_s.get(each, 0) is not None for each in voters) > len(voters):
                    return [0.0, *[each for each in ahead_s.values() if each is not None]]
        return []

    def _local_view(self) -> tuple[int, int, int] | None:
        """Return id, leader and term of the node that runs on this very directory, if its store answers."""
        with suppress(NodeError):
            status = StatusResponse.FromString(LocalClient(self.data).call("Status"))
            return status.header.member_id, status.leader, status.raftTerm
        return None

    @property
    def has_leader(self) -> bool:
        """Whether the node on this very directory has one. Otherwise it can be a clone, and must change no cluster."""
        return bool((here := self._local_view()) and here[1])

    def _is_in_touch(self, other: Client, member: str) -> bool | None:
        """Whether `member`, to which `other` speaks, talks to the node that runs here. Nobody answers a clone.

        None if this node has no gateway, as while it waits for its repair.
        """
        there, own = other.status(), self.member().client_urls[0]
        if (here := self._local_view()) and here[1] and here[1:] == (there.leader, there.raft_term):
            return True
        if self.running is None and not is_local(parse_url(own).host):  # behind NAT a keeper must still retire users
            return False
        with suppress(ActdError):
            links = fetch_status(
                own, TlsFiles(self.root.ca, self.root.certificate, self.root.certificate), ASKING_S
            ).links
            return any(each.member == member and each.round_trip_s is not None for each in links)
        return None

    def _check_answers_at(self, url: str) -> None:
        """Raise `ConfigError` if the member at `url` has this node's id, but is not the one that runs here."""
        with suppress(ActdError), self._connect([url], ASKING_S) as client:
            before, there = self._local_view(), client.status()
            is_twin = before and before[0] == there.member_id and before[1:] != (there.leader, there.raft_term)
            is_silent = before is None and self.running is None  # it is stopped, or has never had a leader
            if (is_twin or is_silent) and self._local_view() == before:
                raise ConfigError(f"{self.path}: is a copy: another node answers at {url}; run this there")

    def other_endpoint(self) -> list[str]:
        """Return the endpoint of another voter that has this node's timeline and lists it, if one answers.

        The others can be of the cluster from which it was copied, or across a recovery, and have the same CAs.

        Raises:
            ConfigError: the node does not run here, but that voter hears it.
        """
        member, own = self.member(), read_timeline(self.data) if self.has_data else NO_TIMELINE
        urls, without_leader = [url for url in self.root.endpoints() if url not in member.client_urls], list[str]()
        runs = self.running is not None or is_locked(self.data)
        with suppress(ActdError):
            while urls:
                with self._connect(urls, ASKING_S) as client:
                    members, status = client.members(linearizable=False), client.member_status()
                    is_in_touch = not runs or self._is_in_touch(client, status.id or "")
                at = [url for each in members if f"{each.id:x}" == status.id for url in each.client_urls if url in urls]
                listed = {f"{each.id:x}" for each in members if set(each.peer_urls) & set(member.peer_urls)}
                if listed & set(status.active_peers) and not runs:
                    raise ConfigError(f"{self.path}: is a copy, unless its node has just stopped: the cluster hears it")
                # It hears another node at this address. But that one can be down, so a command takes no such risk.
                is_doubtful = self.running is None and (is_in_touch is False or (not runs and self.is_copy))
                is_twin = is_doubtful or (not is_in_touch and listed & set(status.active_peers))
                if (
                    at
                    and listed
                    and not is_twin
                    and may_be_same(own, int(status.timeline.timeline, 16) if status.timeline else 0)
                ):
                    if status.has_leader:
                        return at
                    without_leader = at
                urls.remove((at or urls)[0])
        return without_leader

    def _connect(self, urls: Sequence[str], timeout_s: float) -> Client:
        ca, pem, unique = self.root.ca, self.root.certificate, list(dict.fromkeys(urls))
        return Client(unique, ca=ca, cert=pem, key=pem, user="", timeout_s=timeout_s, discover=False)

    # --- certificates -------------------------------------------------------------------------------

    def authorities(self, *, may_be_old: bool = False) -> Authorities:
        """Return those of its file. If they `may_be_old`, they only serve to recognize the cluster."""
        remedy, ended = "run `actd join` with a new token", read_ended(self.data)  # first, because it is written last
        try:
            authorities = Authorities.from_file(self.authorities_file.read_bytes())
        except FileNotFoundError:
            self.settings()
            raise ConfigError(
                f"{self.path}: the node was removed from its cluster, or has not joined; {remedy}"
            ) from None
        if authorities is None:
            raise AuthoritiesDamaged(
                f"{self.authorities_file}: is damaged; copy this file from another member. An only member makes new "
                "ones with `actd rotate --grace 0s`"
            )
        if authorities.trusts_any(ended) and not may_be_old:
            raise AuthoritiesRolledBack(
                f"{self.authorities_file}: is older than this node's data, and trusts keys that a rotation has ended; "
                f"{remedy}. If no member has newer ones, delete {self.data / ENDED_FILE}, start the node, and at once "
                "repeat `actd rotate --grace 0s`"
            )
        return authorities

    def check_not_rolled_back(self) -> None:
        """Raise `AuthoritiesRolledBack` if the ports would trust an ended CA, and no renewal can mend that."""
        try:
            self.authorities()
        except AuthoritiesRolledBack:
            raise
        except (ConfigError, OSError) as error:  # the keeper reports that
            for path in self.trusting_ended():
                raise AuthoritiesRolledBack(f"{path}: trusts keys that a rotation has ended, and {error}") from error

    def trusting_ended(self) -> list[Path]:
        """Return the node's files of trusted CAs that are from before a rotation."""
        ended, found = read_ended(self.data), []
        for path in map(self.ca, SIDES):
            with suppress(OSError):
                found += [path] * (not ended.isdisjoint(trusted_fingerprints(path.read_bytes())))
        return found

    def replace_authorities(self, authorities: Authorities) -> None:
        """Keep nothing of the earlier authorities, to which a thief may have added one. `renew` must follow."""
        self.check_renewable()
        with self._locked():
            replace_file(self.authorities_file, authorities.to_file(), 0o600)  # first: a start renews from it
            for path in (*map(self.certificate, SIDES), *(user.certificate for user in self._users())):
                with suppress(OSError):  # `renew` reports it
                    path.unlink()

    def erase_authorities(self, data_dir: Path) -> bool:
        """Give up the keys if the removed member at `data_dir` is this node; return whether they were there.

        Raises:
            NodeError: no member says whether this node has a successor, so the keys stay.
        """
        with suppress(ConfigError, FileNotFoundError):
            if exists(self.authorities_file) and self.data.resolve() == data_dir.resolve() and not self._is_listed():
                with self._locked():  # or a renewal could write them again
                    self.authorities_file.unlink()
                return True
        return False

    def is_of(self, member: Member) -> bool:
        """Return whether the data here is that of `member`."""
        with suppress(OSError, ValueError, KeyError):
            return int(json.loads((self.data / IDENTITY_FILE).read_bytes())["member"], 16) == member.id
        return False

    def resume_voting(self) -> None:
        """End the stop of a member that had missed a rotation. Its cluster can need its vote to get a leader."""
        with suppress(FileNotFoundError, ValueError):  # the start repairs a damaged identity
            known = json.loads((file := self.data / IDENTITY_FILE).read_bytes())
            if known.get("superseded_by") == [timeline_text(UNHEARD)]:
                text, status = json.dumps(known | {"superseded_by": []}, indent=2), file.stat()
                replace_file(file, text.encode(), stat.S_IMODE(status.st_mode), status)

    def _is_listed(self) -> bool:
        """Whether another member has started at this address. Its volume can be missing, over this one's data."""
        own = self.member()
        if urls := [url for url in self.root.endpoints() if url not in own.client_urls]:
            with suppress(ActdError), self._connect(urls, ASKING_S) as client:
                started = [each for each in client.members(linearizable=False) if each.name and not self.is_of(each)]
                return any(set(each.peer_urls) & set(own.peer_urls) for each in started)
            raise NodeError("no member answers, so this node may have a successor whose volume is not mounted")
        return False

    def merge(self, authorities: Authorities, sender: Caller | None = None) -> Authorities:
        """Add authorities to those of this node, and use them. Return all of them.

        Raises:
            ConfigError: `sender` does not have the newest key.
        """
        with self._locked():
            merged = self.authorities() if exists(self.authorities_file) else authorities
            merged.merge(authorities, sender)
            write_if_changed(self.authorities_file, merged.to_file(), 0o600)
        self.renew()
        return merged

    def renew(self) -> list[Path]:
        """Update the trusted CAs, and issue the certificates of node and users that are due. Return their files."""
        self.check_renewable()
        with self._locked():
            self._undo_rollback()
            try:
                authorities, own = self.authorities(), self.member()
            except AuthoritiesDamaged:
                write_if_changed(self.pki / DAMAGED_FILE, b"")
                raise
            (self.pki / DAMAGED_FILE).unlink(missing_ok=True)
            self._renewed_from = authorities
            write_if_changed(self.authorities_file, authorities.to_file(), 0o600)  # it may lack a checksum
            urls: dict[Side, Sequence[str]] = {"clients": own.client_urls, "members": own.peer_urls}
            holders: list[_Holder] = []
            for side, each in urls.items():
                write_if_changed(self.ca(side), authorities.bundle(side))
                hosts = sorted({address.host for address in map(parse_url, each) if not address.is_unix})
                holders.append(_Holder(self.certificate(side), side, "actd node", hosts))
            if self.has_data:  # an empty directory must stay so for a restore
                with suppress(OSError, DiskFailed):  # there is no room; the next renewal tries again
                    add_ended(self.data, authorities.ended())
            if authorities.is_rotating:
                write_if_changed(self.pki / ROTATING_FILE, b"")
            else:
                (self.pki / ROTATING_FILE).unlink(missing_ok=True)
            issued = [holder.issue(authorities) for holder in holders if holder.is_due(authorities)]
            return issued + self._renew_users(authorities)

    def _undo_rollback(self) -> None:
        """A node that runs reloads older files of trusted CAs by itself, so its keeper writes the newer ones again."""
        try:
            self.check_not_rolled_back()
        except AuthoritiesRolledBack:
            if self._renewed_from is not None:
                write_if_changed(self.authorities_file, self._renewed_from.to_file(), 0o600)

    def _renew_users(self, authorities: Authorities) -> list[Path]:
        """A folder that somebody has given to its user stops nothing else; its error goes to `user_failures`."""
        issued, failures = [], {}
        for user in self._users():
            holder = _Holder(user.certificate, "clients", user.path.name, [])
            try:
                if exists(self.unretired / user.path.name):
                    raise DiskFailed(f"{user.path}: is that of a deleted user")
                write_if_changed(user.ca, authorities.bundle("clients"))
                if holder.is_due(authorities):
                    issued.append(holder.issue(authorities))
            except (OSError, DiskFailed) as error:
                failures[user.path.name] = str(error)
        self.user_failures = failures
        if failures:
            write_if_changed(self.pki / UNRENEWED_FILE, b"/".join(map(os.fsencode, failures)))
        else:
            (self.pki / UNRENEWED_FILE).unlink(missing_ok=True)
        return issued

    # --- forks --------------------------------------------------------------------------------------

    @property
    def is_copy(self) -> bool | None:
        """Whether these are other files than when the node was made, or last had a leader; None if that is unknown."""
        with suppress(OSError, ValueError), self._locked():  # which makes the lock file if it is gone
            return is_other_place(json.loads((self.pki / "place").read_bytes()), self.pki)
        return None

    def note_place(self) -> None:
        with self._locked():
            write_if_changed(self.pki / "place", json.dumps(place_of(self.pki)).encode())

    def check_fork(self, settings: Settings) -> None:
        """Raise `ConfigError` unless this is a copy that belongs to the node with these settings alone."""
        self.settings()  # without its file nothing could be renewed
        if not self.is_copy or self.data.resolve() != data_dir_of(settings).resolve():
            raise ConfigError(
                f"a fork would replace the keys of the node in {self.path}; copy that whole directory (`cp -aL`), and "
                "replace its path in the copy's actd.yaml"
            )
        for folder in (self.root.path.parent, *self.root.path.parent.glob("*")):
            if is_symlink(folder):
                raise ConfigError(f"{folder}: is a link, so the fork can change its original; copy it with `cp -aL`")
        if flag := self._foreign_file(settings):
            raise ConfigError(
                f"a fork would keep the keys of its original, because its {flag} is not the one in {self.pki}; "
                f"give --dir, and name that file in {self.config.name}"
            )

    def fork(self) -> None:
        """Make authorities of its own, because whatever those of its original sign is valid there."""
        # A removed member has none. The old certificates stay until they are replaced, so that this can be repeated.
        new = Authorities.make(self.authorities().lifetime_s if exists(self.authorities_file) else YEAR_S)
        replace_file(self.authorities_file, new.to_file(), 0o600)
        shutil.rmtree(self.retired, ignore_errors=True)
        self.renew()
        self.remember([self.member()])
        replace_file(self.pki / "forked", b"", 0o644)

    def check_forked(self, data_dir: Path) -> None:
        """Raise `ConfigError` for data that was forked without this directory."""
        if is_fork(data_dir) and not exists(self.pki / "forked"):
            raise ConfigError(
                f"{data_dir}: is a fork, but {self.pki} has the keys of its original; copy the node's whole directory, "
                "and run `actd fork --dir` on that"
            )
