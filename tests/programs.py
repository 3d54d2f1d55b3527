"""The programs beside Python that some tests need. A test without its program is skipped, and the run says so."""

import glob
import os
import shutil
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import NoReturn

import pytest

INSTALLED_BY_CI = {
    "age": "age",
    "chromium": "chromium",
    "curl": "curl",
    "etcd": "etcd-server",
    "etcdctl": "etcd-client",
    "fuser": "psmisc",
    "git": "git",
    "h2load": "nghttp2-client",
    "initdb": "postgresql",
    "ip": "iproute2",
    "nginx": "nginx-light",
    "openssl": "openssl",
}
"""Debian's package of each program that `.ci/run` installs. On CI, a test fails without it."""
PACKAGES = INSTALLED_BY_CI | {
    "cargo": "cargo",
    "containerd": "containerd",
    "debootstrap": "debootstrap",
    "go": "golang-go",
    "host-local": "containernetworking-plugins",
    "java": "default-jdk-headless",
    "javac": "default-jdk-headless",
    "mvn": "maven",
    "node": "nodejs",
    "npm": "npm",
    "podman": "podman",
    "prometheus": "prometheus",
    "promtool": "prometheus",
    "runc": "runc",
    "systemd-analyze": "systemd",
}
OUTSIDE_OF_PATH = {
    "nginx": "/usr/sbin/nginx",
    "initdb": "/usr/lib/postgresql/*/bin/initdb",
    "host-local": "/usr/lib/cni/host-local",
}
"""Where Debian keeps the servers that are not on a user's PATH."""


def find(name: str) -> str | None:
    """Return the path of a program; None if it is not installed."""
    return shutil.which(name) or max(glob.glob(OUTSIDE_OF_PATH.get(name, "")), default=None)  # noqa: PTH207


def need(*names: str) -> None:
    """Skip the test unless all these programs are installed."""
    packages = {name: PACKAGES[name] for name in sorted(names)}
    if missing := [name for name in packages if find(name) is None]:
        install = " ".join(dict.fromkeys(packages[name] for name in missing))
        reason = f"needs {' and '.join(missing)} (Debian: apt-get install {install})"
        (unavailable if INSTALLED_BY_CI.keys() & missing else pytest.skip)(reason)


def program(name: str) -> str:
    """Return the path of a program; skip the test if it is not installed."""
    need(name)
    return str(find(name))


def unavailable(reason: str) -> NoReturn:
    """Skip the test; on CI, which must have what it lacks, fail."""
    if os.environ.get("CI") == "true":
        pytest.fail(reason)
    pytest.skip(reason)


def left_out(skipped: Iterable[pytest.TestReport], *, each_test: bool) -> Iterator[str]:
    """Yield the lines of a summary: each reason, and below it the files of its tests, or else `each_test`."""
    tests: dict[str, dict[str, list[str]]] = defaultdict(lambda: defaultdict(list))
    for report in skipped:
        assert isinstance(report.longrepr, tuple), "the file, the line and the reason"
        tests[report.longrepr[2].removeprefix("Skipped: ")][report.fspath].append(report.nodeid)
    for reason, files in sorted(tests.items()):
        yield f"{reason}:"
        for file, ids in sorted(files.items()):
            shown = sorted(ids) if each_test or len(ids) == 1 else [f"{file}: {len(ids)} tests"]
            yield from (f"    {each}" for each in shown)
