"""Runs a control plane of Kubernetes on three members of actd, and of etcd: `python -m tools.bench.kwok`.

kwok plays the kubelets of many nodes. Deployments ask for all pods at once. When half of them run, the store's leader
is killed, and it restarts ten seconds later. The latencies are those in the API server's metrics.

kube-apiserver, kube-controller-manager and kube-scheduler are in the server binaries of
https://kubernetes.io/releases/download/ (tried: 1.34), and kwok is at https://github.com/kubernetes-sigs/kwok/releases
(tried: 0.8).
"""

import http.client
import json
import re
import shutil
import ssl
import time
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from commands.command import Command
from tools.bench.clients.api_server import TOKEN, start_api_server
from tools.bench.clients.grpc_load import BenchFailed
from tools.bench.compare_servers import conditions
from tools.bench.go_programs import default_etcd
from tools.bench.report import Figures, Report, listed
from tools.bench.target import ACTD, Members, cpu_seconds, pss_bytes

PROGRAMS: Final = ("kube-apiserver", "kube-controller-manager", "kube-scheduler", "kwok")
STAGES: Final = Path(__file__).with_name("kwok_stages.yaml")
DEPLOYMENTS: Final = "/apis/apps/v1/namespaces/default/deployments"
PODS: Final = "/api/v1/namespaces/default/pods"
REPLICAS: Final = 50
DOWN_S: Final = 10
POLL_S: Final = 2
STALL_S: Final = 120
"""A run has failed when no further pod has started for so long."""
CALLS_MIN: Final = 100
"""A kind of call that is rarer has no p99."""

Metrics = dict[str, list[tuple[dict[str, str], float]]]
"""The labels and the value of each series, by the name of the metric."""

app = Command("bench.kwok", __doc__)


def parse_metrics(text: str) -> Metrics:
    metrics: Metrics = defaultdict(list)
    for name, labels, value in re.findall(r"^(\w+)\{(.*)\} (\S+)$", text, re.MULTILINE):
        metrics[name].append((dict(re.findall(r'(\w+)="([^"]*)"', labels)), float(value)))
    return metrics


def p99_ms(buckets: Iterable[tuple[dict[str, str], float]]) -> float:
    """Return the p99 of histograms in seconds, interpolated within its bucket as Prometheus does."""
    counts: dict[float, float] = defaultdict(float)
    for labels, count in buckets:
        counts[float(labels["le"])] += count
    rank, lower, below = 0.99 * counts[float("inf")], 0.0, 0.0
    for upper, count in sorted(counts.items())[:-1]:
        if count >= rank > 0:
            return 1000 * (lower + (upper - lower) * (rank - below) / (count - below))
        lower, below = upper, count
    return 1000 * lower if rank else 0.0


def latencies(metrics: Metrics) -> Figures:
    """Return Kubernetes' objective, which holds for each resource and verb, and what the store has to do with it."""
    by_kind = defaultdict(list)
    for labels, count in metrics["apiserver_request_sli_duration_seconds_bucket"]:
        if labels["scope"] == "resource" and labels["verb"] not in ("WATCH", "CONNECT"):
            by_kind[labels["verb"], labels["resource"], labels["subresource"]].append((labels, count))
    calls = {kind: sum(count for labels, count in each if labels["le"] == "+Inf") for kind, each in by_kind.items()}
    worst = max((p99_ms(each) for kind, each in by_kind.items() if calls[kind] >= CALLS_MIN), default=0)

    def total(name: str, is_counted: Callable[[dict[str, str]], bool] = bool) -> float:
        return sum(value for labels, value in metrics[name] if is_counted(labels))

    store = "etcd_request_duration_seconds"
    return {
        "calls for one object, count": sum(calls.values()),
        "their p99, ms": p99_ms(bucket for each in by_kind.values() for bucket in each),
        "the highest p99 of a resource and verb (objective: 1,000), ms": worst,
        "calls with status 5xx, count": total("apiserver_request_total", lambda labels: labels["code"][0] == "5"),
        "calls of the store: mean, ms": 1000 * total(f"{store}_sum") / total(f"{store}_count"),
        "calls of the store: p99, ms": p99_ms(metrics[f"{store}_bucket"]),
    }


def node(number: int) -> dict[str, Any]:
    name, room = f"node-{number}", {"cpu": "64", "memory": "256Gi", "pods": "110"}
    labels = {"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": f"zone-{number % 3}"}
    return {"metadata": {"name": name, "labels": labels}, "status": {"capacity": room, "allocatable": room}}


def deployment(number: int, replicas: int) -> dict[str, Any]:
    labels = {"app": f"app-{number}"}
    container = {
        "name": "main",
        "image": f"registry.example.com/app-{number}:1",
        "env": [{"name": f"SERVICE_{each}_URL", "value": f"http://app-{number + each}:8080"} for each in range(10)],
        "resources": {"requests": {"cpu": "100m", "memory": "256Mi"}},
        "readinessProbe": {"httpGet": {"path": "/readyz", "port": 8080}},
    }
    template = {"metadata": {"labels": labels}, "spec": {"containers": [container]}}
    spec = {"replicas": replicas, "selector": {"matchLabels": labels}, "template": template}
    return {"metadata": {"name": labels["app"]}, "spec": spec}


class ControlPlane:
    """Kubernetes on a running cluster. Its programs end with that cluster."""

    def __init__(self, target: Members, programs: dict[str, str], qps: int) -> None:
        self._target = target
        self._cpu_s: dict[int, float] = {}
        """By process, so that those of a killed member still count."""
        self._memory_bytes_max = 0
        self._repeated: set[str] = set()
        url = start_api_server(programs["kube-apiserver"], target)
        certificate, _ = target.certificate_files()
        context = ssl.create_default_context(cafile=certificate)
        self._api = http.client.HTTPSConnection(url.removeprefix("https://"), timeout=STALL_S, context=context)
        file = target.directory / "kubeconfig"
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "bench", "cluster": {"server": url, "certificate-authority": str(certificate)}}],
            "users": [{"name": "bench", "user": {"token": TOKEN}}],
            "contexts": [{"name": "bench", "context": {"cluster": "bench", "user": "bench"}}],
            "current-context": "bench",
        }
        file.write_text(json.dumps(config))
        limits = ["--secure-port=0", "--leader-elect=false", f"--kube-api-qps={qps}", f"--kube-api-burst={qps}"]
        kubelets = [f"--config={STAGES}", "--manage-all-nodes", "--node-lease-duration-seconds=40", "--v=WARN"]
        self._programs = [
            target.spawn([programs[name], f"--kubeconfig={file}", *options])
            for name, options in (("kube-controller-manager", limits), ("kube-scheduler", limits), ("kwok", kubelets))
        ]

    def run(self, nodes: int, pods: int) -> Figures:
        """Create nodes and pods, and return the figures. Raise `BenchFailed` if the pods do not start."""
        for number in range(nodes):
            self._call("/api/v1/nodes", node(number), "POST")
        self._await("nodes are ready", self._ready_nodes, nodes)
        began = time.monotonic()
        for number, first in enumerate(range(0, pods, REPLICAS)):
            self._call(DEPLOYMENTS, deployment(number, min(REPLICAS, pods - first)), "POST")
        self._await("pods run", self._running_pods, pods // 2)
        cluster = self._target.cluster
        cluster.kill_node(leader := cluster.await_leader())
        typer.echo(f"{self._target.name}: killed the leader {leader}")
        back = time.monotonic() + DOWN_S

        def running_pods() -> int:
            if time.monotonic() > back and not cluster.running(leader):
                cluster.launch(leader)
            self._repeat_failed_starts()
            return self._running_pods()

        self._await("pods run", running_pods, pods)
        return {
            "until all pods run, s": time.monotonic() - began,
            **latencies(parse_metrics(self._call("/metrics"))),
            "the store's CPU time, s": sum(self._cpu_s.values()),
            "the store's most memory, MiB": self._memory_bytes_max / 2**20,
        }

    def _repeat_failed_starts(self) -> None:
        """A kubelet sends a status again after an error of the store, but kwok only when the pod has changed."""
        for line in set(self._programs[-1].log.splitlines()) - self._repeated:
            with suppress(BenchFailed):
                if failed := re.search(r"failed to patch pod ([\w-]+)", line):
                    change = {"metadata": {"annotations": {"again": str(time.time())}}}
                    self._call(f"{PODS}/{failed[1]}", change, "PATCH")
                self._repeated.add(line)

    def _call(self, path: str, body: object = None, method: str = "GET") -> str:
        kind = "merge-patch+json" if method == "PATCH" else "json"
        headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": f"application/{kind}"}
        self._api.request(method, path, json.dumps(body) if body else None, headers)
        response = self._api.getresponse()
        text = response.read().decode()
        if response.status >= http.client.BAD_REQUEST:
            raise BenchFailed(f"{path}: {response.status} {text[:300]}")
        return text

    def _cached(self, path: str) -> Any:
        """List objects from the API server's cache, which needs no leader."""
        return json.loads(self._call(f"{path}?resourceVersion=0"))["items"]

    def _ready_nodes(self) -> int:
        return sum(not each["spec"].get("taints") for each in self._cached("/api/v1/nodes"))

    def _running_pods(self) -> int:
        return sum(each["status"].get("readyReplicas", 0) for each in self._cached(DEPLOYMENTS))

    def _await(self, what: str, count: Callable[[], int], wanted: int) -> None:
        most, grown = 0, time.monotonic()
        while True:
            found, pids = count(), self._target.pids()
            self._cpu_s |= {pid: used for pid in pids if (used := cpu_seconds([pid]))}
            self._memory_bytes_max = max(self._memory_bytes_max, pss_bytes(pids))
            if found > most:
                most, grown = found, time.monotonic()
                typer.echo(f"{self._target.name}: {found:,} {what}")
            if found >= wanted:
                return
            for program in self._programs:
                if program.poll() is not None:
                    raise BenchFailed(f"a program has ended; see {program.log_file}")
            if time.monotonic() > grown + STALL_S:
                raise BenchFailed(f"only {found:,} {what}; see the logs in {self._target.directory}")
            time.sleep(POLL_S)


@app.command()
def main(
    nodes: Annotated[int, typer.Option(min=1, help="number of nodes")] = 1000,
    pods: Annotated[int, typer.Option(min=2, help="number of pods")] = 10_000,
    qps: Annotated[int, typer.Option(min=1, help="requests per second of the scheduler and of each controller")] = 100,
    programs: Annotated[str, typer.Option(help="directory of the four programs; default: PATH")] = "",
    etcd: Annotated[str, typer.Option(help="etcd binary; default: 3.7.5, built with Go")] = "",
    skip_etcd: Annotated[bool, typer.Option("--skip-etcd", help="measure only actd")] = False,
    directory: Annotated[Path, typer.Option(help="directory of data, logs and results")] = Path("build/kwok"),
) -> None:
    """Run Kubernetes on one server after the other, and print their figures."""
    paths = {
        name: str(Path(path).resolve()) for name in PROGRAMS if (path := shutil.which(name, path=programs or None))
    }
    if missing := [name for name in PROGRAMS if name not in paths]:
        raise BenchFailed(f"{', '.join(missing)}: not found; give their directory with --programs (see --help)")
    etcd = "" if skip_etcd else etcd or default_etcd()
    title = f"{nodes:,} nodes, {pods:,} pods, {qps} requests a second for each controller"
    report = Report(f"{title}, {conditions(etcd, directory)}", directory / "figures.json")
    for name, command in {"actd": list(ACTD), **({"etcd": [etcd]} if etcd else {})}.items():
        target = Members(name, directory / name, command)
        with target.running():
            figures = ControlPlane(target, paths, qps).run(nodes, pods)
        report.add(len(target.clients), name, figures)
        typer.echo(f"{name}: {listed(figures)}")
    typer.echo(f"\n{report.markdown()}\nwrote figures.md in {directory}")


if __name__ == "__main__":
    app()
