"""Searches for the requests that cost a node the most time and memory for each of their bytes.

A request is built from named choices: its port, its method, each of its fields. The search keeps the costliest request
of each port by each measure, and changes some choices of one of them at a time, as PerfFuzz does. Keys are those of
`prepared_store`, where a short request can mean much work. `tools.request_costs` sends the requests and measures them.
"""

import json
from collections.abc import Callable, Iterator, Mapping
from random import Random
from typing import Any, Final, NamedTuple

from google.protobuf import descriptor_pool, json_format
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from actors.gateway.core.methods import Method, StreamMethod
from actors.gateway.services.table import METHODS, STREAM_METHODS
from actors.links.zmtp import PING_FRAME, frame_head, pack_packet
from protocol import codec
from protocol.documents.history import ChangesRequest
from protocol.messages.client import CALLS_PER_BATCH_MAX, CallBatch, OpenStream, UseToken
from protocol.packer import pack
from protocol.peer_header import ANONYMOUS_HEADER
from protocol.protobuf import rpc_pb2 as rpc
from protocol.protobuf.actd_pb2 import Document
from testing.fuzz.expensive_requests import EXPENSIVE_REQUESTS, REQUEST_BYTES, grpc_calls, hello, txn_of

PREFIX: Final = "/app/"
"""What the search's user may read and write."""
LEASE: Final = 1
CONNECTION_BYTES: Final = 1000
"""Added to the size of each request, because otherwise the noise of the shortest one would win."""
_METHODS: Final[dict[str, Method | StreamMethod]] = {
    path.decode().rpartition(".")[2]: method
    for table in (METHODS, STREAM_METHODS)
    for path, method in table.items()
    if method.number
}
_FOLDERS: Final = ("many", "leased", "large", "long", "versions", "deleted", "new", "new-long")
_INT64_MAX: Final = (1 << 63) - 1
Recipe = dict[str, str | int]
"""The choices that differ from their first option."""


def _key(folder: str, number: int) -> bytes:
    return f"{PREFIX}{folder}/{number:05}".encode() + (b"k" * 30_000 if folder.endswith("long") else b"")


def prepared_store() -> Iterator[rpc.TxnRequest]:
    """Yield the txns that fill a store, which has the lease `LEASE`."""

    def puts(folder: str, first: int, size: int, **fields: Any) -> rpc.TxnRequest:
        return txn_of(
            lambda at: rpc.RequestOp(request_put=rpc.PutRequest(key=_key(folder, first + at), **fields)), size
        )

    for first in range(0, 20_000, 5000):
        yield puts("many", first, 110_000)
        yield puts("deleted", first, 110_000)
    yield puts("leased", 0, 130_000, lease=LEASE)
    for number in range(20):
        yield puts("large", number, 1, value=Random(number).randbytes(1_000_000))
        yield puts("long", 10 * number, 310_000)
    for _ in range(1000):
        yield puts("versions", 0, 1)
    deletion = rpc.DeleteRangeRequest(key=_key("deleted", 0), range_end=_key("deleted", 99_999))
    yield rpc.TxnRequest(success=[rpc.RequestOp(request_delete_range=deletion)])


class Request(NamedTuple):
    """What each of some connections sends; see `ExpensiveRequest`. The ports `zmtp` and `peer` take plain frames."""

    port: str
    pieces: list[bytes]
    connections: int = 1


class Builder:
    """Builds the request of a recipe, and notes the choices that it has met."""

    def __init__(self, recipe: Recipe, token: str = "", rng: Random | None = None) -> None:
        """With `rng`, half of the choices that the recipe lacks are random."""
        self.options: dict[str, tuple[str | int, ...]] = {}
        self._chosen: dict[str, Any] = dict(recipe)
        self._token = token
        self._rng = rng
        self.way = self._choose("way", *WAYS)
        self._bytes_left = self._size = self._choose("bytes", 3000, 30_000, 300_000, REQUEST_BYTES)
        self._number = 0

    @property
    def recipe(self) -> Recipe:
        return {name: self._chosen[name] for name, options in self.options.items() if self._chosen[name] != options[0]}

    def _choose[Option: (str, int)](self, name: str, *options: Option) -> Option:
        self.options[name] = options
        if self._chosen.get(name) not in options:
            self._chosen[name] = self._rng.choice(options) if self._rng and self._rng.random() < 0.5 else options[0]
        chosen: Option = self._chosen[name]
        return chosen

    def build(self) -> Request:
        port, pieces = WAYS[self.way](self)
        return Request(port, pieces, self._choose("connections", 1, 1, 1, 16))

    def _count(self, size: int) -> int:
        return max(1, min(self._choose("calls", 1, 30, CALLS_PER_BATCH_MAX), self._size // max(1, size)))

    # --- calls ------------------------------------------------------------------------------------

    def _call(self) -> tuple[Method | StreamMethod, Message, str]:
        # Most methods are only for root, so those that reach the keys get more chances.
        method = _METHODS[self._choose("method", *["KV/Txn", "KV/Range", "Watch/Watch"] * 10, *_METHODS)]
        message: Message = Document()
        if not method.service.startswith("actd."):
            described = descriptor_pool.Default().FindMethodByName(f"{method.service}.{method.name}")
            message = GetMessageClass(described.input_type)()
        self._fill(message, "")
        token = self._choose("token", "user", "user", "none", "long")
        return method, message, {"user": self._token, "none": "", "long": "x" * 3000 + ".1"}[token]

    def _fill(self, message: Any, path: str) -> None:
        message.SetInParent()
        self._bytes_left -= 3
        for field in message.DESCRIPTOR.fields:
            name, oneof = path + field.name, field.containing_oneof
            if oneof and self._choose(path + oneof.name, *[each.name for each in oneof.fields]) != field.name:
                continue
            if field.is_repeated:
                self._repeat(getattr(message, field.name), field, name)
            elif field.message_type:
                self._fill(getattr(message, field.name), name + ".")
            else:
                setattr(message, field.name, self._value(message, field, name))

    def _repeat(self, items: Any, field: Any, name: str) -> None:
        for _ in range(self._choose(name, int(field.name == "success"), 1, 30, 120, 100_000)):
            if self._bytes_left <= 0:
                return
            if field.message_type:
                self._fill(items.add(), name + ".")
            else:
                self._bytes_left -= 2
                items.append(self._value(None, field, name + ".item"))

    def _value(self, message: Any, field: Any, name: str) -> object:
        value: int | str | bytes
        if field.type == FieldDescriptor.TYPE_BYTES:
            value = self._bytes(message, field.name, name)
        elif field.type == FieldDescriptor.TYPE_STRING:
            value = self._text(name)
        elif field.type == FieldDescriptor.TYPE_BOOL:
            value = bool(self._choose(name, 0, 1))
        elif field.enum_type:
            value = self._choose(name, *field.enum_type.values_by_number)
        else:
            value = self._choose(name, 0, LEASE, 1000, _INT64_MAX)
        self._bytes_left -= (3 if isinstance(value, int) else 2 + len(value)) if value else 0
        return value

    def _bytes(self, message: Any, field: str, name: str) -> bytes:
        if field == "range_end":
            ends = {"folder": message.key.rpartition(b"/")[0] + b"0", "none": b"", "all": PREFIX[:-1].encode() + b"0"}
            return bytes(ends[self._choose(name, *ends)])
        if field in ("key", "name"):
            key = _key(self._choose(name, *_FOLDERS), self._number * self._choose("distinct keys", 1, 0))
            self._number += 1
            return key
        return bytes(self._size * self._choose(name + " percent", 0, 1, 90) // 100)

    def _text(self, name: str) -> str:
        kind = self._choose(name, "app", "long", "numbers", "prefix", "changes")
        if kind == "changes":
            return ChangesRequest(key=PREFIX.encode(), range_end=_key("z", 0)).model_dump_json()
        if kind == "numbers":
            return json.dumps(dict.fromkeys(range(self._size // 14), 0))
        return "x" * (self._size // 2) if kind == "long" else json.dumps({kind: PREFIX}) if kind == "prefix" else kind

    def grpc(self) -> tuple[str, list[bytes]]:
        method, message, token = self._call()
        body = message.SerializeToString()
        flags = {flag: bool(self._choose(flag, 0, 1)) for flag in ("is_compressed", "is_unread")}
        return "http2", list(grpc_calls(method.path, body, token, self._count(len(body)), **flags))

    def zmq(self) -> tuple[str, list[bytes]]:
        method, message, token = self._call()
        body, number = message.SerializeToString(), method.number or 0
        count = self._count(len(body))
        calls = (
            OpenStream(call_id=1, method=number, require_leader=False, messages=(body,) * count)
            if isinstance(method, StreamMethod)
            else CallBatch(calls=tuple((call_id, number, 0, body) for call_id in range(count)))
        )
        return "zmq", [hello(), codec.encode(UseToken(token=token)), codec.encode(calls)]

    def json(self) -> tuple[str, list[bytes]]:
        method, message, token = self._call()
        text = json_format.MessageToJson(message, indent=None)
        return self._http(f"POST /v3{''.join(method.json_paths[:1])}", token, text)

    def v2(self) -> tuple[str, list[bytes]]:
        verb = self._choose("verb", "GET", "PUT", "POST", "DELETE")
        path = self._choose("folder", *_FOLDERS, "") + "/d" * self._choose("depth", 0, 100, 1000, 15_000)
        flags = ("recursive=true", "sorted=true", "dir=true", "wait=true", "waitIndex=1", "stream=true", "ttl=1")
        query = "&".join(flag for flag in flags if self._choose(flag, 0, 1))
        part = self._choose("form", "", "v", "%00", "&a=")
        form = "value=" + part * (self._size // 3)
        return self._http(f"{verb} /v2/keys{PREFIX}{path}?{query}", "Basic YXBwOmFwcA==", form)  # app:app

    def _http(self, line: str, authorization: str, body: str) -> tuple[str, list[bytes]]:
        request = (
            f"{line} HTTP/1.1\r\nhost: x\r\nauthorization: {authorization}\r\ncontent-length: {len(body)}\r\n"
            f"content-type: application/x-www-form-urlencoded\r\n\r\n{body}"
        ).encode()
        return "http1", [request] * self._count(len(request))

    # --- without credentials ----------------------------------------------------------------------

    def listed(self) -> tuple[str, list[bytes]]:
        kinds = {kind.name: kind for kind in EXPENSIVE_REQUESTS}
        kind = kinds[self._choose("name", *kinds)]
        return kind.port, list(kind.make(self._size))

    def _msgpack(self, kind: str, field: str) -> bytes:
        """Return a message that has, or only announces, many items."""
        count = self._choose("items", 1000, 1, 60_000)
        array = b"\xdc" + count.to_bytes(2, "big")
        values = {
            "texts": array + b"\xa0" * count,
            "numbers": array + bytes(count),
            "maps": array + b"\x80" * count,
            "announced arrays": (array * 1000).ljust(count, b"\0"),
            "nothing": b"",
        }
        value = values[self._choose("content", *values)]
        return value and pack((kind, {field: None}))[:-1] + value

    def _frames(self, message: bytes) -> list[bytes]:
        frames = {
            "messages": frame_head(len(message)) + message,
            "parts": b"\x01\x00",
            "commands": b"\x04\x00",
            "pings": PING_FRAME,
        }
        frame = frames[self._choose("frames", *frames)]
        return [frame * max(1, self._size // len(frame))]

    def zmtp(self) -> tuple[str, list[bytes]]:
        return "zmtp", self._frames(
            hello() if self._choose("hellos", 0, 1) else self._msgpack("CancelCalls", "call_ids")
        )

    def peer(self) -> tuple[str, list[bytes]]:
        body = self._msgpack("JoinRequest", "peer_urls")
        count = min(self._choose("messages", 1, 0, 16_000), 65_000 // (len(body) + 4))
        return "peer", self._frames(pack_packet(ANONYMOUS_HEADER, [body] * count))


WAYS: Final[dict[str, Callable[[Builder], tuple[str, list[bytes]]]]] = {
    way.__name__: way
    for way in (Builder.grpc, Builder.zmq, Builder.json, Builder.v2, Builder.listed, Builder.zmtp, Builder.peer)
}


class CostSearch:
    """Proposes requests, and learns from their costs."""

    def __init__(self, rng: Random) -> None:
        self.records: dict[tuple[str, str], tuple[float, Builder]] = {}
        """The highest cost and its request, by way and measure."""
        self._rng = rng
        self._tried: set[str] = set()

    def propose(self, token: str) -> tuple[Builder, Request]:
        """Return a request that was not tried yet: a random one, or more often a variation of a record."""
        rng = self._rng
        while True:
            way = rng.choice(list(WAYS))
            parents = [parent for (each, _), (_, parent) in self.records.items() if each == way]
            recipe: Recipe = {"way": way}
            if parents and rng.random() < 0.7:
                parent = rng.choice(parents)
                recipe = {name: options[0] for name, options in parent.options.items()} | parent.recipe
                for name in rng.choices(list(parent.options), k=rng.randint(1, 4)):
                    recipe[name] = rng.choice(parent.options[name])
            builder = Builder(recipe, token, rng)
            request = builder.build()
            if str(builder.recipe) not in self._tried:
                self._tried.add(str(builder.recipe))
                return builder, request

    def note(self, builder: Builder, sent_bytes: int, costs: Mapping[str, float]) -> None:
        """Keep the request if it sets a record: for each byte, or in total, since a linear cost can be too high too."""
        per_byte = {f"{name} per byte": cost / (sent_bytes + CONNECTION_BYTES) for name, cost in costs.items()}
        for measure, cost in {**costs, **per_byte}.items():
            key = (builder.way, measure)
            if cost > self.records.get(key, (0, None))[0]:
                self.records[key] = (cost, builder)
