"""`actdctl` with TLS and users, against actd and against real etcd."""

from pathlib import Path

import pytest
from certificate_files import CertificateFiles
from client_servers import ETCD, ETCD_37, GRPC, kinds, running
from command_line import ctl, spawn

from actd import Client
from actd.ctl.failure import Exit

pytestmark = pytest.mark.processes


@pytest.mark.long
@pytest.mark.parametrize("kind", kinds(GRPC, ETCD, only=(GRPC, ETCD, ETCD_37)))
def test_commands_work_with_tls_and_users(kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    files = CertificateFiles(tmp_path / "pki")
    files.client("root")
    tls = {"ca": files.ca_file, "cert": files.directory / "root.pem", "key": files.directory / "root-key.pem"}
    flags = {"cert-file": files.cert_file, "key-file": files.key_file, "trusted-ca-file": files.ca_file}
    with running(kind, tmp_path / "node", flags=flags | {"client-cert-auth": "true", "bcrypt-cost": 4}, **tls) as node:
        with Client(node.endpoint, **tls) as client:
            for name in ("root", "alice"):
                client.auth.user_add(name, "pass:word")
                client.auth.role_add(name)
                client.auth.user_grant_role(name, name)
            client.auth.role_grant_prefix("alice", "readwrite", "app/")
            client.auth.enable()
        monkeypatch.setenv("ETCDCTL_ENDPOINTS", node.cluster.client_address("n1"))
        unverified = ctl("get", "k", "--cert", tls["cert"], "--key", tls["key"], "--command-timeout=2s", code=None)
        assert (unverified.code, "certificate" in unverified.err) == (Exit.UNAVAILABLE, True), unverified
        for variable, path in zip(("CACERT", "CERT", "KEY"), tls.values(), strict=True):
            monkeypatch.setenv(f"ETCDCTL_{variable}", str(path))
        alice = ("--user", "alice:pass:word")

        ctl("put", "hidden/key", stdin=bytes(50_000))
        ctl(*alice, "put", "app/a/1", stdin=b"\xff")
        ctl(*alice, "get", "hidden/key", code=Exit.DENIED)
        ctl("--user", "alice", "--password", "wrong", "get", "app/a/1", code=Exit.DENIED)
        ctl("get", "app/a/1", "--rev", 1000, code=Exit.REFUSED)
        ctl(*alice, "import", "-", "--to", "app/b/", stdin=ctl(*alice, "export", "app/a/").out)
        assert ctl(*alice, "ls", "app/").lines == ["app/a/", "app/b/"]
        assert ctl(*alice, "get", "app/b/1").out == b"\xff"
        with spawn(*alice, "lock", "app/lock", "--", "sh", "-c", "exit 42") as holder:
            assert (holder.wait(), holder.stderr.read()) == (42, b"")

        (status,) = ctl("status", "--json").json
        assert status["members"][0]["release"].startswith("actd 0." if kind == GRPC else "etcd 3.")
        assert (status["members"][0]["role"], status["failures_tolerated"]) == ("leader", 0)
        sizes = ctl("du")
        assert [line.split()[-1] for line in sizes.lines] == ["name", "hidden/", "app/", "(all)"]
        (report,) = ctl("doctor", "--json", code=None).json
        if kind == GRPC:
            assert "hidden" not in ctl(*alice, "du").out.decode()
            assert ctl("top", "--seconds", 1, "--json").json[0]["unreachable"] == {}
            assert ({each["kind"] for each in report["findings"]}, report["not_checked"]) == ({"certificate"}, [])
        else:
            assert sizes.err == "actdctl: etcd does not tell the size of the history\n"
            assert "`top` needs actd" in ctl("top", code=Exit.UNSUPPORTED).err
            assert report["findings"] == []
            assert report["not_checked"][0].endswith("etcd does not report them")
