"""The examples and the module names in docstrings agree with the code."""

import doctest
import importlib
import json
import re
from pathlib import Path
from types import ModuleType

import msgpack
import pytest

from actd import protobuf
from actors.gateway.apis.json import codec as json_codec
from actors.gateway.transports.grpc import framing
from actors.gateway.transports.http2 import frames
from actors.links import zmtp
from config import auth
from protocol import caller, codec, v2, varint
from protocol.commands import CommandKind
from protocol.messages.raft_applier import EntriesApplied
from protocol.protobuf.rpc_pb2 import PutRequest
from protocol.types import Index
from storage.mvcc import records

ROOT = Path(__file__).parent.parent
PACKAGES = sorted(path.parent.name for path in ROOT.glob("*/__init__.py"))
SOURCES = {
    ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"): path.read_text()
    for package in PACKAGES
    for path in sorted((ROOT / package).rglob("*.py"))
}
"""The text of each module, by its name."""
NOT_MODULES = {"config.auth", "actd.wait"}
"""An attribute of a variable, and a key of ASGI's scope."""


def shown_in(module: ModuleType) -> list[str]:
    """Return what the example in a module's docstring has in backticks, without the bars between fields."""
    example = (module.__doc__ or "").partition("Example:")[2]
    return [code.replace(" | ", " ") for code in re.findall(r"`+([^`]+)`+", example)]


def test_interactive_examples_give_their_output() -> None:
    results = [doctest.testmod(importlib.import_module(name)) for name, text in SOURCES.items() if ">>> " in text]
    assert results
    assert not any(result.failed for result in results)


@pytest.mark.parametrize(
    ("module", "data"),
    [
        (varint, varint.varint(300)),
        (protobuf, protobuf.blob(1, b"k") + protobuf.blob(2, b"v")),
        (framing, framing.frame_message(b"\x0a\x01")),
        (frames, frames.SETTINGS_ACK),
        (zmtp, zmtp.frame_head(2) + b"hi"),
    ],
)
def test_bytes_in_example_are_those_of_the_encoder(module: ModuleType, data: bytes) -> None:
    assert data.hex(" ") in shown_in(module)


def test_values_in_examples_are_those_of_the_encoders() -> None:
    assert json.dumps(msgpack.unpackb(codec.encode(EntriesApplied(applied=Index(7))))) in shown_in(codec)
    put = PutRequest(key=b"foo", lease=5)
    assert json_codec.json_codec(put.DESCRIPTOR).render(put) in shown_in(json_codec)
    with_user = caller.encode_with_identity(caller.Identity("alice", 9), CommandKind.PUT, b"")
    assert json.dumps(msgpack.unpackb(with_user)[:-1]).replace("]", ", put]") in shown_in(caller)
    command = v2.V2Command(v2.V2Action(1), b"/message", b"Hello", now_ns=17 * 10**17)
    fields = repr(msgpack.unpackb(v2.encode_v2_command(command)))
    assert fields.replace("'", '"').replace("False", "false") in shown_in(v2)
    assert auth.parse_token_options(shown_in(auth)[0]).ttl_s == 600


def test_record_in_example_is_read_as_described() -> None:
    """`00..02` is a revision of eight bytes."""
    (shown,) = [code for code in shown_in(records) if code.startswith("12 ")]
    record = bytes.fromhex(shown.replace("..", "00" * 6))
    assert (records.record_key(record), records.value_of(record)) == (b"a", b"x")
    assert records.trailer(record) == (records.PUT, 2, 0, 0, 0)


def test_modules_in_docstrings_and_comments_exist() -> None:
    """A dotted name in backticks is a module, or a word in one. `raft.` and `storage.` also begin settings."""
    missing = []
    for module, text in SOURCES.items():
        for name in re.findall(rf"`((?:{'|'.join(PACKAGES)})(?:\.[a-z]\w*)+)(?:\.[A-Z][\w.]*)?`", text):
            parent, _, last = name.rpartition(".")
            places = [parent, *(["config.cluster"] if parent in ("raft", "storage") else [])]
            is_word = any(re.search(rf"\b{last}\b", SOURCES.get(place, "")) for place in places)
            if name not in SOURCES and name not in NOT_MODULES and not is_word:
                missing.append(f"{module}: {name}")
    assert not missing, "\n".join(missing)
