"""Administration of the v2 API: its switch, allowed hosts and origins, the quota, and changes of members."""

import http.client
from base64 import b64encode
from contextlib import closing
from pathlib import Path

import pytest
from clusters import Cluster, running, wait_until
from programs import need
from test_v2_against_etcd import run_etcdctl

pytestmark = [pytest.mark.processes, pytest.mark.slow]


def send(cluster: Cluster, method: str, path: str, **fields: str) -> tuple[int, str | None, bytes]:
    """Return the status, the allowed origin and the body of a response."""
    with closing(http.client.HTTPConnection(cluster.client_address("n1"), timeout=60)) as connection:
        connection.request(method, path, headers=fields)
        response = connection.getresponse()
        return response.status, response.headers["Access-Control-Allow-Origin"], response.read()


def test_api_can_be_turned_off(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, nodes=1, http={"v2_api": False})) as cluster:
        cluster.start()
        paths = ("/v2/keys/", "/v2/members", "/version")
        assert [send(cluster, "GET", path)[0] for path in paths] == [404, 404, 200]


def test_hosts_origins_and_quota_are_checked(tmp_path: Path) -> None:
    """Empty directories fill the quota as values do, and can be deleted afterwards."""
    allowed: dict[str, object] = {"allowed_hosts": ["127.0.0.1"], "allowed_origins": ["http://a"]}
    with running(Cluster(tmp_path, nodes=1, http=allowed, storage={"quota_bytes": 1 << 20})) as cluster:
        cluster.start()
        assert send(cluster, "GET", "/v2/keys/", host="other")[0] == 421
        assert send(cluster, "GET", "/v2/keys/", origin="http://a")[:2] == (200, "http://a")
        assert send(cluster, "GET", "/v2/keys/", origin="http://b")[:2] == (200, None)
        responses = [send(cluster, "PUT", f"/v2/keys/{number}/{'n' * 30_000}?dir=true") for number in range(40)]
        assert (responses[0][0], responses[-1][0]) == (201, 500)
        assert b"database space exceeded" in responses[-1][2]
        assert send(cluster, "DELETE", "/v2/keys/0?recursive=true")[0] == 200


def test_etcdctl_adds_updates_and_removes_a_member(tmp_path: Path) -> None:
    """The new member never starts; the three others remain a quorum."""
    need("etcdctl")
    with running(Cluster(tmp_path)) as cluster:
        cluster.start()

        def member(*words: str) -> bool:
            return run_etcdctl(cluster.client_address("n1"), "member", *words).returncode == 0

        def added() -> list[str]:
            lines = run_etcdctl(cluster.client_address("n1"), "member", "list").stdout.splitlines()
            return [line for line in lines if "unstarted" in line]

        wait_until(lambda: member("add", "n4", "http://127.0.0.1:1"), 60, "the members have been connected long enough")
        member_id = added()[0].partition("[")[0]
        assert member("update", member_id, "http://127.0.0.1:2")
        assert added() == [f"{member_id}[unstarted]: peerURLs=http://127.0.0.1:2"]
        assert member("remove", member_id)
        assert not added()


def test_pages_of_foreign_origins_do_not_write(tmp_path: Path) -> None:
    """They can read, because `*` is allowed. Pages of the member's own origin and of a named one can write."""
    with running(Cluster(tmp_path, nodes=1, http={"allowed_origins": ["*", "http://named"]})) as cluster:
        cluster.start()
        for origin in ("http://foreign", "null", "http://127.0.0.1"):
            for method in ("POST", "PUT", "DELETE"):
                for path in ("/v2/keys/a?value=1", "/%762/keys/a?value=1", "/v2/auth/enable", "/v2/members/1"):
                    assert send(cluster, method, path, origin=origin)[0] == 403, (origin, method, path)
        assert send(cluster, "GET", "/v2/keys/a", origin="http://foreign")[0] == 404
        for origin in ("http://named", f"http://{cluster.client_address('n1')}"):
            assert send(cluster, "POST", "/v2/keys/a?value=1", origin=origin)[0] == 201


def test_members_and_stats_need_a_user_if_authentication_is_enabled(tmp_path: Path) -> None:
    """As for MemberList, the user needs no role."""
    with running(Cluster(tmp_path, nodes=1, auth={"bcrypt_cost": 4})) as cluster:
        cluster.start()
        with cluster.client() as client:
            for name in ("root", "bob"):
                client.auth.user_add(name, "secret")
            client.auth.user_grant_role("root", "root")
            client.auth.enable()
        right, wrong = (f"Basic {b64encode(login).decode()}" for login in (b"bob:secret", b"bob:wrong"))
        for page in ("members", "members/leader", "machines", "stats/self", "stats/leader", "stats/store"):
            logins = ({}, {"authorization": wrong}, {"authorization": right})
            assert [send(cluster, "GET", f"/v2/{page}", **login)[0] for login in logins] == [401, 401, 200], page
