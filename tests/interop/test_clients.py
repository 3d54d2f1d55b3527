"""Client libraries of other projects: a small program for each one runs with two real nodes.

One node has no access control. The other one has TLS and authentication, with a user who may use some keys only. The
dependencies of a program are installed or built once, outside of the repository, in a directory named by the checksum
of the sources. Without its toolchain, a program is skipped; in CI, a failed build is an error.
"""

import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import pytest
from built_programs import PROGRAMS, built, go, python_packages
from clusters import Cluster, free_ports, running
from programs import program
from typer.testing import CliRunner

from commands.keygen import app as keygen

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(400)]
COMMON_STEPS = ["put", "txn", "watch", "lease", "lock"]
RUN_S = 90
USER, PASSWORD = "programmer", "secret words"
OWN_KEYS = ("app/", "/locks/app/", "election/app/")  # some clients add a prefix to the names of locks
USER_STEPS = {"open": [], "tls": ["auth"], "plain": ["auth"]}
OPEN_OR_TLS = pytest.mark.parametrize("access", ["open", "tls"])


@dataclass(frozen=True, slots=True)
class ListenerAddresses:
    """The last arguments of a program for each kind of access."""

    open: tuple[str, ...]
    tls: tuple[str, ...]
    plain: tuple[str, ...]

    def words(self, access: str) -> list[str]:
        """Return the address, the CA file, the user and the password, as far as this access has them."""
        words: tuple[str, ...] = getattr(self, access)
        return list(words)


@pytest.fixture(scope="module")
def addresses(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ListenerAddresses]:
    """A node without access control, and one with TLS and users, whose second port has users but no TLS."""
    directory = tmp_path_factory.mktemp("clients")
    keys = directory / "keys"
    for words in (["ca"], ["server", "node", "--host", "127.0.0.1", "--host", "localhost"]):
        made = CliRunner().invoke(keygen, [*words, "--dir", str(keys)])
        assert made.exit_code == 0, made.output
    (plain,) = free_ports(1)
    certificate_lines = [f'cert_file = "{keys}/node.pem"', f'key_file = "{keys}/node-key.pem"']
    guarded = Cluster(
        directory / "guarded",
        nodes=1,
        node_lines=["listen_client_urls = URLS", "[nodes.client_transport_security]", *certificate_lines],
        auth={"bcrypt_cost": 4},
    )
    urls = f'["https://{guarded.client_address("n1")}", "http://127.0.0.1:{plain}"]'
    guarded.file.write_text(guarded.file.read_text().replace("URLS", urls))
    with running(Cluster(directory / "open", nodes=1)) as cluster, running(guarded):
        cluster.launch()
        guarded.start()
        cluster.await_leader()
        enable_authentication(guarded)
        login = (USER, PASSWORD)
        yield ListenerAddresses(
            (cluster.client_address("n1"),),
            (guarded.client_address("n1"), str(keys / "ca.pem"), *login),
            (f"127.0.0.1:{plain}", *login),
        )


def enable_authentication(cluster: Cluster) -> None:
    """Create the programs' user with permissions for some prefixes, and enable authentication."""
    with cluster.client() as client:
        client.auth.user_add("root", "rootpw")
        client.auth.user_grant_role("root", "root")
        client.auth.role_add("programs")
        for prefix in OWN_KEYS:
            client.auth.role_grant_prefix("programs", "readwrite", prefix)
        client.auth.user_add(USER, PASSWORD)
        client.auth.user_grant_role(USER, "programs")
        client.auth.enable()


def run(command: Sequence[str | Path], **variables: str) -> list[str]:
    """Run a program, which must succeed; return the steps that it prints."""
    done = subprocess.run(
        command, env=os.environ | variables, capture_output=True, text=True, timeout=RUN_S, check=False
    )
    assert done.returncode == 0, f"{done.stdout}\n{done.stderr[-3000:]}"
    return done.stdout.split()


@pytest.mark.long
@pytest.mark.parametrize(
    ("client", "access"),
    [(client, access) for client in ("etcd3gw", "pyetcd") for access in ("open", "tls")]
    + [("aetcd", "open"), ("aetcd", "plain")],
)
def test_python_clients(addresses: ListenerAddresses, client: str, access: str) -> None:
    """Runs a client of the JSON gateway, an asyncio client without TLS, and a blocking gRPC client."""
    program = PROGRAMS / "python" / f"with_{client}.py"
    # requests prefers the CA of the environment to the one of the program.
    trust = {"REQUESTS_CA_BUNDLE": "", "CURL_CA_BUNDLE": ""}
    done = run([sys.executable, program, *addresses.words(access)], PYTHONPATH=str(python_packages("python")), **trust)
    assert done == [*COMMON_STEPS, *USER_STEPS[access]]


def test_client_of_the_v2_api(addresses: ListenerAddresses) -> None:
    """Python-etcd has no releases since 2017, but many users."""
    program = PROGRAMS / "python" / "with_python_etcd.py"
    done = run([sys.executable, program, *addresses.open], PYTHONPATH=str(python_packages("python")))
    assert done == ["put", "txn", "directory", "watch", "lock"]


def test_client_without_tls_gets_a_clear_error(addresses: ListenerAddresses) -> None:
    """Aetcd fails immediately on a TLS port, with a text about the protocol."""
    command = [sys.executable, PROGRAMS / "python" / "with_aetcd.py", addresses.tls[0]]
    environment = os.environ | {"PYTHONPATH": str(python_packages("python"))}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=RUN_S, check=False)
    assert "ConnectionFailedError" in done.stderr
    assert "Trying to connect an http1.x server (HTTP status 400)" in done.stderr


@pytest.mark.long
@OPEN_OR_TLS
def test_node_client(addresses: ListenerAddresses, access: str) -> None:
    """Runs etcd3 from npm."""
    npm, node = program("npm"), program("node")
    modules = built(
        "node",
        ["package.json"],
        lambda target: [
            *("sh", "-c", 'cp package.json "$0" && cd "$0" && exec "$1" install --no-audit --no-fund --ignore-scripts'),
            *(str(target), npm),
        ],
    )
    done = run([node, PROGRAMS / "node" / "main.js", *addresses.words(access)], NODE_PATH=str(modules / "node_modules"))
    assert done == [*COMMON_STEPS, "election", *USER_STEPS[access]]


@pytest.mark.long
@OPEN_OR_TLS
def test_official_go_client(addresses: ListenerAddresses, access: str) -> None:
    """Runs go.etcd.io/etcd/client/v3 with its package `concurrency`."""
    made = built(
        "go",
        ["main.go", "go.mod", "go.sum"],
        lambda target: [go(), "build", "-mod=readonly", "-o", str(target / "program"), "."],
    )
    done = run([made / "program", *addresses.words(access)])
    assert done == [*COMMON_STEPS, "election", "stm", *USER_STEPS[access]]


@pytest.mark.long  # its build
@OPEN_OR_TLS
def test_java_client(addresses: ListenerAddresses, access: str) -> None:
    """Runs jetcd from Maven Central; locks and elections use the services of the server."""
    mvn, java = program("mvn"), program("java")
    program("javac")
    made = built(
        "java",
        ["pom.xml", "src/main/java/Main.java"],
        lambda target: [
            *("sh", "-c", 'cp -r . "$0" && cd "$0" && exec "$@"', str(target)),
            *(mvn, "--quiet", "--batch-mode", "compiler:compile", "dependency:copy-dependencies"),
            "-DoutputDirectory=lib",
        ],
    )
    done = run([java, "-cp", f"{made}/target/classes:{made}/lib/*", "Main", *addresses.words(access)])
    assert done == [*COMMON_STEPS, "election", *USER_STEPS[access]]


@pytest.mark.long  # its build
@OPEN_OR_TLS
def test_rust_client(addresses: ListenerAddresses, access: str) -> None:
    """Runs etcd-client from crates.io; locks and elections use the services of the server."""
    cargo = program("cargo")

    def build(target: Path) -> list[str]:
        # The build needs protoc; the one in grpcio-tools, a development dependency, is sufficient.
        protoc = target / "protoc"
        protoc.write_text(f'#!/bin/sh\nexec {sys.executable} -m grpc_tools.protoc "$@"\n')
        protoc.chmod(0o755)
        words = (
            'cp -r . "$0/source" && cd "$0/source" && PROTOC="$0/protoc" "$@" --target-dir "$0/target"'
            ' && mv "$0/target/debug/actd-interop" "$0/program" && rm -r "$0/target"'
        )
        return ["sh", "-c", words, str(target), cargo, "build", "--quiet", "--locked"]

    made = built("rust", ["Cargo.toml", "Cargo.lock", "src/main.rs"], build, slow=True)
    done = run([made / "program", *addresses.words(access)])
    assert done == [*COMMON_STEPS, "election", *USER_STEPS[access]]
