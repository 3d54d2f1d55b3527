"""Each file of a release is installed as its users do it, and stores a key.

The tests build the checkout, unless the variable ACTD_RELEASE_FILES names a directory that `bin/release` has filled.
"""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest
import yaml
from clusters import ROOT, wait_until
from containers import own_podman
from flag_nodes import single_node
from programs import need

from protocol.versions import RELEASE
from tools.release import dependencies
from tools.release.installation import BASE_IMAGE, LIBRARIES, PYTHON

sys.path.append(str(Path(__file__).parents[1] / "interop"))
from built_programs import conda_program

pytestmark = [pytest.mark.long, pytest.mark.processes, pytest.mark.timeout(7200)]

READY_S = 180
VOLUME = """
apiVersion: v1
kind: PersistentVolume
metadata: {name: NAME}
spec:
  capacity: {storage: 10Gi}
  accessModes: [ReadWriteOnce]
  local: {path: /var/lib/NAME}
  nodeAffinity: {required: {nodeSelectorTerms: [matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]]}}
"""


def run(*command: str | Path, status: int | None = 0) -> str:
    """Return all output of a command, which must end with `status` unless that is None."""
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    assert status in (None, done.returncode), done.stdout
    return done.stdout.strip()


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    with own_podman(), pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setenv("PATH", f"{os.environ['PATH']}:{Path(conda_program('helm')).parent}")
        if not (directory := os.environ.get("ACTD_RELEASE_FILES")):
            directory = tmp_path_factory.mktemp("release")
            directory.chmod(0o755)
            run(ROOT / "bin/release", "--untagged", f"--into={directory}")
        yield Path(directory).resolve()


class Container:
    """A running container without a network."""

    def __init__(self, *arguments: str) -> None:
        self.id = run("podman", "run", "--detach", "--network=none", *arguments).split()[-1]

    def sh(self, script: str, status: int | None = 0) -> str:
        return run("podman", "exec", "--workdir=/root", self.id, "sh", "-ec", script, status=status)

    def await_unit(self) -> None:
        self.sh(f"timeout {READY_S} systemctl start actd || {{ journalctl -u actd; false; }}")


@pytest.fixture
def debian(files: Path) -> Iterator[Container]:
    """A machine that systemd has booted, with the package. It has no seccomp filter, so the unit's is the only one."""
    rights = ("--cap-add=SYS_ADMIN,MKNOD,SYS_PTRACE", "--security-opt=seccomp=unconfined", "--systemd=always")
    machine = Container(*rights, f"--volume={files}:/release:ro", BASE_IMAGE, "/lib/systemd/systemd")
    wait_until(lambda: machine.sh("systemctl is-system-running --wait", None) in ("running", "degraded"), READY_S)
    machine.sh("apt-get install --yes /release/actd_*.deb")
    yield machine
    run("podman", "rm", "--force", "--time=0", machine.id)


def test_deb_serves_in_its_sandbox_and_keeps_the_data_through_upgrade_and_purge(debian: Container) -> None:
    assert debian.sh("systemctl is-active actd", 3) == "inactive"
    debian.sh("install -d -o actd -g actd /mnt/backup")
    assert "fail" not in debian.sh("actd init --host 127.0.0.1 --backup-url file:///mnt/backup --systemd")
    assert debian.sh("systemctl is-enabled actd") == "enabled"
    debian.await_unit()
    debian.sh("actdctl put a 1; actd user shop --prefix /shop/; actd token; actd start --systemd")
    debian.sh("actd renew /var/lib/actd/users/shop")
    debian.sh("cp -r /var/lib/actd/users/shop /srv; chown -R nobody /srv/shop; actd renew /srv/shop")
    debian.sh("runuser -u nobody -- ln -sf /var/lib/actd/users/root/client.pem /srv/shop")
    debian.sh("actd renew /srv/shop; ! runuser -u nobody -- test -r /srv/shop/client.pem")
    for slip in ("actdctl --endpoints ''", "actdctl --user ''", "ETCDCTL_ENDPOINTS= actdctl"):
        debian.sh(f"! {slip} get a")
    assert "/env" not in debian.sh("actd user shop"), "root is to run no script of the user actd"
    assert "another user" in debian.sh("actd --config-file /var/lib/actd/actd.yaml", 1)
    assert debian.sh("find /var/lib/actd ! -user actd") == ""
    wait_until(lambda: "restorable from" in debian.sh("actdctl status", None), READY_S)

    pid = debian.sh("systemctl show --value -p MainPID actd")
    assert debian.sh(f"stat -c %U /proc/{pid}") == "actd"
    assert {"Seccomp:\t2", f"CapBnd:\t{0:016}"} <= set(debian.sh(f"cat /proc/{pid}/status").splitlines())
    assert "Read-only" in debian.sh(f"touch /proc/{pid}/root/etc/a", 1)
    is_compiled = "-linux_" in debian.sh("ls /release")
    assert ("/raft/configuration.cpython" in debian.sh(f"cat /proc/{pid}/maps")) == is_compiled
    assert debian.sh(f"readlink /proc/{pid}/exe") == f"/usr/lib/actd/python/bin/{PYTHON}"
    assert debian.sh("find /usr/lib/actd -perm /go=w ! -type l") == ""
    debian.sh("systemd-analyze security --threshold=20 actd")

    debian.sh("dpkg --install /release/actd_*.deb")
    assert debian.sh("systemctl is-active actd") == "active"
    assert debian.sh("systemctl show --value -p MainPID actd") != pid
    assert debian.sh("journalctl -u actd | grep -E 'Traceback|not permitted|denied|Failed with'", 1) == ""
    debian.sh("echo 'quota-backend-bytes: much' >> /var/lib/actd/actd.yaml")
    assert "upgrade no other" in debian.sh("dpkg --install /release/actd_*.deb", 1)
    debian.sh("sed -i /much/d /var/lib/actd/actd.yaml; dpkg --configure actd")
    debian.sh("cd /usr/share/actd; test -s alerts.yaml -a -s grafana.json")
    debian.sh("apt-get purge --yes actd; test ! -e /usr/lib/actd; ! systemctl is-active actd")
    debian.sh("dpkg --install /release/actd_*.deb; actd start --systemd")
    debian.await_unit()
    assert debian.sh("actdctl get a") == "1"


def test_deb_joins_in_another_directory_and_names_what_its_sandbox_forbids(debian: Container) -> None:
    first = "--host 127.0.0.2 --dir /home/first --backup-url file:///mnt"
    assert "cannot write below /home" in debian.sh(f"actd init {first} --systemd", 2)
    debian.sh("chown -R nobody: /home/first; systemd-run -u first -p Type=notify actd start --dir /home/first")
    users = debian.sh("grep Uid /proc/$(systemctl show --value -p MainPID first)/status")
    assert set(users.split()[1:]) == {"65534"}, "the node cannot become root again"
    joined = debian.sh("echo \"$(actd token --dir /home/first) --host 127.0.0.3 --dir '/srv/a b' --systemd\" | bash")
    assert "chown -R actd: /mnt" in joined
    debian.await_unit()
    debian.sh("actdctl put a 1")
    assert "starts another node" in debian.sh("actd init --host 127.0.0.4 --dir /var/lib/actd --systemd", 2)


def test_deb_runs_by_etcds_variables_with_a_zeromq_port(debian: Container) -> None:
    """The unit forbids netlink sockets, without which libzmq would abort at a TCP port."""
    variables = "DAEMON_ARGS= ETCD_DATA_DIR=/var/tmp/old ACTD_LISTEN_ZMQ_URLS=http://127.0.0.1:2390"
    debian.sh(f"printf '%s\\n' {variables} > /etc/default/actd")
    debian.await_unit()
    debian.sh("actdctl --endpoints tcp://127.0.0.1:2390 put a 1; ls /var/tmp/old")


def test_node_in_a_stricter_sandbox_serves_or_says_in_one_line_what_it_needs(debian: Container) -> None:
    start, node = "systemd-run --quiet -p User=actd -p StateDirectory=actd", "actd --data-dir /var/lib/actd/a"
    (line,) = debian.sh(f"{start} --pipe -p RestrictAddressFamilies=AF_INET {node}", 1).splitlines()
    assert "allow AF_UNIX" in line
    limits = "-p ProtectSystem=strict -p ProcSubset=pid -p SystemCallFilter=~@resources -p SystemCallErrorNumber=EPERM"
    debian.sh(f"{start} -u strict -p Type=notify {limits} {node} || ! journalctl -u strict")
    debian.sh("actdctl put a 1; actdctl snapshot a.db")
    debian.sh("""python3 -c 'from urllib.request import *; urlopen("http://127.0.0.1:2379/metrics")'""")


def test_checksums_cover_all_files_and_sbom_lists_the_pinned_libraries_of_the_deb(files: Path) -> None:
    checked = run("env", f"--chdir={files}", "sha256sum", "--check", "SHA256SUMS").splitlines()
    assert set(checked) == {f"{file.name}: OK" for file in files.iterdir() if file.name != "SHA256SUMS"}
    components = json.loads(next(files.glob("*.cdx.json")).read_text())["components"]
    listed = {each["name"]: each["version"] for each in components if each["purl"].startswith("pkg:pypi/")}
    assert listed.items() <= dependencies.pins().items()
    contents = run("dpkg-deb", "--contents", *files.glob("*.deb")).lower().split()
    folders = [each for each in contents if each.startswith(f"./{LIBRARIES}") and each.endswith(".dist-info/")]
    installed = {Path(each).stem.replace("_", "-") for each in folders}
    assert {each for each in installed if not each.startswith("actd")} == set(map("-".join, listed.items()))


def block(page: str, language: str) -> str:
    """Return the first block of code in this language."""
    return (ROOT / "docs" / page).read_text().split(f"```{language}\n")[1].partition("```")[0]


def test_wheels_install_as_their_page_says(files: Path, tmp_path: Path) -> None:
    script = block("releasing.md", "sh").replace(PYTHON, sys.executable).replace("~", str(tmp_path))
    run("env", "--unset=PYTHONPATH", f"--chdir={files}", "sh", "-ec", f"{script}{tmp_path}/actd-env/bin/pip check")
    programs = tmp_path / "actd-env/bin"
    with closing(single_node(tmp_path, command=[programs / "actd"])) as node:
        node.start()
        node.await_ready()
        run(programs / "actdctl", f"--endpoints={node.zmq}", "put", "a", "1")
        assert run(programs / "actdctl", f"--endpoints={node.zmq}", "get", "a") == "1"
        assert ("/raft/configuration.cpython" in Path(f"/proc/{node.pid}/maps").read_text()) == any(
            files.glob("*-linux_*")
        )


@pytest.fixture(scope="module")
def image(files: Path) -> str:
    """The name of the image, which is loaded from its file."""
    run("podman", "rmi", "--ignore", "localhost/actd", f"localhost/actd:{RELEASE}")
    run("podman", "load", "--input", *files.glob("*-image.tar"))
    return f"localhost/actd:{RELEASE}"


def test_image_runs_the_commands_of_compose_files_for_etcd(image: str) -> None:
    """Each container continues with the volume of the one before."""
    service = yaml.safe_load(block("containers.md", "yaml"))["services"]["etcd"]
    program, *flags = service["command"].split()
    health = " ".join(service["healthcheck"]["test"][1:])
    ways = ([image, program, *flags], [image, *flags], ["--env=ETCD_DATA_DIR=/etcd-data", image])
    for count, way in enumerate(ways, 1):
        node = Container("--volume", *service["volumes"], *way)
        wait_until(lambda node=node: "is healthy" in node.sh(health, None), READY_S)
        node.sh("/usr/local/bin/etcdctl put a 1")
        assert json.loads(node.sh("actdctl get a --json"))["version"] == count
        run("podman", "stop", "--time=60", node.id)
        assert run("podman", "wait", node.id) == "0"


@pytest.fixture
def kubernetes(image: str, tmp_path: Path) -> Iterator[Callable[..., str]]:
    """A function that runs a script in `tmp_path` on the only node of a cluster. It has the image and three volumes."""
    need("containerd", "host-local", "curl", "etcd", "ip", "openssl")
    pushed = image.replace("localhost", "registry.example")
    run("podman", "tag", image, pushed)
    pause = run("podman", "create", image).split()[-1]
    run("podman", "commit", '--change=CMD ["sleep", "infinity"]', pause, "localhost/pause")
    run("podman", "save", "--multi-image-archive", f"--output={tmp_path}/images.tar", pushed, "localhost/pause")
    folders = [str(Path(each).parent) for each in (sys.executable, conda_program("kubelet"), conda_program("coredns"))]
    path = ":".join([*folders, os.environ["PATH"]])
    env = ["env", f"--chdir={tmp_path}", f"PATH={path}", f"HOME={tmp_path}", f"KUBECONFIG={tmp_path}/kubeconfig"]
    unshare = ["unshare", "--mount", "--net", "--pid", "--mount-proc", "--kill-child"]
    with subprocess.Popen([*env, *unshare, Path(__file__).with_name("kubernetes_node.sh")]) as node:

        def sh(script: str, status: int | None = 0) -> str:
            enter = [
                "nsenter",
                f"--target={node.pid}",
                "--mount",
                "--net",
                f"--pid=/proc/{node.pid}/ns/pid_for_children",
            ]
            return run(*enter, *env, "sh", "-ec", script, status=status)

        try:
            wait_until(lambda: (tmp_path / "started").exists() or node.poll() is not None, 2 * READY_S)
            for name in ("a", "b", "c"):
                sh(f"mkdir /var/lib/{name}; echo '{VOLUME.replace('NAME', name)}' | kubectl create -f -")
            yield sh
        finally:
            node.kill()


def test_chart_runs_three_members_that_keep_a_key_through_a_rollout(
    files: Path, kubernetes: Callable[..., str], tmp_path: Path
) -> None:
    shutil.copy(*files.glob("*.tgz"), tmp_path)
    ready = f"kubectl rollout status statefulset/actd --timeout={2 * READY_S}s || ! kubectl describe pods"
    tls = "--cacert keys/ca.pem --cert keys/root.pem --key keys/root-key.pem"
    actdctl = f"actdctl {tls} --command-timeout 60s --endpoints actd-{{}}.actd-members.default.svc:2379"
    kubernetes("kubectl label namespace default pod-security.kubernetes.io/enforce=restricted")
    kubernetes(f"{block('containers.md', 'sh').strip()} --set spreadBy=,resources.requests.cpu=300m; {ready}")
    kubernetes(f"{actdctl.format(0)} put a 1")
    kubernetes(f"kubectl wait pdb/actd --for=jsonpath={{.status.disruptionsAllowed}}=1 --timeout={READY_S}s")

    upgrade = "helm upgrade actd ./actd-*.tgz --reuse-values"
    assert "keep members=3" in kubernetes(f"{upgrade} --set members=5", 1)
    assert "is unknown" in kubernetes(f"{upgrade} --set backup.recipient=age1", 1)
    assert "share no file system" in kubernetes(f"{upgrade} --set backup.url=file:///tmp", 1)
    assert "--backup-recipients=" in kubernetes(f"{upgrade} --dry-run --set backup.url=s3://b,backup.recipients=")
    kubernetes(f"{upgrade} --set backup.url=s3://absent --set-json flags.quota-backend-bytes=8000000000; {ready}")
    assert kubernetes(f"{actdctl.format(2)} get a") == "1"
    wait_until(lambda: "Backup to s3://absent" in kubernetes(f"{actdctl.format(1)} status", None), READY_S)
    assert kubernetes("kubectl get pods --output=jsonpath={..restartCount}") == "0 0 0"
    kubernetes("kubectl cordon $(kubectl get nodes --output=name); kubectl delete pod actd-0")
    kubernetes("kubectl wait statefulset/actd --for=jsonpath={.status.readyReplicas}=2")
    assert "is not ready" in kubernetes(upgrade, 1)
    kubernetes("helm get values actd --output=yaml > values.yaml; helm uninstall actd")
    assert "keep members=3" in kubernetes("helm install actd ./actd-*.tgz -f values.yaml --set members=7", 1)
    kubernetes("kubectl wait --for=delete pods --all --timeout=2m")
    assert kubernetes("kubectl get pvc").count("Bound") == 3
