"""The files of actd below /usr, and their two forms: the Debian package and the image."""

import compileall
import platform
import shutil
import subprocess
import sys
from pathlib import Path
from py_compile import PycInvalidationMode
from string import Template
from typing import Final

from commands.pki.unit import PACKAGED_UNIT, TEXT
from protocol.release import commit
from protocol.versions import RELEASE
from tools.compile.import_compiled import ROOT
from tools.release import dependencies

DEPLOY: Final = ROOT / "deploy"
PYTHON: Final = f"python3.{sys.version_info.minor}"
BASE_IMAGE: Final = f"docker.io/library/python:3.{sys.version_info.minor}-slim"
ENVIRONMENT: Final = Path("usr/lib/actd")
LIBRARIES: Final = ENVIRONMENT / "lib" / PYTHON / "site-packages"
ETCDCTL_MODULE: Final = ROOT / "tests/interop/clients/etcdctl37"
"""The image has the etcdctl with which actd is tested."""


class Installation:
    """A root directory in the empty directory `work`, with the best of `wheels` for this Python and their libraries."""

    def __init__(self, work: Path, wheels: Path) -> None:
        self._work = work
        self._root = root = work / "root"
        libraries = root / LIBRARIES
        self.components = dependencies.install(libraries)
        shutil.rmtree(libraries / "bin")
        # Never from an index, where these names can be anybody's.
        own = ["--isolated", "--no-index", "--no-deps", f"--find-links={wheels}", "--pre", "actd", "actd-server"]
        subprocess.run([*dependencies.PIP_INSTALL, f"--target={libraries}", *own], check=True)
        for script in (libraries / "bin").rename(root / "usr/bin").iterdir():
            code = script.read_text()
            script.write_text(f"#!/{ENVIRONMENT}/bin/python -I\n{code[code.index('import ') :]}")
        # The node's user cannot write bytecode, and what root wrote would stay after a removal.
        mode = PycInvalidationMode.CHECKED_HASH
        compileall.compile_dir(libraries, ddir=f"/{LIBRARIES}", quiet=1, invalidation_mode=mode)
        for name in ("alerts.yaml", "grafana.json"):
            _copy(DEPLOY / name, root / "usr/share/actd" / name)

    def _use_python_in(self, folder: str) -> None:
        """Make a virtual environment, so that the machine's other Python packages are not seen."""
        link = self._root / ENVIRONMENT / "bin/python"
        link.parent.mkdir(exist_ok=True)
        link.unlink(missing_ok=True)
        link.symlink_to(f"{folder}/{PYTHON}")
        (self._root / ENVIRONMENT / "pyvenv.cfg").write_text(f"home = {folder}\ninclude-system-site-packages = false\n")

    def build_deb(self, into: Path, version: str) -> None:
        """Write the Debian package. It has a Python of its own, because Debian's is too old."""
        self.components += dependencies.install_python(self._root, ENVIRONMENT / "python")
        self._use_python_in(f"/{ENVIRONMENT}/python/bin")
        _copy(TEXT, self._root / PACKAGED_UNIT.relative_to("/"))
        for name in ("postinst", "prerm", "postrm"):
            _copy(DEPLOY / "debian" / name, self._root / "DEBIAN" / name).chmod(0o755)
        control = Template((DEPLOY / "debian/control").read_text()).substitute(
            version=version,
            architecture=subprocess.check_output(["dpkg", "--print-architecture"], text=True).strip(),
            size_kib=sum(path.lstat().st_size for path in self._root.rglob("*")) // 1024,
            libc=platform.libc_ver()[1],
        )
        (self._root / "DEBIAN/control").write_text(control)
        subprocess.run(["dpkg-deb", "--root-owner-group", "-Zzstd", "-z9", "--build", self._root, into], check=True)

    def build_image(self, into: Path) -> None:
        """Save the image as an archive that podman and docker load. It also stays in podman, as `actd:latest` too."""
        self._use_python_in("/usr/local/bin")
        etcdctl, name = self._work / "etcdctl", f"localhost/actd:{RELEASE}"
        go = ["env", "CGO_ENABLED=0", "go", "build", "-mod=readonly", "-buildvcs=false", "-ldflags=-s -w"]
        subprocess.run([*go, "-o", etcdctl, "go.etcd.io/etcd/etcdctl/v3"], cwd=ETCDCTL_MODULE, check=True)
        self.components += dependencies.go_components(etcdctl)
        options = [
            f"--file={DEPLOY}/Containerfile", f"--build-arg=BASE={BASE_IMAGE}", f"--tag={name}", "--tag=localhost/actd",
            f"--label=org.opencontainers.image.version={RELEASE}",
            f"--label=org.opencontainers.image.revision={commit()}",
        ]  # fmt: skip
        subprocess.run(["podman", "build", "--layers=false", "--network=none", *options, self._work], check=True)
        subprocess.run(["podman", "save", "--quiet", f"--output={into}/actd-{RELEASE}-image.tar", name], check=True)


def _copy(source: Path, target: Path) -> Path:
    target.parent.mkdir(parents=True, exist_ok=True)
    return shutil.copyfile(source, target)
