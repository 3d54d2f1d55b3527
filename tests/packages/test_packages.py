"""The packages that users install, each in an environment with nothing but its own dependencies."""

import os
import re
import shutil
import signal
import subprocess
import sys
import venv
import zipfile
from collections.abc import Iterator, Sequence
from importlib import metadata
from pathlib import Path

import psutil
import pytest
from clusters import ROOT, WAIT_S_MIN, wait_until
from flag_nodes import FlagNode, single_node
from packaging.requirements import Requirement
from users_suite import OWN_MODULES

from protocol.release import commit
from protocol.versions import RELEASE

pytestmark = [pytest.mark.processes, pytest.mark.slow]

CLIENT_PROGRAM = """
import asyncio, importlib, pkgutil, sys
import actd
from actd import AsyncClient, Client, Get, Put, version

for found in pkgutil.walk_packages(actd.__path__, "actd."):
    if not found.name.startswith(("actd.settings", "actd.ctl.", "actd._grpc")):  # they need extras
        importlib.import_module(found.name)

with Client(sys.argv[1]) as client:
    client.put("a", b"\\x00\\xff")
    assert client.get("a").value == b"\\x00\\xff"
    won = client.txn().if_(version("b") == 0).then(Put("b", "1")).else_(Get("b")).commit()
    assert won.succeeded
    assert len(client.get_prefix("").pairs) == 2

async def main():
    async with AsyncClient(sys.argv[1]) as client:
        assert (await client.delete("a")).deleted == 1

asyncio.run(main())
"""
SERVER_PROGRAM = """
import importlib, pkgutil, sys
import actd_server
from actd import Client, RequestRefused

sys.path[:0] = actd_server.__path__
for found in pkgutil.walk_packages(actd_server.__path__):
    if found.name not in ("__main__", "pytest_plugin", "testing") and not found.name.startswith("_launcher"):
        importlib.import_module(found.name)
import raft.core
from protocol.errors import ErrorCode

print(raft.core.__file__)
with Client(sys.argv[1]) as client:
    try:
        client.put("", "x")
    except RequestRefused as error:
        assert error.code == ErrorCode.EMPTY_KEY
        print("refused")
"""
TEST_WITH_EARLY_CLIENT = """
import os
from actd import Client

os.environ["ETCDCTL_ENDPOINTS"] = "production:2379"
clients = [Client()]

def test_refused(actd_node): pass

def test_closing(): clients[0].close()

def test_leaving_one_open(actd_node):
    assert "ETCDCTL_ENDPOINTS" not in os.environ
    clients.append(Client())

def test_later(actd_node): pass
"""
DOOMED_TEST = """
import os, pathlib, signal, psutil

def test_killed(actd_cluster):
    actd_cluster.nodes[0].pause()
    actd_cluster.nodes[1].kill()
    pathlib.Path("pids").write_text(" ".join(str(each.pid) for each in psutil.Process().children(recursive=True)))
    os.killpg(0, signal.SIGKILL)
"""
UNRELATED_TEST = """
import sys

def test_unrelated():
    assert {name for name in sys.modules if name.startswith("actd")} == {"actd_server", "actd_server.pytest_plugin"}

def test_failing(actd_node):
    assert False
"""


class Environment:
    """A virtual environment with some wheels and links to the dependencies that their metadata names."""

    def __init__(self, directory: Path, *wheels: Path, more: Sequence[str] = ()) -> None:
        """`more` names other installed packages to link."""
        self.directory = directory
        venv.create(directory)
        (self._packages,) = directory.glob("lib/python*/site-packages")
        for name in {*more, *(name for wheel in wheels for name in requirements(contents(wheel)))} - {"actd"}:
            self._link(name)
        pip = [sys.executable, "-m", "pip", "--isolated", "--python", self.directory / "bin" / "python"]
        self.run(*pip, "install", "--quiet", "--no-index", *wheels)  # refuses if a dependency is missing

    def _link(self, name: str) -> None:
        """Link an installed package and its dependencies."""
        installed = metadata.distribution(name)
        for entry in {file.parts[0] for file in installed.files or ()} - {"..", "__pycache__"}:
            link = self._packages / entry
            if link.exists():
                return
            link.symlink_to(str(installed.locate_file(entry)))
        for required in requirements(installed):
            self._link(required)

    def run(self, *command: str | Path) -> str:
        """Run a command outside the checkout; return its output."""
        environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
        done = subprocess.run(
            command, cwd=self.directory, env=environment, capture_output=True, text=True, timeout=120, check=False
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    def python(self, program: str, *arguments: str) -> str:
        return self.run(self.directory / "bin" / "python", "-c", program, *arguments)

    def pytest(self, project: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run the tests of a user's project without root's privileges. Temporary files go to its folder `tmp`."""
        (project / "tmp").mkdir()
        environment = {"PATH": os.environ["PATH"], "PYTHONPATH": str(project), "TMPDIR": str(project / "tmp")}
        unprivileged = ["setpriv", "--bounding-set=-all", "--inh-caps=-all"] if os.geteuid() == 0 else []
        command = [*unprivileged, self.directory / "bin" / "python", "-m", "pytest", "-Werror", *arguments]
        return subprocess.run(
            command, cwd=project, env=environment, capture_output=True, text=True, timeout=280, start_new_session=True
        )


def contents(wheel: Path) -> metadata.Distribution:
    name, version, *_ = wheel.name.split("-")
    return metadata.PathDistribution(zipfile.Path(wheel, f"{name}-{version}.dist-info/"))


def requirements(distribution: metadata.Distribution) -> set[str]:
    """Return the names of the packages that `distribution` needs here, without its extras."""
    needed = [Requirement(text) for text in distribution.requires or ()]
    return {each.name for each in needed if each.marker is None or each.marker.evaluate({"extra": ""})}


@pytest.fixture(scope="module", params=["pure", pytest.param("compiled", marks=pytest.mark.long)])
def wheels(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Path]:
    directory = tmp_path_factory.mktemp("wheels")
    environment = {name: value for name, value in os.environ.items() if name != "ACTD_INTERPRETED"}
    if request.param == "pure":
        environment["ACTD_INTERPRETED"] = "1"
    else:
        subprocess.run([sys.executable, "-m", "tools.compile"], cwd=ROOT, env=environment, check=True)
    command = [sys.executable, "-m", "tools.build_packages", "--into", str(directory)]
    subprocess.run(command, cwd=ROOT, env=environment, check=True)
    (client,) = directory.glob("actd-*.whl")
    (server,) = (
        path for path in directory.glob("actd_server-*.whl") if ("-none-any" in path.name) == (request.param == "pure")
    )
    return client, server


@pytest.fixture(scope="module")
def client(wheels: tuple[Path, Path], tmp_path_factory: pytest.TempPathFactory) -> Environment:
    return Environment(tmp_path_factory.mktemp("client"), wheels[0])


@pytest.fixture(scope="module")
def server(wheels: tuple[Path, Path], tmp_path_factory: pytest.TempPathFactory) -> Environment:
    return Environment(tmp_path_factory.mktemp("server"), *wheels, more=["pytest", "pytest-xdist"])


@pytest.fixture(scope="module")
def node(server: Environment) -> Iterator[FlagNode]:
    running = single_node(server.directory, command=[server.directory / "bin" / "actd"])
    running.start()
    try:
        running.await_ready()
        yield running
    finally:
        running.close()


def test_each_wheel_installs_one_package(wheels: tuple[Path, Path]) -> None:
    """Names such as `tools` and `protocol` stay free for others."""
    for wheel, name in zip(wheels, ("actd", "actd_server"), strict=True):
        folders = {path.name for path in zipfile.Path(wheel).iterdir() if not path.name.endswith(".dist-info")}
        assert folders == {name}


def test_installed_server_knows_its_release_and_commit(server: Environment) -> None:
    printed = server.run(server.directory / "bin" / "actd", "--version")
    assert f"Git SHA: {commit()}\n" in printed
    assert f"actd Version: {RELEASE}\n" in printed


def test_client_is_typed_and_has_three_dependencies(wheels: tuple[Path, Path]) -> None:
    """Type checkers use the annotations of a package with `py.typed`."""
    assert (zipfile.Path(wheels[0]) / "actd" / "py.typed").exists()
    assert requirements(contents(wheels[0])) == {"msgpack", "pydantic", "pyzmq"}


def test_installed_client_uses_installed_server(client: Environment, node: FlagNode) -> None:
    client.python(CLIENT_PROGRAM, node.zmq)


def test_every_module_of_server_can_be_imported(server: Environment, wheels: tuple[Path, Path], node: FlagNode) -> None:
    """The declared dependencies are complete, and compiled modules are used if the package has them.

    The client works in the same process: each of them has a copy of the error codes, which are equal numbers.
    """
    core, refused = server.python(SERVER_PROGRAM, node.zmq).splitlines()
    assert core.endswith(".py" if "-none-any" in wheels[1].name else ".so")
    assert refused == "refused"


def test_commands_for_operators_are_installed(server: Environment) -> None:
    """`actd --help` lists them, and they run without a checkout."""
    command = server.directory / "bin" / "actd"
    assert "actd keygen" in server.run(command, "--help")
    server.run(command, "keygen", "curve", "n1")
    assert (server.directory / "keys" / "n1.key").exists()


def test_client_has_its_own_readme_whose_code_runs(
    wheels: tuple[Path, Path], client: Environment, node: FlagNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    readme = (ROOT / "actd" / "README.md").read_text()
    assert readme in contents(wheels[0]).read_text("METADATA")
    monkeypatch.setenv("ACTD_ENDPOINTS", node.zmq)
    programs = re.findall(r"^```python\n(.*?)^```", readme, re.MULTILINE | re.DOTALL)
    assert programs
    client.python("\n".join(programs))


def test_missing_extra_is_named(client: Environment) -> None:
    with pytest.raises(AssertionError, match=re.escape("pip install pydantic-settings")):
        client.python("import actd.settings")
    with pytest.raises(AssertionError, match=r"^actdctl: .* pip install typer rich grpcio\n"):
        client.run(client.directory / "bin" / "actdctl", "get", "a")


@pytest.mark.long
def test_fixtures_work_under_xdist_beside_the_users_modules(server: Environment, tmp_path: Path) -> None:
    shutil.copy(Path(__file__).with_name("users_suite.py"), tmp_path / "test_user.py")
    for name in OWN_MODULES:
        (tmp_path / f"{name}.py").write_text("OWNER = 'user'")
    done = server.pytest(tmp_path, "-n2")
    assert "3 passed" in done.stdout, done.stdout + done.stderr
    assert [path.name for path in (tmp_path / "tmp").iterdir() if not path.name.startswith("pytest-")] == []


def test_unused_fixtures_import_nothing_and_failed_test_shows_the_log(server: Environment, tmp_path: Path) -> None:
    (tmp_path / "test_user.py").write_text(UNRELATED_TEST)
    report = server.pytest(tmp_path).stdout
    assert re.search(r"log of actd n1.*leader.*FAILED test_user.py::test_failing.*1 failed, 1 passed", report, re.S)


def test_fixtures_keep_a_test_from_the_cluster_of_the_shell(server: Environment, tmp_path: Path) -> None:
    (tmp_path / "test_user.py").write_text(TEST_WITH_EARLY_CLIENT)
    report = server.pytest(tmp_path).stdout
    assert re.search(r"would speak to http://production:2379.*3 passed, 1 error", report, re.S)


def test_killed_pytest_leaves_no_process_and_no_file(server: Environment, tmp_path: Path) -> None:
    (tmp_path / "test_user.py").write_text(DOOMED_TEST)
    done = server.pytest(tmp_path)
    assert done.returncode == -signal.SIGKILL, done.stdout
    pids = set(map(int, (tmp_path / "pids").read_text().split()))
    assert len(pids) > 10

    def left() -> list[object]:
        running = [each for each in psutil.process_iter(["status"]) if each.info["status"] != psutil.STATUS_ZOMBIE]
        return [*(each for each in running if each.pid in pids), *(tmp_path / "tmp").iterdir()]

    wait_until(lambda: not left(), WAIT_S_MIN, lambda: f"nothing is left: {left()}")
