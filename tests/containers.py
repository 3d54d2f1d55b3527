"""Podman for tests: with a storage of its own, and with a base image that needs no registry."""

import os
import platform
import resource
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from programs import need

from tools.release.dependencies import install_python
from tools.release.installation import BASE_IMAGE, PYTHON

sys.path.append(str(Path(__file__).parent / "interop"))
from built_programs import CACHE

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


def debian_archive() -> Path:
    """Return a tar file of a minimal Debian with Python and systemd, in this machine's version. It is made once."""
    suite = platform.freedesktop_os_release()["VERSION_CODENAME"]
    if not (archive := CACHE / f"debian-{suite}-{PYTHON}.tar").exists():
        CACHE.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=CACHE) as directory:
            root, packages = Path(directory, "root"), "--include=ca-certificates,python3,systemd,dbus"
            subprocess.run(["debootstrap", "--variant=minbase", packages, suite, root], check=True)
            install_python(root, Path("opt/python"))
            (root / "usr/local/bin" / PYTHON).symlink_to(f"/opt/python/bin/{PYTHON}")  # as in the image `python`
            Path(shutil.make_archive(str(root), "tar", root)).rename(archive)
    return archive


@contextmanager
def own_podman() -> Iterator[None]:
    """Return a context in which podman has only `BASE_IMAGE`, and keeps everything in a temporary directory."""
    need("debootstrap", "podman", "runc", "go")
    if os.geteuid() != 0 or not shutil.which("micromamba"):
        pytest.skip("needs root and micromamba")
    # podman refuses a path as long as `tmp_path`
    with tempfile.TemporaryDirectory() as directory, pytest.MonkeyPatch.context() as monkeypatch:
        for variable, text in (("CONTAINERS_STORAGE_CONF", STORAGE), ("CONTAINERS_CONF", ENGINE)):
            file = Path(directory, variable)
            file.write_text(text.format(directory=directory, files=resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
            monkeypatch.setenv(variable, str(file))
        path = "--change=ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
        subprocess.run(["podman", "import", "--quiet", path, debian_archive(), BASE_IMAGE], check=True)
        try:
            yield
        finally:
            subprocess.run(["podman", "rm", "--all", "--force", "--time=0"], check=True)
