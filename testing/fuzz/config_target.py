"""Fuzz target for configuration: the cluster file, and etcd's flags, environment variables and YAML.

Checks: the result is a configuration or an error with a text, without any other exception and within the time limit.
"""

import contextlib
import tempfile
from functools import cache
from pathlib import Path
from typing import Final

from config.flags.sources import CommandLineError, HelpRequested, read_settings
from config.flags.table import FLAGS
from config.flags.translation import parse_initial_cluster, plan
from config.loader import load_config
from protocol.errors import ConfigError
from testing.fuzz.target_interface import FuzzedData, FuzzTarget, expect

_NAMES: Final = tuple(sorted(FLAGS))


@cache
def _file() -> Path:
    """Return the path of a temporary file, which exists as long as the process."""
    directory = tempfile.TemporaryDirectory(prefix="actd-fuzz-")
    _KEPT.append(directory)
    return Path(directory.name) / "cluster.toml"


_KEPT: Final[list[tempfile.TemporaryDirectory[str]]] = []


def _cluster_file(fuzzed_data: FuzzedData) -> None:
    path = _file()
    path.write_bytes(fuzzed_data.rest())
    try:
        config = load_config(path)
    except ConfigError as error:
        expect(str(error).startswith(str(path)), f"the error does not name the file: {error}")
        return
    config.founding()


def _plan(words: list[str], environment: dict[str, str], text: str) -> None:
    try:
        plan(read_settings(words, environment, lambda _path: text), lambda _name: frozenset(), has_data=False)
    except (ConfigError, CommandLineError) as refused:
        expect(str(refused), "an error without a text")
    except HelpRequested:
        return


def _text(fuzzed_data: FuzzedData) -> str:
    return fuzzed_data.take(fuzzed_data.number(256)).decode(errors="surrogateescape")


def _name(fuzzed_data: FuzzedData) -> str:
    number = fuzzed_data.number(256)
    return _NAMES[number % len(_NAMES)] if number else _text(fuzzed_data)


def _flags(fuzzed_data: FuzzedData) -> None:
    words = []
    while fuzzed_data:
        words.append(f"--{_name(fuzzed_data)}={_text(fuzzed_data)}" if fuzzed_data.number(8) else _text(fuzzed_data))
    _plan(words, {}, "")


def _variables(fuzzed_data: FuzzedData) -> None:
    found = {}
    while fuzzed_data:
        name = _name(fuzzed_data)
        flag = FLAGS.get(name)
        found[flag.environment if flag is not None else f"ETCD_{name}"] = _text(fuzzed_data)
    found.pop("ETCD_CONFIG_FILE", None)
    _plan([], found, "")


def _yaml(fuzzed_data: FuzzedData) -> None:
    with contextlib.suppress(UnicodeDecodeError):
        _plan(["--config-file=f"], {}, fuzzed_data.rest().decode())


def _initial_cluster(fuzzed_data: FuzzedData) -> None:
    try:
        parse_initial_cluster(fuzzed_data.rest().decode(errors="replace"), "--initial-cluster")
    except ConfigError as refused:
        expect(str(refused), "an error without a text")


KINDS: Final = (_cluster_file, _flags, _variables, _yaml, _initial_cluster)


def run(data: bytes) -> None:
    """Run an input; byte 0 selects the reader."""
    fuzzed_data = FuzzedData(data)
    KINDS[fuzzed_data.number(256) % len(KINDS)](fuzzed_data)


def seeds() -> list[bytes]:
    """Return the default cluster file, every flag with a valid or almost valid value, and critical TOML and YAML."""
    shipped = (Path(__file__).parents[2] / "cluster.toml").read_bytes()
    files = [
        shipped,
        b'[[nodes]]\nname = "n"\nclient = "127.0.0.1:1"\npeer = "127.0.0.1:2"\nzmq = "127.0.0.1:3"\n',
        b"[[nodes]]\n[[nodes]]\n",
        b"a=" + b"[" * 2000,
        b'x = """',
        b"nodes = 1979-05-27T07:32:00Z\n",
        b"\xef\xbb\xbf",
        b"a=" + b"9" * 5000,
        b"raft = {election_timeout_ms = 1e400, heartbeat_interval_ms = nan}",
        b"a." * 1500 + b"a=1",
    ]
    values = [
        b"",
        b"true",
        b"0",
        b"-1",
        b"1h",
        b"9" * 200,
        b"http://127.0.0.1:1",
        b"unix://x",
        b"a=http://127.0.0.1:2",
        b"\xff,,",
        b"[::1]:2",
    ]
    flags = [
        bytes((1, 1 + number)) + bytes((len(values[number % len(values)]),)) + values[number % len(values)] + b"\1"
        for number in range(len(_NAMES))
    ]
    yaml = [
        b"name: s1\nlisten-client-urls: http://127.0.0.1:1\nsnapshot-count: 5\n",
        b"a: " + b"[" * 1200,
        b"? {a: b}\n: c",
        b"a: &a [*a]",
        b"a: &a [x]\nb: &b [*a,*a,*a,*a,*a,*a,*a,*a]\nname: [*b,*b,*b,*b,*b,*b,*b,*b]",
        b"name: 2001-99-99",
        b"name: 1e999",
        b"name: " + b"9" * 5000,
        b"client-transport-security: {cert-file: [x]}",
        b"name: !!python/object:os.system x",
        b"name: 1:2:3:4",
        b"<<: {name: x}\n<<: [1]",
        b"name: !!binary x",
        b"name: !!timestamp x",
        b"name: 0x" + b"f" * 5000,
        b"client-transport-security: {0x" + b"f" * 5000 + b": x}",
        b"0x" + b"f" * 5000 + b": x",
        b"%YAML 9.9\n---\nname: x",
    ]
    clusters = [
        b"a=http://127.0.0.1:1,b=http://[::1]:2,a=https://x:3",
        b"=,=,",
        b"a=unix://x",
        b"a=http://127.0.0.1:99999",
    ]
    return [
        *(b"\0" + file for file in files),
        *flags,
        *(b"\2" + flag[1:] for flag in flags),
        *(b"\3" + text for text in yaml),
        *(b"\4" + text for text in clusters),
    ]


CONFIG: Final = FuzzTarget(
    "config",
    "cluster files, flags, variables and YAML",
    run,
    seeds,
    (
        b"[[nodes]]\n",
        b"[raft]\n",
        b"election_timeout_ms = ",
        b"= [",
        b"127.0.0.1:1",
        b"http://",
        b"unix://",
        b"&a ",
        b"*a",
        b"!!",
        b"{",
        b"? ",
        b": ",
        b"1e999",
        b"nan",
        b"\n- ",
        b"client-transport-security:",
        b"auto-compaction-mode",
    ),
)
