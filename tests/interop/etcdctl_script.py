"""Scripts with every subcommand of etcdctl (API v3) in every format, which run with actd and with etcd.

The module also removes from the output what can differ between two stores: ids, ports, times, sizes, versions, hashes.
"""

import json
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any, Final, NamedTuple

from etcd_server import CTL_ENVIRONMENT
from google.protobuf.message import DecodeError
from grpc_endpoint import GrpcEndpoint

from protocol.protobuf import rpc_pb2 as rpc

ETCDCTL: Final = shutil.which("etcdctl")
FORMATS: Final = ("simple", "json", "fields", "table", "protobuf")
LEASE_IDS: Final = (0x7000000000000001, 0x7000000000000002)
TXN: Final = (
    'value("t/a") = "1"\nmod("t/b") > "0"\nlease("t/a") = "0"\n\nput t/c yes\nget t/ --prefix\ndel t/b\n\nget t/\n\n'
)


class ScriptLine(NamedTuple):
    """One command; `{lease}`, `{other}`, `{member}`, `{learner}` and `{directory}` are values of the store."""

    words: str
    stdin: str = ""
    once: bool = False
    """Whether to run the command in the simple format only, because it has no other or cannot be repeated."""


PLAIN: Final = (
    ScriptLine("put k value"),
    ScriptLine("put k more --prev-kv"),
    ScriptLine("put k --ignore-value"),
    ScriptLine("put leased x --lease={lease}"),
    ScriptLine("put leased y --ignore-lease"),
    ScriptLine("put none --ignore-value"),
    ScriptLine("put k", stdin="from stdin"),
    ScriptLine("get k"),
    ScriptLine("get k --hex"),
    ScriptLine("get none"),
    ScriptLine("get k l --limit=2 --order=DESCEND --sort-by=MODIFY"),
    ScriptLine("get k --prefix --keys-only"),
    ScriptLine("get k --print-value-only"),
    ScriptLine("get k --from-key --consistency=s"),
    ScriptLine("get k --rev=2"),
    ScriptLine("get k --rev=99999"),
    ScriptLine("put t/a 1", once=True),
    ScriptLine("put t/b 2", once=True),
    ScriptLine("txn", stdin=TXN),
    ScriptLine("txn", stdin="\nput t/a 1\nput t/a 2\n\n\n"),
    ScriptLine("lease list"),
    ScriptLine("lease timetolive {lease}"),
    ScriptLine("lease timetolive {lease} --keys"),
    ScriptLine("lease timetolive 1234"),
    ScriptLine("lease keep-alive --once {lease}"),
    ScriptLine("lease keep-alive --once 1234"),
    ScriptLine("lease grant 100", once=True),
    ScriptLine("lease revoke {other}", once=True),
    ScriptLine("lease revoke {other}"),
    ScriptLine("del k --prev-kv"),
    ScriptLine("del none"),
    ScriptLine("del t/ --prefix"),
    ScriptLine("compaction 3", once=True),
    ScriptLine("compaction 3"),
    ScriptLine("compaction 99999"),
    ScriptLine("get k --rev=2"),
    ScriptLine("endpoint health"),
    ScriptLine("endpoint status"),
    ScriptLine("endpoint hashkv"),
    ScriptLine("endpoint health --cluster"),
    ScriptLine("alarm list"),
    ScriptLine("alarm disarm"),
    ScriptLine("defrag"),
    ScriptLine("defrag --cluster"),
    ScriptLine("member list"),
    ScriptLine("member add learner --learner --peer-urls=http://127.0.0.1:9", once=True),
    ScriptLine("member add learner --learner --peer-urls=http://127.0.0.1:9"),
    ScriptLine("member add another --learner --peer-urls=http://127.0.0.1:10"),
    ScriptLine("member list"),
    ScriptLine("member promote {learner}"),
    ScriptLine("member update {learner} --peer-urls=http://127.0.0.1:11"),
    ScriptLine("member remove {learner}", once=True),
    ScriptLine("member remove {learner}"),
    ScriptLine("member update 1234 --peer-urls=http://127.0.0.1:12"),
    ScriptLine("move-leader 1234"),
    ScriptLine("version"),
)
AUTH: Final = (
    ScriptLine("auth disable", once=True),
    ScriptLine("auth enable"),
    ScriptLine("user add root:secret", once=True),
    ScriptLine("user add root:secret"),
    ScriptLine("user add guest --no-password", once=True),
    ScriptLine("user add user:pass", once=True),
    ScriptLine("user list"),
    ScriptLine("role add reader", once=True),
    ScriptLine("role add reader"),
    ScriptLine("role add root", once=True),
    ScriptLine("role list"),
    ScriptLine("role grant-permission reader read k"),
    ScriptLine("role grant-permission reader readwrite p/ --prefix"),
    ScriptLine("role grant-permission reader write from --from-key"),
    ScriptLine("role get reader"),
    ScriptLine("role get nobody"),
    ScriptLine("user grant-role user reader"),
    ScriptLine("user grant-role user nobody"),
    ScriptLine("user grant-role root root"),
    ScriptLine("user get user"),
    ScriptLine("user get user --detail"),
    ScriptLine("user get nobody"),
    ScriptLine("user passwd user", stdin="pass2\npass2\n", once=True),
    ScriptLine("role revoke-permission reader k", once=True),
    ScriptLine("role revoke-permission reader k"),
    ScriptLine("auth enable", once=True),
    ScriptLine("get k"),
    ScriptLine("get k --user=user:wrong"),
    ScriptLine("get p/x --user=user:pass"),
    ScriptLine("put p/x 1 --user=user:pass"),
    ScriptLine("put q 1 --user=user:pass"),
    ScriptLine("user list --user=user:pass"),
    ScriptLine("user revoke-role user reader --user=root:secret", once=True),
    ScriptLine("user revoke-role user reader --user=root:secret"),
    ScriptLine("get p/x --user=user:pass"),
    ScriptLine("role delete reader --user=root:secret", once=True),
    ScriptLine("role delete reader --user=root:secret"),
    ScriptLine("user delete user --user=root:secret", once=True),
    ScriptLine("user delete user --user=root:secret"),
    ScriptLine("user delete root --user=root:secret"),
    ScriptLine("auth disable --user=root:secret", once=True),
    ScriptLine("get k"),
)
SNAPSHOTS: Final = (
    ScriptLine("snapshot save {directory}/snap", once=True),
    ScriptLine("snapshot status {directory}/snap"),
    ScriptLine("snapshot status {directory}/nothing"),
    ScriptLine("snapshot restore {directory}/snap --data-dir={directory}/restored", once=True),
    ScriptLine("snapshot restore {directory}/snap --data-dir={directory}/restored", once=True),
)
ELSEWHERE: Final = {
    "watch": "test_etcdctl_watch.py",
    "lock": "test_services_against_etcd.py",
    "elect": "test_services_against_etcd.py",
    "make-mirror": "test_etcdctl_everything.py, as a process of its own",
    "check perf": "test_etcdctl_everything.py, at length: a minute of load",
    "check datascale": "test_etcdctl_everything.py, at length",
    "migrate": "reads a v2 store on disk, talks to no server",
    "help": "talks to no server",
    "completion": "talks to no server",
}
"""Subcommands that are not in a script, with the place of their test or the reason."""


EXPLAINED: Final[dict[tuple[str, str], str]] = {
    ("alarm list", "json"): "`alarm list` in json, fields and protobuf",
    ("alarm list", "fields"): "`alarm list` in json, fields and protobuf",
    ("alarm list", "protobuf"): "`alarm list` in json, fields and protobuf",
    ("member update {learner} --peer-urls=http://127.0.0.1:11", "json"): "`member update` of a learner",
    ("member update {learner} --peer-urls=http://127.0.0.1:11", "protobuf"): "`member update` of a learner",
    ("snapshot status {directory}/snap", "simple"): "`snapshot status`: total keys",
    ("snapshot status {directory}/snap", "table"): "`snapshot status`: total keys",
}
"""The lines with different output, and the row of docs/compatibility.md that explains it."""


class CommandOutput(NamedTuple):
    """The result of a command."""

    status: int
    output: Any
    errors: list[str]


class EtcdctlRunner:
    """Runs the lines with a store of a single member."""

    def __init__(self, address: str, directory: Path) -> None:
        self.address = address
        self._directory = directory
        directory.mkdir(parents=True, exist_ok=True)
        endpoint = GrpcEndpoint(address)
        for lease in LEASE_IDS:
            endpoint.answer(rpc.LeaseGrantRequest(ID=lease, TTL=100_000))
        (member,) = endpoint.answer(rpc.MemberListRequest())[1].members
        self._member, self._name = member.ID, member.name
        self._endpoint = endpoint

    def close(self) -> None:
        self._endpoint.channel.close()

    def _learner(self) -> str:
        members = self._endpoint.answer(rpc.MemberListRequest())[1].members
        found = [member.ID for member in members if self._member != member.ID]
        return f"{found[0]:x}" if found else "1234"

    def run(self, words: str, stdin: str = "") -> subprocess.CompletedProcess[bytes]:
        assert ETCDCTL is not None, "the tests check it"
        names = {
            "lease": f"{LEASE_IDS[0]:x}",
            "other": f"{LEASE_IDS[1]:x}",
            "member": f"{self._member:x}",
            "directory": str(self._directory),
        }
        if "{learner}" in words:
            names["learner"] = self._learner()
        command = [ETCDCTL, f"--endpoints={self.address}", *words.format(**names).split()]
        environment = CTL_ENVIRONMENT
        return subprocess.run(
            command, input=stdin.encode(), capture_output=True, timeout=60, check=False, env=environment
        )

    def run_line(self, line: ScriptLine, form: str) -> CommandOutput:
        """Run a line in a format; return what must be equal."""
        words = line.words if form == "simple" else f"{line.words} -w {form}"
        done = self.run(words, line.stdin)
        output: Any = (
            _message(done.stdout, line.words) if form == "protobuf" else self._plain(done.stdout.decode(), line.words)
        )
        errors = [
            self._plain(text, line.words)
            for text in done.stderr.decode().splitlines()
            if text.lstrip().startswith(("Error:", "user name", "etcdserver"))
        ]
        return CommandOutput(done.returncode, output, errors)

    def _plain(self, text: str, words: str) -> str:
        if words.startswith("member add"):
            # An id depends on the URLs and the current second: which of the two conflicts is found first is random.
            text = text.replace("member ID already exist", "Peer URLs already exists")
        for pattern, instead in _VARYING:
            text = re.sub(pattern, instead, text)
        text = text.replace(self.address, "<address>").replace(str(self._directory), "<directory>")
        text = re.sub(r"127\.0\.0\.1:\d{4,5}", "<address>", text)
        text = re.sub(rf"\b{re.escape(self._name)}\b", "<name>", text)
        for prefix, patterns in _VARYING_OF.items():
            if words.startswith(prefix):
                for pattern, instead in patterns:
                    text = re.sub(pattern, instead, text)
        # The widths of table columns depend on the contents.
        text = re.sub(r" +\|", " |", re.sub(r"-+\+", "+", text))
        text = re.sub(r"[ ]{2,}", " ", text)
        return _in_any_order(text) if words.startswith("member ") else text


def _message(raw: bytes, words: str) -> object:
    """Return a protobuf response without ids and times; return other output unchanged."""
    form = next((form for prefix, form in _RESPONSES.items() if words.startswith(prefix)), rpc.CompactionResponse)
    try:
        response: Any = form.FromString(raw.removeprefix(b"User: user\n\n"))
    except DecodeError:
        return re.sub(rb"127\.0\.0\.1:\d{4,5}", b"<address>", raw)
    for field in ("cluster_id", "member_id", "raft_term"):
        response.header.ClearField(field)
    if words.startswith("lease "):
        # etcdctl nests the responses of leases, with the header one level below; other formats compare the rest.
        return sorted(field.number for field, _ in response.ListFields())
    for member in getattr(response, "members", ()):
        member.ClearField("ID")
        if member.name:
            for field in ("name", "peerURLs", "clientURLs"):
                member.ClearField(field)
    if hasattr(response, "members"):
        return sorted(str(member) for member in response.members)
    return response.SerializeToString()


def _in_any_order(text: str) -> str:
    """Return the output with the members in an order that does not depend on their ids."""
    text = re.sub(r'(?<=ETCD_INITIAL_CLUSTER=")[^"]*', lambda names: ",".join(sorted(names[0].split(","))), text)
    if text.startswith("{"):
        decoded = json.loads(text)
        if "members" in decoded:
            decoded["members"].sort(key=str)
        return json.dumps(decoded)
    # There is no separator between the header and the first member.
    blocks = re.split(r'\n+(?="ID" : )', text) if text.startswith('"') else text.splitlines()
    return "\n".join(sorted(block.strip("\n") for block in blocks)) if len(blocks) > 1 and "ETCD_" not in text else text


_RESPONSES: Final[dict[str, Any]] = {
    "member add": rpc.MemberAddResponse,
    "member remove": rpc.MemberRemoveResponse,
    "member update": rpc.MemberUpdateResponse,
    "member list": rpc.MemberListResponse,
}
"""The types that `-w protobuf` prints, if other fields than the header have ids."""
_VARYING: Final = (
    (r'"(cluster_id|member_id|raft_term|ID|leader)":\d+', r'"\1":0'),
    (r'^"?(ClusterID|MemberID|RaftTerm|ID|Leader)"? : \d+', r'"\1" : 0'),
    (r'(?m)^"(ClusterID|MemberID|RaftTerm|ID|Leader)" : -?\d+', r'"\1" : 0'),
    (r"took = [\d.]+[µm]?s", "took"),
    (r'"took":"[\d.]+[µm]?s"', '"took"'),
    (r'"Took" : "[\d.]+[µm]?s"', '"Took"'),
    (r"[\d.]+[µm]s\b", "<time>"),
    (r"remaining\(\d+s\)", "remaining"),
    (r'"ttl":(99\d{3}|100000)', '"ttl":left'),
    (r'"TTL" : (99\d{3}|100000)', '"TTL" : left'),
    (r"\b(?!7000000000000)[0-9a-f]{13,16}\b", "<id>"),
)
"""What differs between stores in the output of every command."""
_SIZES: Final = (
    (
        r'"(version|dbSize|raftIndex|raftAppliedIndex|raftTerm|dbSizeInUse|hash|compact_revision)":("[^"]*"|\d+)',
        r'"\1":0',
    ),
    (r'"(Version|DBSize|RaftIndex|RaftAppliedIndex|RaftTerm|DBSizeInUse|Hash)" : ("[^"]*"|\d+)', r'"\1" : 0'),
)
_VARYING_OF: Final[dict[str, tuple[tuple[str, str], ...]]] = {
    "endpoint status": (
        *_SIZES,
        (r"\d+\.\d+\.\d+", "<version>"),
        (r"[\d.]+ [kM]?B", "<size>"),
        (r"(true|false), (true|false), \d+, \d+, \d+,", r"\1, \2, <raft>,"),
        (r"(true|false) \| +(true|false) \|[ \d|]+", r"\1 | \2 | <raft> "),
    ),
    "endpoint hashkv": (*_SIZES, (r", \d+", ", <hash>"), (r"\| +\d+ +\|", "| <hash> |")),
    "snapshot status": (
        *_SIZES,
        (r"^[0-9a-f]+, (\d+), (\d+), .*", r"<hash>, \1, \2, <size>"),
        (r"\| +[0-9a-f]{6,8} +\| +(\d+) \| +(\d+) \|.*", r"| <hash> | \1 | \2 |"),
        (r'"(totalSize|totalKey)":\d+', r'"\1":0'),
        (r'"(Size|Keys|Hash)" : \d+', r'"\1" : 0'),
    ),
}
"""What differs in some commands only: sizes, versions, hashes, log indexes."""
