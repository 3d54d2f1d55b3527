"""docs/production.md on three machines that have only Debian, its systemd and the package.

The tests build the package, unless the variable ACTD_RELEASE_FILES names a directory that `bin/release` has filled.
"""

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from clusters import ROOT
from containers import own_podman
from programs import program
from run_pages import TIMEOUT_S, wait_until
from workshop_pages import BLOCK, File, ReadersValues, Step, steps_of

from testing.chaos.releases import build_commit, recorded_commits
from tools.release.installation import BASE_IMAGE

pytestmark = [pytest.mark.long, pytest.mark.processes, pytest.mark.timeout(1800)]

NEW_CLUSTER, OLD_CLUSTER = (ROOT / "docs" / "production.md").read_text().split("\n## Upgrade from 0.3.0\n")
SHOWS_STATE = ("actdctl status", "actdctl doctor", "actdctl backup", "actd backup", "journalctl", "promtool")
"""Commands that are repeated until their output is that of the page. An alert counts once it is pending."""
BOOTABLE = ("--cap-add=SYS_ADMIN,MKNOD,SYS_PTRACE", "--security-opt=seccomp=unconfined", "--systemd=always")


def run(*command: str | Path) -> str:
    return subprocess.check_output(command, text=True).strip()


def shell(machine: str, script: str) -> subprocess.CompletedProcess[str]:
    command = [
        "podman",
        "exec",
        "--workdir=/root",
        f"machine{machine}",
        "timeout",
        str(TIMEOUT_S),
        "bash",
        "-ec",
        script,
    ]
    return subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


@pytest.fixture
def volumes(tmp_path: Path) -> Iterator[list[str]]:
    """What all machines have mounted: the release, and a file system for the backup."""
    with own_podman():
        if not (files := os.environ.get("ACTD_RELEASE_FILES")):
            files = str(tmp_path / "release")
            run(sys.executable, "-m", "tools.release", "--untagged", "--pure", f"--into={files}", "deb")
        (tmp_path / "backup").mkdir()
        yield [f"{Path(files).resolve()}:/release:ro", f"{tmp_path}/backup:/mnt/backup"]


def boot(*volumes: str) -> None:
    """Start the machines 10.0.0.1 to 10.0.0.3. The first one has the bridge, so this machine's network is untouched."""
    pids = []
    for machine in "123":
        options = [f"--name=machine{machine}", *BOOTABLE, *(f"--volume={each}" for each in volumes)]
        run("podman", "run", "--detach", "--network=none", *options, BASE_IMAGE, "/lib/systemd/systemd")
        pids.append(run("podman", "inspect", "--format={{.State.Pid}}", f"machine{machine}"))
        device = f"port{machine} up master eth0 type veth peer name eth0 netns {pids[-1]}"
        for pid, command in (
            (pids[0], f"link add {'eth0 type bridge' if machine == '1' else device}"),
            (pids[-1], f"address add 10.0.0.{machine}/24 dev eth0"),
            (pids[-1], "link set eth0 up"),
        ):
            run("nsenter", f"--target={pid}", "--net", "ip", *command.split())
        shell(machine, "cp /release/*.deb /release/SHA256SUMS .").check_returncode()
    assert wait_until(lambda: not any(shell(each, "systemctl start multi-user.target").returncode for each in "123"))


def check_step(machine: str, step: Step, values: ReadersValues) -> None:
    outputs = []

    def succeeds() -> bool:
        done = shell(machine, values.command(step.command))
        outputs.append(done.stdout and done.stdout.removesuffix("\n") + "\n")
        return done.returncode == 0 and values.matched(step.output, outputs[-1]) is not None

    is_done = wait_until(succeeds) if step.command.startswith(SHOWS_STATE) else succeeds()
    print(f"machine{machine}$ {step.command}\n{outputs[-1]}", end="", flush=True)
    assert is_done, f"the page has:\n{step.output}the log:\n{shell(machine, 'journalctl -u actd -n 30').stdout}"


def follow(page: str) -> None:
    """Run each block on the machines in its name, one after the other. Files are written on the first machine."""
    values = ReadersValues()
    for block in BLOCK.finditer(page):
        for machine in re.findall(r"\d", block[2]) or "1":
            for step in steps_of(block[0]):
                if isinstance(step, File):
                    shell(machine, f"cat > {step.name} <<'EOF'\n{step.content}EOF").check_returncode()
                else:
                    check_step(machine, step, values)


def test_new_cluster_survives_a_lost_disk_a_lost_quorum_and_a_wrong_deletion(volumes: list[str]) -> None:
    boot(*volumes, *(f"{program(name)}:/usr/bin/{name}:ro" for name in ("prometheus", "promtool")))
    follow(NEW_CLUSTER)


def test_release_0_3_moves_to_the_package_with_its_data_and_backup(volumes: list[str], tmp_path: Path) -> None:
    sources, old = build_commit(recorded_commits()["0.3.0"], tmp_path / "sources"), tmp_path / "old"
    run("env", f"--chdir={sources}", sys.executable, "-m", "tools.build_packages")
    run("/usr/bin/python3", "-m", "venv", old)
    run(old / "bin/pip", "install", "--quiet", *sources.glob("dist/*.whl"))
    boot(*volumes, f"{old}:/opt/actd:ro", f"{old}:{old}:ro")  # its scripts name their Python by this path
    follow(OLD_CLUSTER)
