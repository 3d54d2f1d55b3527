"""The keys of etcd's API v2 move to actd: from a running server, and from the data directory of a killed one."""

import http.client
import json
from contextlib import closing
from pathlib import Path
from random import Random

import pytest
from clusters import Cluster, running
from etcd_server import running_etcd
from etcd_versions import VERSIONS, etcd_version
from programs import need
from typer.testing import CliRunner

from commands.import_v2 import ImportFailed, Node, V2Server, app
from commands.takeover.etcd_directory import find_etcd_data, read_member
from commands.takeover.new_directory import TakeoverOptions, take_over
from config.flags.sources import read_settings
from config.flags.translation import plan
from protocol.v2 import is_v2_path
from storage.engine.engine import Engine
from storage.engine.rocksdb import RocksEngine
from storage.mvcc.records import KV, KV_END
from storage.snapshot_dirs import STORE_DIR
from storage.v2.nodes import find_node
from storage.v2.records import DIRECTORY, EVENT
from testing.chaos.random_requests.v2_requests import random_v2_request

pytestmark = [pytest.mark.processes, pytest.mark.slow]
REQUESTS = 400


def write_randomly(address: str, seed: int, requests: int = REQUESTS) -> None:
    """Send random requests of API v2."""
    rng, index = Random(seed), 1
    with closing(http.client.HTTPConnection(address, timeout=60)) as connection:
        for _ in range(requests):
            request = random_v2_request(rng, index)
            if "%FF" in request.path:
                continue  # etcd itself changes such names when it restarts
            parameters = request.encoded_parameters(lambda number: number)
            headers = {"Content-Type": "application/x-www-form-urlencoded"}
            connection.request(request.method, f"/v2/keys{request.path}?{parameters}", headers=headers)
            response = connection.getresponse()
            response.read()
            index = int(response.headers["X-Etcd-Index"])


def server(address: str) -> closing[V2Server]:
    """Return a context with the API v2 of a server without TLS."""
    return closing(V2Server(f"http://{address}", lambda: pytest.fail("there is no TLS")))


def nodes_in(engine: Engine) -> dict[str, tuple[str | None, bool]]:
    """Return value and presence of a time to live for each node that a recursive read lists, ordered by creation."""
    paths = {
        key[1:] for key in (*engine.scan_keys(KV, KV_END), *engine.scan_keys(DIRECTORY, EVENT)) if is_v2_path(key[1:])
    }
    found = [node for path in paths if b"/_" not in path and (node := find_node(engine, path))]
    return {
        node.path.decode(): (None if node.value is None else node.value.decode(), bool(node.expires_ns))
        for node in sorted(found, key=lambda node: (node.created, node.path))
    }


@pytest.mark.parametrize("version", VERSIONS[:2])
def test_killed_servers_keys_are_taken_over(version: str, tmp_path: Path) -> None:
    """Values, directories, times to live and the order of creation are equal, and so is the index that etcd had."""
    binary = etcd_version(version).server
    with running_etcd(tmp_path, "--enable-v2", "--snapshot-count=100", binary=binary) as address:
        write_randomly(address, 1)
        with server(address) as etcd:
            nodes, index = etcd.read(["/"])
    source = find_etcd_data(tmp_path / "data")
    assert source is not None
    assert read_member(source).members.v2_store.index == index
    config = plan(read_settings((), {}, str), lambda _: frozenset(), has_data=True).config
    take_over(tmp_path / "data", config, TakeoverOptions(with_v2=True))
    engine = RocksEngine(tmp_path / "data", STORE_DIR, config.storage, read_only=True)
    found = nodes_in(engine)
    engine.close()
    in_order = sorted(nodes.items(), key=lambda item: (item[1].created, item[0]))
    assert list(found.items()) == [(path, (node.value, bool(node.ttl_s))) for path, node in in_order]


def run_import(*arguments: str) -> tuple[int, str]:
    """Run the command; return its exit status and output."""
    result = CliRunner().invoke(app, arguments)
    return result.exit_code, result.output


def test_running_servers_keys_are_imported(tmp_path: Path) -> None:
    """A second run copies only what has changed. An old index ends with an error instead of a silent wait."""
    need("etcd")
    with running_etcd(tmp_path, "--enable-v2") as old_address, running(Cluster(tmp_path / "new", nodes=1)) as cluster:
        cluster.start()
        new_address = cluster.client_address("n1")
        write_randomly(old_address, 2)
        arguments = (f"http://{old_address}", f"--to=http://{new_address}", "--hidden=/_hidden")
        with server(old_address) as old, server(new_address) as new:
            old.change("PUT", "/_hidden/key", value="1")
            status, text = run_import(*arguments)
            assert (status, "0 differences" in text) == (0, True), text
            assert new.read(["/_hidden"])[0]["/_hidden/key"].value == "1"

            old.change("PUT", "/later", value="1", ttl="500")
            old.change("DELETE", "/_hidden", recursive="true")
            status, text = run_import(*arguments, "--compare")
            assert (status, "/later: missing\n1 differences; 2 keys" in text) == (1, True), text
            status, text = run_import(*arguments, "--delete")
            assert (status, "1 of" in text, "0 differences; 0 keys" in text) == (0, True, True), text
            assert Node("1", 0, 500).equals(new.read(["/"])[0]["/later"])
            _, old_index = old.read(["/"])

        with closing(http.client.HTTPConnection(new_address, timeout=60)) as connection:
            connection.request("GET", f"/v2/keys/never?wait=true&waitIndex={old_index + 1}")
            response = connection.getresponse()
            assert (response.status, json.loads(response.read())["errorCode"]) == (400, 401)
            connection.request("PUT", "/v2/index", '{"above": -1}')
            assert connection.getresponse().status == 400


def test_server_without_api_v2_is_refused(tmp_path: Path) -> None:
    need("etcd")
    with running_etcd(tmp_path) as address:
        status, text = run_import(f"http://{address}", f"--to=http://{address}")
    assert (status, "is API v2 turned on (--enable-v2)?" in text) == (2, True), text


@pytest.mark.parametrize("url", ["ann:hunter2@host", "ftp://ann:hunter2@host", "http://ann:hunter2/x@host"])
def test_error_for_a_wrong_url_has_no_password(url: str) -> None:
    with pytest.raises(ImportFailed, match="host: ") as raised:
        V2Server(url, lambda: pytest.fail("there is no TLS"))
    assert "hunter2" not in str(raised.value)
