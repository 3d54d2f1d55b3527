"""Three secured members of etcd become actd and etcd again, under kube-apiserver and other clients."""

import json
import re
import ssl
import threading
import time
import urllib.request
from bisect import bisect_right
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, suppress
from itertools import count, pairwise
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from clusters import START_S, wait_until
from etcd_versions import INSTALLED
from kubeadm_machines import programs
from migration_site import MigrationSite, running_etcd

import actd
from actors.tls.x509 import issue, write_pair
from testing.launcher.process import Process
from tools.bench.clients.api_server import TOKEN, run_api_server

pytestmark = [pytest.mark.long, pytest.mark.processes, pytest.mark.timeout(9000)]
CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"
ON_ACTD_S = 600
PACE_S = 0.1


class Access(NamedTuple):
    """A successful put or get of the register."""

    began: float
    ended: float
    revision: int
    is_read: bool
    value: bytes


class Clients:
    """All of them know only etcd's addresses."""

    def __init__(self, site: MigrationSite, stack: ExitStack) -> None:
        self._client, self._numbers = site.client(site.etcd, timeout_s=5), count()
        self._watch = stack.enter_context(site.client(site.etcd).watch_prefix(""))
        self._client.put("register", "")
        self.accesses: list[Access] = []
        self.events: list[actd.KeyValue] = []
        self.created: set[str] = set()
        self.watched: set[str] = set()
        self.is_over = threading.Event()
        threads = stack.enter_context(ThreadPoolExecutor(8))
        files = site.directory / "api.crt", site.directory / "api.key"
        write_pair(issue(None, "api", ["127.0.0.1"], 10, server=True), *files)
        store = {f"etcd-{name}file": file for name, file in site.credentials.items()}
        store |= {"etcd-servers": ",".join(site.urls(site.etcd)), "etcd-compaction-interval": "20s"}

        def spawn(flags: list[str]) -> None:
            self.server = Process([programs() / "kube-apiserver", *flags], site.directory / "api.log")
            stack.callback(self.server.kill_tree)

        self._url, self._tls = run_api_server(spawn, store, *files), ssl.create_default_context(cafile=files[0])
        stack.callback(self.is_over.set)
        steps = (self._put, self._put, self._get, self._create, self._read_events)
        self.tasks: list[Future[None]] = [threads.submit(self._repeat, each) for each in steps]
        self.api_watch = threads.submit(self._watch_api)

    def api(self, path: str, body: object = None) -> Any:
        headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": "application/json"}
        request = urllib.request.Request(self._url + path, json.dumps(body).encode() if body else None, headers)  # noqa: S310
        return urllib.request.urlopen(request, context=self._tls)  # noqa: S310

    def _repeat(self, step: Callable[[], None]) -> None:
        while not self.is_over.wait(PACE_S):
            step()

    def _put(self) -> None:
        began, value = time.monotonic(), b"%d" % next(self._numbers)
        with suppress(actd.ActdError):
            revision = self._client.put("register", value).revision
            self.accesses.append(Access(began, time.monotonic(), revision, False, value))

    def _get(self) -> None:
        began = time.monotonic()
        with suppress(actd.ActdError):
            found = self._client.range("register")
            self.accesses.append(Access(began, time.monotonic(), found.revision, True, next(iter(found)).value))

    def _read_events(self) -> None:
        while event := self._watch.next(0):
            self.events.append(event.pair)

    def _create(self) -> None:
        name = f"made-{next(self._numbers)}"
        with suppress(OSError), self.api(CONFIG_MAPS, {"metadata": {"name": name}}):
            self.created.add(name)

    def _watch_api(self) -> None:
        """The API server ends this watch if it has to list again."""
        with self.api(f"{CONFIG_MAPS}?watch=1&timeoutSeconds=9000") as lines:
            for line in lines:
                self.watched.add(json.loads(line)["object"]["metadata"]["name"])

    def await_progress(self) -> None:
        known = len(self.created)
        wait_until(lambda: len(self.created) > known + 20, 3 * START_S, "the API server takes writes")

    def check(self) -> float:
        """Assert that the order of revisions is a linearization; return the longest seconds between two puts."""
        accesses, created = (
            sorted(self.accesses, key=lambda each: (each.revision, each.is_read, each.began)),
            set(self.created),
        )
        assert not [each.exception() for each in (*self.tasks, self.api_watch) if each.done()]
        wait_until(lambda: self.events[-1].mod_revision >= accesses[-1].revision and created <= self.watched, START_S)
        events, began = list(self.events), 0.0
        assert len({each.mod_revision for each in events}) == events[-1].mod_revision - events[0].mod_revision + 1
        puts = [each for each in events if each.key == b"register"]
        assert len({each.value for each in puts}) == len(puts)
        for access in accesses:
            assert access.ended >= (began := max(began, access.began)), access
            assert (
                puts[bisect_right(puts, access.revision, key=lambda each: each.mod_revision) - 1].value == access.value
            )
        assert not re.findall(r".*[Ww]atch.*compacted.*", self.server.log)
        ends = sorted(each.ended for each in accesses if not each.is_read)
        return max(later - earlier for earlier, later in pairwise(ends))


@pytest.mark.parametrize("version", [INSTALLED, "3.7"])
def test_clients_notice_only_a_pause(tmp_path: Path, version: str) -> None:
    with running_etcd(tmp_path, version, 3, is_secure=True) as site, ExitStack() as stack:
        site.outrun_log()
        clients, old = Clients(site, stack), site.old
        with old.lease(20) as lease:
            old.put("held", "", lease=lease)
            site.follow()
            old.put("brief", "", ttl_s=5)
            compacted, leader = old.hash_kv().compact_revision, old.status().leader
            urls = {each.id: each.client_urls[0] for each in old.members() if each.name}
            with old.at(urls.pop(leader)) as leading:
                leading.move_leader(min(urls))
            wait_until(lambda: site.new.hash_kv().compact_revision > compacted and not old.get("brief"), 2 * START_S)
            site.await_status()
            print(site.migrate("switch", site.stop_option(), "--yes"))
            clients.await_progress()
            clients.is_over.wait(ON_ACTD_S)
            print(
                f"longest pause {clients.check():.1f} s, {len(clients.accesses)} calls, {len(clients.created)} objects"
            )
            lease.check()
            assert old.get("held")
        print(site.go_back())
        clients.await_progress()
        created = set(clients.created)
        with clients.api(CONFIG_MAPS) as listed:
            assert created <= {each["metadata"]["name"] for each in json.load(listed)["items"]}
