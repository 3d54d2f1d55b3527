"""`--discovery` with real etcd 3.4, or with actd, as the discovery service."""

import contextlib
import json
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from clusters import START_S, free_ports, wait_until
from etcd_server import running_etcd
from flag_nodes import ACTD, FlagNode, etcdctl, single_node
from programs import need

from config.discovery import find_initial_members
from config.flags.sources import read_settings
from protocol.errors import ConfigError

pytestmark = [pytest.mark.processes, pytest.mark.slow]


@pytest.fixture
def service(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    """The address of a server with the v2 API."""
    need("etcd", "etcdctl")
    if getattr(request, "param", "etcd") == "etcd":
        with running_etcd(tmp_path, "--enable-v2") as address:
            yield address
        return
    with contextlib.closing(single_node(tmp_path)) as node:
        node.start()
        node.await_ready()
        yield next(text.partition("//")[2] for text in node.arguments if text.startswith("--listen-client-urls="))


def call(url: str, form: bytes | None = None) -> Any:
    """Return the node in the response to a GET, or to a PUT of `form`."""
    request = urllib.request.Request(url, form, method="PUT" if form else "GET")  # noqa: S310 - http
    with urllib.request.urlopen(request, timeout=START_S) as response:  # noqa: S310 - http
        return json.load(response)["node"]


def member(directory: Path, name: str, url: str, command: str | Path = ACTD) -> tuple[FlagNode, str]:
    """Return a node that knows only the discovery URL, and its client URL."""
    client, peer = (f"http://127.0.0.1:{port}" for port in free_ports(2))
    arguments = [
        f"--name={name}", f"--discovery={url}", f"--listen-client-urls={client}", f"--advertise-client-urls={client}",
        f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}",
    ]  # fmt: skip
    return FlagNode(directory, name, arguments, command=(command,)), client


@pytest.mark.long
@pytest.mark.parametrize("service", ["etcd", "actd"], indirect=True)
def test_members_find_each_other_and_restart_without_service(service: str, tmp_path: Path) -> None:
    """The first member is killed while it waits. A third node finds the cluster full."""
    url = f"http://{service}/v2/keys/discovery/6c007a14"
    call(f"{url}/_config/size", b"value=2")
    (first, first_url), (second, second_url), (third, _) = (member(tmp_path, name, url) for name in "abc")
    with contextlib.closing(first), contextlib.closing(second), contextlib.closing(third):
        first.start()
        wait_until(lambda: "1 of 2 members have registered" in first.log, START_S, lambda: first.log)
        first.close()
        for node in (first, second):
            node.start()
        for node in (first, second):
            node.await_ready()
        assert etcdctl(first_url, "put", "greeting", "hello") == "OK\n"
        listed = {int(line.split(",")[0], 16) for line in etcdctl(second_url, "member", "list").splitlines()}
        assert listed == {int(node["key"].rpartition("/")[2], 16) for node in call(url)["nodes"]}
        third.start()
        assert third.await_end() == 1
        assert "the cluster is full" in third.log

        second.close()
        second.arguments[1] = "--discovery=http://127.0.0.1:1/gone"
        second.start()
        second.await_ready()
        assert etcdctl(second_url, "get", "greeting") == "greeting\nhello\n"


def test_registration_equals_that_of_etcd(service: str, tmp_path: Path) -> None:
    """With the flags of a registered etcd, actd finds itself under the same id. Also through a proxy."""
    url = f"http://{service}/v2/keys/t"

    def initial_cluster(*arguments: str) -> str:
        settings = read_settings(arguments, {}, str)
        find_initial_members(settings, lambda _: frozenset(), pytest.fail)
        return settings.text("initial-cluster")

    with pytest.raises(ConfigError, match="/t/_config/size must be the number of members"):
        initial_cluster(f"--discovery={url}")
    call(f"{url}/_config/size", b"value=2")
    etcd, _ = member(tmp_path, "a", url, "etcd")
    with contextlib.closing(etcd):
        etcd.start()
        wait_until(lambda: call(url).get("nodes"), START_S, lambda: etcd.log)
    both = f"a={etcd.arguments[-1].partition('=')[2]},b=http://localhost:2380"
    # Like a proxy, etcd accepts requests with an absolute URL.
    through_proxy = "--name=b", "--discovery=http://discovery.invalid/v2/keys/t/", f"--discovery-proxy={service}"
    assert initial_cluster(*through_proxy) == both
    assert initial_cluster(*etcd.arguments) == both
