"""Advice that depends on how a member is run: by `actd init`, with etcd's flags, from a cluster file, or as etcd."""

import shlex
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from actd.results import Member
from protocol.documents.status import MemberStatus


class Change(NamedTuple):
    """A change of settings as flags, and as lines in a table of the cluster file. `{0}` is the first value."""

    flags: tuple[str, ...]
    table: str
    lines: tuple[str, ...]

    def text(self, state: MemberStatus, *values: object) -> str:
        """Return it in the spelling of a member, to follow "restart it with"."""
        if setup_of(state) == "cluster_file":
            lines, place = list(self.lines), f" under [{self.table}] in the cluster file"
        elif setup_of(state) == "init":
            lines, place = [flag.replace("=", ": ") for flag in self.flags], " in actd.yaml"
        else:
            lines, place = [" ".join(f"--{flag}" for flag in self.flags)], ""
        return " and ".join(f"`{line.format(*values)}`" for line in lines) + place


TIMEOUTS: Final = Change(
    ("heartbeat-interval={0}", "election-timeout={1}"),
    "raft",
    ("heartbeat_interval_ms = {0}", "election_timeout_ms = {1}"),
)
QUOTA: Final = Change(("quota-backend-bytes={0}",), "storage", ("quota_bytes = {0}",))
COMPACTION: Final = Change(
    ("auto-compaction-retention=1h",), "compaction", ('auto_mode = "periodic"', "auto_retention_ms = 3600000")
)
DISPOSABLE_DISKS: Final = Change(("disposable-disks=true",), "raft", ("disposable_disks = true",))
BACKUP: Final = Change(("backup-url=s3://BUCKET/PREFIX",), "backup", ('url = "s3://BUCKET/PREFIX"',))
WAL_DIR: Final = Change(("wal-dir=DIR",), "[nodes]", ('wal_dir = "DIR"',))
PEER_CERTIFICATES: Final = Change(
    ("peer-client-cert-auth=true", "peer-trusted-ca-file=FILE"),
    "nodes.peer_transport_security",
    ("client_cert_auth = true", 'trusted_ca_file = "FILE"'),
)


def setup_of(state: MemberStatus) -> str:
    """Return `MemberStatus.setup`, or `etcd`. Release 0.3 does not tell, but only `init` renews certificates."""
    if state.build is None:
        return "etcd"
    return state.setup or ("init" if any(each.renews for each in state.certificates) else "flags")


def start_text(state: MemberStatus, name: str) -> str:
    """Return how the member `name` is started, to follow "start it with"."""
    return {
        "init": "`actd start --systemd` or `actd start`",
        "cluster_file": f"`actd launch CLUSTER_FILE --node {shlex.quote(name)}`",
    }.get(setup_of(state), "its usual flags")


def same_place(member: Member) -> str:
    """Return the options with which `actd join` takes a member's address, to follow a sentence."""
    url = urlsplit(next(iter(member.client_urls), ""))
    port = "" if url.port in (None, 2379) else f" --port {url.port}"
    return f", with `--host {shlex.quote(url.hostname)}{port}`" if url.hostname else ""


def add_steps(state: MemberStatus) -> tuple[str, ...]:
    """Return the commands that add a voter."""
    if setup_of(state) == "init":
        return ("actd token  # on a member; run the line that it prints on the new machine",)
    start = f"{'actd' if state.build else 'etcd'} FLAGS  # on the new machine, with the flags that it has printed"
    if setup_of(state) == "cluster_file":
        start = 'actd launch CLUSTER_FILE --node NAME  # with its [[nodes]], and initial_cluster_state = "existing"'
    return "actdctl member add NAME PEER_URL", start, "actdctl member promote NAME"


def data_dir(state: MemberStatus) -> str:
    """Return a member's data directory as an argument of a command."""
    return shlex.quote(state.disks[0].directory) if state.disks else "DATA_DIR"


def recover_step(state: MemberStatus) -> str:
    """Return the command with which this member goes on without a majority."""
    return f"actd recover {data_dir(state)}" if state.build else "etcd --force-new-cluster FLAGS  # after stopping it"
