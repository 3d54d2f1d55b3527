"""Real members whose disks are lost or replaced one after the other, and old data that a person must look at."""

import json
import shutil
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest
from clusters import START_S, wait_until
from command_line import ctl
from flag_nodes import ACTD, READY, http_get
from test_never_empty import Member, start
from test_repair import await_repair, cluster, garble_the_identity, identity, metrics, write

from actd import Client
from storage.engine.disk import PosixDisk
from storage.kept_data import Unshared, write_mark

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.long]


def endpoint(member: Member) -> str:
    return f"--endpoints=http://{member.endpoint}"


def findings(member: Member) -> dict[str, dict[str, list[str]]]:
    report = json.loads(ctl("doctor", "--json", endpoint(member), code=None).out)
    return {finding["kind"]: finding for finding in report["findings"]}


def test_rolling_restart_onto_volumes_that_are_not_mounted_stops_at_the_second_member(tmp_path: Path) -> None:
    """It goes on when the volume is back, or with the command that `doctor` names."""
    with cluster(tmp_path) as members:
        first, second, third = members
        first.lose_disk()
        start(first)
        await_repair(first, members, "empty")
        assert "lost_disk" in findings(third)

        old = identity(second)
        second.kill()
        second.data.rename(tmp_path / "volume")
        second.start()
        second.await_line(f"actdctl repair allow {old}")
        write(third, 3)
        assert READY not in second.log
        second.lose_disk()
        (tmp_path / "volume").rename(second.data)
        start(second)
        wait_until(lambda: "actd_repair_held_info{" not in metrics(third), START_S)
        assert identity(second) == old
        assert "no repair of this member waits" in ctl("repair", "allow", "m2", endpoint(third), code=None).err

        second.lose_disk()
        second.start()
        second.await_line("actdctl repair allow")
        wait_until(lambda: all("actd_repair_held_info{" in metrics(each) for each in (first, third)), START_S)
        (command,) = findings(third)["repair_held"]["commands"]
        ctl(*command.split()[1:], endpoint(third))
        await_repair(second, members, "empty")


def passes(member: Member, page: str) -> bool:
    host, _, port = member.endpoint.partition(":")
    with suppress(OSError):
        return http_get((host, int(port)), page).startswith(b"HTTP/1.1 200")
    return False


def test_members_are_replaced_one_by_one_each_as_soon_as_the_last_is_ready(tmp_path: Path) -> None:
    """A rollout that has lost the quorum never ends, because the next repair needs one."""
    with cluster(tmp_path, "--disposable-disks") as members:
        for member, page in zip(members * 2, ("/readyz", "/health") * 3, strict=True):
            member.kill()
            shutil.rmtree(member.data)
            member.start()
            wait_until(lambda member=member, page=page: passes(member, page), START_S, lambda member=member: member.log)
        await_repair(members[-1], members, "empty")
        assert "lost_disk" not in findings(members[0])


def test_unshared_writes_are_a_finding_across_repairs_until_they_are_dismissed(tmp_path: Path) -> None:
    """The commands of the finding bring a lost write back."""
    with cluster(tmp_path) as members, Client(f"http://{members[0].endpoint}") as client:
        member = members[2]
        shared = client.status().raft_index
        client.put("only here", "precious")
        wait_until(lambda: ctl("get", "only here", endpoint(member), code=None).code == 0, START_S)
        for is_first in (True, False):
            member.kill()
            garble_the_identity(member)
            start(member)
            await_repair(member, members, "log")
            if is_first:
                write_mark(PosixDisk(member.data), "damaged.1", Unshared(shared, 0, 0, ""))
        client.delete("only here")

        export, plan, dismiss = (each.split() for each in findings(members[0])["unshared_writes"]["commands"])
        subprocess.run([ACTD, *export[1:]], cwd=tmp_path, check=True)
        assert ctl(*plan[1:-1], tmp_path / plan[-1], endpoint(member)).out.startswith(b"1 new, 0 to overwrite, 0 un")
        ctl("import", tmp_path / plan[-1], endpoint(member))
        assert ctl("get", "only here", endpoint(member)).out.strip() == b"precious"
        subprocess.run([ACTD, *dismiss[1:]], check=True)
        assert "unshared_writes" not in findings(members[0])
