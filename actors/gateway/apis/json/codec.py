"""Conversion between etcd's messages and JSON: protobuf's JSON mapping, with the field names of the `.proto` files.

Writing: only fields that are set; 64-bit integers as strings, bytes as standard base64, enums by name.
Reading: both spellings of a field name; integers as numbers or strings; base64 in either alphabet, with or without
padding; enums by name or number. null means that a field is not set. Unknown fields and enum names are ignored.

protobuf's `json_format` is not used: it accepts text that is not base64, so that a client writes another key than it
meant, and it cannot be interrupted. It also takes two to four times as long (decision 17).

Invariants:
* invalid input raises only `JsonError`;
* written messages are read back unchanged;
* large messages are processed in steps, so that the caller can do other work in between.

Example: `Put{key: "foo", lease: 5}` is `{"key":"Zm9v","lease":"5"}`.
"""

import binascii
import functools
import json
import re
from collections.abc import Callable, Generator, Iterator, Sequence
from itertools import chain
from typing import Any, Final

from google.protobuf.descriptor import Descriptor, EnumDescriptor, FieldDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from protocol.errors import MalformedMessage
from protocol.varint import read_varint
from storage.spool import Body, part_of, slice_of

_INT64: Final = (-(2**63), 2**63 - 1)
_RANGES: Final[dict[int, tuple[int, int]]] = {
    FieldDescriptor.TYPE_INT64: _INT64,
    FieldDescriptor.TYPE_UINT64: (0, 2**64 - 1),
    FieldDescriptor.TYPE_INT32: (-(2**31), 2**31 - 1),
    FieldDescriptor.TYPE_UINT32: (0, 2**32 - 1),
}
_AS_TEXT: Final = (FieldDescriptor.TYPE_INT64, FieldDescriptor.TYPE_UINT64)
_NUMBER: Final = re.compile(r"-?(?:0|[1-9][0-9]{0,30})(?:\.[0-9]{1,30})?(?:[eE][+-]?[0-9]{1,2})?")
VALUES_MAX: Final = 500_000
"""Values in one body. A message within the size limit has fewer, and Python's JSON parser cannot be interrupted."""
_FIELD_HEAD_BYTES: Final = 20
"""The tag and the length of a field are two varints."""
_NESTED_PARTS: Final = 8
"""A message in a field is rendered in parts too if it has the size of this many."""
_SHOWN_CHARS_MAX: Final = 60
"""Characters of the client's input that appear in an error text."""
quoted: Final[Callable[[str], str]] = json.encoder.encode_basestring
"""Return a string as JSON, with the necessary escapes only."""

Render = Callable[[Any], str]
Read = Callable[[Any], Any]
Pending = list[tuple["JsonCodec", Message, Any]]
"""Nested messages that are still empty, with the values that fill them."""


class JsonError(Exception):
    """A client's JSON is not the expected message; the text says where."""


def _invalid_value(what: str, item: object) -> JsonError:
    shown = repr(dict(item) if type(item) is tuple else item)
    return JsonError(f"proto: {what}: {shown if len(shown) <= _SHOWN_CHARS_MAX else shown[:_SHOWN_CHARS_MAX] + '…'}")


# --- reading -------------------------------------------------------------------------------------------


def _read_integer(name: str, low: int, high: int, item: Any) -> int:
    number: int | None = None
    if type(item) is int:
        number = item
    elif type(item) is float or (type(item) is str and _NUMBER.fullmatch(item)):
        text = str(item)
        number = int(text) if text.lstrip("-").isdigit() else (int(float(text)) if float(text).is_integer() else None)
    if number is None or not low <= number <= high:
        raise _invalid_value(f"invalid value for integer field {name}", item)
    return number


def _read_bool(name: str, item: Any) -> bool:
    if type(item) is not bool:
        raise _invalid_value(f"invalid value for bool field {name}", item)
    return item


def _read_text(name: str, item: Any) -> str:
    if type(item) is str:
        try:
            item.encode()
        except UnicodeEncodeError:
            raise _invalid_value(f"invalid UTF-8 in string field {name}", item) from None
        return item
    raise _invalid_value(f"invalid value for string field {name}", item)


def _read_bytes(name: str, item: Any) -> bytes:
    try:
        text = item
        if "-" in text or "_" in text:
            if "+" in text or "/" in text:
                raise _invalid_value(f"invalid value for bytes field {name}", item)
            text = text.replace("-", "+").replace("_", "/")
        if len(text) % 4:
            text = text.replace("\r", "").replace("\n", "")
            if "=" in text:
                raise _invalid_value(f"invalid value for bytes field {name}", item)
            text += "=" * (-len(text) % 4)
        return binascii.a2b_base64(text, strict_mode=True) if text else b""
    except ValueError, TypeError, AttributeError:
        raise _invalid_value(f"invalid value for bytes field {name}", item) from None


def _read_enum(name: str, kind: EnumDescriptor, item: Any) -> int | None:
    if type(item) is str:
        value = kind.values_by_name.get(item)
        return None if value is None else int(value.number)
    return _read_integer(name, *_RANGES[FieldDescriptor.TYPE_INT32], item)


class _Field:
    """Writes and reads one field of a message type."""

    __slots__ = ("_codec", "_read", "_render", "head", "name", "repeated", "slot")

    def __init__(self, field: FieldDescriptor) -> None:
        self.name = field.name
        self.repeated: bool = field.is_repeated
        self.slot: str = (field.containing_oneof or field).name
        """The name of what can be set once: the field, or the oneof that contains it."""
        self.head = f'"{field.name}":'
        self._codec: JsonCodec | None = None
        self._read: Read | None = None
        name, kind = field.name, field.type
        if kind == FieldDescriptor.TYPE_MESSAGE:
            self._codec = json_codec(field.message_type)
            self._render: Render = self._codec.render
        elif kind == FieldDescriptor.TYPE_ENUM:
            assert field.enum_type is not None, "an enum field has an enum type"
            names = {value.number: f'"{value.name}"' for value in field.enum_type.values}
            self._read = functools.partial(_read_enum, name, field.enum_type)
            self._render = lambda number: names.get(number) or str(number)
        elif kind == FieldDescriptor.TYPE_BYTES:
            self._read = functools.partial(_read_bytes, name)
            self._render = _render_bytes
        elif kind == FieldDescriptor.TYPE_STRING:
            self._read = functools.partial(_read_text, name)
            self._render = quoted
        elif kind == FieldDescriptor.TYPE_BOOL:
            self._read = functools.partial(_read_bool, name)
            self._render = _render_bool
        else:
            self._read = functools.partial(_read_integer, name, *_RANGES[kind])
            self._render = _render_integer_text if kind in _AS_TEXT else str

    def render(self, value: Any) -> str:
        """Return the field's value; for a repeated field, its elements without brackets."""
        if self.repeated:
            return ",".join(map(self._render, value))
        return self._render(value)

    def read_into(self, message: Message, item: Any, pending: Pending) -> None:
        """Set the field of `message`; append nested messages to `pending`."""
        if not self.repeated:
            if self._codec is not None:
                inner = getattr(message, self.name)
                inner.SetInParent()
                pending.append((self._codec, inner, item))
                return
            assert self._read is not None, "only message fields have no _read"
            value = self._read(item)
            if value is not None:
                setattr(message, self.name, value)
            return
        if type(item) is not list:
            raise _invalid_value(f"invalid value for repeated field {self.name}", item)
        values = getattr(message, self.name)
        if self._codec is not None:
            pending += [(self._codec, values.add(), element) for element in item]
            return
        assert self._read is not None, "only message fields have no _read"
        for element in item:
            value = self._read(element)
            if value is not None:
                values.append(value)


def _render_bytes(value: bytes) -> str:
    return f'"{binascii.b2a_base64(value, newline=False).decode()}"'


def _render_bool(value: bool) -> str:
    return "true" if value else "false"


def _render_integer_text(value: int) -> str:
    return f'"{value}"'


class JsonCodec:
    """Converts messages of one type."""

    def __init__(self, descriptor: Descriptor) -> None:
        self._descriptor = descriptor
        self._by_name: dict[str, _Field] | None = None
        self._by_number: dict[int, _Field] = {}

    def _fields(self) -> dict[str, _Field]:
        """Return the fields by both spellings of their names; created at first use, as types can contain themselves."""
        if self._by_name is None:
            by_name: dict[str, _Field] = {}
            for descriptor in self._descriptor.fields:
                field = _Field(descriptor)
                by_name[descriptor.name] = by_name[descriptor.json_name] = field
                self._by_number[descriptor.number] = field
            self._by_name = by_name
        return self._by_name

    def read_into(self, message: Message, value: Any, pending: Pending) -> None:
        """Fill an empty message; append nested messages to `pending`.

        Raises:
            JsonError: the value is not of this type.
        """
        if type(value) is not tuple:
            raise _invalid_value(f"unexpected value for {self._descriptor.full_name}", value)
        fields = self._by_name or self._fields()
        given: set[str] = set()
        for name, item in value:
            field = fields.get(name)
            if field is None or item is None:
                continue
            if field.slot in given:
                raise JsonError(f'proto: duplicate field "{name}"')
            given.add(field.slot)
            field.read_into(message, item, pending)

    def render(self, message: Message) -> str:
        self._fields()
        by_number = self._by_number
        parts = []
        for descriptor, value in message.ListFields():
            field = by_number[descriptor.number]
            text = field.render(value)
            parts.append(f"{field.head}[{text}]" if field.repeated else field.head + text)
        return f"{{{','.join(parts)}}}"

    def render_parts(self, pieces: Sequence[Body], part_bytes: int) -> Iterator[str]:
        """Yield the text of a message in parts. `pieces` have its encoded fields in the order of their numbers.

        Each part is made from about `part_bytes`, or from one larger key or value.

        Raises:
            DecodeError, MalformedMessage: a piece is not a message.
        """
        self._fields()
        before = "{"
        open_array: _Field | None = None
        for part in chain.from_iterable(_parts_of(self._descriptor, piece, part_bytes) for piece in pieces):
            text: list[str] = []
            for descriptor, value in [part] if isinstance(part, tuple) else part.ListFields():
                field = self._by_number[descriptor.number]
                if field is open_array:
                    text.append(",")
                else:
                    text.append(f"{']' if open_array else ''}{before}{field.head}{'[' if field.repeated else ''}")
                open_array = field if field.repeated else None
                before = ","
                if isinstance(part, tuple):
                    yield text.pop()
                    yield from json_codec(descriptor.message_type).render_parts((value,), part_bytes)
                else:
                    text.append(field.render(value))
            yield "".join(text)
        yield ("]" if open_array is not None else "") + ("{}" if before == "{" else "}")


@functools.cache
def json_codec(descriptor: Descriptor) -> JsonCodec:
    return JsonCodec(descriptor)


# --- text ----------------------------------------------------------------------------------------------


def _no_constant(text: str) -> Any:
    raise JsonError(f"proto: syntax error: invalid value {text}")


_DECODER: Final = json.JSONDecoder(object_pairs_hook=tuple, parse_constant=_no_constant)
"""Objects become tuples of pairs, which needs no Python code and shows duplicate fields."""


def message_steps(message_type: type[Message], body: bytes) -> Generator[None, None, Message]:
    """Return the message in the first JSON value of `body`, and yield after each nested message.

    An empty body is an empty message.

    Raises:
        JsonError: the value is not such a message.
    """
    message = message_type()
    try:
        if body.count(b",") >= VALUES_MAX:
            raise JsonError(f"proto: syntax error: more than {VALUES_MAX} values")
        text = body.decode().lstrip(" \t\r\n")
        if text:
            value, _ = _DECODER.raw_decode(text)
            pending: Pending = [(json_codec(message_type.DESCRIPTOR), message, value)]
            while pending:
                inner_codec, inner, item = pending.pop()
                inner_codec.read_into(inner, item, pending)
                yield
    except RecursionError:
        raise JsonError("proto: syntax error: exceeded maximum recursion depth") from None
    except UnicodeDecodeError:
        raise JsonError("proto: syntax error: invalid UTF-8") from None
    except ValueError as error:
        raise JsonError(f"proto: syntax error: {error}") from None
    return message


_STRUCTURE: Final = re.compile(rb'["{}\[\]]')
_IN_STRING: Final = re.compile(rb'["\\]')
_NO_SPACE: Final = re.compile(rb"[^ \t\r\n]")


class JsonSplitter:
    """Splits a stream of bytes into JSON objects."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._data = bytearray()
        self._at = 0
        """The position up to which the data has been scanned."""
        self._depth = 0
        self._in_string = False

    @property
    def buffered_bytes(self) -> int:
        return len(self._data)

    def feed(self, data: bytes) -> list[bytes]:
        """Add bytes; return the objects that are complete now.

        Raises:
            JsonError: a value is not an object, or is too large.
        """
        self._data += data
        whole: list[bytes] = []
        while (value := self._next()) is not None:
            whole.append(value)
        if len(self._data) > self._bytes_max:
            raise JsonError(f"proto: a value of more than {self._bytes_max} bytes")
        return whole

    def finish(self) -> None:
        """Check that the stream does not end inside an object.

        Raises:
            JsonError: it does.
        """
        if _NO_SPACE.search(self._data):
            raise JsonError("unexpected EOF")

    def _next(self) -> bytes | None:
        data = self._data
        if not self._depth:
            begin = _NO_SPACE.search(data)
            self._at = 0
            if begin is None:
                data.clear()
                return None
            del data[: begin.start()]
            if data[:1] != b"{":
                raise JsonError("proto: syntax error: unexpected token")
        while True:
            found = (_IN_STRING if self._in_string else _STRUCTURE).search(data, self._at)
            if found is None:
                self._at = len(data)
                return None
            mark = found.group()
            if mark == b"\\":
                if found.end() == len(data):
                    self._at = found.start()
                    return None
                self._at = found.end() + 1
                continue
            self._at = found.end()
            if mark == b'"':
                self._in_string = not self._in_string
                continue
            self._depth += 1 if mark in b"{[" else -1
            if not self._depth:
                value = bytes(data[: self._at])
                del data[: self._at]
                self._at = 0
                return value


# --- large responses -----------------------------------------------------------------------------------


def _parts_of(descriptor: Any, body: Body, part_bytes: int) -> Iterator[Message | tuple[Any, Body]]:
    """Split an encoded message into messages of the same type, each with complete fields and about `part_bytes`.

    A field that is a much larger message is not parsed, but given with its descriptor.
    """
    message_type = GetMessageClass(descriptor)
    begin = 0
    while begin < len(body):
        window = part_of(body, begin, begin + part_bytes + _FIELD_HEAD_BYTES)
        at = 0
        large: tuple[Any, Body] | None = None
        while at < min(part_bytes, len(window)) and large is None:
            key, content = read_varint(window, at)
            if key & 7 not in (0, 2):
                raise MalformedMessage("unknown wire type")
            length, content = read_varint(window, content)
            end = content + length if key & 7 == 2 else content
            field = descriptor.fields_by_number.get(key >> 3)
            if end - content > _NESTED_PARTS * part_bytes and field is not None and field.message_type is not None:
                large = field, slice_of(body, begin + content, begin + end)
            else:
                at = end
        yield message_type.FromString(part_of(body, begin, begin + at))
        if large is not None:
            yield large
        begin += end
