"""The workshop's chapter 5 with real podman: it builds `deploy/Containerfile` and runs a node."""

import os
import resource
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from clusters import ROOT
from programs import need

BASE_IMAGE = "docker.io/library/python:3.12-slim"
BASE_PACKAGES = "ca-certificates,python3,python3-dev,python3-venv"
"""The Debian packages with what the image `python` contains."""
PIP_FILES = ("/etc/pip.conf", "/etc/ssl/certs/ca-certificates.crt")
"""Settings of this machine that pip needs in the image to download packages."""
STORAGE = """
[storage]
driver = "overlay"
graphroot = "{directory}/images"
runroot = "{directory}/run"
options.overlay.skip_mount_home = "true"
"""
ENGINE = """
[containers]
# By default podman raises these limits, which needs a capability that root does not have on every machine.
default_ulimits = ["nofile={files}:{files}", "nproc=4096:4096"]
[engine]
# Debian's crun does not support machines with both versions of cgroups.
runtime = "runc"
tmp_dir = "{directory}/engine"
"""


@pytest.fixture
def own_podman(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Return a temporary directory in which podman keeps its images, containers and volumes."""
    need("debootstrap", "podman", "runc")
    if os.geteuid() != 0:
        pytest.skip("needs root")
    with tempfile.TemporaryDirectory() as directory:  # podman refuses a path as long as `tmp_path`
        for variable, text in (("CONTAINERS_STORAGE_CONF", STORAGE), ("CONTAINERS_CONF", ENGINE)):
            file = Path(directory, variable)
            file.write_text(text.format(directory=directory, files=resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
            monkeypatch.setenv(variable, str(file))
        monkeypatch.setenv("TMPDIR", directory)
        yield Path(directory)
        subprocess.run(["podman", "rm", "--all", "--force"], check=True)


def import_base_image(root: Path) -> None:
    """Install Debian with Python in the new directory `root`, and give it to podman as `BASE_IMAGE`."""
    subprocess.run(["debootstrap", "--variant=minbase", f"--include={BASE_PACKAGES}", "bookworm", root], check=True)
    (root / "usr/local/bin/python").symlink_to("/usr/bin/python3")
    for name in filter(os.path.exists, PIP_FILES):
        shutil.copy(name, root / name.lstrip("/"))
    variables = {name: value for name, value in os.environ.items() if name.startswith("PIP_")}
    variables["PATH"] = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
    changes = [f"--change=ENV {name}={value}" for name, value in variables.items()]
    archive = shutil.make_archive(str(root), "tar", root)
    subprocess.run(["podman", "import", *changes, archive, BASE_IMAGE], check=True)


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.timeout(3600)
def test_container_chapter_shows_what_its_commands_print(own_podman: Path) -> None:
    """The test makes the base image, because there may be no registry. The built image has compiled modules."""
    import_base_image(own_podman / "base")
    command = [sys.executable, "tests/workshop/run_pages.py", "--here", "docs/workshop/05-in-a-container.md"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout[-6000:] + done.stderr
    script = "import sys, actd_server; sys.path[:0] = actd_server.__path__; import raft.core; print(raft.core)"
    command = ["podman", "run", "--rm", "--entrypoint=python", "actd", "-c", script]
    assert "/raft/core.cpython" in subprocess.check_output(command, text=True)
