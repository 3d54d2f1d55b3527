"""Random requests to the v2 keys API of real etcd and of actd have the same responses."""

import http.client
import json
import os
import re
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any
from urllib.parse import unquote

import pytest
from clusters import Cluster, running
from etcd_server import running_etcd
from programs import need

from storage.v2.records import INDEXES_PER_REVISION
from testing.chaos.random_requests.v2_requests import V2HttpRequest, comparable_json, random_v2_request, random_v2_wait

pytestmark = [pytest.mark.processes, pytest.mark.slow]
REQUESTS = 500
HISTORY = 100
"""Changes whose events are compared; etcd keeps 1,000."""
FIELDS = ("Content-Type", "Allow", "Location")
"""The header fields that are compared, besides `X-Etcd-Index`."""
Answer = tuple[int, int, list[str | None], Any]
"""Status, `X-Etcd-Index`, other header fields, and JSON, with relative indexes."""


class V2Server:
    """The v2 API of a server whose indexes differ by `index_step`."""

    def __init__(self, address: str, index_step: int = 1) -> None:
        self._connection = http.client.HTTPConnection(address, timeout=60)
        self._step = index_step
        self._first = 0
        self._first = self.send(V2HttpRequest("GET", "", {}, None, in_query=True))[1] * index_step

    def send(self, request: V2HttpRequest) -> Answer:
        parameters = request.encoded_parameters(lambda number: number * self._step + self._first)
        has_form = request.method in ("PUT", "POST") and not request.in_query
        url = f"/v2/keys{request.path}" + ("" if has_form else f"?{parameters}")
        headers = {"Content-Type": "application/x-www-form-urlencoded"} if has_form else {}
        self._connection.request(request.method, url, parameters if has_form else None, headers)
        response = self._connection.getresponse()
        assert bool(response.headers["X-Raft-Term"]) == (response.status < 300), "only a success names the term"
        index = int(response.headers["X-Etcd-Index"])
        text = comparable_json(response.read(), self._number_of)
        fields = [response.headers[name] for name in FIELDS]
        return response.status, self._number_of(index) if index else 0, fields, text

    def wait(self, request: V2HttpRequest, first_change: int) -> Answer:
        """Return the response to a wait from a change on."""
        index = {"waitIndex": str(self._first + first_change * self._step)}
        return self.send(request._replace(parameters=request.parameters | index))

    def history(self, changes: int) -> list[Any]:
        """Return the events of the last `changes` changes, one request for each, as clients follow them.

        Etcd shows hidden nodes to clients that read old events, but not to those that wait for new ones.
        """
        last = self.send(V2HttpRequest("PUT", "/end", {"value": "1"}, None, in_query=False))[1]
        events: list[Any] = []
        index = max(1, last - changes)
        while index <= last:
            everything = V2HttpRequest("GET", "", {"wait": "true", "recursive": "true"}, None, in_query=True)
            event = self.wait(everything, index)[3]
            index = event["node"]["modifiedIndex"] + 1
            if "/_" not in event["node"]["key"]:
                events.append(event)
        return events

    def close(self) -> None:
        self._connection.close()

    def _number_of(self, index: int) -> int:
        return (index - self._first) // self._step


def compare(seed: int, first: V2Server, second: V2Server, requests: int) -> None:
    """Send random requests to both, and close them; the responses must be equal."""
    with closing(first), closing(second):
        _compare(seed, first, second, requests)


def _compare(seed: int, first: V2Server, second: V2Server, requests: int) -> None:
    rng = Random(seed)
    changes = 0
    for number in range(requests):
        request = random_v2_request(rng, changes)
        expected, found = first.send(request), second.send(request)
        assert found == expected, f"request {number} of seed {seed}: {request}"
        changes = max(changes, expected[1])
        has_event = request.method not in ("GET", "HEAD") and expected[0] < 300 and "refresh" not in request.parameters
        if has_event and request.method != "POST" and "/_" not in request.path and rng.random() < 0.5:
            wait, since = random_v2_wait(rng, request.path), max(1, changes - rng.randint(0, HISTORY))
            expected, found = first.wait(wait, since), second.wait(wait, since)
            assert found == expected or _is_other_node(expected, wait), f"after request {number} of {seed}: {wait}"
    assert changes > requests // 10, "too few requests changed anything"
    assert second.history(HISTORY) == first.history(HISTORY), f"after seed {seed}"


def _is_other_node(event: Answer, wait: V2HttpRequest) -> bool:
    """Return whether etcd has ended a wait with an event that only its history has (docs/compatibility.md)."""
    key, path = event[3]["node"]["key"], unquote(wait.path)
    return "/_" in key or not (f"{key}/".startswith(f"{path}/") or path.startswith(f"{key}/"))


@pytest.fixture(scope="module")
def address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The address of a node, which is empty until the tests with random requests."""
    with running(Cluster(tmp_path_factory.mktemp("v2"), nodes=1)) as cluster:
        cluster.start()
        yield cluster.client_address("n1")


@pytest.mark.long
def test_random_requests_have_equal_responses_in_a_separate_key_space(tmp_path: Path) -> None:
    """With the setting `v2_key_space`, the v2 keys are separate from those of v3, as in etcd."""
    need("etcd")
    separate = Cluster(tmp_path / "separate", nodes=1, http={"v2_key_space": "two"})
    with running_etcd(tmp_path, "--enable-v2") as etcd, running(separate):
        separate.start()
        with separate.client() as client:
            client.put("/a", "3")
            compare(2, V2Server(etcd), V2Server(separate.client_address("n1"), INDEXES_PER_REVISION), REQUESTS)
            assert client.get("/a").text == "3"
            assert {pair.key[:4] for pair in client.get_prefix("").pairs} == {b"/a", b"two/"}


ETCDCTL_LINES = """
set /message Hello
get /message
rm /message
get /message
set /a/b 1
set /a/b 2 --swap-with-value 1
set /a/b 3 --swap-with-value 1
set /a/t 1 --ttl 100
mk /a/b 1
mk /a/c 1
mk --in-order /a/queue 1
mkdir /a/d
mkdir /a/d
setdir /a/d --ttl 100
setdir /a/e
update /a/b 4
update /a/none 4
updatedir /a/d --ttl 50
updatedir /a/none --ttl 50
ls
ls /a --sort -p
ls --recursive --sort
ls /none
get /a/b --quorum
get /a
-o extended get /a/b
-o json get /a/b
rm /a
rmdir /a
rmdir /a/e
rm --with-value 3 /a/b
rm --with-value 4 /a/b
rm /a --recursive
member list
"""


@pytest.mark.long
def test_etcdctl_has_equal_output(tmp_path: Path, address: str) -> None:
    """All commands for keys, with their options, except for indexes and ids."""
    need("etcd", "etcdctl")
    differences = []
    with running_etcd(tmp_path, "--enable-v2") as etcd:
        for line in ETCDCTL_LINES.strip().splitlines():
            found, expected = (etcdctl(server, *line.split()) for server in (address, etcd))
            differences += [(line, found, expected)] if found != expected else []
        assert not differences
        found, expected = (watched(server) for server in (address, etcd))
    assert found == expected


def run_etcdctl(address: str, *words: str) -> subprocess.CompletedProcess[str]:
    command = ["etcdctl", "--endpoints", f"http://{address}", "--timeout", "50s", "--total-timeout", "55s", *words]
    environment = os.environ | {"ETCDCTL_API": "2"}
    return subprocess.run(command, capture_output=True, text=True, timeout=60, env=environment, check=False)


def etcdctl(address: str, *words: str) -> tuple[int, str]:
    """Return the status and output of a command, without what differs between two clusters."""
    done = run_etcdctl(address, *words)
    text = re.sub(r"127\.0\.0\.1:\d+", "HOST", done.stdout + done.stderr)
    text = re.sub(r"(?i)(index|queue/|== |\[)\W*\d+", r"\1", text)
    return done.returncode, re.sub(r"name=\S+|\b[0-9a-f]{9,16}\b", "", text)


def watched(address: str) -> list[tuple[int, str]]:
    """Return the output of the commands that watch a key, from its first change on."""
    first = json.loads(run_etcdctl(address, "-o", "json", "set", "/w", "1").stdout)["node"]["modifiedIndex"]
    etcdctl(address, "set", "/w", "2")
    after = ("--after-index", str(first))
    show = 'echo "$ETCD_WATCH_ACTION $ETCD_WATCH_KEY $ETCD_WATCH_VALUE"; kill -9 $PPID'
    outputs = [
        etcdctl(address, "watch", *after, "/w"),
        etcdctl(address, "-o", "extended", "watch", *after, "--recursive", "/"),
        etcdctl(address, "exec-watch", *after, "--recursive", "/", "--", "sh", "-c", show),
    ]
    etcdctl(address, "rm", "/w")
    return outputs


def test_streams_have_equal_events(tmp_path: Path, address: str) -> None:
    """The stream is open before the changes. It gets no refresh and no hidden node, but the end of a time to live."""
    need("etcd")
    with running_etcd(tmp_path, "--enable-v2") as etcd:
        expected, found = _streamed(etcd), _streamed(address)
    assert found == expected
    assert [action for action, *_ in found] == ["set", "compareAndSwap", "set", "delete", "set", "expire"]


def _streamed(address: str) -> list[tuple[str, str, str | None]]:
    """Return action, key and value of the events of some changes."""
    changes = (
        ("PUT", "/s/a", {"value": "1"}),
        ("PUT", "/s/a", {"value": "2", "prevValue": "1"}),
        ("PUT", "/s/a", {"refresh": "true", "ttl": "1000"}),
        ("PUT", "/s/_hidden", {"value": "3"}),
        ("PUT", "/s/d", {"dir": "true"}),
        ("DELETE", "/s", {"recursive": "true"}),
        ("PUT", "/s", {"dir": "true", "ttl": "1"}),
    )
    with closing(http.client.HTTPConnection(address, timeout=60)) as stream, closing(V2Server(address)) as server:
        stream.request("GET", "/v2/keys/s?wait=true&recursive=true&stream=true")
        response = stream.getresponse()
        for method, path, parameters in changes:
            server.send(V2HttpRequest(method, path, parameters, None, in_query=True))
        lines = [response.readline()]
        while b'"expire"' not in lines[-1] and lines[-1]:
            lines.append(response.readline())
    # Etcd sends the deletion of the stream's own directory twice.
    events = map(json.loads, dict.fromkeys(lines))
    return [(event["action"], event["node"]["key"], event["node"].get("value")) for event in events]


def test_member_pages_have_etcds_fields(tmp_path: Path, address: str) -> None:
    """`etcdctl cluster-health` and client libraries read them."""
    need("etcd")
    pages = ("/v2/members", "/v2/members/leader", "/v2/machines")
    with running_etcd(tmp_path, "--enable-v2") as etcd:
        expected, found = ([_page(server, page) for page in pages] for server in (etcd, address))
    assert found == expected


def _page(address: str, path: str) -> list[Any]:
    """Return status, type and text of a page, without the values that differ between two clusters."""
    with closing(http.client.HTTPConnection(address, timeout=60)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        text = response.read().decode()
    text = re.sub(r'"(id|name)":"[^"]+"', r'"\1":""', re.sub(r"127\.0\.0\.1:\d+", "HOST", text))
    return [response.status, response.headers["Content-Type"], text]


def test_random_requests_have_equal_responses(tmp_path: Path, address: str) -> None:
    """Status, index, header fields and JSON are equal, except for times."""
    need("etcd")
    with running_etcd(tmp_path, "--enable-v2") as etcd:
        compare(1, V2Server(etcd), V2Server(address, INDEXES_PER_REVISION), REQUESTS)


@pytest.mark.long
@pytest.mark.timeout(7200)
def test_100_000_random_requests_have_equal_responses(tmp_path: Path, address: str) -> None:
    """Each seed begins with the nodes of the previous one."""
    need("etcd")
    with running_etcd(tmp_path, "--enable-v2") as etcd:
        for seed in range(100, 200):
            compare(seed, V2Server(etcd), V2Server(address, INDEXES_PER_REVISION), 1000)


@pytest.mark.long
def test_comparison_finds_no_difference_between_two_servers_of_etcd(tmp_path: Path) -> None:
    """So a difference that the other test finds is one of actd."""
    need("etcd")
    for name in "ab":
        (tmp_path / name).mkdir()
    with running_etcd(tmp_path / "a", "--enable-v2") as one, running_etcd(tmp_path / "b", "--enable-v2") as other:
        compare(1, V2Server(one), V2Server(other), REQUESTS)
