"""Objects that Kubernetes stores: protobuf messages behind the prefix `k8s` and a zero byte.

The envelope names version and kind. The metadata has the same fields in every kind, and they get their names. The other
fields depend on the kind and are shown with their numbers, because the schema of all kinds is larger than this project.
"""

from typing import Any, Final

from protocol.errors import MalformedMessage
from protocol.varint import read_varint

PREFIX: Final = b"k8s\0"
DEPTH_MAX: Final = 12
_VARINT: Final = 0
_FIXED64: Final = 1
_BYTES: Final = 2
_FIXED32: Final = 5
_METADATA: Final = {
    1: "name",
    2: "generateName",
    3: "namespace",
    5: "uid",
    7: "generation",
    8: "creationTimestamp",
    9: "deletionTimestamp",
    11: "labels",
    12: "annotations",
    13: "ownerReferences",
    14: "finalizers",
}
"""The fields of ObjectMeta, without those that the API server fills on reading, and without managedFields."""
_OWNER: Final = {1: "kind", 3: "name", 4: "uid", 5: "apiVersion", 6: "controller", 7: "blockOwnerDeletion"}
_DATA_FIELDS: Final = {"ConfigMap": {2: "data", 3: "binaryData", 4: "immutable"}, "Secret": {2: "data", 3: "type"}}
"""Kinds whose second field is not `spec`."""

Fields = list[tuple[int, int | bytes]]


def fields_of(body: bytes) -> Fields:
    """Return the numbers and values of all fields of a protobuf message.

    Raises:
        MalformedMessage: the bytes are no message.
    """
    fields: Fields = []
    at = 0
    while at < len(body):
        tag, at = read_varint(body, at)
        number, kind = tag >> 3, tag & 7
        if not 0 < number < 1 << 29:
            raise MalformedMessage
        value: int | bytes
        if kind == _VARINT:
            value, at = read_varint(body, at)
        elif kind in (_FIXED64, _FIXED32, _BYTES):
            size, at = read_varint(body, at) if kind == _BYTES else ({_FIXED64: 8, _FIXED32: 4}[kind], at)
            value = body[at : at + size]
            if len(value) < size:
                raise MalformedMessage
            at += size
        else:
            raise MalformedMessage
        fields.append((number, value))
    return fields


def read_object(value: bytes) -> dict[str, Any] | None:
    """Return the readable fields of a Kubernetes object, or None if `value` is none."""
    if not value.startswith(PREFIX):
        return None
    try:
        envelope = dict(fields_of(value[len(PREFIX) :]))
        type_meta = dict(fields_of(_bytes(envelope.get(1, b""))))
        kind = _text(type_meta.get(2, b""))
        result: dict[str, Any] = {"apiVersion": _text(type_meta.get(1, b"")), "kind": kind}
        names = _DATA_FIELDS.get(kind, {2: "spec", 3: "status"})
        for number, content in fields_of(_bytes(envelope.get(2, b""))):
            if number == 1:
                result["metadata"] = _metadata(_bytes(content))
            elif names.get(number) in ("data", "binaryData"):
                result.setdefault(names[number], {}).update([_map_entry(_bytes(content))])
            else:
                _add(result, names.get(number, f"field {number}"), _readable(content, DEPTH_MAX))
    except MalformedMessage:
        return None
    return result


def _metadata(body: bytes) -> dict[str, Any]:
    result: dict[str, Any] = {}
    for number, content in fields_of(body):
        name = _METADATA.get(number)
        if name in ("labels", "annotations"):
            result.setdefault(name, {}).update([_map_entry(_bytes(content))])
        elif name in ("creationTimestamp", "deletionTimestamp"):
            result[name] = dict(fields_of(_bytes(content))).get(1, 0)
        elif name == "ownerReferences":
            owner = {_OWNER.get(key, f"field {key}"): _readable(item, 0) for key, item in fields_of(_bytes(content))}
            result.setdefault(name, []).append(owner)
        elif name == "finalizers":
            result.setdefault(name, []).append(_text(content))
        elif name and content not in (b"", 0):
            result[name] = _readable(content, 0)
    return result


def _map_entry(body: bytes) -> tuple[str, Any]:
    entry = dict(fields_of(body))
    return _text(entry.get(1, b"")), _readable(entry.get(2, b""), 0)


def _readable(content: int | bytes, depth: int) -> Any:
    """Return a field of unknown type as a number, text, or the fields of a message, whichever it can be."""
    if isinstance(content, int):
        return content
    try:
        text = content.decode()
        if text.isprintable() or (text and all(part.isprintable() for part in text.splitlines())):
            return text
    except UnicodeDecodeError:
        pass
    if depth:
        try:
            message: dict[str, Any] = {}
            for number, inner in fields_of(content):
                _add(message, f"field {number}", _readable(inner, depth - 1))
        except MalformedMessage:
            pass
        else:
            return message
    return f"{len(content)} bytes: {content[:32].hex()}"


def _add(message: dict[str, Any], name: str, content: Any) -> None:
    """Add a field; a repeated one becomes a list."""
    if name not in message:
        message[name] = content
    elif isinstance(message[name], list):
        message[name].append(content)
    else:
        message[name] = [message[name], content]


def _bytes(content: int | bytes) -> bytes:
    if isinstance(content, int):
        raise MalformedMessage
    return content


def _text(content: int | bytes) -> str:
    return _bytes(content).decode("utf-8", "replace")
