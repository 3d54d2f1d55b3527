"""Every subcommand of etcdctl in every format prints the same for actd as for etcd, except documented differences."""

import re
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from clusters import Cluster, running, wait_until
from etcd_server import CTL_ENVIRONMENT, running_etcd
from etcdctl_script import AUTH, ELSEWHERE, ETCDCTL, EXPLAINED, FORMATS, PLAIN, SNAPSHOTS, EtcdctlRunner, ScriptLine
from programs import need

pytestmark = [pytest.mark.processes, pytest.mark.slow]
SCRIPTS = {"plain": PLAIN, "snapshots": SNAPSHOTS, "auth": AUTH}
COMPATIBILITY = Path(__file__).parents[2] / "docs" / "compatibility.md"


@pytest.fixture(scope="module")
def runners(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[EtcdctlRunner, EtcdctlRunner]]:
    """A new etcd and a new node of actd; the scripts run on both in their order."""
    need("etcd", "etcdctl")
    directory = tmp_path_factory.mktemp("etcdctl")
    cluster = Cluster(directory / "actd", nodes=1, auth={"bcrypt_cost": 4})
    with running_etcd(directory, "--bcrypt-cost", "4") as etcd, running(cluster):
        cluster.start()
        both = (
            EtcdctlRunner(etcd, directory / "theirs"),
            EtcdctlRunner(cluster.client_address("n1"), directory / "ours"),
        )
        yield both
        for runner in both:
            runner.close()


@pytest.mark.long
@pytest.mark.parametrize("name", SCRIPTS)
def test_script_has_the_same_output(runners: tuple[EtcdctlRunner, EtcdctlRunner], name: str) -> None:
    """Output, exit status and errors of each line are equal in each format, except the differences in `EXPLAINED`."""
    theirs, ours = runners
    asked = [(line, form) for line in SCRIPTS[name] for form in (FORMATS[:1] if line.once else FORMATS)]
    differing: dict[tuple[str, str], str] = {}
    with ThreadPoolExecutor(1) as pool:
        outputs = pool.submit(lambda: [theirs.run_line(*each) for each in asked])
        own_outputs = [ours.run_line(*each) for each in asked]
    for (line, form), expected, said in zip(asked, outputs.result(), own_outputs, strict=True):
        if said != expected:
            differing[line.words, form] = f"{line.words} ({form})\n  etcd: {expected}\n  actd: {said}"
    unexplained = [text for at, text in differing.items() if at not in EXPLAINED]
    assert not unexplained, "\n".join(unexplained)
    words = {line.words for line in SCRIPTS[name]}
    obsolete = [at for at in EXPLAINED if at[0] in words and at not in differing]
    assert not obsolete, f"in `EXPLAINED`, but without a difference: {obsolete}"


def test_every_explanation_is_documented() -> None:
    page = COMPATIBILITY.read_text()
    assert not [row for row in EXPLAINED.values() if f"| {row} |" not in page]


def test_every_subcommand_is_tested() -> None:
    """Each command in `etcdctl help` is in a script, or has an entry in `ELSEWHERE`."""
    need("etcd", "etcdctl")
    assert ETCDCTL is not None
    shown = subprocess.run(
        [ETCDCTL, "help"], capture_output=True, text=True, check=True, env=CTL_ENVIRONMENT, timeout=20
    ).stdout
    listed = shown.partition("COMMANDS:")[2].partition("OPTIONS:")[0]
    commands = re.findall(r"^\t([a-z-]+(?: [a-z-]+)?)\t", listed, re.MULTILINE)
    assert len(commands) > 40
    lines: list[ScriptLine] = [line for script in SCRIPTS.values() for line in script]
    missing = [
        command
        for command in commands
        if not any(f"{line.words} ".startswith(f"{command} ") for line in lines)
        and not any(f"{command} ".startswith(f"{name} ") for name in ELSEWHERE)
    ]
    assert not missing


def test_make_mirror_works_in_both_directions(runners: tuple[EtcdctlRunner, EtcdctlRunner]) -> None:
    for number, (source, target) in enumerate((runners, runners[::-1])):
        _mirror(source, target, f"mirrored/{number}/")


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("words", "result_lines"),
    [("check perf", ["Throughput is", "Slowest request took", "Stddev is"]), ("check datascale", ["Approximate"])],
)
def test_etcdctl_check_prints_results(
    runners: tuple[EtcdctlRunner, EtcdctlRunner], words: str, result_lines: list[str]
) -> None:
    """`etcdctl check` loads a node and prints its results; whether they pass depends on the machine."""
    assert ETCDCTL is not None
    command = [ETCDCTL, f"--endpoints={runners[1].address}", *words.split()]
    done = subprocess.run(command, capture_output=True, text=True, timeout=600, check=False, env=CTL_ENVIRONMENT).stdout
    assert [re.search(rf"(PASS|FAIL): {word}", done) is not None for word in result_lines] == [True] * len(
        result_lines
    ), done


def _mirror(source: EtcdctlRunner, target: EtcdctlRunner, prefix: str) -> None:
    assert ETCDCTL is not None
    source.run(f"put {prefix}a before")
    command = ["setpriv", "--pdeathsig=KILL", ETCDCTL, f"--endpoints={source.address}", "make-mirror"]
    command += [f"--prefix={prefix}", target.address]
    with subprocess.Popen(command, env=CTL_ENVIRONMENT, stdout=subprocess.DEVNULL) as mirror:
        try:
            wait_until(lambda: _values(target, prefix) == [b"before"], 30, "existing pairs are mirrored")
            source.run(f"put {prefix}b after")
            source.run(f"del {prefix}a")
            wait_until(lambda: _values(target, prefix) == [b"after"], 30, "new pairs are mirrored")
        finally:
            mirror.kill()


def _values(runner: EtcdctlRunner, prefix: str) -> list[bytes]:
    return runner.run(f"get {prefix} --prefix --print-value-only").stdout.split()
