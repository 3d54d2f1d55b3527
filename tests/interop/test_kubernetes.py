"""kube-apiserver and kubectl with members that kubeadm's manifests start; the commands of docs/kubernetes.md."""

import contextlib
import json
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
import yaml
from clusters import ROOT, START_S, wait_until
from kubeadm_machines import Machine, control_plane

from testing.launcher.process import Process

pytestmark = [pytest.mark.long, pytest.mark.processes, pytest.mark.timeout(9000)]
PAGE = (ROOT / "docs" / "kubernetes.md").read_text()
IMAGE = "registry.example/etcd:3.7.5-actd"
OBJECTS = 15_000
CONFIG_MAPS = "/registry/configmaps/"
TOKEN = "t" * 40
ETCDCTL = """
export ETCDCTL_ENDPOINTS=https://127.0.0.1:2379 ETCDCTL_CACERT=/etc/kubernetes/pki/etcd/ca.crt
export ETCDCTL_CERT=/etc/kubernetes/pki/etcd/server.crt ETCDCTL_KEY=/etc/kubernetes/pki/etcd/server.key
etcdctl """
SETTINGS = """
apiVersion: v1
kind: ConfigMap
metadata: {{name: settings}}
data: {{{data}}}
"""
WIDGETS = """
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.org}
spec:
  group: example.org
  names: {kind: Widget, plural: widgets}
  scope: Namespaced
  versions:
    - name: v1
      served: true
      storage: true
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
"""
WIDGET = """
apiVersion: example.org/v1
kind: Widget
metadata: {name: first}
spec: {size: 3}
"""
EVENT = """
apiVersion: v1
kind: Event
metadata: {name: restarted}
involvedObject: {kind: Pod, name: web, namespace: default}
"""
USAGE = """
import asyncio, json
from actd import AsyncClient, usage

async def main():
    async with AsyncClient() as client:
        found = {"top": await usage.top(client, 5), "slow": await usage.slow_requests(client)}
        found["du"] = [each async for each in usage.du(client, "/registry/")][-1]
    print(json.dumps({name: each.model_dump(mode="json") for name, each in found.items()}))

asyncio.run(main())
"""


def documented(heading: str) -> list[str]:
    """Return the command blocks of a section of the page as shell scripts."""
    (section,) = re.findall(rf"^## {heading}\n(.*?)(?=^## |\Z)", PAGE, re.MULTILINE | re.DOTALL)
    blocks = re.findall(r"^```console\n(.*?)^```", section, re.MULTILINE | re.DOTALL)
    return [re.sub(r"^\$ ", "", block, flags=re.MULTILINE) for block in blocks]


def apply(machine: Machine, text: str, options: str = "", *, fails: bool = False) -> str:
    return machine.run(f"kubectl apply {options} -f - <<'END'\n{text}\nEND", fails=fails)


@contextlib.contextmanager
def watched(machine: Machine, file: Path, *resource: str) -> Iterator[None]:
    """Write the kind of each change and the changed object to a file."""
    command = machine.command("kubectl", "get", *resource, "--watch", "--output-watch-events")
    with file.open("wb") as output, subprocess.Popen(command, stdout=output) as process:
        try:
            yield
        finally:
            process.kill()


def leader_of(machines: list[Machine]) -> Machine:
    (status,) = json.loads(machines[0].run(f"{ETCDCTL} endpoint status -w json"))
    listed = json.loads(machines[0].run(f"{ETCDCTL} member list -w json"))["members"]
    (name,) = [member["name"] for member in listed if member["ID"] == status["Status"]["leader"]]
    return next(machine for machine in machines if machine.name == name)


def test_kubernetes_works_while_leader_is_killed(tmp_path: Path) -> None:
    """Three members start with kubeadm's manifests. The API server uses the one on its machine."""
    flags = {"event_ttl": "5s", "etcd_compaction_interval": "5s"}
    with control_plane(tmp_path, 3, IMAGE, on_actd=True, **flags) as machines:
        first = machines[0]
        first.run("kubectl create secret generic mysecret --from-literal=password=tops3cret")
        assert "tops3cret" in first.run(f"{ETCDCTL} get /registry/secrets/default/mysecret")

        apply(first, SETTINGS.format(data="color: red"), "--server-side --field-manager=one")
        refused = apply(first, SETTINGS.format(data="color: blue"), "--server-side --field-manager=two", fails=True)
        assert 'conflict with "one"' in refused
        apply(first, SETTINGS.format(data="size: large"), "--server-side --field-manager=two")
        assert json.loads(first.run("kubectl get configmap settings -o jsonpath={.data}")) == {
            "color": "red",
            "size": "large",
        }

        apply(first, WIDGETS)
        first.run("kubectl wait --for=condition=Established --timeout=120s crd/widgets.example.org")
        wait_until(lambda: "widgets" in first.run("kubectl api-resources -o name"), START_S, "widgets are served")
        apply(first, WIDGET)
        assert first.run("kubectl get widgets -o jsonpath={.items[*].spec.size}") == "3"

        changes = tmp_path / "events"
        with watched(first, changes, "events"):
            # An event can expire before the watch begins.
            wait_until(
                lambda: apply(first, EVENT) and "DELETED" in changes.read_text(), START_S, "an event has expired"
            )
        compacted = "required revision has been compacted"
        wait_until(lambda: compacted in first.run(f"{ETCDCTL} get a --rev=1 2>&1 || true"), START_S, compacted)

        changes = tmp_path / "configmaps"
        with watched(first, changes, "configmaps"):
            wait_until(lambda: "settings" in changes.read_text(), START_S, "the watch has started")
            if leader_of(machines) is first:
                listed = json.loads(first.run(f"{ETCDCTL} member list -w json"))["members"]
                (transfer_target,) = [member["ID"] for member in listed if member["name"] == machines[1].name]
                first.run(f"{ETCDCTL} move-leader {transfer_target:x}")
            leader = leader_of(machines)
            assert leader is not first
            container = leader.kubelet.containers["etcd"][1]
            container.close()
            for number in range(20):
                made = f"configmap made-{number}"
                first.run(f"until kubectl create {made} || kubectl get {made}; do :; done")  # the first ones can fail
            wait_until(lambda: changes.read_text().count("made-") == 20, START_S, "all changes are reported")
        assert re.findall(r"ADDED +made-(\d+)", changes.read_text()) == [str(at) for at in range(20)]
        for machine in machines:  # the kubelet has started the member again
            machine.await_health()
            assert "tops3cret" in machine.run(f"{ETCDCTL} get /registry/secrets/default/mysecret")


def test_objects_that_were_deleted_from_the_store_come_back_by_undo(tmp_path: Path) -> None:
    """The API server keeps running, and its watchers see the objects go and return."""
    with control_plane(tmp_path, 1, IMAGE, on_actd=True) as (machine,):
        actdctl = f"{ETCDCTL} version >&2; {sys.executable} -m actd.ctl --command-timeout 1m"
        machine.run("kubectl create namespace shop")
        for number in range(5):
            machine.run(f"kubectl -n shop create configmap made-{number} --from-literal=number={number}")
        machine.run("kubectl -n shop create secret generic password --from-literal=password=tops3cret")

        def objects() -> dict[str, Any]:
            items = json.loads(machine.run("kubectl -n shop get configmaps,secrets -o json"))["items"]
            return {item["metadata"]["name"]: (item["metadata"]["uid"], item.get("data")) for item in items}

        before, changes = objects(), tmp_path / "changes"
        with watched(machine, changes, "-n", "shop", "configmaps"):
            wait_until(lambda: changes.read_text().count("ADDED") == 5, START_S, "the watch has started")
            time = datetime.now(UTC).isoformat()
            for kind in ("configmaps", "secrets"):
                machine.run(f"{ETCDCTL} del --prefix /registry/{kind}/shop/")
            wait_until(lambda: not objects(), START_S, "the objects are gone")
            machine.run("kubectl -n shop create secret generic later")

            assert "changed 5 keys" in machine.run(f"{actdctl} undo /registry/configmaps/shop/ --to {time} --yes")
            history = machine.run(f"{actdctl} history /registry/secrets/shop/ --json").splitlines()
            (revision,) = [each["revision"] for each in map(json.loads, history) if each["change"] == "delete"]
            machine.run(f"{actdctl} undo --revision {revision} --yes")
            wait_until(lambda: changes.read_text().count("ADDED") == 10, START_S, "the watcher has seen the undo")
        assert changes.read_text().count("DELETED") == 5
        after = objects()
        assert after.pop("later")
        assert after == before
        machine.run("kubectl -n shop label configmap made-0 still=writable")


def test_cluster_is_restored_to_the_second_before_a_deletion(tmp_path: Path) -> None:
    """Runs the commands of the page. The API server finds its objects, and a watch from before must list anew."""
    with control_plane(tmp_path, 1, IMAGE, on_actd=True) as (machine,):
        url, manifest = "file:///var/lib/bucket", machine.kubernetes / "manifests" / "etcd.yaml"
        pod = yaml.safe_load(manifest.read_text())
        pod["spec"]["containers"][0]["command"].append(f"--backup-url={url}")
        (tmp_path / "pod").write_text(yaml.safe_dump(pod))
        shutil.move(tmp_path / "pod", manifest)

        def await_backup(revision: int) -> None:
            def has_it() -> bool:
                listed = machine.run(f"actd backup list {url} || true")
                return any(int(each) >= revision for each in re.findall(r" to revision (\d+)", listed))

            wait_until(has_it, START_S, machine.logs)

        def objects() -> dict[str, Any]:
            items = json.loads(machine.run("kubectl -n shop get configmaps -o json"))["items"]
            return {item["metadata"]["name"]: item for item in items}

        await_backup(1)
        machine.await_health()
        machine.run("kubectl create namespace shop")
        for number in range(5):
            machine.run(f"kubectl -n shop create configmap made-{number} --from-literal=number={number}")
        before, time = objects(), datetime.now(UTC).replace(microsecond=0) + timedelta(seconds=1)
        wait_until(lambda: datetime.now(UTC) > time, START_S, "the next second has begun")
        machine.run(f"{ETCDCTL} del --prefix /registry/configmaps/shop/")
        seen = int(machine.run("kubectl -n shop create configmap later -o jsonpath={.metadata.resourceVersion}"))
        await_backup(seen)

        for script in documented("Restore to a time"):
            machine.run(f"URL={url} TIME={time.isoformat()}\n{script}")
        machine.await_health()
        assert objects() == before
        assert int(machine.run("kubectl -n shop create configmap new -o jsonpath={.metadata.resourceVersion}")) > seen
        watch = f"/api/v1/namespaces/shop/configmaps?watch=true&resourceVersion={seen}&timeoutSeconds=30"
        assert '"code":410' in machine.run(f"kubectl get --raw '{watch}'")


def test_api_server_starts_with_lists_and_deletes_15000_large_objects(tmp_path: Path) -> None:
    """Without RangeStream it reads their 150 MB in one response, and it watches them with their previous values."""
    with control_plane(tmp_path, 3, IMAGE, on_actd=True) as machines:
        first = machines[0]
        for machine in machines[1:]:
            (machine.kubernetes / "manifests" / "kube-apiserver.yaml").unlink()
        first.run("kubectl create namespace large")
        path, file = "/api/v1/namespaces/large/configmaps", tmp_path / "object.json"
        file.write_text(json.dumps({"metadata": {"generateName": "large-"}, "data": {"text": "x" * 10_000}}))
        with subprocess.Popen(first.command("kubectl", "proxy")) as proxy:
            try:
                first.run("until curl --silent --fail 127.0.0.1:8001/readyz; do :; done")
                post = f"-d {file} -H 'content-type: application/json' http://127.0.0.1:8001{path}"
                for _ in range(OBJECTS // 1000):
                    assert "1000 2xx" in first.run(f"h2load --h1 -n 1000 -c 10 {post}")
            finally:
                proxy.kill()
        manifest = first.kubernetes / "manifests" / "kube-apiserver.yaml"
        pod = yaml.safe_load(manifest.read_text())
        for streams in ("true", "false"):
            before = first.kubelet.containers["kube-apiserver"]
            pod["spec"]["containers"][0]["command"].append(f"--feature-gates=EtcdRangeStream={streams}")
            (tmp_path / "pod").write_text(yaml.safe_dump(pod))
            shutil.move(tmp_path / "pod", manifest)
            wait_until(
                lambda before=before: first.kubelet.containers.get("kube-apiserver", before) is not before,
                START_S,
                "the API server is started again",
            )
            first.await_health()
            assert first.run("kubectl get configmaps -n large -o name").count("large-") == OBJECTS
        changes = tmp_path / "changes"
        with watched(first, changes, "configmaps", "--namespace=large"):
            wait_until(lambda: changes.read_text().count("ADDED") == OBJECTS, START_S, "the watch has started")
            # In pages, because the API server ends a request after a minute.
            for _ in range(OBJECTS // 1000):
                first.run(f"kubectl delete --raw '{path}?limit=1000' > /dev/null")
            wait_until(lambda: changes.read_text().count("DELETED") == OBJECTS, START_S, "all deletions are reported")
        assert not any("actor_died" in machine.kubelet.containers["etcd"][1].log for machine in machines)


def test_top_du_slow_log_and_dashboard_name_the_api_server_that_lists_12_mb(tmp_path: Path) -> None:
    """Two of three clients make small writes. Without its cache, the API server reads each list from the store."""
    with control_plane(tmp_path, 1, IMAGE, on_actd=True, watch_cache="false") as (machine,):
        (tmp_path / "text").write_text("x" * 1_000_000)
        for number in range(12):
            machine.run(f"kubectl create configmap large-{number} --from-file={tmp_path}/text")
        loops = (
            "kubectl get --raw /api/v1/namespaces/default/configmaps > /dev/null",
            "kubectl create secret generic small-$(date +%s%N) > /dev/null",
            f"{ETCDCTL} put /config/color red > /dev/null",
        )
        stop = tmp_path / "stop"
        scripts = [f"until [ -e {stop} ]; do {loop}; sleep 0.5; done" for loop in loops]
        with contextlib.ExitStack() as stack:
            for script in scripts:
                stack.enter_context(subprocess.Popen(machine.command("sh", "-ec", script)))
            stack.callback(stop.touch)
            found: dict[str, Any] = {}

            def has_all_clients() -> bool:
                found.update(json.loads(machine.run(f"{ETCDCTL} version >&2; {sys.executable} <<'END'\n{USAGE}END")))
                prefixes = {row["name"] for row in found["top"]["prefixes"]}
                return {CONFIG_MAPS, "/registry/secrets/", "/config/"} <= prefixes

            wait_until(has_all_clients, START_S, lambda: str(found))
            start = f"{ETCDCTL} version; ACTD_DASHBOARD_TOKEN={TOKEN} exec actd dashboard"
            stack.callback(Process(machine.command("sh", "-ec", start), tmp_path / "dashboard.log").kill_tree)

            def overview(path: str) -> Any:
                get = f"curl -sf --retry 60 --retry-all-errors --retry-delay 1 -H 'Dashboard-Session: {TOKEN}'"
                return json.loads(machine.run(f"{get} '127.0.0.1:2382/api/overview/{path}'").strip().splitlines()[-1])

            wait_until(lambda: [row["name"] for row in overview("load")["prefixes"][:1]] == [CONFIG_MAPS], START_S)
            assert overview("usage?prefix=/registry/")["children"][0]["name"] == CONFIG_MAPS
            assert any(request["key"].startswith(CONFIG_MAPS) for request in overview("slow")["requests"])
        user, prefix = found["top"]["users"][0], found["top"]["prefixes"][0]
        assert (user["name"], prefix["name"]) == ("kube-apiserver-etcd-client", CONFIG_MAPS)
        assert prefix["out_bytes_per_s"] > 0.9 * found["top"]["total"]["out_bytes_per_s"]
        largest = found["du"]["children"][0]
        assert largest["name"] == CONFIG_MAPS
        assert largest["live_bytes"] > 0.9 * found["du"]["total"]["live_bytes"]
        slow = max(found["slow"]["requests"], key=lambda request: request["response_bytes"])
        assert slow["user"] == user["name"]
        assert slow["key"].startswith("/registry/configmaps/default/")
        assert '"msg":"slow_request"' in machine.kubelet.containers["etcd"][1].log


@pytest.mark.parametrize("size", [1, 3])
def test_documented_move_from_etcd_and_back(size: int, tmp_path: Path) -> None:
    """Runs all commands of the page. Copies between machines are made by the test."""
    with control_plane(tmp_path, size, IMAGE, on_actd=False) as machines:
        first = machines[0]
        first.run("kubectl create configmap before --from-literal=made=on-etcd")
        if size == 1:
            (move,) = documented("Move one control plane machine")
            first.run(move)
        else:
            stop, take_over, start = documented("Move several control plane machines")
            for machine in machines:
                machine.run(stop)
            shutil.copytree(machines[1].lib / "etcd", first.lib / "etcd-2")
            first.run(take_over)
            for machine in machines:
                shutil.move(first.lib / "taken-over" / machine.name, machine.lib / "etcd-new")
            for machine in machines:
                machine.run(start)
        for machine in machines:
            machine.await_health()
        assert first.run("kubectl get configmap before -o jsonpath={.data.made}") == "on-etcd"
        first.run("kubectl create configmap between --from-literal=made=on-actd")
        (check,) = documented("Check")
        assert "/registry/apiregistration.k8s.io/" in first.run(check)
        assert "on-actd" in first.run(f"{ETCDCTL} get /registry/configmaps/default/between")

        stop, save, restore = documented("Return to etcd")
        for machine in machines:
            machine.run(stop)
        first.run(save)
        for machine in machines:
            if machine is not first:
                for name in ("actd.db", "members"):
                    shutil.copy(first.lib / name, machine.lib / name)
            machine.run(restore)
        for machine in machines:
            machine.await_health()
        listed = first.run("kubectl get configmaps -o jsonpath={.items[*].data.made}")
        assert listed.split() == ["on-etcd", "on-actd"]
        assert "actd_" not in first.run("curl --silent http://127.0.0.1:2381/metrics")
