"""Control plane machines of kubeadm: each has its own network, /etc/kubernetes and /var/lib.

kubeadm writes the certificates and the manifests. `Kubelet` runs the containers of these manifests as processes, as
a container engine may be missing. An image is a directory with programs.
"""

import contextlib
import os
import shutil
import subprocess
import threading
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import yaml
from built_programs import built, go
from clusters import START_S, wait_until
from flag_nodes import ACTD, FlagNode
from namespaces import SEPARATE_MACHINE, Namespace

KUBERNETES = "1.37.3"
PACKAGES = (
    "k8s.io/kubernetes/cmd/kube-apiserver",
    "k8s.io/kubernetes/cmd/kubeadm",
    "k8s.io/kubernetes/cmd/kubectl",
    "go.etcd.io/etcd/etcdctl/v3",
    "go.etcd.io/etcd/etcdutl/v3",
    "go.etcd.io/etcd/server/v3",
)
BUILD_S = 7200
COMMAND_S = 300
KUBELET_PERIOD_S = 0.2
TERMINATION_GRACE_S = 10
"""Kubernetes waits 30 s by default."""
PROBES = ("startupProbe", "livenessProbe", "readinessProbe")

SWITCH = "ip link add switch type bridge; ip link set switch up"
CRICTL = """#!/bin/sh
# crictl ps --quiet --name PATTERN
ls {running} | grep -E "$4"
"""
KUBEADM = """
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {{advertiseAddress: {address}}}
nodeRegistration: {{name: {name}, criSocket: "unix:///run/containerd/containerd.sock"}}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: v{version}
apiServer: {{extraArgs: {api_server}}}
etcd:
  local:
    extraArgs: {etcd}
    {image}
"""


def programs() -> Path:
    """Return the directory with the programs of Kubernetes and etcd. Build them from their Go modules if necessary."""

    def build(target: Path) -> list[str]:
        version = {"gitVersion": f"v{KUBERNETES}", "gitMajor": "1", "gitMinor": KUBERNETES.split(".")[1]}
        settings = " ".join(f"-X k8s.io/component-base/version.{name}={value}" for name, value in version.items())
        options = ["-mod=readonly", "-buildvcs=false", f"-ldflags=-s -w {settings}", "-o", f"{target}/"]
        return ["sh", "-ec", '"$@"; mv "$0/server" "$0/etcd"', str(target), go(), "build", *options, *PACKAGES]

    return built("kubernetes", ["go.mod", "go.sum"], build, slow=True, timeout_s=BUILD_S)


def _terminate(process: FlagNode) -> None:
    """Stop a container, and kill it if it does not end: an API server without etcd waits for it."""
    assert process.process is not None, "the kubelet has started it"
    process.process.terminate()
    with contextlib.suppress(subprocess.TimeoutExpired):
        process.process.wait(TERMINATION_GRACE_S)
    process.close()


class Kubelet:
    """Runs the static pods of a machine, and starts containers again when they end.

    Args:
        manifests: the directory with a manifest for each pod.
        directory: the directory for logs.
        commands: for each image, the command that runs a program in it.
    """

    def __init__(self, manifests: Path, directory: Path, commands: Mapping[str, Sequence[str]]) -> None:
        self._manifests = manifests
        self._directory = directory
        self._commands = commands
        self.running = directory / "running"
        """A directory with a file for each container that runs."""
        self.running.mkdir()
        self.containers: dict[str, tuple[dict[str, Any], FlagNode]] = {}
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def wanted(self) -> dict[str, dict[str, Any]]:
        """Return the containers in the manifests. Each pod of a control plane has one."""
        found = {}
        for file in self._manifests.glob("*.yaml"):
            with contextlib.suppress(FileNotFoundError):  # it was moved away
                (found[file.stem],) = yaml.safe_load(file.read_text())["spec"]["containers"]
        return found

    def _run(self) -> None:
        while not self._stop.wait(KUBELET_PERIOD_S):
            wanted = self.wanted()
            for name, (container, process) in list(self.containers.items()):
                if process.ended or container != wanted.get(name):
                    _terminate(process)
                    (self.running / name).unlink()
                    del self.containers[name]
            for name in wanted.keys() - self.containers.keys():
                program, *arguments = wanted[name]["command"]
                command = [*self._commands[wanted[name]["image"]], program]
                process = FlagNode(self._directory, name, arguments, command=command)
                process.start()
                (self.running / name).touch()
                self.containers[name] = (wanted[name], process)

    def close(self) -> None:
        self._stop.set()
        self._thread.join(START_S)
        for _, process in self.containers.values():
            process.close()


class Machine:
    """A control plane machine. Its kubelet can run images of Kubernetes and etcd, and `actd_image`."""

    def __init__(self, directory: Path, switch: Namespace, number: int, actd_image: str) -> None:
        directory.mkdir()
        self.name, self.address = f"cp{number}", f"10.0.0.{number}"
        self.kubernetes, self.lib = directory / "kubernetes", directory / "lib"
        self._namespace = Namespace(SEPARATE_MACHINE, directory, network=True, neighbour=switch)
        cable = f"ip link add {self.name} type veth peer name eth0 netns {self._namespace.pid}"
        subprocess.run([*switch.prefix, "sh", "-ec", f"{cable}; ip link set {self.name} master switch up"], check=True)
        self._programs = directory / "programs"
        shutil.copytree(programs(), self._programs, copy_function=os.symlink)
        with_actd = directory / "actd"
        with_actd.mkdir()
        (with_actd / "etcd").symlink_to(ACTD)
        images = {
            actd_image: with_actd,
            "registry.k8s.io/etcd:3.7.0-0": self._programs,
            f"registry.k8s.io/kube-apiserver:v{KUBERNETES}": self._programs,
        }
        enter = [*self._namespace.prefix, "env"]
        self.kubelet = Kubelet(
            self.kubernetes / "manifests",
            directory,
            {image: [*enter, f"PATH={folder}:/usr/bin:/bin"] for image, folder in images.items()},
        )
        crictl = self._programs / "crictl"
        crictl.write_text(CRICTL.format(running=self.kubelet.running))
        crictl.chmod(0o755)
        variables = {
            "PATH": f"{self._programs}:{ACTD.parent}:{os.environ['PATH']}",
            "HOME": directory,
            "KUBECONFIG": "/etc/kubernetes/super-admin.conf",
        }
        self._administrator = [*enter, *(f"{name}={value}" for name, value in variables.items())]
        self.run(f"ip address add {self.address}/24 dev eth0; ip link set eth0 up")

    def command(self, *arguments: str) -> list[str]:
        """Return the command line that runs a program as the administrator."""
        return [*self._administrator, *arguments]

    def run(self, script: str, *, fails: bool = False) -> str:
        """Run shell commands as the administrator. Return their output, or their errors if they must fail."""
        command = self.command("sh", "-ec", script)
        done = subprocess.run(command, capture_output=True, text=True, errors="replace", timeout=COMMAND_S, check=False)
        assert (done.returncode != 0) == fails, f"{script}\n{done.stdout[-2000:]}\n{done.stderr[-3000:]}"
        return done.stderr if fails else done.stdout

    def healthy(self) -> bool:
        """Return whether all probes of all manifests succeed."""
        for container in self.kubelet.wanted().values():
            ports = {port["name"]: port["containerPort"] for port in container["ports"]}
            for probe in PROBES:
                get = container[probe]["httpGet"]
                url = f"{get['scheme'].lower()}://{get['host']}:{ports[get['port']]}{get['path']}"
                command = self.command("curl", "--silent", "--fail", "--insecure", "--output", "/dev/null", url)
                if subprocess.run(command, check=False).returncode:
                    return False
        return True

    def await_health(self) -> None:
        """Wait until all probes succeed."""
        wait_until(self.healthy, START_S, lambda: f"{self.name} is healthy: {self.logs()}")

    def logs(self) -> str:
        return "\n".join(f"{process.name}: {process.log[-3000:]}" for _, process in self.kubelet.containers.values())

    def close(self) -> None:
        """Kill all containers, and remove the namespace."""
        self.kubelet.close()
        self._namespace.close()


@contextlib.contextmanager
def control_plane(
    directory: Path, size: int, actd_image: str, *, on_actd: bool, has_disposable_disks: bool = False, **api_server: str
) -> Iterator[list[Machine]]:
    """Start a member of etcd or actd and an API server on each machine; return a context with the machines.

    `api_server` are additional flags of the API servers.
    """
    programs()  # it can skip the test, and a half-made machine would leave its process behind
    with contextlib.ExitStack() as stack:
        switch = stack.enter_context(contextlib.closing(Namespace(SWITCH, network=True)))
        machines = [
            stack.enter_context(contextlib.closing(Machine(directory / f"cp{number}", switch, number, actd_image)))
            for number in range(1, size + 1)
        ]
        members = ",".join(f"{machine.name}=https://{machine.address}:2380" for machine in machines)
        repository, _, tag = actd_image.rpartition("/etcd:")
        flags = [{"name": name.replace("_", "-"), "value": value} for name, value in api_server.items()]
        etcd = [{"name": "initial-cluster", "value": members}]
        etcd += [{"name": "disposable-disks", "value": "true"}] * has_disposable_disks
        for machine in machines:
            configuration = KUBEADM.format(
                address=machine.address, name=machine.name, version=KUBERNETES, api_server=flags, etcd=etcd,
                image=f"imageRepository: {repository}\n    imageTag: {tag}" if on_actd else "",
            )  # fmt: skip
            (machine.kubernetes / "kubeadm.yaml").write_text(configuration)
            if machine is not machines[0]:
                shutil.copytree(machines[0].kubernetes / "pki", machine.kubernetes / "pki", ignore=_own_certificates)
            for phase in ("certs all", "kubeconfig super-admin", "etcd local", "control-plane apiserver"):
                machine.run(f"kubeadm init phase {phase} --config /etc/kubernetes/kubeadm.yaml")
        try:
            for machine in machines:
                machine.await_health()
            yield machines
        except BaseException:
            for machine in machines:
                print(machine.logs())
            raise


def _own_certificates(_: str, names: list[str]) -> list[str]:
    """Return the files of a certificate directory that differ between machines.

    All machines have the same certificate authorities, and the same keys of service accounts.
    """
    return [name for name in names if "." in name and not name.startswith(("ca.", "front-proxy-ca.", "sa."))]
