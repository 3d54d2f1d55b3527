"""Real nodes repair themselves: each is damaged while it is off, and then started with its usual flags."""

import json
import random
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest
from clusters import START_S, put_until_acknowledged, wait_until
from command_line import ctl
from flag_nodes import ACTD, READY, FlagNode, etcdctl, http_get
from memory_faults import set_bit_after
from test_never_empty import Member, start

from actd import ActdError, Client
from actd.errors import WatchCompacted
from config.cluster import StorageConfig
from storage.engine.rocksdb import RocksEngine
from storage.mvcc import records
from testing.chaos.releases import build_commit, recorded_commits
from testing.launcher.machine import free_ports
from testing.simulator.storage.store_driver import hide_from_checksum

pytestmark = [pytest.mark.processes, pytest.mark.slow]
FLAGS = ("--snapshot-count=20", "--snapshot-catchup-entries=150", "--corrupt-check-time=1s", "--max-repairs=20")
KEYS = 60
VALUE = "v" * 5000


@contextmanager
def cluster(directory: Path, *flags: str, scheme: str = "http", release: Path | None = None) -> Iterator[list[Member]]:
    """Return a context with three members, whose logs are cut and have over 200 kB."""
    peers = {f"m{at}": f"{scheme}://127.0.0.1:{port}" for at, port in enumerate(free_ports(3), 1)}
    members = [Member(directory, name, peers, *FLAGS, *(flag.format(name=name) for flag in flags)) for name in peers]
    for member in members:
        member.use_release(release)
    try:
        start(*members)
        write(members[0], 3 * KEYS)
        yield members
    except BaseException:
        for member in members:
            print(member.name, member.log[-6000:])
        raise
    finally:
        for member in members:
            member.close()


@pytest.fixture(scope="module")
def members(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Member]]:
    with cluster(tmp_path_factory.mktemp("repair"), "--disposable-disks") as made:
        yield made


def write(member: Member, count: int) -> None:
    with Client(f"http://{member.endpoint}") as client:
        for number in range(count):
            put_until_acknowledged(client, f"k/{number % KEYS}", VALUE)


def identity(member: Member) -> str:
    return str(json.loads((member.data / "identity.json").read_text())["member"])


def metrics(member: Member) -> str:
    host, _, port = member.endpoint.partition(":")
    with suppress(OSError):
        return http_get((host, int(port)), "/metrics").decode()
    return ""


def a_follower(members: list[Member]) -> Member:
    return next(member for member in members if "etcd_server_is_leader 0" in metrics(member))


def await_repair(member: Member, members: list[Member], cause: str) -> None:
    """Wait until the member tells of its repair, is one of three voters, and has all keys."""
    member.await_line('"msg":"repair_started"')
    story = f'actd_repair_info{{cause="{cause}",'
    wait_until(lambda: any(story in line and 'state="done"' in line for line in metrics(member).splitlines()), START_S)
    wait_until(lambda: "etcd_server_is_learner 0" in metrics(member), START_S, "it votes")
    with Client(f"http://{member.endpoint}") as client:
        assert [pair.text for pair in client.get_prefix("k/").pairs] == [VALUE] * KEYS
        assert {f"{each.id:x}" for each in client.members()} == {identity(each) for each in members}
        assert not client.alarms()


def newest_segment(member: Member) -> tuple[Path, bytearray, int]:
    """Return the newest file of the log, its content, and where that ends."""
    path = max((member.data / "wal").glob("*.wal"))
    data = bytearray(path.read_bytes())
    return path, data, len(data.rstrip(b"\0"))


def wipe(member: Member) -> None:
    shutil.rmtree(member.data)


def cut_the_log(member: Member) -> None:
    """The file keeps its size, as after a torn write."""
    path, data, end = newest_segment(member)
    assert end > 200_000
    path.write_bytes(data[: end - 200_000].ljust(len(data), b"\0"))


def flip_in_the_log(member: Member) -> None:
    path, data, end = newest_segment(member)
    data[end // 2] ^= 1
    path.write_bytes(data)


def flip_in_the_store(member: Member) -> None:
    for path in (member.data / "store").glob("*.sst"):
        data = bytearray(path.read_bytes())
        data[::50] = bytes(byte ^ 1 for byte in data[::50])
        path.write_bytes(data)


def garble_the_identity(member: Member) -> None:
    (member.data / "identity.json").write_text("{")


def change_a_value(member: Member) -> None:
    """The checksums of all blocks are right."""
    engine = RocksEngine(member.data, "store", StorageConfig())
    engine.write(
        [
            (key, value.replace(b"vvvv", b"vwvv", 1))
            for key, value in list(engine.scan(records.VALUE, records.VALUE_END))
        ]
    )
    engine.close()


@pytest.mark.parametrize(
    ("damage", "cause"),
    [
        (cut_the_log, "log"),
        (flip_in_the_store, "store"),
        (wipe, "empty"),
        (change_a_value, "differs"),
        pytest.param(garble_the_identity, "log", marks=pytest.mark.long),
        pytest.param(flip_in_the_log, "log", marks=pytest.mark.long),
    ],
)
def test_damaged_member_returns_with_all_data(
    members: list[Member], damage: Callable[[Member], None], cause: str
) -> None:
    """It keeps its id only if the log is whole. The others take writes meanwhile, and the old data is kept."""
    member, other = members[2], members[0]
    write(member, KEYS)
    old = identity(member)
    if cause in ("store", "differs"):
        member.stop()  # it flushes the store: otherwise the replay of the log can overwrite the damage
    member.kill()
    damage(member)
    member.start()
    member.await_line('"msg":"repair_needed"')
    write(other, 1)
    await_repair(member, members, cause)
    assert (identity(member) == old) is (cause in ("store", "differs"))
    assert "snapshot_installed" in member.log
    kept = json.loads((member.data / "repairs.json").read_text())[-1]["kept"]
    assert (kept == "") if cause == "empty" else (member.data / kept / "store" / "CURRENT").exists()


@pytest.mark.long
def test_older_copy_is_replaced_also_if_its_identity_was_replaced_since(members: list[Member], tmp_path: Path) -> None:
    """The first time the leader knows what it has acknowledged. The second time the others know its id as removed."""
    member = a_follower(members)
    member.kill()
    shutil.copytree(member.data, tmp_path / "copy")
    start(member)

    def rolled_back_and_noticed() -> bool:
        """On a busy machine the leader can change. The member then only catches up."""
        write(member, 3)
        member.lose_disk()
        shutil.copytree(tmp_path / "copy", member.data)
        start(member)
        return "repair_needed" in member.log

    for cause in ("outdated", "removed"):
        assert any(rolled_back_and_noticed() for _ in range(3))
        await_repair(member, members, cause)


@pytest.mark.long
def test_older_copy_of_a_killed_leader_is_noticed_by_the_next_one(tmp_path: Path) -> None:
    with cluster(tmp_path) as members:
        member = a_follower(members)
        others = [each for each in members if each is not member]
        member.kill()
        shutil.copytree(member.data, tmp_path / "copy")
        start(member)
        ctl("member", "lead", identity(member), "--endpoints", f"http://{member.endpoint}")
        write(member, 3)
        with Client(f"http://{member.endpoint}") as client:  # all have pinged it when its own samples are complete
            wait_until(lambda: sum(at.round_trip_s is not None for at in client.member_status().links) == 2, START_S)
        member.lose_disk()
        shutil.copytree(tmp_path / "copy", member.data)
        write(others[0], 1)
        start(member)
        await_repair(member, members, "outdated")


@pytest.mark.long
def test_older_copy_that_knows_no_current_id_is_replaced(tmp_path: Path) -> None:
    """It can ask nobody, and accepts no packet for its successor."""
    with cluster(tmp_path, "--disposable-disks") as members:
        member = members[0]
        write(member, 3)
        member.kill()
        shutil.copytree(member.data, tmp_path / "copy")
        for each in members:
            each.lose_disk()
            start(each)
            await_repair(each, members, "empty")
        member.lose_disk()
        shutil.copytree(tmp_path / "copy", member.data)
        start(member)
        await_repair(member, members, "removed")


def test_copy_of_a_live_member_on_another_address_does_not_replace_it(members: list[Member], tmp_path: Path) -> None:
    original = a_follower(members)
    old = identity(original)
    (tmp_path / "twin").mkdir()
    shutil.copy(original.data / "identity.json", tmp_path / "twin")
    client, peer = free_ports(2)
    elsewhere = [f"--listen-client-urls=http://127.0.0.1:{client}", f"--listen-peer-urls=http://127.0.0.1:{peer}"]
    twin = FlagNode(tmp_path, "twin", [*original.arguments, f"--data-dir={tmp_path / 'twin'}", *elsewhere])
    try:
        twin.start()
        wait_until(lambda: any("check of its address" in metrics(each) for each in members), START_S, lambda: twin.log)
        write(original, KEYS)
        assert old in etcdctl(original.endpoint, "member", "list")
        assert "repair_started" not in twin.log
    finally:
        twin.close()


@pytest.mark.long
def test_without_a_quorum_members_wait_and_keep_everything(tmp_path: Path) -> None:
    """With TLS, and with the log on another path. The member that is whole again lets the other one repair itself."""
    with cluster(tmp_path, "--peer-auto-tls", "--wal-dir=wal-of-{name}", scheme="https") as members:
        survivor, wiped, cut = members
        wiped.lose_disk()
        cut.kill()
        path, whole, _ = newest_segment(cut)
        cut_the_log(cut)
        damaged = path.read_bytes()
        for member in (wiped, cut):
            member.start()
        for member in (wiped, cut):
            member.await_line('"waits_for":"a quorum of the other members"')
            assert READY not in member.log
        assert 'actd_repair_waiting_info{cause="empty"' in metrics(survivor)
        cut.kill()
        assert path.read_bytes() == damaged
        path.write_bytes(whole)
        start(cut)
        await_repair(wiped, members, "empty")
        assert (tmp_path / "wal-of-m2" / "actd" / "damaged.1" / "wal").is_dir()
        assert (wiped.data / "wal").resolve() == tmp_path / "wal-of-m2" / "actd" / "wal"


@pytest.mark.long
def test_member_stops_after_repeated_repairs_and_one_that_was_removed_stays_out(tmp_path: Path) -> None:
    with cluster(tmp_path, "--max-repairs=1", "--initial-cluster-state=new") as members:
        member = members[2]
        member.arguments.append("--initial-cluster-state=existing")
        member.lose_disk()
        member.start()
        await_repair(member, members, "empty")
        member.kill()
        shutil.rmtree(member.data / "wal")
        member.start()
        member.await_refusal("was repaired 1 times within an hour")
        (member.data / "repairs.json").unlink()
        members[0].await_line("member_down")  # the leader now looks for its earlier id at its address
        etcdctl(members[0].endpoint, "member", "remove", identity(member))
        member.start()
        member.await_refusal("was removed from the cluster")


@pytest.mark.long
def test_only_member_stops_with_the_reason_and_starts_if_the_loss_is_accepted(tmp_path: Path) -> None:
    member = Member(tmp_path, "m1", {"m1": f"http://127.0.0.1:{free_ports(1)[0]}"})
    try:
        start(member)
        write(member, KEYS)
        member.kill()
        cut_the_log(member)
        member.start()
        member.await_refusal("No other member is known")
        (member.data / "wal.end").unlink()
        start(member)
        with Client(f"http://{member.endpoint}") as client:
            assert 0 < client.get_prefix("k/", count_only=True).count < KEYS
    finally:
        member.close()


def lead(member: Member, members: list[Member]) -> None:
    def leads() -> bool:
        if "etcd_server_is_leader 1" not in metrics(member):
            with suppress(AssertionError, subprocess.CalledProcessError):
                etcdctl(",".join(each.endpoint for each in members), "move-leader", identity(member))
        return "etcd_server_is_leader 1" in metrics(member)

    wait_until(leads, START_S, "it leads")


def flip_a_cold_bit(member: Member) -> None:
    """The member runs, and has the block in its cache."""
    etcdctl(member.endpoint, "defrag")
    table = max((member.data / "store").glob("*.sst"), key=lambda path: path.stat().st_size)
    with table.open("r+b") as file:
        first = file.read(1)
        file.seek(0)
        file.write(bytes((first[0] ^ 1,)))


def findings(members: list[Member]) -> dict[str, str]:
    endpoints = ",".join(f"http://{each.endpoint}" for each in members)
    done = subprocess.run(
        [sys.executable, "-m", "actd.ctl", "--endpoints", endpoints, "doctor", "--json"],
        capture_output=True,
        check=False,
    )
    return {each["kind"]: each["evidence"] for each in json.loads(done.stdout)["findings"]}


RARE_CHECKS = ("--corrupt-check-time=1h", "--snapshot-catchup-entries=5")


@pytest.mark.long
def test_flipped_bit_at_the_leader_is_not_copied_to_a_member_that_has_lost_its_disk(tmp_path: Path) -> None:
    with cluster(tmp_path, *RARE_CHECKS) as members:
        source, wiped, whole = members
        lead(source, members)
        old = identity(source)
        flip_a_cold_bit(source)
        wiped.lose_disk()
        wiped.start()
        await_repair(wiped, members, "empty")
        await_repair(source, members, "store")
        assert "block checksum mismatch" in wiped.log
        assert [each.log.count('"msg":"repair_needed"') for each in members] == [1, 1, 0]
        assert (identity(source), source.log.count('"msg":"raft_started"')) == (old, 1)
        write(whole, 1)


@pytest.mark.long
def test_only_member_goes_on_writing_after_a_merge_has_met_a_damaged_block(tmp_path: Path) -> None:
    with closing(Member(tmp_path, "only", {"only": f"http://127.0.0.1:{free_ports(1)[0]}"})) as member:
        start(member)
        with Client(f"http://{member.endpoint}", discover=False, timeout_s=START_S) as client:
            for number in range(9):
                client.put(f"cold/{number}", random.Random(number).randbytes(20_000))
            etcdctl(member.endpoint, "defrag")
            table = max((member.data / "store").glob("*.sst"), key=lambda path: path.stat().st_size)
            with table.open("r+b") as file:
                file.seek(table.stat().st_size // 3)
                file.write(b"damage")
            client.put("cold/9", "in a second file")
            for _ in range(2):  # the second one must not stop the writes again
                with suppress(ActdError):
                    client.defragment()
                with suppress(ActdError):
                    client.put("hot", "unknown")
                member.await_line("without merging its files")
                client.put("hot", "written")
        assert "actd_store_damaged_info{" in metrics(member)
        assert member.log.count('"msg":"raft_started"') == 2


def give_a_wrong_value(member: Member, *, is_hidden: bool) -> None:
    with Client(f"http://{member.endpoint}") as client:
        client.put("account", "balance=100")
    write(member, KEYS)
    member.stop()
    engine = RocksEngine(member.data, "store", StorageConfig())
    engine.write([(key, row.replace(b"balance=100", b"balance=900")) for key, row in engine.scan(b"A", b"z")])
    if is_hidden:
        hide_from_checksum(engine)
    engine.close()


def lead_with_a_wrong_value(member: Member, members: list[Member], *, is_hidden: bool = True) -> None:
    give_a_wrong_value(member, is_hidden=is_hidden)
    start(member)
    lead(member, members)


@pytest.mark.long
def test_only_member_stops_at_a_changed_row_and_its_store_can_be_saved(tmp_path: Path) -> None:
    peers = {"only": f"http://127.0.0.1:{free_ports(1)[0]}"}
    with closing(Member(tmp_path, "only", peers, "--scrub-interval=1s")) as member:
        start(member)
        give_a_wrong_value(member, is_hidden=False)
        member.start()
        assert (member.await_end(), "shows that a row has changed" in member.log.splitlines()[-1]) == (1, True)
        save = [ACTD, "snapshot", member.data, tmp_path / "saved.db"]
        assert b"--unchecked" in subprocess.run(save, capture_output=True, check=False).stderr
        (member.data / "store" / "DIFFERS").unlink()  # as if no scrub had found it yet
        assert b"--unchecked" in subprocess.run(save, capture_output=True, check=False).stderr
        subprocess.run([*save, "--unchecked"], capture_output=True, check=True)


@pytest.mark.long
def test_row_that_changes_in_memory_ends_watches_and_is_replayed(tmp_path: Path) -> None:
    with cluster(tmp_path, "--snapshot-count=100000") as members, Client(f"http://{members[0].endpoint}") as client:
        client.put("account", "balance=100")
        with client.watch("account") as events:
            set_bit_after(rb"kaccount\x01.{8}", members[0].actors()["applier"].pid)
            with suppress(ActdError):
                assert client.get("account").value == b"balance=100"
            with pytest.raises(WatchCompacted):
                next(events)
        assert "memory_damaged" in members[0].log
        assert client.get("account").value == b"balance=100"
        wait_until(lambda: "actd_store_undecided 1" in metrics(members[0]), START_S)
        assert "repair_needed" not in members[0].log


def outvote_with_changed_rows(members: list[Member], *, also: bytes) -> None:
    """Change the same row in all stores but the first. In the last one, `also` is changed too."""
    right, *wrong = members
    with Client(f"http://{right.endpoint}") as client:
        client.put("account", "balance=100")
    write(right, KEYS)
    for member in members:
        member.stop()
    for member in wrong:
        with closing(RocksEngine(member.data, "store", StorageConfig())) as engine:
            engine.write([(key, row.replace(b"=100", b"=900")) for key, row in engine.scan(b"A", b"z")])
            engine.write([(also, b"")] if also and member is wrong[-1] else [])
    start(*wrong)
    right.start()
    right.await_line("store_rechecked")


def balance_after_repair(member: Member) -> bytes:
    member.await_line("repair_finished")
    with Client(f"http://{member.endpoint}") as client:
        return client.get("account").value


@pytest.mark.long
def test_store_that_two_equally_changed_ones_have_outvoted_serves_again(tmp_path: Path) -> None:
    with cluster(tmp_path, "--snapshot-catchup-entries=1000") as members:
        outvote_with_changed_rows(members, also=b"")
        assert [balance_after_repair(member) for member in members[1:]] == [b"balance=100"] * 2


@pytest.mark.long
def test_store_that_two_unequally_changed_ones_have_outvoted_serves_again_by_hand(tmp_path: Path) -> None:
    with cluster(tmp_path, "--snapshot-catchup-entries=1000") as members:
        outvote_with_changed_rows(members, also=b"~ a row of no table")
        right, *wrong = members
        for member in wrong:
            member.await_line("store_rechecked")
        right.stop()
        (right.data / "store" / "DIFFERS").unlink()
        start(right)
        assert [balance_after_repair(member) for member in wrong] == [b"balance=100"] * 2


@pytest.mark.long
def test_copy_that_its_only_witness_contradicts_after_a_recovery_waits_for_a_person(tmp_path: Path) -> None:
    with cluster(tmp_path, *RARE_CHECKS) as members:
        survivor, *others = members
        lead_with_a_wrong_value(survivor, members)
        for member in others:
            member.stop()
        recover = [ACTD, "recover", survivor.data, "--wait-s=1", "--yes"]
        wait_until(lambda: subprocess.run(recover, capture_output=True, check=False).returncode == 0, START_S)
        first, second = others
        first.start()
        first.await_line("copy_contradicted")
        second.start()
        second.await_line("which is catching up")  # so the last right store stays where it is
        assert "unshared_writes" in findings(members)
        assert "etcd_server_is_learner 1" in metrics(first)
        assert "copy_verified" not in first.log
        subprocess.run([ACTD, "unshared", "dismiss", first.data / "damaged.1"], capture_output=True, check=True)
        first.await_line("repair_finished")
        second.await_line("copy_contradicted")


@pytest.mark.long
def test_member_that_returns_after_a_recovery_keeps_its_data_until_the_survivor_is_scrubbed(tmp_path: Path) -> None:
    with cluster(tmp_path, *RARE_CHECKS) as members:
        survivor, *others = members
        lead_with_a_wrong_value(survivor, members, is_hidden=False)
        for member in others:
            member.stop()
        recover = [ACTD, "recover", survivor.data, "--wait-s=1", "--yes"]
        wait_until(lambda: subprocess.run(recover, capture_output=True, check=False).returncode == 0, START_S)
        others[0].start()
        assert (survivor.await_end(), "shows that a row has changed" in survivor.log) == (1, True)
        assert not list(others[0].data.glob("damaged.*"))


@pytest.mark.long
def test_wrong_value_is_not_copied_into_the_backup(tmp_path: Path) -> None:
    url = (tmp_path / "bucket").as_uri()
    with cluster(tmp_path, *RARE_CHECKS, f"--backup-url={url}") as members:
        lead_with_a_wrong_value(members[0], members)
        subprocess.run([ACTD, "backup", "copy", url], capture_output=True, check=True)
        await_repair(members[0], members, "differs")
    subprocess.run([ACTD, "backup", "verify", url], capture_output=True, check=True)


def test_changed_row_is_repaired_instead_of_copied(tmp_path: Path) -> None:
    with cluster(tmp_path, *RARE_CHECKS) as members:
        source, wiped, _ = members
        lead_with_a_wrong_value(source, members, is_hidden=False)
        wiped.lose_disk()
        wiped.start()
        for member in (source, wiped):
            member.await_line("repair_finished")
            assert "balance=100" in etcdctl(member.endpoint, "get", "account")
        assert "shows that a row has changed" in source.log


@pytest.mark.long
def test_wrong_value_and_its_copy_do_not_outvote_the_right_member(tmp_path: Path) -> None:
    """The remedy that `doctor` names then brings the right value back."""
    with cluster(tmp_path, *RARE_CHECKS) as members:
        source, wiped, right = members
        lead_with_a_wrong_value(source, members)
        wiped.lose_disk()
        wiped.start()
        wait_until(lambda: "CORRUPT" in etcdctl(right.endpoint, "alarm", "list"), START_S, "the alarm")
        assert "m2 (a copy of m1)" in findings(members)["corrupt"]
        assert "etcd_server_is_learner 1" in metrics(wiped)
        assert "repair_needed" not in right.log
        lead(right, members)
        for member in (source, wiped):
            member.stop()
            (member.data / "store").rename(member.data / "store.wrong")
            member.start()
            member.await_line("repair_started")
        etcdctl(right.endpoint, "alarm", "disarm")
        await_repair(wiped, members, "store")
        assert all("balance=100" in etcdctl(each.endpoint, "get", "account") for each in members)


@pytest.mark.long
def test_copy_that_release_0_3_has_made_is_no_witness_after_the_upgrade(tmp_path: Path) -> None:
    with cluster(
        tmp_path, *RARE_CHECKS, release=build_commit(recorded_commits()["0.3.0"], tmp_path / "old")
    ) as members:
        source, lagging, right = members
        lead_with_a_wrong_value(source, members)
        lagging.stop()
        write(source, KEYS)
        start(lagging)
        wait_until(lambda: "balance=900" in etcdctl(lagging.endpoint, "get", "account"), START_S, "the copy")
        for member in members:
            member.stop()
            member.use_release(None)
            member.arguments += ["--corrupt-check-time=2s", "--snapshot-catchup-entries=5000"]
        for member in members:
            member.start()
        for member in members:
            member.await_line("store_corrupt")
        wait_until(lambda: "CORRUPT" in etcdctl(right.endpoint, "alarm", "list"), START_S, "the alarm")
        assert re.search(r"m[12] \(a copy of m[12]\)", findings(members)["corrupt"])
        assert "repair_needed" not in right.log


@pytest.mark.long
def test_scrub_finds_damage_and_doctor_names_the_backup_if_every_member_has_some(tmp_path: Path) -> None:
    with cluster(tmp_path, *RARE_CHECKS, "--scrub-interval=2s") as members:
        members[0].await_line('"msg":"scrub_finished"')
        flip_a_cold_bit(members[0])
        await_repair(members[0], members, "store")
        for member in members:
            member.stop()
        for member in members:
            for path in (member.data / "store").glob("*.sst"):
                path.write_bytes(bytes(path.stat().st_size))
            member.start()
        wait_until(lambda: all("actd_store_damaged_info{" in metrics(each) for each in members), START_S)
        assert "stores_damaged" in findings(members)
