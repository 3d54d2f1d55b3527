"""`actd migrate` against real etcd: the whole way, mistakes, and a kill of each party at each step."""

import re
import shutil
from pathlib import Path
from typing import Any

import pytest
from clusters import START_S, wait_until
from etcd_versions import INSTALLED, VERSIONS
from flag_nodes import FlagNode
from migration_site import PASSWORD, MigrationSite, await_output, run_actd, running_etcd, takes_writes

import actd
from actors.feeder.client import LocalClient
from actors.feeder.position import Position, feed_after
from actors.feeder.settings import FeederSettings, read_settings
from actors.supervisor.data_dir import FEEDER_SETTINGS, IDENTITY_FILE
from commands.migrate.etcd import Etcd
from protocol.commands import CommandKind
from protocol.errors import NodeError
from protocol.feed import SourceEntry
from protocol.protobuf.rpc_pb2 import CORRUPT, NOSPACE, PutRequest
from testing.launcher.machine import free_ports

pytestmark = [pytest.mark.processes, pytest.mark.timeout(900)]
OLDEST_AND_NEWEST = (INSTALLED, "3.7")


def contents(client: actd.Client) -> dict[str, Any]:
    found = client.get_prefix("", serializable=True)
    users = {name: client.auth.user_roles(name) for name in client.auth.users()}
    return {"revision": found.revision, "pairs": list(found), "leases": set(client.leases()), "users": users}


def await_equal(site: MigrationSite) -> None:
    wait_until(lambda: contents(site.new) == contents(site.old), START_S, "actd has what etcd has")


def await_line(command: FlagNode, text: str) -> None:
    wait_until(lambda: text in command.log or command.ended, START_S, lambda: command.log)
    assert text in command.log, command.log


@pytest.mark.long
@pytest.mark.parametrize("version", VERSIONS)
def test_etcd_is_followed_replaced_and_restored(tmp_path: Path, version: str) -> None:
    with running_etcd(tmp_path, version, is_secure=True) as site:
        old, new = site.old, site.new
        first = old.put("shop/held", "1", lease=old.lease_grant(600)).revision
        site.outrun_log()
        assert "The plan was not applied" in run_actd(*site.start_arguments(), status=1)
        assert len(old.members()) == 1
        assert "Copied" in site.follow()
        old.put("brief", "1", ttl_s=3)
        old.compact(first)
        old.auth.user_add("late", PASSWORD)
        shop = site.client(site.etcd, user="shop", password=PASSWORD)
        with pytest.raises(actd.PermissionDenied):
            shop.put("forbidden", "1")  # it is in the log
        wait_until(lambda: not old.get("brief"), START_S, "the lease has expired")
        await_equal(site)
        for refused in (lambda: new.put("a", "1"), lambda: new.get("a"), lambda: new.lease_grant(5)):
            with pytest.raises(actd.ActdError, match="read-only copy"):
                refused()
        assert [each.time is not None for each in new.changes("brief").changes] == [True, True]
        with shop.watch_prefix("shop/") as watch:
            before = contents(old)
            assert "actd takes writes" in site.migrate("switch", site.stop_option("TERM"), "--yes")
            assert contents(new) == before
            revision = shop.put("shop/new", "1").revision
            assert revision == before["revision"] + 1 == next(watch).pair.mod_revision
        assert "actd has taken over" in site.migrate("cancel", "--yes", status=2)
        client = [each for each in site.start_arguments() if each.startswith(("--cacert=", "--cert=", "--key="))]
        assert "no feeder" in run_actd("migrate", "cancel", tmp_path, "--endpoints", site.urls(site.etcd)[0], *client)
        before = contents(new)
        assert "Writes pause for about" in site.go_back()
        assert contents(site.old) == before
        assert takes_writes(site.old)
        site.actd.launch("n1")
        await_output("it can have newer data", "migrate", "back", site.data, "--to", tmp_path / "back")
        assert "something runs" in site.migrate("back", "--undo", "--yes", status=2)


@pytest.mark.long
@pytest.mark.parametrize("version", OLDEST_AND_NEWEST)
@pytest.mark.parametrize("compacts", [False, True])
def test_outage_beyond_the_log_of_etcd_skips_no_revision(tmp_path: Path, version: str, compacts: bool) -> None:
    with running_etcd(tmp_path, version) as site:
        old = site.old
        site.follow()
        old.put("ends", "1", lease=(ending := old.lease_grant(600)))
        await_equal(site)
        site.actd.kill_everything()
        old.lease_revoke(ending)
        old.put("begins", "1", ttl_s=500)
        old.auth.user_add("late", PASSWORD)
        site.outrun_log()
        deleted = old.delete_prefix("filler/1").revision
        old.compact(deleted if compacts else 2)
        site.actd.launch_separately()
        if compacts:
            site.await_status("etcd has compacted revisions")
            assert "there is no switch" in site.migrate("switch", "--yes", status=2)
        else:
            await_equal(site)
            assert "actd takes writes" in site.migrate("switch", site.stop_option(), "--yes")


@pytest.mark.long
@pytest.mark.parametrize("version", OLDEST_AND_NEWEST)
def test_promoted_or_lost_feeder_is_replaced_and_cancel_needs_no_node(tmp_path: Path, version: str) -> None:
    with running_etcd(tmp_path, version, 3) as site:
        old, members = site.old, site.old.members()
        site.follow()
        (learner,) = [each.id for each in old.members() if each.is_learner]
        old.member_promote(learner)
        site.await_status(f"etcdctl member remove {learner:x}")
        old.member_remove(learner)
        run_actd(*site.start_arguments("n1", "--yes"))
        site.await_status()
        site.actd.kill_node("n1")
        old.put("meanwhile", "1")
        run_actd(*site.start_arguments("n2", "--yes"))
        await_equal(site)
        site.actd.kill_everything()
        shutil.rmtree(site.actd.data)
        site.migrate("cancel", "--endpoints", site.urls(site.etcd)[0], "--learner-url", site.learner_url, "--yes")
        assert (old.members(), old.alarms()) == (members, ())


@pytest.mark.long
@pytest.mark.parametrize("version", OLDEST_AND_NEWEST)
@pytest.mark.parametrize(("megabytes", "differs"), [(0, True), (35, True), (35, False)])
def test_difference_prevents_the_switch_and_no_large_store_is_hashed(
    tmp_path: Path, version: str, megabytes: int, differs: bool
) -> None:
    with running_etcd(tmp_path, version) as site:
        old, node = site.old, LocalClient(site.data)
        for number in range(megabytes):
            old.put(f"large/{number}", bytes(1 << 20))
        site.follow()

        def has_compared() -> bool:
            old.put("brief", "")
            old.compact(old.delete("brief").revision, physical=True)
            return "Last equal hash: revision" in site.migrate("status")

        if version != INSTALLED:
            wait_until(has_compared, 2 * START_S, "a hash was compared")
        if differs:  # actd's put takes the revision of a txn that then fails there
            await_equal(site)
            wrong = SourceEntry(index=1, commands=[(CommandKind.PUT, PutRequest(key=b"z").SerializeToString())])
            wait_until(lambda: node.feed(feed_after(node.state(), {}, entries=[wrong])), START_S)
            old.txn().if_(actd.version("z") == 0).then(actd.Put("z", "right")).commit()
        output = site.migrate("switch", "--wait=1s", "--yes", status=2)
        assert ("there is no switch: at revision" if differs else "has not stopped") in output
        assert bool(old.metrics().value("etcd_mvcc_hash_rev_duration_seconds_count")) != bool(megabytes)


def kill_party(site: MigrationSite, party: str, command: FlagNode) -> None:
    """Kill one party, and start it again unless it is the command."""
    if party == "command":
        command.close()
    elif party == "feeder":
        next(each for each in site.actd.all_processes() if each.cmdline()[0].endswith(" feeder")).kill()
    else:
        cluster = site.etcd if party == "etcd" else site.actd
        cluster.kill_node(name := cluster.leader() or "n1")
        cluster.launch(name)


@pytest.mark.long
@pytest.mark.parametrize("party", ["command", "feeder", "etcd", "actd"])
@pytest.mark.parametrize("step", ["Comparing keys", "Switch from etcd", "Waiting until", "etcd has stopped"])
def test_repeated_switch_finishes_after_a_kill(tmp_path: Path, step: str, party: str) -> None:
    with running_etcd(tmp_path, "3.7", 3) as site:
        for flags in site.actd.flags.values():
            del flags["inherited-client-urls"]
        site.follow()
        acknowledged = site.old.put("probe", "").revision
        command = site.spawn("migrate", "switch", site.data, "--yes")
        await_line(command, "Waiting until" if step == "etcd has stopped" else step)
        if step == "etcd has stopped":
            site.etcd.kill_everything()
        kill_party(site, party, command)
        wait_until(lambda: command.ended or "Waiting until" in command.log, START_S, lambda: command.log)
        writable = [takes_writes(site.new), takes_writes(site.old)]
        assert not all(writable)
        command.close()

        def repeat() -> bool:
            output = site.migrate("switch", site.stop_option(), "--yes", status=None)
            if "Start etcd" in output:
                site.etcd.launch_separately()
            return "actd takes writes." in output or "actd takes writes," in output

        wait_until(repeat, 3 * START_S, "the switch has finished")
        assert site.new.put("after", "").revision > acknowledged + sum(writable)
        site.etcd.kill_everything()
        site.etcd.launch_separately()
        site.await_status("runs again")
        site.etcd.await_leader()
        assert not takes_writes(site.old)


@pytest.mark.long
@pytest.mark.parametrize("party", ["command", "etcd"])
@pytest.mark.parametrize("file", ["feeder", "feeder/wal", "feeder/*.db", "restoring/store"])
def test_repeated_start_finishes_after_a_kill(tmp_path: Path, file: str, party: str) -> None:
    with running_etcd(tmp_path, "3.7") as site:
        site.outrun_log()
        command = site.spawn(*site.start_arguments("n1", "--yes", "--no-run"))
        wait_until(lambda: command.ended or list(site.data.glob(file)), START_S, file)
        kill_party(site, party, command)
        command.await_end()
        site.follow()
        assert len(site.old.members()) == 2
        assert takes_writes(site.old)
        await_equal(site)


@pytest.mark.long
def test_switch_is_taken_back_if_etcd_goes_on(tmp_path: Path) -> None:
    with running_etcd(tmp_path, INSTALLED) as site:
        site.follow()
        ((copy := tmp_path / "copy") / FEEDER_SETTINGS).parent.mkdir(parents=True)
        for name in (IDENTITY_FILE, FEEDER_SETTINGS):
            shutil.copy(site.data / name, copy / name)
        assert "can be a copy" in run_actd("migrate", "cancel", copy, "--yes", status=2)
        assert "has not stopped" in site.migrate("switch", "--stop=true", "--wait=1s", "--yes", status=2)
        assert takes_writes(site.old)
        assert "was killed" in site.migrate("switch", "--stop=sleep 999; true", "--wait=1s", "--yes", status=2)
        for end in (FlagNode.stop, FlagNode.close):
            await_line(command := site.spawn("migrate", "switch", site.data, "--yes"), "Waiting until")
            end(command)
            assert takes_writes(site.old) == (end is FlagNode.stop)
        assert "a switch is unfinished" in site.migrate("status", status=1)
        site.migrate("cancel", "--yes")
        site.actd.kill_everything()
        site.actd.launch("n1")
        site.await_status("was cancelled")
        assert (takes_writes(site.old), takes_writes(site.new), len(site.old.members())) == (True, False, 1)


@pytest.mark.long
def test_other_alarm_that_opens_the_fence_prevents_the_switch(tmp_path: Path) -> None:
    with running_etcd(tmp_path, INSTALLED) as site:
        site.follow()
        await_line(command := site.spawn("migrate", "switch", site.data, "--yes"), "Waiting until")
        site.old.arm(alarm := actd.Alarm(member_id=1, kind=NOSPACE))
        site.old.disarm(alarm)
        assert takes_writes(site.old)
        site.etcd.stop()
        assert command.await_end()
        assert not takes_writes(site.new)


@pytest.mark.long
@pytest.mark.parametrize("version", OLDEST_AND_NEWEST)
def test_hash_checks_and_restarts_of_etcd_get_no_harmful_answer(tmp_path: Path, version: str) -> None:
    with running_etcd(tmp_path, version) as site:
        site.follow()
        site.etcd.kill_everything()
        member = site.etcd.launch("n1", f"--{'experimental-' * (version == INSTALLED)}corrupt-check-time=1s")
        wait_until(
            lambda: len(re.findall("(?i)failed hash kv|hash-kv error", member.log)) > 2, START_S, lambda: member.log
        )
        assert takes_writes(site.old)
        await_equal(site)


@pytest.mark.long
def test_etcd_that_has_the_same_id_and_another_past_is_not_followed(tmp_path: Path) -> None:
    with running_etcd(tmp_path, INSTALLED) as site:
        site.follow()
        site.etcd.kill_everything()
        shutil.rmtree(site.etcd.data)
        site.start_etcd()
        assert "it was restored" in run_actd(*site.start_arguments("n1", "--yes"), status=2)


@pytest.mark.long
def test_cluster_without_a_switch_leaves_etcd_its_port(tmp_path: Path) -> None:
    with running_etcd(tmp_path, INSTALLED) as site:
        site.etcd.kill_everything()
        site.actd.launch("n1", "--initial-cluster-state=new")
        site.new.put("a", "")
        assert not takes_writes(site.old)


@pytest.mark.long
def test_etcd_whose_disk_was_rolled_back_is_not_followed(tmp_path: Path) -> None:
    with running_etcd(tmp_path, INSTALLED) as site:
        site.follow()
        shutil.copytree(site.etcd.data / "n1", tmp_path / "image")
        for _ in range(5):
            site.old.put("lost", "")
        await_equal(site)
        site.etcd.kill_everything()
        site.etcd.launch("n1", f"--data-dir={tmp_path / 'image'}")
        site.await_status("etcd has another history")


@pytest.mark.long
def test_init_takes_a_snapshot_of_etcd(tmp_path: Path) -> None:
    with running_etcd(tmp_path, INSTALLED) as site:
        site.old.put("a", "1")
        site.old.snapshot(tmp_path / "etcd.db")
        port, root = free_ports(1)[0], tmp_path / "node" / "users" / "root"
        options = ["--host=127.0.41.1", f"--port={port}", "--dir=node", "--restore=etcd.db"]
        site.spawn("init", *options).await_ready()
        files: Any = {"ca": root / "ca.pem", "cert": root / "client.pem", "key": root / "client.pem"}
        with actd.Client([f"https://127.0.41.1:{port}"], **files) as client:
            assert contents(client)["pairs"] == contents(site.old)["pairs"]


@pytest.mark.long
@pytest.mark.parametrize("version", OLDEST_AND_NEWEST)
def test_young_etcd_is_copied_with_its_users_and_a_stray_fence_is_reported(tmp_path: Path, version: str) -> None:
    with running_etcd(tmp_path, version, is_secure=True) as site:
        assert re.search(r"users [1-9].*Asking etcd for a snapshot", site.follow(), re.DOTALL)
        await_equal(site)
        (learner,) = [each.id for each in site.old.members() if each.is_learner]
        site.old.arm(actd.Alarm(member_id=learner, kind=CORRUPT))
        wait_until(lambda: site.new.member_status().feeder.problems, START_S)
        site.migrate("switch", "--undo")
        site.old.arm(actd.Alarm(member_id=learner, kind=CORRUPT))
        wait_until(lambda: takes_writes(site.old), START_S, "the feeder has lifted the late fence")
        assert "actd takes writes" in site.migrate("switch", site.stop_option(), "--yes")


@pytest.mark.long
def test_difference_after_the_comparison_is_found_although_the_revisions_are_equal(tmp_path: Path) -> None:
    with running_etcd(tmp_path, INSTALLED) as site:
        site.follow()
        node, etcd = LocalClient(site.data), Etcd(read_settings(site.data) or FeederSettings(), "")
        with etcd.client:
            etcd.compare(node, Position.of(node.state()))
            site.old.put("brief", "")
            site.old.delete("brief")
            await_equal(site)
            etcd.compare_changes(node)
            wrong = SourceEntry(index=1, commands=[(CommandKind.PUT, PutRequest(key=b"z").SerializeToString())])
            wait_until(lambda: node.feed(feed_after(node.state(), {}, entries=[wrong])), START_S)
            site.old.txn().if_(actd.version("z") == 0).then(actd.Put("z", "right")).commit()
            with pytest.raises(NodeError, match="b'z' differs"):
                etcd.compare_changes(node)
            etcd.note_suspect(node)
            assert Position.of(node.state()).has_wrong_keys
