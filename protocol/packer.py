"""Encode values as msgpack with one packer per process, and decode arrays whose items have known types.

To make a new packer costs as much as to encode a message. The packer calls no Python code, so the GIL serializes
threads that use it.
"""

from typing import Any, Final

import msgpack

from protocol.errors import Corruption

PACKER_BYTES_MAX: Final = 4 * 1024 * 1024
"""A packer keeps a buffer of the size of the largest value it has encoded. Above this size the packer is replaced."""

_packer = msgpack.Packer()


def pack(value: Any) -> bytes:
    packed: bytes = _packer.pack(value)
    if len(packed) > PACKER_BYTES_MAX:
        _replace_packer()
    return packed


def unpack_fields(data: bytes, types: tuple[type, ...], name: str) -> list[Any]:
    """Return the items of the array in `data`, which have exactly these `types`.

    Compiled code raises `TypeError` for a value of another type than the declared one, so decoders must check first.

    Raises:
        Corruption: `data` is something else; the text has `name`.
    """
    try:
        fields = msgpack.unpackb(data)
    except Exception as error:
        raise Corruption(f"undecodable {name} of {len(data)} bytes") from error
    if type(fields) is not list or tuple(map(type, fields)) != types:
        raise Corruption(f"undecodable {name} of {len(data)} bytes")
    return fields


def _replace_packer() -> None:
    global _packer
    _packer = msgpack.Packer()
