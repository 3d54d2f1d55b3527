"""Copies, recoveries and empty members beside a cluster of real nodes, and the procedures of docs/timelines.md."""

import json
import re
import shutil
import subprocess
from contextlib import ExitStack, closing
from functools import partial
from itertools import product
from pathlib import Path

import pytest
from clusters import START_S, wait_until
from flag_nodes import ACTD, READY, FlagNode, etcdctl
from test_never_empty import REMOTE, Member, Running, running, start
from test_repair import garble_the_identity, lead, wipe

from actd import ActdError, Client
from protocol.sightings import Sighting
from storage.engine.disk import PosixDisk
from storage.kept_data import read_sightings
from testing.chaos.releases import labels_of
from testing.launcher.machine import free_ports

__all__ = ["running"]
pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.needs("etcdctl")]
QUICK = ("--heartbeat-interval=50", "--election-timeout=500")


def actd(*arguments: str | Path) -> tuple[int, str]:
    command = [ACTD, *arguments]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=200, check=False)
    return done.returncode, done.stdout + done.stderr


def recover(member: Member, wait_s: int = 1) -> None:
    wait_until(lambda: actd("recover", member.data, f"--wait-s={wait_s}", "--yes")[0] == 0, 120)


def timeline_of(member: Member) -> dict[str, str]:
    found: list[dict[str, str]] = []  # asked once, because a member that withdraws has none for a moment
    wait_until(
        lambda: found.extend(labels_of("actd_timeline_info", member.endpoint)) or found, START_S, lambda: member.log
    )
    return found[0]


def get(member: Member, key: str) -> bytes | None:
    """Return a value as soon as the member serves."""
    found = []

    def has_answered() -> bool:
        try:
            with Client(f"http://{member.endpoint}", discover=False, timeout_s=5) as client:
                found.append(client.get(key))
        except ActdError:
            return False
        return True

    wait_until(has_answered, 120, lambda: member.log)
    return found[0] and found[0].value


def sighted(member: Member) -> tuple[Sighting, ...]:
    return read_sightings(PosixDisk(member.data)).seen


def finding(member: Member, kind: str) -> str:
    command = [ACTD.with_name("actdctl"), "doctor", "--json", "--endpoints", f"http://{member.endpoint}"]
    output = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False).stdout
    return "".join(each["evidence"] for each in json.loads(output)["findings"] if each["kind"] == kind)


def await_backup(url: str) -> None:
    wait_until(lambda: "restorable from" in actd("backup", "list", url)[1], 120)


def fork(member: Member) -> str:
    return actd("fork", *member.arguments)[1]


@pytest.mark.long
def test_copy_is_silent_is_not_recovered_and_forks_without_touching_members_or_backup(
    running: Running, tmp_path: Path
) -> None:
    backup = f"--backup-url=file://{tmp_path}/bucket"
    first, *others = running(3, backup, *QUICK)
    await_backup(backup.partition("=")[2])
    copy = Member(tmp_path, "drill", {"drill": f"http://127.0.0.1:{free_ports(1)[0]}"}, backup, *QUICK)
    first.stop()
    shutil.copytree(first.data, copy.data)
    assert "in which its member runs" in fork(first)
    original = first.data.rename(tmp_path / "original")
    shutil.copytree(original, first.data)
    assert "its original runs, and has a member at this address" in fork(first)
    shutil.rmtree(first.data)
    original.rename(first.data)
    start(first)
    try:
        copy.start()
        copy.await_line("copy_waits")
        status, output = actd("recover", copy.data, "--wait-s=2", "--yes")
        assert (status, "is a copy" in output, "do not answer this one" in output) == (2, True, True), output
        copy.stop()
        assert "is a cluster of its own" in fork(copy)
        start(copy)
        etcdctl(copy.endpoint, "put", "precious", "drill")
        copy.await_line("this cluster is a fork")
        forked = timeline_of(copy)
        copy.stop()
        shutil.copytree(copy.data.rename(tmp_path / "former volume"), copy.data)
        start(copy)
        assert (timeline_of(copy), forked["origin"], copy.value()) == (forked, "fork", "drill")
        assert [member.value() for member in (first, *others)] == ["data"] * 3
        assert not any(word in member.log for member in others for word in ("other_timeline", "repair_needed"))
        assert len(list((tmp_path / "bucket" / "v1").glob("*/*"))) == 1, "one generation"
        for member in (copy, first, *others):
            member.kill()
        shutil.rmtree(tmp_path / "bucket" / "v1")
        start(copy)
        copy.await_line("this cluster is a fork")
    finally:
        copy.close()


@pytest.mark.long
def test_copy_that_was_recovered_while_the_cluster_was_down_takes_none_of_its_members(
    running: Running, tmp_path: Path
) -> None:
    members = running(3, *QUICK)
    copy = Member(tmp_path, "drill", {"drill": f"http://127.0.0.1:{free_ports(1)[0]}"}, *QUICK)
    for member in members:
        member.kill()
    shutil.copytree(members[0].data, copy.data)
    try:
        copy.start()
        recover(copy)
        members[1].start()
        members[1].await_line("other_timeline")
        members[1].await_line("election_started")
        start(members[0], members[2])
        assert [get(member, "precious") for member in members] == [b"data"] * 3
        assert not any("repair_needed" in member.log for member in members)
        assert "Timeline" in finding(members[1], "two_timelines")
    finally:
        copy.close()


def test_majority_that_has_gone_on_beside_a_recovery_stays_until_a_person_chooses(running: Running) -> None:
    alone, *majority = running(3, *QUICK)
    for member in majority:
        member.kill()
    recover(alone)
    etcdctl(alone.endpoint, "put", "side", "recovered")
    alone.kill()
    majority[1].arguments.append("--log-level=debug")
    start(*majority)
    for number in range(5):
        etcdctl(majority[0].endpoint, "put", "side", f"old {number}")
    start(alone)
    shown = partial(finding, majority[0], "two_timelines")
    counts = re.compile(r"of m1, .* has 1 writes, and the second 5|of m1 at .* has 5 writes, and the second 1")
    wait_until(lambda: counts.search(shown()), 120, shown)
    assert counts.search(finding(alone, "two_timelines"))

    majority[0].stop()
    wait_until(lambda: majority[1].log.count("election_started") > 8, 120)
    start(majority[0])
    assert [get(member, "side") for member in majority] == [b"old 4"] * 2, "a restart does not choose"

    old = timeline_of(majority[0])["timeline"]
    assert "on a member of the other cluster" in actd("timeline", "keep", old, majority[0].data, "--yes")[1]
    assert "Nothing was changed" in actd("timeline", "keep", old, alone.data)[1]
    status, output = actd("timeline", "keep", timeline_of(alone)["timeline"], majority[0].data, "--yes")
    assert (status, "Clients lose 5 writes" in output) == (0, True), output
    assert [get(member, "side") for member in majority] == [b"recovered"] * 2
    assert finding(majority[0], "unshared_writes")
    export = majority[0].data.with_name("unshared.jsonl")
    status, output = actd("unshared", "export", majority[0].data / "damaged.1", export)
    assert (status, "keys with a value: 1," in output, '"old 4"' in export.read_text()) == (0, True, True), output
    assert "this cluster: recovery" in actd("timeline", "show", majority[1].data)[1]


@pytest.mark.long
def test_forced_timeline_is_joined_by_each_member_when_it_is_added_there(running: Running) -> None:
    forced, *majority = running(3, *QUICK)
    forced.stop()
    forced.arguments.append("--force-new-cluster")
    start(forced)
    etcdctl(forced.endpoint, "put", "side", "forced")
    wait_until(
        lambda: "serving" in str([labels_of("actd_timeline_other_info", each.endpoint) for each in majority]), 120
    )
    leader = next(each for each in majority if labels_of("actd_timeline_other_info", each.endpoint))
    status, output = actd("timeline", "keep", timeline_of(forced)["timeline"], leader.data, "--yes")
    assert (status, output.count("actdctl member add")) == (0, 2), output
    for member in majority:
        member.await_line("Add it again")
    for member in majority:
        etcdctl(forced.endpoint, "member", "add", member.name, f"--peer-urls={member.peer_url}")
        member.await_line("repair_finished")
        assert get(member, "side") == b"forced"


@pytest.mark.long
def test_lost_majority_does_not_serve_beside_the_member_that_was_forced(running: Running) -> None:
    forced, *majority = running(3, "--heartbeat-interval=100", "--election-timeout=1000")
    for member in (*majority, forced):
        member.stop()
    forced.arguments.append("--force-new-cluster")
    start(forced)
    etcdctl(forced.endpoint, "put", "side", "forced")
    for member in majority:
        member.start()
    for member in majority:
        member.await_line("voting_stopped")
        wait_until(lambda member=member: timeline_of(member)["state"] == "superseded", 120)
    status, output = actd("timeline", "keep", timeline_of(forced)["timeline"], majority[0].data, "--yes")
    assert status == 0, output
    for member in majority:
        etcdctl(forced.endpoint, "member", "add", member.name, f"--peer-urls={member.peer_url}")
        member.await_line("repair_finished")
        assert get(member, "side") == b"forced"


@pytest.mark.long
def test_two_forced_members_report_each_other_and_one_command_chooses(running: Running) -> None:
    first, second = running(2, *QUICK)
    for member in (first, second):
        member.stop()
        member.arguments.append("--force-new-cluster")
    for member in (first, second):
        start(member)
        etcdctl(member.endpoint, "put", "side", member.name)
    for member in (first, second):  # the first key counts too if a member has stopped before it noted that commit
        said = partial(finding, member, "two_timelines")
        wait_until(lambda said=said: re.search(r"has [12] writes, and the second [12]", said()), 120, said)
    assert actd("timeline", "keep", timeline_of(first)["timeline"], second.data, "--yes")[0] == 0
    etcdctl(first.endpoint, "member", "add", second.name, f"--peer-urls={second.peer_url}")
    second.await_line("repair_finished")
    assert get(second, "side") == first.name.encode()


@pytest.mark.long
def test_sides_that_have_removed_each_other_after_a_recovery_both_say_so(running: Running) -> None:
    alone, *majority = members = running(3, *QUICK)
    table = json.loads(etcdctl(alone.endpoint, "member", "list", "-w", "json"))["members"]
    ids = {each["name"]: f"{each['ID']:x}" for each in table}
    for member in majority:
        member.stop()
    recover(alone)
    for member in majority:
        etcdctl(alone.endpoint, "member", "remove", ids[member.name])
    etcdctl(alone.endpoint, "put", "side", "alone")
    alone.stop()
    for member in majority:
        member.start()
    assert get(majority[0], "side") is None
    remove = ["etcdctl", f"--endpoints={majority[0].endpoint}", "member", "remove", ids[alone.name]]
    wait_until(lambda: subprocess.run(remove, capture_output=True, check=False).returncode == 0, START_S)
    etcdctl(majority[0].endpoint, "put", "side", "majority")
    for member in majority:  # they forget their notices of the removal
        member.stop()
    for member in members:
        member.start()
    for member in members:
        said = partial(finding, member, "two_timelines")
        wait_until(lambda said=said: re.search(r"has [12] writes, and the second [12]", said()), 120, said)
    assert actd("timeline", "keep", timeline_of(majority[0])["timeline"], alone.data, "--yes")[0] == 0
    etcdctl(majority[0].endpoint, "member", "add", alone.name, f"--peer-urls={alone.peer_url}")
    alone.await_line("repair_finished")
    assert get(alone, "side") == b"majority"


def _restore_alone(member: Member, name: str, directory: Path) -> None:
    """Make `directory / "new"` from a snapshot of `member`, as a cluster of only that one."""
    etcdctl(member.endpoint, "snapshot", "save", str(directory / "saved.db"))
    flags = [f"--name={name}", f"--initial-advertise-peer-urls={member.peer_url}"]
    flags += [f"--initial-cluster={name}={member.peer_url}", f"--data-dir={directory}/new"]
    status, output = actd("restore", directory / "saved.db", *flags)
    assert status == 0, output


@pytest.mark.long
@pytest.mark.parametrize("case", ["own file", "other name", "unrelated file"])
def test_old_majority_and_a_restore_report_each_other_and_only_a_successor_stops_an_old_one(
    running: Running, tmp_path: Path, case: str
) -> None:
    restored, *majority = running(3, "--heartbeat-interval=100", "--election-timeout=1000")
    name = "drill" if case == "other name" else restored.name
    _restore_alone(restored, name, tmp_path)
    restored.arguments += [f"--name={name}", f"--initial-cluster={name}={restored.peer_url}"]
    etcdctl(restored.endpoint, "put", "side", "old")
    for member in (*majority, restored):
        member.stop()
    if case == "unrelated file":
        for member in (*majority, restored):
            shutil.rmtree(member.data)
        start(*majority)
        etcdctl(majority[0].endpoint, "put", "side", "old")
        for member in majority:
            member.stop()
    shutil.rmtree(restored.data, ignore_errors=True)
    (tmp_path / "new").rename(restored.data)
    start(restored)
    for member in majority:
        member.start()
    for member in (*majority, restored):
        member.await_line("other_timeline")
    for member in majority:
        if case == "own file":
            member.await_line("voting_stopped")
        elif case == "other name":
            assert get(member, "side") == b"old"
        else:  # that majority was founded empty a moment ago
            wait_until(lambda: any("serving_stopped" in each.log for each in majority), START_S)


@pytest.mark.long
def test_young_cluster_goes_on_beside_its_own_snapshot_that_etcd_has_restored(running: Running, tmp_path: Path) -> None:
    restored, *majority = running(3, *QUICK)
    parent = timeline_of(restored)["timeline"]
    etcdctl(restored.endpoint, "snapshot", "save", str(tmp_path / "saved"))
    restored.lose_disk()
    peer_flags = [f"--initial-cluster=m1={restored.peer_url}", f"--initial-advertise-peer-urls={restored.peer_url}"]
    etcdctl("", "snapshot", "restore", f"{tmp_path}/saved", "--name=m1", f"--data-dir={restored.data}", *peer_flags)
    restored.arguments += peer_flags
    restored.start()
    restored.await_line("other_timeline")
    assert parent in actd("timeline", "show", restored.data)[1]
    wait_until(lambda: finding(majority[0], "two_timelines"), 120)
    assert [get(member, "precious") for member in majority] == [b"data"] * 2


@pytest.mark.long
def test_forced_timeline_is_given_up_with_the_machines_that_it_has_got(running: Running, tmp_path: Path) -> None:
    forced, *majority = running(3, *QUICK)
    forced.stop()
    forced.arguments.append("--force-new-cluster")
    start(forced)
    peers = {forced.name: forced.peer_url, "new": f"http://127.0.0.1:{free_ports(1)[0]}"}
    etcdctl(forced.endpoint, "member", "add", "new", f"--peer-urls={peers['new']}")
    with closing(Member(tmp_path, "new", peers, "--initial-cluster-state=existing")) as new:
        start(new)
        keep = partial(actd, "timeline", "keep", timeline_of(majority[0])["timeline"], forced.data)
        wait_until(lambda: "member add new" in keep()[1], 120)
        status, output = keep("--yes")
        assert status == 0, output
        new.await_line("has no place")
        add = ["etcdctl", f"--endpoints={majority[0].endpoint}", "member", "add", "new", f"--peer-urls={peers['new']}"]
        # It is refused as unhealthy until the forced member is back.
        wait_until(lambda: subprocess.run(add, capture_output=True, check=False).returncode == 0, START_S)
        new.await_line("repair_finished")
        assert timeline_of(new)["timeline"] == timeline_of(majority[0])["timeline"]


@pytest.mark.long
def test_members_stay_if_the_timeline_that_they_leave_for_is_gone(running: Running) -> None:
    alone, *majority = running(3, "--heartbeat-interval=100", "--election-timeout=2500")
    for member in majority:
        member.kill()
    recover(alone)
    alone.kill()
    start(*majority)
    etcdctl(majority[0].endpoint, "put", "side", "old")
    start(alone)
    wait_until(lambda: "serving" in str(labels_of("actd_timeline_other_info", majority[0].endpoint)), 120)
    majority[1].await_line("other_timeline")
    recovered = timeline_of(alone)["timeline"]
    alone.kill()  # a rival is remembered for ten election timeouts
    status, output = actd("timeline", "keep", recovered, majority[0].data, "--yes")
    assert status == 0, output
    for member in majority:
        member.await_line("departure_given_up")
    assert [get(member, "side") for member in majority] == [b"old"] * 2


@pytest.mark.long
@pytest.mark.parametrize("listens_on", ["0.0.0.0", "127.0.0.1"], ids=["listens first", "founds and gives way"])
def test_wiped_first_member_of_a_grown_cluster_rejoins(running: Running, tmp_path: Path, listens_on: str) -> None:
    (first,) = running(1, *QUICK)
    peers, added = {first.name: first.peer_url}, list[Member]()
    try:
        for name in ("m2", "m3"):
            peers[name] = f"http://127.0.0.1:{free_ports(1)[0]}"
            etcdctl(first.endpoint, "member", "add", name, f"--peer-urls={peers[name]}")
            added.append(Member(tmp_path, name, peers, "--initial-cluster-state=existing", *QUICK))
            start(added[-1])
        wait_until(lambda: first.log.count("members_promoted") == 2, 120)
        etcdctl(first.endpoint, "put", "after", "promotion")
        first.lose_disk()
        first.arguments.append(f"--listen-peer-urls={first.peer_url.replace('127.0.0.1', listens_on)}")
        first.start()
        first.await_line("repair_finished")
        assert get(first, "precious") == b"data"
        assert listens_on == "127.0.0.1" or "raft_started" not in first.log.partition("repair_needed")[0]
    finally:
        for member in added:
            member.close()


@pytest.mark.long
def test_empty_members_stop_for_a_restored_one_and_found_nothing_beside_their_backup(
    running: Running, tmp_path: Path
) -> None:
    url = f"file://{tmp_path}/bucket"
    restored, *empty = members = running(3, f"--backup-url={url}", *QUICK)
    await_backup(url)
    wait_until(lambda: "to revision 2 " in actd("backup", "list", url)[1], 120)
    for member in members:
        member.lose_disk()
    for member in empty:
        member.start()
    for member in empty:
        member.await_line("the backup has a history of cluster")
        assert READY not in member.log
        member.kill()
        member.arguments.remove(f"--backup-url={url}")
    start(*empty)
    etcdctl(empty[0].endpoint, "put", "only", "here")
    flags = [each for each in restored.arguments if each.startswith(("--name", "--data-dir", "--initial"))]
    assert actd("restore", url, *flags)[0] == 0
    start(restored)
    for member in empty:
        wait_until(lambda member=member: timeline_of(member)["state"] == "withdrawn", 120)
    with Client(f"http://{empty[0].endpoint}", discover=False, timeout_s=1) as client, pytest.raises(ActdError):
        client.get("only", serializable=True)
    status, output = actd("timeline", "keep", timeline_of(empty[0])["timeline"], empty[0].data, "--yes")
    assert (status, [get(member, "only") for member in empty]) == (0, [b"here"] * 2), output
    status, output = actd("timeline", "keep", timeline_of(restored)["timeline"], empty[0].data, "--yes")
    assert (status, [get(member, "precious") for member in empty]) == (0, [b"data"] * 2), output


@pytest.mark.long
def test_awaited_member_without_data_and_initial_flags_serves_nothing(running: Running) -> None:
    survivor, lost = running(2, *QUICK)
    lost.lose_disk()
    recover(survivor)
    lost.arguments = [each for each in lost.arguments if not each.startswith("--initial")]
    lost.start()  # on a loopback address it does not listen first
    lost.await_line("serving_stopped")
    lost.lose_disk()
    lost.arguments.append(f"--listen-peer-urls={lost.peer_url.replace('127.0.0.1', '0.0.0.0')}")
    lost.start()
    assert lost.await_end() != 0
    lost.arguments += re.findall(r'--initial[^ "]+', lost.log.rpartition("start it with")[2])
    start(lost)
    assert get(lost, "precious") == b"data"


@pytest.mark.long
def test_empty_members_stop_for_an_older_cluster_whose_id_the_flags_do_not_give(
    running: Running, tmp_path: Path
) -> None:
    restored, *empty = members = running(3, *QUICK)
    etcdctl(restored.endpoint, "snapshot", "save", str(tmp_path / "saved"))
    for member in members:
        member.lose_disk()
    flags = [each for each in restored.arguments if each.startswith(("--name", "--data-dir", "--initial"))]
    assert actd("restore", tmp_path / "saved", *flags, "--initial-cluster-token=restored")[0] == 0
    start(*empty)
    restored.start()
    for member in empty:
        wait_until(lambda member=member: timeline_of(member)["state"] == "withdrawn", 120)


@pytest.mark.long
def test_leader_that_is_restored_again_from_the_first_snapshot_is_repaired(running: Running, tmp_path: Path) -> None:
    members = running(3, *QUICK)
    etcdctl(members[0].endpoint, "snapshot", "save", str(tmp_path / "saved"))

    def restore(member: Member) -> None:
        member.lose_disk()
        flags = [each for each in member.arguments if each.startswith(("--name", "--data-dir", "--initial"))]
        assert actd("restore", tmp_path / "saved", *flags)[0] == 0

    for member in members:
        restore(member)
    start(*members)
    etcdctl(members[0].endpoint, "put", "precious", "later")
    assert [get(member, "precious") for member in members] == [b"later"] * 3
    lead(members[0], members)
    restore(members[0])
    members[0].start()
    assert get(members[0], "precious") == b"later"


def roll_back(member: Member, saved: Path) -> None:
    """Put older files into a directory that keeps its inodes, as the snapshot of a disk does."""
    for path in set(member.data.iterdir()) - {member.data / "lock"}:
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    shutil.copytree(saved, member.data, dirs_exist_ok=True)


@pytest.mark.long
@pytest.mark.parametrize("is_mounted", [False, True])
def test_only_voter_on_an_older_copy_returns_to_the_cluster_that_it_has_grown(
    running: Running, tmp_path: Path, *, is_mounted: bool
) -> None:
    """If its volume `is_mounted` afterwards, that hides the marked data."""
    (first,) = running(1, *QUICK)
    first.stop()
    shutil.copytree(first.data, tmp_path / "saved")
    start(first)
    peers = {"m1": first.peer_url}
    with ExitStack() as stack:
        for name, port in zip(("m2", "m3"), free_ports(2), strict=True):
            peers[name] = f"http://127.0.0.1:{port}"
            etcdctl(first.endpoint, "member", "add", name, f"--peer-urls={peers[name]}")
            last = stack.enter_context(closing(Member(tmp_path, name, peers, "--initial-cluster-state=existing")))
            start(last)
        first.kill()
        assert get(last, "precious") == b"data"
        etcdctl(last.endpoint, "put", "precious", "later")
        shutil.copytree(first.data, tmp_path / "volume")
        roll_back(first, tmp_path / "saved")
        first.start()
        first.await_line("repair_finished")
        assert get(first, "precious") == b"later"
        assert finding(last, "unshared_writes")
        if is_mounted:
            wait_until(lambda: [bool(each.keeper) for each in sighted(last)] == [True], START_S)
            assert not finding(last, "vanished_timeline")
            first.kill()
            roll_back(first, tmp_path / "volume")
            first.start()
            wait_until(lambda: first.peer_url in finding(last, "vanished_timeline"), START_S)


@pytest.mark.long
@pytest.mark.parametrize("is_cut", [False, True], ids=["by entries", "by a snapshot"])
def test_member_does_not_follow_a_majority_that_was_rolled_back(running: Running, tmp_path: Path, is_cut: bool) -> None:
    short_log = ("--snapshot-count=20", "--snapshot-catchup-entries=1") * is_cut
    witness, *majority = members = running(3, *QUICK, *short_log)
    for member in members:
        member.kill()
        shutil.copytree(member.data, tmp_path / f"saved {member.data.name}")
    start(*members)
    for _ in range(5):
        etcdctl(witness.endpoint, "put", "precious", "lost")
    for member in members:
        member.kill()
    for member in majority:
        roll_back(member, tmp_path / f"saved {member.data.name}")
    start(*majority)
    for _ in range(60 * is_cut):
        etcdctl(majority[0].endpoint, "put", "precious", "before the cut")
    witness.start()
    for _ in range(10):
        etcdctl(majority[0].endpoint, "put", "precious", "second history")
    witness.await_line("logs_diverged")
    assert ("the snapshot lacks" in witness.log) == is_cut
    wait_until(lambda: "It ignores member" in finding(majority[0], "diverged"), 120)
    wait_until(lambda: sighted(majority[0]), 120)
    witness.stop()
    assert actd("snapshot", witness.data, tmp_path / "lost.db")[0] == 0
    witness.data.rename(tmp_path / "other history")
    start(witness)
    assert get(witness, "precious") == b"second history"
    wait_until(lambda: witness.peer_url in finding(majority[0], "vanished_timeline"), 120)


@pytest.mark.long
@pytest.mark.parametrize("is_repaired_before", [False, True])
def test_rolled_back_majority_is_reported_although_the_witness_has_a_new_id(
    running: Running, tmp_path: Path, *, is_repaired_before: bool
) -> None:
    """If it is repaired afterwards, only its old log has the write, because no store was flushed."""
    witness, *majority = members = running(3, *QUICK)
    for member in members:
        member.kill()
        shutil.copytree(member.data, tmp_path / f"saved {member.data.name}")
    if is_repaired_before:
        wipe(witness)
    start(*members)
    for value in ("lost", "so the first one is known to be committed", "also on the disk"):
        etcdctl(witness.endpoint, "put", "precious", value)
    for member in members:
        member.kill()
    if not is_repaired_before:
        garble_the_identity(witness)
    for member in majority:
        roll_back(member, tmp_path / f"saved {member.data.name}")
    start(*majority)
    witness.start()
    if is_repaired_before:
        wait_until(lambda: "was added or repaired" in finding(majority[0], "diverged"), 120)
    else:
        witness.await_line("copy_contradicted")
        assert "another history" in actd("unshared", "list", witness.data)[1]


@pytest.mark.long
def test_older_majority_elects_no_leader_beside_a_witness_that_has_restarted(running: Running, tmp_path: Path) -> None:
    witness, *majority = members = running(3, *QUICK)
    for member in members:
        member.kill()
        shutil.copytree(member.data, tmp_path / f"saved {member.data.name}")
    start(*members)
    for value in ("later", "so the first one is known to be committed", "also on the disk"):
        etcdctl(witness.endpoint, "put", value, "kept")
    for member in members:
        member.kill()
    for member in majority:
        roll_back(member, tmp_path / f"saved {member.data.name}")
    witness.start()
    witness.await_line("raft_started")
    start(*majority)
    assert get(majority[0], "later") == b"kept"


@pytest.mark.long
def test_recover_names_the_later_log_of_a_member_that_it_does_not_know(running: Running) -> None:
    stale, repaired, *others = running(5, *QUICK)
    for member in (stale, repaired):
        member.kill()
    wipe(repaired)
    start(repaired)
    etcdctl(repaired.endpoint, "put", "precious", "kept")
    for member in others:
        member.kill()
    stale.start()
    wait_until(lambda: "has a later log" in actd("recover", stale.data, "--wait-s=2")[1], 120)
    recover(repaired)
    assert get(stale, "precious") == b"kept"


@pytest.mark.long
def test_clone_of_a_disk_at_another_address_never_takes_the_place_of_its_original(
    running: Running, tmp_path: Path
) -> None:
    original, *others = running(3, *QUICK)
    original.stop()
    with closing(Member(tmp_path, "clone", {"clone": f"http://127.0.0.1:{free_ports(1)[0]}"}, *QUICK)) as clone:
        original.data.rename(clone.data)  # it keeps the inodes
        shutil.copytree(clone.data, original.data)
        clone.start()
        clone.await_line("copy_waits")
        others[0].stop()
        others[1].await_line("election_started")
        start(original)
        assert (get(original, "precious"), READY in clone.log) == (b"data", False)


@pytest.mark.long
def test_copy_of_an_only_member_shares_neither_its_log_nor_its_timeline(running: Running, tmp_path: Path) -> None:
    (original,) = running(1, f"--wal-dir={tmp_path}/logs")
    timeline = timeline_of(original)["timeline"]
    original.stop()
    with closing(Member(tmp_path, "drill", {"drill": f"http://127.0.0.1:{free_ports(1)[0]}"})) as copy:
        hidden = original.data.with_name("hidden")
        for options, is_hidden in product(("-a", "-alL"), (False, True)):
            subprocess.run(["cp", options, original.data, copy.data], check=True)
            place = original.data.rename(hidden if is_hidden else original.data)
            assert "can change its original" in fork(copy)
            if not is_hidden:
                copy.start()
                copy.await_refusal("would write to its")
            place.rename(original.data)
            shutil.rmtree(copy.data)
        subprocess.run(["cp", "-aL", original.data, copy.data], check=True)
        start(copy)
        assert (copy.value(), timeline_of(copy)["timeline"] == timeline) == ("data", False)
        copy.stop()
        start(original)
        for _ in range(10):  # so that its log is the longer one
            etcdctl(original.endpoint, "put", "more", "data")
        original.stop()
        (original.data / "store").rename(tmp_path / "own store")
        (copy.data / "store").rename(original.data / "store")
        original.start()
        original.await_refusal("the store has timeline")


@pytest.mark.long
@pytest.mark.parametrize("is_copied", [False, True])
def test_only_voter_moves_while_its_learner_is_down(running: Running, tmp_path: Path, *, is_copied: bool) -> None:
    (old,) = running(1, *QUICK)
    first, second = (f"http://127.0.0.1:{port}" for port in free_ports(2))
    etcdctl(old.endpoint, "member", "add", "learner", "--learner", f"--peer-urls={first}")
    old.stop()
    with closing(Member(tmp_path, "moved", {"moved": second}, *QUICK)) as moved:
        shutil.copytree(old.data, moved.data) if is_copied else old.data.rename(moved.data)
        moved.start()
        if is_copied:
            moved.await_line("copy_waits")
            recover(moved)
        assert get(moved, "precious") == b"data"


def test_volume_of_an_only_member_does_not_serve_in_the_place_of_one_of_several(running: Running) -> None:
    (staging,) = running(1)
    staging.stop()
    peers = {name: f"http://127.0.0.1:{free_ports(1)[0]}" for name in (staging.name, "other")}
    with closing(Member(staging.directory, staging.name, peers)) as wrong:
        wrong.start()
        wrong.await_refusal("is a cluster of one voter")


def tried(directory: Path, name: str, url: str) -> Path:
    """Return where an only member has run. Call it first, or that cluster gives way as the younger one."""
    (directory / "trial").mkdir()
    with closing(Member(directory / "trial", name, {name: url})) as trial:
        start(trial)
        trial.stop()
    return trial.directory


@pytest.mark.parametrize("is_leftover", [False, pytest.param(True, marks=pytest.mark.long)])
def test_only_member_does_not_begin_to_serve_where_another_cluster_calls_it(
    running: Running, tmp_path: Path, *, is_leftover: bool
) -> None:
    """It has come to the place of a member, with flags that name nobody else. Or it was a trial before `member add`."""
    name, url = "new" if is_leftover else "m1", f"http://{REMOTE}:{free_ports(1)[0]}"
    trial = tried(tmp_path, name, url)
    members = running(3, *QUICK, host=REMOTE)
    if is_leftover:
        add = [ACTD.with_name("actdctl"), "member", "add", name, url, "--endpoints", f"http://{members[1].endpoint}"]
        wait_until(lambda: subprocess.run(add, check=False).returncode == 0, 120)
        peers = {name: url, **{each.name: each.peer_url for each in members}}
    else:
        members[0].stop()
        peers = {name: members[0].peer_url}
    with closing(Member(trial, name, peers, *["--initial-cluster-state=existing"] * is_leftover)) as wrong:
        wrong.start()
        wrong.await_line("serving_stopped")
        wait_until(lambda: timeline_of(wrong)["state"] == "withdrawn", START_S)
        wait_until(lambda: finding(members[1], "two_timelines") or is_leftover, START_S)
        assert actd("timeline", "keep", timeline_of(wrong)["timeline"], wrong.data, "--yes")[0] == 0
        assert (get(wrong, "precious"), get(members[1], "precious")) == (None, b"data")


@pytest.mark.long
def test_only_member_that_serves_is_only_reported_when_another_cluster_calls_it(
    running: Running, tmp_path: Path
) -> None:
    trial = tried(tmp_path, "m1", f"http://127.0.0.1:{free_ports(1)[0]}")
    first, *others = members = running(3, *QUICK, host=REMOTE)
    for member in members:
        member.kill()
    with closing(Member(trial, first.name, {first.name: first.peer_url}, *QUICK)) as moved:
        start(moved)
        start(*others)
        for member in moved, others[0]:
            wait_until(lambda member=member: finding(member, "two_timelines"), START_S)
        etcdctl(moved.endpoint, "put", "still", "serving")


@pytest.mark.long
@pytest.mark.parametrize("is_restored", [False, True])
def test_empty_members_stop_for_an_older_only_member_that_their_flags_name(
    running: Running, tmp_path: Path, *, is_restored: bool
) -> None:
    (old,) = running(1, *QUICK)
    old.stop()
    if is_restored:
        assert actd("snapshot", old.data, tmp_path / "saved")[0] == 0
        shutil.rmtree(old.data)
        flags = [each for each in old.arguments if each.startswith(("--name", "--data-dir", "--initial"))]
        assert actd("restore", tmp_path / "saved", *flags)[0] == 0
    peers = {old.name: old.peer_url, **{name: f"http://127.0.0.1:{free_ports(1)[0]}" for name in ("m2", "m3")}}
    with ExitStack() as stack:
        empty = [stack.enter_context(closing(Member(tmp_path, name, peers, *QUICK))) for name in ("m2", "m3")]
        start(*empty)
        old.arguments.append(f"--initial-cluster={','.join(map('='.join, peers.items()))}")
        start(old)
        for member in empty:
            member.await_line("serving_stopped")
        assert old.value() == "data"


@pytest.mark.long
def test_empty_members_stop_for_an_older_one_whose_log_is_damaged(running: Running) -> None:
    old, *empty = members = running(3, *QUICK)
    for member in members:
        member.kill()
    for member in empty:
        member.lose_disk()
    shutil.rmtree(old.data / "wal")
    start(*empty)
    old.start()
    wait_until(lambda: any("serving_stopped" in member.log for member in empty), START_S, lambda: old.log)
    assert old.peer_url in finding(next(each for each in empty if "serving_stopped" in each.log), "two_timelines")


@pytest.mark.long
@pytest.mark.needs("etcd")
def test_member_of_etcd_with_the_same_flags_is_reported_and_stops_nobody(tmp_path: Path) -> None:
    peers = {f"m{at}": f"http://127.0.0.1:{port}" for at, port in enumerate(free_ports(3))}
    with ExitStack() as stack:
        old, *empty = [stack.enter_context(closing(Member(tmp_path, name, peers, *QUICK))) for name in peers]
        start(*empty)
        etcd = stack.enter_context(closing(FlagNode(tmp_path, "etcd", old.arguments, command=["etcd"])))
        etcd.start()
        wait_until(lambda: old.peer_url in finding(empty[0], "two_timelines"), START_S)
        etcdctl(empty[0].endpoint, "put", "still", "serving")
        etcd.close()
        wait_until(lambda: old.peer_url in finding(empty[0], "vanished_timeline"), START_S)


@pytest.mark.long
def test_damaged_identity_is_written_anew_while_the_member_runs(running: Running) -> None:
    (member,) = running(1, "--scrub-interval=1s")
    (member.data / "identity.json").write_text("damaged")
    wait_until(lambda: (member.data / "identity.json").read_text() != "damaged", START_S)
    member.kill()
    start(member)
    assert member.value() == "data"


@pytest.mark.long
def test_writes_below_the_mount_points_are_a_finding_until_a_person_chooses(running: Running, tmp_path: Path) -> None:
    members = running(3, *QUICK)
    for member in members:
        member.kill()
        member.data.rename(tmp_path / f"{member.name}.volume")
    start(*members)
    etcdctl(members[0].endpoint, "put", "hidden", "write")
    for member in members:
        member.stop()
        member.data.rename(tmp_path / f"{member.name}.bare")
        (tmp_path / f"{member.name}.volume").rename(member.data)
        member.start()
        wait_until(lambda: members[2].peer_url in str(sighted(members[0])), 120)
    members[0].stop()
    start(members[0])
    members[2].stop()
    members[2].data.rename(tmp_path / "unmounted")
    for _ in "without its volume", "with it":  # neither repair moves the hidden write aside
        members[2].start()
        members[2].await_line("repair_finished")
        if (tmp_path / "unmounted").exists():
            members[2].lose_disk()
            (tmp_path / "unmounted").rename(members[2].data)
    wait_until(lambda: members[2].peer_url in finding(members[0], "vanished_timeline"), 120)
    assert actd("timeline", "keep", timeline_of(members[0])["timeline"], members[0].data, "--yes")[0] == 0
    wait_until(lambda: not finding(members[0], "vanished_timeline"), 120)


@pytest.mark.parametrize("is_frozen", [False, pytest.param(True, marks=pytest.mark.long)])
def test_only_voter_that_returns_after_a_recovery_at_its_learner_joins_that(
    running: Running, tmp_path: Path, *, is_frozen: bool
) -> None:
    (voter,) = running(1, "--heartbeat-interval=100", "--election-timeout=1000")
    peers = {voter.name: voter.peer_url, "learner": f"http://127.0.0.1:{free_ports(1)[0]}"}
    etcdctl(voter.endpoint, "member", "add", "learner", "--learner", f"--peer-urls={peers['learner']}")
    with closing(Member(tmp_path, "learner", peers, "--initial-cluster-state=existing")) as learner:
        learner.start()
        wait_until(lambda: "unstarted" not in etcdctl(voter.endpoint, "member", "list"), 120)
        voter.process.pause() if is_frozen else voter.stop()
        recover(learner, wait_s=8 if is_frozen else 1)  # a shorter pause is not noticed
        etcdctl(learner.endpoint, "put", "side", "learner")
        voter.process.resume() if is_frozen else voter.start()
        voter.await_line("repair_finished")
        assert get(voter, "side") == b"learner"


@pytest.mark.long
def test_young_cluster_goes_on_beside_a_forgotten_machine_that_claims_a_members_address(
    running: Running, tmp_path: Path
) -> None:
    members = running(3, *QUICK)
    for member in members:
        member.kill()
    members[2].data.rename(tmp_path / "forgotten")
    listen = [
        f"--listen-{kind}-urls=http://127.0.0.1:{port}"
        for kind, port in zip(("peer", "client"), free_ports(2), strict=True)
    ]
    flags = [*members[2].arguments, *listen, f"--data-dir={tmp_path}/forgotten"]
    for member in members:
        shutil.rmtree(member.data, ignore_errors=True)
        member.arguments.append("--initial-cluster-token=anew")
    start(*members)
    with closing(FlagNode(tmp_path, "old", flags)) as old:
        old.start()
        wait_until(lambda: "Timeline" in finding(members[0], "two_timelines"), 120)
        etcdctl(members[0].endpoint, "put", "still", "serving")
    assert not any("serving_stopped" in member.log for member in members)
