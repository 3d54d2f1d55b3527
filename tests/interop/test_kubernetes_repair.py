"""Members repair themselves, and `actd recover` restores a quorum, under a kube-apiserver that is being written to."""

import contextlib
import json
import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from clusters import START_S, wait_until
from kubeadm_machines import Machine, control_plane
from test_kubernetes import ETCDCTL, IMAGE, watched
from test_repair import cut_the_log, flip_in_the_log, wipe

from testing.launcher.process import Process

pytestmark = [pytest.mark.long, pytest.mark.processes, pytest.mark.timeout(9000)]
WRITER = """
kubectl proxy > /dev/null & until curl --silent --fail --output /dev/null 127.0.0.1:8001/readyz; do sleep 1; done
text=$(head -c 20000 /dev/zero | tr '\\0' x)
for n in $(seq 100000); do
  curl --silent --output /dev/null --write-out "made-$n %{http_code} %{time_total}\\n" \\
    --json '{"metadata": {"name": "made-'$n'"}, "data": {"text": "'$text'"}}' \\
    127.0.0.1:8001/api/v1/namespaces/default/configmaps
  sleep 0.1
done
"""


@contextlib.contextmanager
def switched_off(machine: Machine) -> Iterator[Any]:
    """Kill the member of a machine, and keep the kubelet from starting it. Return what has its directory as `data`."""
    manifest, aside = machine.kubernetes / "manifests" / "etcd.yaml", machine.kubernetes / "etcd.yaml"
    member = machine.kubelet.containers["etcd"][1]
    assert member.process is not None
    member.process.pause()
    shutil.move(manifest, aside)
    member.close()
    wait_until(lambda: "etcd" not in machine.kubelet.containers, START_S, "the kubelet has noticed")
    yield SimpleNamespace(data=machine.lib / "etcd")
    shutil.move(aside, manifest)


def garble_the_store(member: Any) -> None:
    """It may have no tables yet."""
    (member.data / "store" / "CURRENT").write_text("garbled")


def voters(machine: Machine) -> dict[str, int]:
    listed = json.loads(machine.run(f"{ETCDCTL} member list -w json || echo '{{}}'")).get("members", ())
    return {each["name"]: each["ID"] for each in listed if each.get("name") and not each.get("isLearner")}


def make_leader(machine: Machine) -> None:
    """This works only when the member votes again."""
    urls = ",".join(f"https://10.0.0.{number}:2379" for number in (1, 2, 3))
    move = ETCDCTL.replace("https://127.0.0.1:2379", urls) + "move-leader {:x} 2>&1 || true"
    wait_until(
        lambda: "transferred" in machine.run(move.format(voters(machine).get(machine.name, 1))), 300, machine.logs
    )


def await_repair(machine: Machine) -> None:
    def is_repaired() -> bool:
        containers = dict(machine.kubelet.containers)
        metrics = machine.run("curl --silent http://127.0.0.1:2381/metrics || true")
        return "etcd" in containers and "repair_started" in containers["etcd"][1].log and 'state="done"' in metrics

    wait_until(is_repaired, 300, machine.logs)


def answers(writer: Process) -> list[tuple[str, int, float]]:
    """Return the name, HTTP status and seconds of each request so far."""
    return [(name, int(code), float(s)) for name, code, s in re.findall(r"(made-\d+) (\d+) ([\d.]+)\n", writer.log)]


def await_writes(writer: Process, count: int) -> None:
    before = len(answers(writer))
    wait_until(lambda: [code for _, code, _ in answers(writer)[before:]].count(201) >= count, 300, lambda: writer.log)


def test_first_machine_rejoins_after_it_has_lost_its_disk(tmp_path: Path) -> None:
    """Kubeadm has given it flags that name only itself."""
    with control_plane(tmp_path, 3, IMAGE, on_actd=True) as (first, second, third):
        (third.kubernetes / "manifests" / "kube-apiserver.yaml").unlink()
        first.run("kubectl create configmap before")
        make_leader(third)
        with switched_off(first) as member:
            wipe(member)
        await_repair(first)
        assert "raft_started" not in first.kubelet.containers["etcd"][1].log.partition("repair_needed")[0]
        first.await_health()
        first.run("kubectl get configmap before && kubectl create configmap after")
        second.run("kubectl get configmap after")


def test_clients_see_only_elections_while_members_repair_themselves(tmp_path: Path) -> None:
    """The leader is killed and damaged, in five ways. Then both other machines are lost, and return."""
    with (
        control_plane(tmp_path, 3, IMAGE, on_actd=True, has_disposable_disks=True) as machines,
        contextlib.ExitStack() as stack,
    ):
        first, *others = machines
        for machine in others:
            (machine.kubernetes / "manifests" / "kube-apiserver.yaml").unlink()
        stack.enter_context(watched(first, tmp_path / "changes", "configmaps"))
        writer = Process(first.command("sh", "-c", WRITER), tmp_path / "made")
        stack.callback(writer.kill_tree)

        def roll_back(member: Any) -> None:
            wipe(member)
            shutil.move(tmp_path / "copy", member.data)

        with switched_off(others[0]) as member:
            shutil.copytree(member.data, tmp_path / "copy")
        damages = (wipe, cut_the_log, roll_back, flip_in_the_log, garble_the_store)
        for damage, machine in zip(damages, others * 3, strict=False):
            for each in others:
                each.await_health()
            make_leader(machine)
            await_writes(writer, 30)
            with switched_off(machine) as member:
                damage(member)
            await_repair(machine)
        await_writes(writer, 10)
        seen = answers(writer)
        failed = [each for each in seen if each[1] != 201]
        print(f"{len(seen)} requests, failed: {failed}, longest: {sorted(s for _, _, s in seen)[-6:]} s")
        assert len(failed) <= 2 * len(damages), "at most the open request at each transfer and each kill of a leader"
        made = {name for name, code, _ in seen if code == 201}
        wait_until(lambda: made <= set((tmp_path / "changes").read_text().split()), START_S, "the watch has all")

        with switched_off(others[0]):
            with switched_off(others[1]):
                first.run("until actd recover /var/lib/etcd --yes; do sleep 1; done")
                await_writes(writer, 10)
            others[1].await_health()  # if both returned at once, one with a last write of its own would await a choice
        for machine in others:
            machine.await_health()
            make_leader(machine)
        assert made <= set(re.findall(r"made-\d+", first.run("kubectl get configmaps -o name")))
