"""Users write while their permissions change and nodes die: every member allows and refuses correctly."""

import contextlib
import threading
from collections.abc import Iterator

import pytest
from clusters import ACTORS, Cluster, running, wait_until

from actd import Client
from actd.errors import ActdError
from protocol.errors import ErrorCode
from testing.chaos.verdict.call_records import now_us
from testing.chaos.verdict.permission_checks import Change, KeyPermission, PermissionLog

pytestmark = [pytest.mark.processes, pytest.mark.slow]
USERS = ("u0", "u1", "u2")
ROLE = "writer"
USES = 4
"""Responses about a permission before it changes again."""


@pytest.fixture(scope="module")
def guarded(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three nodes with a launcher each and with authentication enabled."""
    with running(Cluster(tmp_path_factory.mktemp("guarded"), auth={"bcrypt_cost": 4})) as made:
        made.start_separately()
        with made.client() as client:
            client.auth.user_add("root", "root")
            client.auth.user_grant_role("root", "root")
            client.auth.role_add(ROLE)
            for user in USERS:
                client.auth.user_add(user, user)
                client.auth.user_grant_role(user, ROLE)
            client.auth.enable()
        made.user = "root"
        yield made


class PermissionChanges:
    """An administrator grants and revokes one permission after another, and users write with each."""

    def __init__(self, cluster: Cluster) -> None:
        self.log = PermissionLog()
        self._cluster = cluster
        self._current = self.log.new_permission()
        self._answers = 0
        """Responses about the current permission since its last change."""
        self._answered = threading.Condition()
        self._stop = threading.Event()
        self._threads = [threading.Thread(target=self._administrate)]
        self._threads += [threading.Thread(target=self._use, args=(user,)) for user in USERS]

    @contextlib.contextmanager
    def open(self) -> Iterator[None]:
        """Run until the block ends."""
        for thread in self._threads:
            thread.start()
        try:
            yield
        finally:
            self._stop.set()
            for thread in self._threads:
                thread.join(60)

    def _client(self, user: str) -> Client:
        return Client([self._cluster.zmq(name) for name in self._cluster.names], timeout_s=5, user=user, password=user)

    def _administrate(self) -> None:
        with self._client("root") as root:
            while not self._stop.is_set():
                permission = self._current
                self._await_answers()
                with self._recorded(permission.granted):
                    root.auth.role_grant(ROLE, "write", permission.key)
                self._await_answers()
                with self._recorded(permission.revoked):
                    root.auth.role_revoke(ROLE, permission.key)
                self._await_answers()
                self._current = self.log.new_permission()

    @contextlib.contextmanager
    def _recorded(self, change: Change) -> Iterator[None]:
        """Record the start of a change and, if it succeeds, its end."""
        change.invoked_us = now_us()
        with contextlib.suppress(ActdError):
            yield
            change.returned_us = now_us()

    def _await_answers(self) -> None:
        with self._answered:
            self._answers = 0
            self._answered.wait_for(lambda: self._answers >= USES or self._stop.is_set(), 10)

    def _use(self, user: str) -> None:
        with self._client(user) as client:
            while not self._stop.wait(0.005):
                self._try(client, self._current)

    def _try(self, client: Client, permission: KeyPermission) -> None:
        invoked_us = now_us()
        try:
            client.put(permission.key, "x")
        except ActdError as error:
            if error.code != ErrorCode.PERMISSION_DENIED:
                return
            self.log.attempted(permission, invoked_us, allowed=False)
        else:
            self.log.attempted(permission, invoked_us, allowed=True)
        with self._answered:
            self._answers += 1
            self._answered.notify_all()


@pytest.mark.long
@pytest.mark.timeout(300)
def test_permissions_hold_while_actors_and_nodes_die(guarded: Cluster) -> None:
    """Each kind of actor of the leader dies, then its whole node; there are successful and refused writes."""
    changes = PermissionChanges(guarded)

    def await_changes(count: int) -> None:
        goal = len(changes.log.permissions) + count
        wait_until(lambda: len(changes.log.permissions) >= goal, 90, f"{count} permissions are granted and revoked")

    with changes.open():
        await_changes(3)
        for actor in ACTORS:
            guarded.kill(actor, guarded.await_leader())
            await_changes(2)
        leader = guarded.await_leader()
        guarded.kill_node(leader)
        await_changes(2)
        guarded.launch(leader)
        await_changes(3)

    assert changes.log.faults() == []
    assert min(changes.log.count(allowed=True), changes.log.count(allowed=False)) > 30
