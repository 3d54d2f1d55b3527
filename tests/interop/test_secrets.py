"""Nothing that leaves a member is a credential: docs/security.md, "What a reader learns"."""

import asyncio
import base64
import json
import re
import secrets
import ssl
import time
import urllib.request
from compression import zstd
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

import grpc
import pytest
from clusters import START_S, free_ports, wait_until, walk
from flag_nodes import FlagNode
from typer.testing import CliRunner

from actd.ctl import health
from actd.ctl.connection import Connection
from commands import init, join
from commands.pki import console, port
from commands.pki.directory import NodeDirectory
from protocol.caller import hash_prefix, hash_token
from protocol.protobuf import rpc_pb2 as rpc

pytestmark = [pytest.mark.processes, pytest.mark.slow]

LAST_VALUE = b"the value that is written last"
Secrets = dict[str, bytes]


class Root:
    """Calls with the certificate of root, and with a token if one is given."""

    def __init__(self, node: NodeDirectory) -> None:
        self.url = node.member().client_urls[0]
        pem = node.root.certificate.read_bytes()
        keys = grpc.ssl_channel_credentials(node.root.ca.read_bytes(), pem, pem)
        self.channel = grpc.secure_channel(self.url.removeprefix("https://"), keys)
        self._context = ssl.create_default_context(cafile=node.root.ca)
        self._context.load_cert_chain(node.root.certificate)

    def call(self, method: str, request: Any, token: str = "") -> bytes:
        send = self.channel.unary_unary(f"/etcdserverpb.{method}")
        return bytes(send(request.SerializeToString(), START_S, metadata=[("token", token)] if token else []))

    def http(self, path: str, body: object = None, login: str = "") -> bytes:
        fields = {"Authorization": f"Basic {base64.b64encode(login.encode()).decode()}"} if login else {}
        data, method = (None, "GET") if body is None else (json.dumps(body).encode(), "PUT")
        request = urllib.request.Request(self.url + path, data, fields, method=method)  # noqa: S310
        with urllib.request.urlopen(request, timeout=START_S, context=self._context) as response:  # noqa: S310
            return bytes(response.read())


def use_passwords(root: Root, used: Secrets) -> str:
    """Add users, change their passwords and log in, also in vain; return the token."""
    first, second, wrong, of_v2, next_of_v2 = passwords = [secrets.token_hex(10) for _ in range(5)]
    used |= {f"password {number}": each.encode() for number, each in enumerate(passwords)}
    root.call("Auth/UserAdd", rpc.AuthUserAddRequest(name="ann", password=first))
    root.call("Auth/UserAdd", rpc.AuthUserAddRequest(name="bob", password=first, options={"no_password": True}))
    root.call("Auth/UserChangePassword", rpc.AuthUserChangePasswordRequest(name="ann", password=second))
    root.call("Auth/UserGrantRole", rpc.AuthUserGrantRoleRequest(user="ann", role="root"))
    for password in (of_v2, next_of_v2):
        root.http("/v2/auth/users/cy", {"user": "cy", "password": password}, f"ann:{second}")
    used["basic authentication"] = base64.b64encode(f"ann:{second}".encode())
    with pytest.raises(grpc.RpcError, match="authentication failed"):
        root.call("Auth/Authenticate", rpc.AuthenticateRequest(name="ann", password=wrong))
    granted = root.call("Auth/Authenticate", rpc.AuthenticateRequest(name="ann", password=second))
    token = rpc.AuthenticateResponse.FromString(granted).token
    used["token"] = max(token.split(".")[::2], key=len).encode()  # the random part, or the signature
    return token


def use_join_token(node: NodeDirectory, used: Secrets) -> None:
    """Fetch the authorities as a new machine does. Their keys, and those of the certificates, are secrets too."""
    token, keeper = node.authorities().token(int(time.time()) + 3600), join.keeper_of(node.member().name)
    trusted = b"".join(node.authorities().certificates())
    assert join.ask_patiently(keeper, trusted, port.Join(token=token.text, peer_url=None)).authorities
    used["join token"] = token.secret.encode()
    for file in (*node.pki.iterdir(), node.root.certificate):
        for number, key in enumerate(re.findall(rb"PRIVATE KEY-----(?:\n|\\n)([\w+/]{64})", file.read_bytes())):
            used[f"key {number} of {file.name}"] = key[-20:]  # all keys of one kind begin alike
    assert sum(name.startswith("key ") for name in used) >= 5


def files_in(directory: Path) -> bytes:
    """Return the content of all files, unpacked."""
    parts = []
    for file in walk(directory):
        with suppress(FileNotFoundError, IsADirectoryError):  # the node is running
            parts.append(zstd.decompress(file.read_bytes()) if file.suffix == ".zst" else file.read_bytes())
    return b"".join(parts)


def ask_for_copies(node: NodeDirectory, root: Root, directory: Path) -> dict[str, bytes]:
    """Return what the node gives to its administrator."""
    with node.client(START_S) as client:
        client.snapshot(directory / "snapshot")
    pem = node.root.certificate
    readings, findings = asyncio.run(health.examine(Connection([root.url], START_S, node.root.ca, pem, pem), 1))
    health._write_bundle(directory / "bundle", readings, findings)
    pages = {path: root.http(path) for path in ("/metrics", "/debug/vars")}
    return pages | {name: (directory / name).read_bytes() for name in ("snapshot", "bundle")}


@pytest.mark.parametrize("tokens", ["simple", "jwt,sign-method=HS256,priv-key={}"], ids=["simple", "signed"])
def test_no_secret_is_in_what_leaves_a_member(tmp_path: Path, tokens: str) -> None:
    node, bucket = NodeDirectory(tmp_path / "node"), tmp_path / "bucket"
    bucket.mkdir()
    used = {name: secrets.token_hex(20).encode() for name in ("JWT key", "cloud key", "discovery password")}
    (tmp_path / "jwt.key").write_bytes(used["JWT key"])
    host = f"127.{secrets.randbelow(254) + 1}.{secrets.randbelow(255)}.1"  # a node takes several ports
    options = [f"--host={host}", f"--port={free_ports(1)[0]}", f"--dir={node.path}", f"--backup-url={bucket.as_uri()}"]
    with patch.object(console, "run_node"):
        assert CliRunner().invoke(init.app, options).exit_code == 0
    with node.config.open("a") as file:
        file.write(f"auth-token: {tokens.format(tmp_path / 'jwt.key')}\nbcrypt-cost: 4\naudit-log-file: audit\n")
        file.write("log-level: debug\nwarning-unary-request-duration: 1000000\n")
    arguments = [f"--config-file={node.config}", f"--discovery-password={used['discovery password'].decode()}"]
    process = FlagNode(tmp_path, "node", arguments, {"AWS_SECRET_ACCESS_KEY": used["cloud key"].decode()})
    process.start()
    root = Root(node)
    try:
        process.await_ready()
        token = use_passwords(root, used)
        root.call("KV/Put", rpc.PutRequest(key=b"k", value=LAST_VALUE), token)
        with pytest.raises(grpc.RpcError, match="invalid auth token"):
            root.call("KV/Put", rpc.PutRequest(key=b"k"), hash_token(token))
        use_join_token(node, used)
        places = ask_for_copies(node, root, tmp_path)
        wait_until(lambda: LAST_VALUE in files_in(bucket) and "slow_request" in process.log, START_S, "all is written")
        assert process.stop() == 0
    finally:
        root.channel.close()
        process.close()
    places |= {"log": process.log.encode(), "audit log": (tmp_path / "audit").read_bytes()}
    places |= {"data directory": files_in(node.data), "backup": files_in(bucket)}

    assert [(name, place) for name, secret in used.items() for place in places if secret in places[place]] == []
    # The search would have found them: it sees what was written beside them.
    assert all(LAST_VALUE in places[place] for place in ("data directory", "backup", "snapshot"))
    assert b"UserChangePassword" in places["audit log"]
    assert (hash_prefix(used["token"].decode()).encode() in places["backup"]) == (tokens == "simple")
