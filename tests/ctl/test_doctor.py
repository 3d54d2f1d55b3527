"""`actdctl doctor` names each fault that is planted in real processes, and nothing else; `status` shows the members."""

import asyncio
import contextlib
import json
import os
import re
import shutil
import signal
import stat
import threading
from collections.abc import Callable, Iterator
from itertools import permutations
from pathlib import Path
from unittest import mock

import psutil
import pytest
from certificate_files import HOSTS, CertificateFiles
from clusters import Cluster, put_until_acknowledged, running, wait_until
from command_line import ctl, spawn
from flag_nodes import single_node
from mounts import SmallDisk

from actd import ActdError, AsyncClient, Client, NoSpace
from actd.ctl.failure import Exit
from actd.doctor import Doctor, Finding
from actors.tls.x509 import issue
from testing.chaos.cluster.target import ActdTarget
from testing.launcher.cluster import Cluster as AnyCluster
from testing.launcher.machine import free_ports

pytestmark = pytest.mark.processes
SOON = ("--command-timeout", "5s")


def urls(cluster: AnyCluster, *names: str) -> str:
    return ",".join(f"http://{cluster.client_address(name)}" for name in names or cluster.names)


def await_findings(endpoints: str, *titles: str, **options: object) -> dict[str, Finding]:
    """Wait until a doctor with two readings finds exactly these titles; return the findings by kind."""
    found: list[Finding] = []

    async def watch() -> None:
        async with AsyncClient(endpoints, **options) as client, Doctor(client) as doctor:
            await doctor.read()
            while True:
                await asyncio.sleep(1)
                await doctor.read()
                found[:] = doctor.findings()
                if sorted(finding.title for finding in found) == sorted(titles):
                    return

    try:
        asyncio.run(asyncio.wait_for(watch(), 120))
    except TimeoutError:
        pytest.fail(f"expected {titles}, found {found}")
    return {finding.kind: finding for finding in found}


@contextlib.contextmanager
def repeating(endpoints: str, action: Callable[[Client], object], pause_s: float = 0.2) -> Iterator[None]:
    """Return a context in which a client does something again and again."""
    done = threading.Event()

    def repeat() -> None:
        with Client(endpoints, discover=False) as client:
            while not done.wait(pause_s):
                with contextlib.suppress(ActdError):
                    action(client)

    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def write(client: Client) -> None:
    client.put("written", "secret value")


@pytest.fixture
def three(tmp_path: Path) -> Iterator[ActdTarget]:
    """Three members with an election timeout of 3 s, whose links, disks and clocks can have faults."""
    with contextlib.closing(ActdTarget(tmp_path / "three", 3, {"auth": {"bcrypt_cost": 4}})) as cluster:
        cluster.launch_separately()
        cluster.await_leader()
        yield cluster


def roles(cluster: ActdTarget) -> tuple[str, str, str]:
    """Return the leader and the two followers."""
    leader = cluster.await_leader()
    one, other = (name for name in cluster.names if name != leader)
    return leader, one, other


@pytest.mark.long
def test_faults_of_links_disks_and_clocks_are_named_while_they_last(three: ActdTarget) -> None:
    leader, one, other = roles(three)
    with repeating(urls(three, leader), write):
        await_findings(urls(three))
        three.network.shape([(one, other)], mode="cut")
        three.network.shape([(other, leader)], delay_ms=400)
        three.switches[other].set("fsync_delay_ms", 120)
        three.switches[one].set("clock_ahead_ms", 2500)  # less than an election timeout, because timers jump too
        found = await_findings(
            urls(three),
            f"{one} does not reach {other}",
            f"The link between {min(leader, other)} and {max(leader, other)} is slow",
            f"The disk of {other} is slow",
            f"The clock of {one} differs",
        )
        assert "the other direction works" in found["broken_link"].evidence
        assert three.peer_url(other) in found["broken_link"].remedy
        status = ctl("status", "--endpoints", urls(three), code=Exit.NO)  # the package's upgrade asks it
        assert f"BAD: {one} does not reach {other}" in status.out.decode()
        removal = ctl("member", "remove", leader, "--yes", "--endpoints", urls(three), code=Exit.REFUSED)
        assert f"no quorum without {leader}" in removal.err
        assert re.match(r"It is [23] s ahead", found["clock"].evidence)
        three.network.heal()
        three.switches[other].clear()
        three.switches[one].set("clock_ahead_ms", 0)
        await_findings(urls(three))


@pytest.mark.long
def test_cache_leaves_a_member_whose_disk_hangs(three: ActdTarget) -> None:
    leader, one, _ = roles(three)
    with Client(urls(three, leader)) as writer, Client([urls(three, one), urls(three, leader)]) as reader:
        writer.put("allowed/ann", "yes")
        with reader.cache("allowed/") as cache:
            three.switches[one].set("fsync_delay_ms", 90_000)
            writer.put("other", "its log waits for this")
            assert cache.wait_for(writer.delete("allowed/ann").revision, 60)
        three.switches[one].clear()


def test_snapshot_without_a_quorum_is_saved_only_as_a_stale_one(three: ActdTarget, tmp_path: Path) -> None:
    leader, one, other = roles(three)
    three.network.shape([(one, leader), (leader, one), (one, other), (other, one)], mode="cut")
    line = ("snapshot", tmp_path / "saved.db", "--endpoints", urls(three, one), *SOON)
    assert "--stale" in ctl(*line, code=Exit.UNAVAILABLE).err
    ctl(*line, "--stale")


def test_lost_members_are_named_also_without_a_quorum(three: ActdTarget, tmp_path: Path) -> None:
    leader, one, other = roles(three)
    endpoints = ("--endpoints", urls(three), *SOON)
    await_findings(urls(three))
    table = ctl("status", *endpoints).lines
    assert re.fullmatch(r"member +id +role +release +lag +size +clients", table[0])
    row = rf"{leader} +\w+ +leader +actd [\w.]+ \(\w+\) +\d+ +[\d.]+ kB of 2.15 GB +{urls(three, leader)}"
    assert re.fullmatch(row, table[1 + three.names.index(leader)])
    assert table[5] == "3 of 3 voters work: the cluster tolerates 1 more failure."
    ctl("member", "lead", one, "--endpoints", urls(three, other))
    wait_until(lambda: three.await_leader() == one, 60)
    leader, one = one, leader

    with Client(urls(three)) as client:
        put_until_acknowledged(client, "secret key", "secret value")
        client.auth.user_add("root", "secret password")
        client.auth.role_add("root")
        client.auth.user_grant_role("root", "root")
        client.auth.enable()
    assert "user name is empty" in ctl("doctor", *endpoints, code=Exit.DENIED).err
    endpoints += ("--user", "root:secret password")
    three.kill_node(one)
    down = await_findings(urls(three), f"{one} is down", user="root", password="secret password")["down"]
    assert "tolerates no more failure" in down.evidence
    (summary,) = ctl("status", "--json", *endpoints, code=Exit.NO).json
    assert {each["name"]: each["role"] for each in summary["members"]} == {
        leader: "leader",
        one: "down",
        other: "follower",
    }
    assert summary["failures_tolerated"] == 0

    three.kill_node(other)
    with Client(urls(three, leader), discover=False) as client:
        wait_until(lambda: not client.metrics().value("etcd_server_has_leader"), 60)
    bundle = tmp_path / "bundle.json"
    ran = ctl("doctor", *endpoints, "--command-timeout", "2s", "--bundle", bundle, code=Exit.NO)
    assert ran.lines[0] == "BAD: No quorum"
    assert f"    $ actd recover {three.data / leader}" in ran.lines
    assert stat.S_IMODE(bundle.stat().st_mode) == 0o600
    assert "secret" not in bundle.read_text()
    content = json.loads(bundle.read_text())
    assert [finding["kind"] for finding in content["findings"]] == ["no_quorum", "down", "down"]
    assert all("etcd_mvcc_put_total" in metrics for each in content["readings"] for metrics in each["metrics"].values())
    assert "File exists" in ctl("doctor", *endpoints, "--bundle", bundle, code=Exit.USAGE).err

    three.processes_of(leader)["applier"].suspend()
    with (
        Client(urls(three, leader), user="root", password="wrong") as client,
        mock.patch("actd.metrics.fetch_metrics", side_effect=AssertionError("the RPC has failed")),
    ):
        state = client.member_status(timeout_s=60)
    assert (state.has_leader, state.has_auth, state.setup, len(state.links)) == (False, True, "cluster_file", 2)


def test_single_member_has_only_notes_until_its_log_is_deleted(tmp_path: Path) -> None:
    with contextlib.closing(single_node(tmp_path)) as node:
        node.start()
        node.await_ready()
        url = next(each for each in node.arguments if each.startswith("--listen-client")).partition("=")[2]
        healthy = ctl("doctor", "--endpoints", url, *SOON)
        assert {"NOTE: A single voter", "NOTE: No continuous backup"} <= set(healthy.lines)
        assert b"`--backup-url=" in healthy.out
        shutil.rmtree(tmp_path / "s1" / "wal")
        assert "The files of s1 are gone" in ctl("doctor", "--endpoints", url, *SOON, code=Exit.NO).lines[0]


def test_large_deletion_is_logged_and_undone_as_advised(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 1)) as cluster, cluster.client() as client:
        cluster.start()
        for number in range(19):
            put_until_acknowledged(client, f"{number % 2}/{number}", "v")
        revision, endpoints = client.delete_prefix("0/").revision, f"--endpoints={urls(cluster, 'n1')}"
        assert client.delete_prefix("1/").deleted == 9, "which is not large"
        undo = f"actdctl undo --revision {revision}"
        wait_until(lambda: undo in cluster.log, 30, lambda: cluster.log)
        cluster.stop()
        cluster.start()
        put_until_acknowledged(client, "after the restart", "v")
        assert undo in "".join(ctl("doctor", endpoints).lines)
        assert ctl(*undo.split()[1:], "--yes", endpoints).lines[-1] == "changed 10 keys"


def test_directory_that_takes_the_place_of_a_running_one_is_named_and_not_touched(tmp_path: Path) -> None:
    """As a volume that is mounted late."""
    data, volume = tmp_path / "s1", tmp_path / "volume"

    def files() -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in data.rglob("*") if path.is_file()}

    with contextlib.closing(single_node(tmp_path)) as node:
        url = next(each for each in node.arguments if each.startswith("--listen-client")).partition("=")[2]
        for aside in (volume, tmp_path / "hidden"):
            node.start()
            node.await_ready()
            ctl("put", "key", aside.name, "--endpoints", url)
            data.rename(aside)
            if aside is not volume:
                volume.rename(data)
                before = files()
                assert "The files of s1 are gone" in ctl("doctor", "--endpoints", url, *SOON, code=Exit.NO).lines[0]
            os.kill(node.pid, signal.SIGTERM)
            assert node.await_end() == 0
        assert files() == before
        node.start()
        node.await_ready()
        assert ctl("get", "key", "--endpoints", url).out == b"volume"


def test_faults_of_setup_and_space_are_named_and_the_commands_repair_them(tmp_path: Path) -> None:
    files = CertificateFiles(tmp_path / "pki")  # its CA and certificate end in ten days
    (exposed,) = free_ports(1)
    cluster = Cluster(tmp_path / "node", 1, storage={"quota_bytes": 1 << 20})
    cluster.node_lines["n1"] = [
        f'listen_client_urls = ["{urls(cluster)}", "https://0.0.0.0:{exposed}"]',
        f'listen_peer_urls = ["http://0.0.0.0:{cluster.ports["n1"].peer}"]',
        f'advertise_client_urls = ["{urls(cluster)}"]',
        "allow_insecure_listen = true",
        f'client_transport_security = {{cert_file = "{files.cert_file}", key_file = "{files.key_file}"}}',
    ]
    cluster.write_file(cluster.file)
    setup = ("n1 has ports without TLS", "n1 is open to everybody", "A certificate of n1 expires")
    with running(cluster), cluster.client() as client:
        cluster.start()
        with pytest.raises(NoSpace):
            list(map(client.put, ["big"] * 100, [bytes(50_000)] * 100, strict=True))
        space = ("No space: writes are refused", "n1 runs out of quota", "Nobody compacts the history")
        found = await_findings(urls(cluster), *setup, *space)
        assert f"0.0.0.0:{exposed}" in found["no_users"].evidence
        assert f"0.0.0.0:{cluster.ports['n1'].peer}" in found["no_tls"].evidence
        assert re.match(f"{files.cert_file} expires in (9|10) days", found["certificate"].evidence)
        assert "alarms: NOSPACE." in ctl("status", "--endpoints", urls(cluster), code=Exit.NO).lines[-1]
        run_commands(found["no_space"], urls(cluster))
        client.put("big", "small")
        files.write("server", issue(files.ca, "server", HOSTS, 365, server=True))
        await_findings(urls(cluster), *setup[:2])
        run_commands(found["no_users"], urls(cluster))
        ctl("get", "big", "--endpoints", urls(cluster), code=Exit.DENIED)


def run_commands(finding: Finding, endpoints: str) -> None:
    for command in finding.commands:
        program, *words = command.split()
        assert program == "actdctl"
        ctl(*words, "--endpoints", endpoints, *["--yes"] * (words[0] in ("compact", "auth")), stdin=b"password")


@pytest.mark.long
def test_flooding_client_and_stalled_watcher_are_named(tmp_path: Path) -> None:
    with running(Cluster(tmp_path / "node", 1)) as cluster, cluster.client() as client:
        cluster.start()
        # Over gRPC our client cancels a watch that is not read, so the member would see none.
        with cluster.client() as deaf, deaf.watch_prefix("large/"):
            for number in range(40):
                client.put(f"large/{number}", bytes(1 << 20))
            twelve_megabytes = ("large/10", "large/21")
            with repeating(urls(cluster), lambda reader: reader.range(*twelve_megabytes), pause_s=0.1):
                found = await_findings(urls(cluster), "A client floods n1", "A watcher at n1 does not read")
        assert re.match(r"127.0.0.1:\d+ makes .* MB a second.* KV.Range, large/", found["flood"].evidence)
        assert re.match(r"The watcher of large/ \(127.0.0.1:\d+", found["stalled_watcher"].evidence)
        await_findings(urls(cluster))


@pytest.mark.long
def test_busy_cluster_has_no_findings(three: ActdTarget) -> None:
    def many(client: Client) -> None:
        with client.pipeline(max_open_calls=30) as pipeline:
            for _ in range(200):
                pipeline.put(os.urandom(8), bytes(200))
                pipeline.get("written")

    await_findings(urls(three))
    with contextlib.ExitStack() as stack:
        for name in three.names:
            stack.enter_context(repeating(urls(three, name), many, pause_s=0))
        for _ in range(3):
            with spawn("doctor", "--endpoints", urls(three)) as doctor:
                assert doctor.communicate()[0].startswith(b"Nothing is wrong. 3 of 3 voters work")


@pytest.mark.long
def test_member_that_is_behind_or_cut_off_is_named(three: ActdTarget) -> None:
    leader, one, other = roles(three)
    with repeating(urls(three, leader), write):
        applier = three.processes_of(one)["applier"]
        applier.suspend()
        await_findings(urls(three), f"{one} is behind")
        with contextlib.suppress(psutil.NoSuchProcess):  # its supervisor may have replaced it
            applier.resume()
        three.network.shape([(leader, other), (one, other)], mode="stall")
        await_findings(
            urls(three), f"{other} is cut off", *(f"{name} does not reach {other}" for name in (leader, one))
        )
    three.network.shape(mode="cut")
    links = [f"{source} does not reach {target}" for source, target in permutations(three.names, 2)]
    await_findings(urls(three), "No leader", *links)


@pytest.mark.long
def test_elections_even_voters_and_mixed_versions_are_named(three: ActdTarget, tmp_path: Path) -> None:
    await_findings(urls(three))
    with Client(urls(three)) as client:
        ids = {member.name: member.id for member in client.members()}
        for _ in range(4):
            leader, one, _ = roles(three)
            with client.at(urls(three, leader)) as at_leader:
                at_leader.move_leader(ids[one])
        await_findings(urls(three), "Frequent elections")
        _, one, other = roles(three)
        three.kill_node(other)
        three.environment["GIT_DIR"] = str(tmp_path)  # so it reports another commit
        three.launch(other)
        found = await_findings(urls(three), "Frequent elections", "Mixed versions")
        assert re.search(rf"{other} runs actd \S+ \(unknown\)", found["mixed_versions"].evidence)
        client.member_remove(ids[other])
    await_findings(urls(three, one), "Frequent elections", "An even number of voters")


@pytest.mark.long
def test_nearly_full_disk_is_named(tmp_path: Path) -> None:
    small_files = {"wal_segment_bytes": 1 << 20, "memtable_bytes": 1 << 20}  # so that the alarm is not due yet
    with (
        contextlib.closing(SmallDisk(tmp_path / "small", "400m")) as disk,
        running(Cluster(tmp_path / "node", 1, storage=small_files)) as cluster,
    ):
        cluster.launch("n1", data=tmp_path / "small", prefix=disk.prefix)
        cluster.await_leader()
        await_findings(urls(cluster))
        with (disk.path / "filler").open("wb") as filler:
            os.posix_fallocate(filler.fileno(), 0, disk.free_bytes() - 30_000_000)
        found = await_findings(urls(cluster), "The disk of n1 is nearly full")
        assert re.match(rf"{tmp_path}/small/n1 has [\d.]+ MB of 419 MB free", found["disk_full"].evidence)


@pytest.mark.long
def test_status_tells_the_story_of_a_repair_and_doctor_names_only_the_lost_disk(three: ActdTarget) -> None:
    leader, one, _ = roles(three)
    await_findings(urls(three))
    endpoints = ("--endpoints", urls(three, leader), *SOON)
    three.kill_node(one)
    shutil.rmtree(three.data / one)
    three.launch(one)
    story = rf"{one} has repaired itself \(.* UTC\): .* is empty"
    wait_until(lambda: re.search(story, ctl("status", *endpoints, code=None).out.decode()), 120)
    await_findings(urls(three), f"{one} has lost its disk")
