"""CURVE keys of the client library."""

from pathlib import Path

import pytest

from actd import AsyncClient, Client, CurveKeys
from actors.gateway.transports.zmq.curve import make_keys
from protocol.curve import is_key, key_file_text

ENDPOINT = "tcp://127.0.0.1:1"


@pytest.fixture(name="files")
def key_files(tmp_path: Path) -> Path:
    for name in ("alice", "n1"):
        keys = make_keys()
        (tmp_path / f"{name}.key_secret").write_bytes(key_file_text(keys, secret=True))
        (tmp_path / f"{name}.key").write_bytes(key_file_text(keys, secret=False))
    return tmp_path


def test_single_server_key_applies_to_all_endpoints(files: Path) -> None:
    keys = CurveKeys.load(files / "alice.key_secret", files / "n1.key")
    assert keys.server_key(ENDPOINT) == keys.server_key("tcp://10.0.0.1:2381")
    assert keys.secret.decode() not in repr(keys)


@pytest.mark.parametrize("client", [Client, AsyncClient])
def test_endpoint_without_key_is_refused(files: Path, client: type[Client] | type[AsyncClient]) -> None:
    keys = CurveKeys.load(files / "alice.key_secret", {ENDPOINT: files / "n1.key"})
    with pytest.raises(ValueError, match=r"there is no CURVE key for tcp://127\.0\.0\.1:2"):
        client([ENDPOINT, "tcp://127.0.0.1:2"], curve=keys)


def test_error_names_file_without_key(files: Path) -> None:
    with pytest.raises(ValueError, match=r"alice\.key: the file contains no secret key"):
        CurveKeys.load(files / "alice.key", files / "n1.key")
    with pytest.raises(ValueError, match=r"absent\.key: No such file"):
        CurveKeys.load(files / "alice.key_secret", files / "absent.key")
    with pytest.raises(ValueError, match="40 characters"):
        CurveKeys(b"a", b"b", b"c")


@pytest.mark.parametrize("text", [b"", b"a" * 39, b"a" * 41, b'"' * 40, b"#" * 40, "é".encode() * 20])
def test_invalid_z85_key_is_detected(text: bytes) -> None:
    assert not is_key(text)
    assert is_key(make_keys().public)
