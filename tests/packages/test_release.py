"""Each file of a release is installed as its users do it, and stores a key.

The tests build the checkout, unless the variable ACTD_RELEASE_FILES names a directory that `bin/release` has filled.
"""

import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from clusters import ROOT, wait_until
from containers import own_podman

from tools.release import dependencies
from tools.release.installation import BASE_IMAGE

pytestmark = [pytest.mark.long, pytest.mark.processes, pytest.mark.timeout(7200)]

READY_S = 180


def run(*command: str | Path, status: int | None = 0) -> str:
    """Return all output of a command, which must end with `status` unless that is None."""
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    assert status in (None, done.returncode), done.stdout
    return done.stdout.strip()


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    with own_podman():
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
    assert debian.sh("find /var/lib/actd ! -user actd") == ""
    wait_until(lambda: "restorable from" in debian.sh("actdctl status", None), READY_S)

    pid = debian.sh("systemctl show --value -p MainPID actd")
    assert debian.sh(f"stat -c %U /proc/{pid}") == "actd"
    assert {"Seccomp:\t2", f"CapBnd:\t{0:016}"} <= set(debian.sh(f"cat /proc/{pid}/status").splitlines())
    assert "Read-only" in debian.sh(f"touch /proc/{pid}/root/etc/a", 1)
    is_compiled = "-linux_" in debian.sh("ls /release")
    assert ("/raft/core.cpython" in debian.sh(f"cat /proc/{pid}/maps")) == is_compiled
    debian.sh("systemd-analyze security --threshold=20 actd")

    debian.sh("dpkg --install /release/actd_*.deb")
    assert debian.sh("systemctl is-active actd") == "active"
    assert debian.sh("systemctl show --value -p MainPID actd") != pid
    assert debian.sh("journalctl -u actd | grep -E 'Traceback|not permitted|denied|Failed with'", 1) == ""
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
    joined = debian.sh("$(actd token --dir /home/first) --host 127.0.0.3 --dir '/srv/a b' --systemd")
    assert "chown -R actd: /mnt" in joined
    debian.await_unit()
    debian.sh("ACTD_DIR='/srv/a b' actdctl put a 1")
    assert "starts another node" in debian.sh("actd init --host 127.0.0.4 --systemd", 2)


def test_deb_runs_by_etcds_variables_with_a_zeromq_port(debian: Container) -> None:
    """Libzmq aborts when it binds a TCP port without netlink sockets, which the unit forbids."""
    variables = "DAEMON_ARGS= ETCD_NAME=old ACTD_LISTEN_ZMQ_URLS=http://127.0.0.1:2390"
    debian.sh(f"printf '%s\\n' {variables} > /etc/default/actd")
    debian.await_unit()
    debian.sh("actdctl --endpoints tcp://127.0.0.1:2390 put a 1; ls -d /var/lib/actd/old*")


def test_checksums_cover_all_files_and_sbom_lists_the_pinned_libraries_of_the_deb(files: Path) -> None:
    checked = run("env", f"--chdir={files}", "sha256sum", "--check", "SHA256SUMS").splitlines()
    assert set(checked) == {f"{file.name}: OK" for file in files.iterdir() if file.name != "SHA256SUMS"}
    components = json.loads(next(files.glob("*.cdx.json")).read_text())["components"]
    listed = {each["name"]: each["version"] for each in components if each["purl"].startswith("pkg:pypi/")}
    assert listed.items() <= dependencies.pins().items()
    contents = run("dpkg-deb", "--contents", *files.glob("*.deb")).lower().split()
    installed = {Path(each).stem.replace("_", "-") for each in contents if each.endswith(".dist-info/")}
    assert {each for each in installed if not each.startswith("actd")} == set(map("-".join, listed.items()))
