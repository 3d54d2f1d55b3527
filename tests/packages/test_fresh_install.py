"""What a new user does: pip installs the wheels in an empty environment, with their dependencies from the index."""

import contextlib
import json
import os
import re
import subprocess
import sys
import venv
from pathlib import Path

import pytest
from clusters import ROOT, START_S, wait_until

from actd.ctl.failure import Exit
from testing.launcher.cluster import EtcdCluster

sys.path.append(str(Path(__file__).parents[1] / "interop"))
from etcd_versions import etcd_version, newest_etcdctl

pytestmark = [pytest.mark.long, pytest.mark.processes, pytest.mark.timeout(900)]


def run(*command: str | Path, cwd: Path, status: int = 0, **variables: str) -> str:
    """Run a command that knows nothing of the checkout; return its output."""
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"} | variables
    done = subprocess.run(
        command, cwd=cwd, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    )
    assert done.returncode == status, done.stdout
    return done.stdout


@pytest.fixture(scope="module")
def wheels(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("wheels")
    run(sys.executable, "-m", "tools.build_packages", "--into", directory, cwd=ROOT, ACTD_INTERPRETED="1")
    return directory


def installed(directory: Path, *requirements: str | Path) -> Path:
    """Create an environment; return the directory of its commands."""
    venv.create(directory)
    python = directory / "bin" / "python"
    run(sys.executable, "-m", "pip", "--python", python, "install", *requirements, cwd=directory)
    return python.parent


@pytest.fixture(scope="module")
def server(wheels: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    return installed(tmp_path_factory.mktemp("server"), *wheels.iterdir(), "pytest")


@pytest.fixture(scope="module")
def client(wheels: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    (wheel,) = wheels.glob("actd-*.whl")
    return installed(tmp_path_factory.mktemp("client"), f"{wheel}[cli,settings]")


def test_tests_in_the_pages_pass_with_the_fixtures(server: Path, tmp_path: Path) -> None:
    pages = (ROOT / "docs" / "fixtures.md").read_text() + (ROOT / "actd" / "README.md").read_text()
    for file, code in re.findall(r"^```python (\S+)\n(.*?)^```", pages, re.MULTILINE | re.DOTALL):
        (tmp_path / file).write_text(code)
    assert "6 passed" in run(server / "pytest", "-Werror", cwd=tmp_path)


def test_extra_for_settings_is_enough_to_import_them(client: Path, tmp_path: Path) -> None:
    assert run(client / "python", "-c", "import actd.settings", cwd=tmp_path) == ""


@pytest.mark.parametrize("program", ["actd", "etcd 3.7"])
def test_actdctl_works_with_tls_and_users(server: Path, client: Path, tmp_path: Path, program: str) -> None:
    """`root` is known by its certificate. `alice` logs in with a password, over a certificate that names no user."""
    for arguments in ("ca", "server n1 --host 127.0.0.1", "client root", "client nobody"):
        run(server / "actd", "keygen", *arguments.split(), "--dir", ".", cwd=tmp_path)
    flags = {"cert-file": "n1.pem", "key-file": "n1-key.pem", "trusted-ca-file": "ca.pem", "client-cert-auth": "true"}
    command = str(server / "actd") if program == "actd" else etcd_version("3.7").server
    with contextlib.closing(EtcdCluster(tmp_path, [command], 1, flags)) as cluster:
        url = f"https://{cluster.client_address('n1')}"
        cluster.cwd = tmp_path
        cluster.flags["n1"] |= {"listen-client-urls": url, "advertise-client-urls": url}
        process = cluster.launch("n1")
        wait_until(lambda: "ready to serve client requests" in process.log, START_S, lambda: process.log)

        def ctl(tool: Path, name: str, arguments: str, status: int = 0) -> str:
            tls = ["--cacert=ca.pem", f"--cert={name}.pem", f"--key={name}-key.pem"]
            connection = [f"--endpoints={url}", "--command-timeout=30s", *tls]
            return run(tool, *connection, *arguments.split(), cwd=tmp_path, status=status)

        for arguments in (
            "user add root --no-password", "role add root", "user grant-role root root", "user add alice:secret",
            "role add shop", "role grant-permission shop --prefix readwrite shop/", "user grant-role alice shop",
            "auth enable",
        ):  # fmt: skip
            ctl(newest_etcdctl(), "root", arguments)
        actdctl = client / "actdctl"
        ctl(actdctl, "root", "put bank/balance 5")
        ctl(actdctl, "nobody", "--user alice:secret put shop/currency EUR")
        assert ctl(actdctl, "nobody", "--user alice:secret get shop/currency").strip() == "EUR"
        assert "currency" in ctl(actdctl, "nobody", "--user alice:secret ls shop/")
        assert "alone" in ctl(actdctl, "nobody", "--user alice:secret lock shop/lock -- echo alone")
        assert "permission denied" in ctl(actdctl, "nobody", "--user alice:secret get bank/balance", Exit.DENIED)
        assert "password" in ctl(actdctl, "nobody", "--user alice:wrong get shop/currency", Exit.DENIED)
        assert "1 of 1 voters work" in ctl(actdctl, "root", "status")
        assert "bank/" in ctl(actdctl, "root", "du")
        assert json.loads(ctl(actdctl, "root", "get bank/balance --json"))["value"] == "5"
