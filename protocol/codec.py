"""Encode messages as msgpack of `[kind, {field: value}]`; decode and validate them.

Every ZeroMQ payload has this format.
Example: `EntriesApplied(applied=7)` is the msgpack of `["EntriesApplied", {"applied": 7}]`.
"""

from collections.abc import Callable, Collection
from typing import Any, Final

import msgpack
from pydantic import ValidationError

from protocol.errors import PeerFault
from protocol.message import REGISTRY, Message
from protocol.packer import pack

MESSAGE_BYTES_MAX: Final = 68 * 1024 * 1024
"""Limit for one message. That of another node or a client is checked before it is unpacked; that of another process of
the node is checked by its sender, because the receiver could only end. The largest is an event whose value and
previous value both have the highest `max_request_bytes`, behind other events."""
ITEMS_PER_ARRAY_MAX: Final = 8
"""Limit for all items of a message from outside, as a multiple of the limit for its longest array."""
TEXT_BYTES_MAX: Final = 16 * 1024
"""Limit for each text in a message of a client. The longest is a signed token, which is checked with every call."""
_VALIDATORS: Final[dict[str, Callable[..., Any]]] = {}
"""By kind; filled on first use."""
_unpack: Final = msgpack.unpackb


def encode(message: Message) -> bytes:
    return pack((message.kind, message.__dict__))


def _check_complete(data: bytes) -> None:
    """Raise unless each array has the items that it announces: msgpack allocates their places before it reads them."""
    unpacker = msgpack.Unpacker(max_buffer_size=len(data) + 1)
    unpacker.feed(data)
    unpacker.skip()


def _unpack_bounded(data: bytes, array_max: int) -> Any:
    """Unpack untrusted data; stop as soon as it has too many items, because small items take much memory and time."""
    items_left = ITEMS_PER_ARRAY_MAX * array_max

    def count(items: Any) -> Any:
        nonlocal items_left
        items_left -= len(items)
        if items_left < 0:
            raise ValueError("too many items")
        return items

    return msgpack.unpackb(
        data,
        use_list=False,
        list_hook=count,
        object_hook=count,
        max_array_len=array_max,
        max_map_len=array_max,
        max_str_len=TEXT_BYTES_MAX,
        max_ext_len=0,
    )


def decode(data: bytes, allowed: Collection[str] | None = None, *, array_max: int | None = None) -> Message:
    """Return the message that `data` encodes.

    Args:
        data: one payload from `encode`; with `allowed`, at most `MESSAGE_BYTES_MAX` bytes.
        allowed: for bytes from outside this node: the accepted kinds. Each value must then have exactly the type of its
            field, because pydantic would convert a text of digits to a number of any size. None accepts every
            registered kind.
        array_max: for bytes from clients: the limit for the length of an array or map. All of them together have at
            most `ITEMS_PER_ARRAY_MAX` times as many items, and a text has at most `TEXT_BYTES_MAX` bytes.

    Raises:
        PeerFault: `data` is not a valid message of an accepted kind.
    """
    if allowed is not None and len(data) > MESSAGE_BYTES_MAX:
        raise PeerFault(f"message of {len(data)} bytes is over {MESSAGE_BYTES_MAX}")
    try:
        if allowed is not None:
            _check_complete(data)
        if array_max is None:
            kind, fields = _unpack(data, use_list=False)
        else:
            kind, fields = _unpack_bounded(data, array_max)
        validate = _VALIDATORS.get(kind)
        if validate is None:
            validate = _VALIDATORS[kind] = REGISTRY[kind].__pydantic_validator__.validate_python
    except Exception as error:
        raise PeerFault(f"undecodable message: {type(error).__name__}") from error
    if allowed is not None and kind not in allowed:
        raise PeerFault(f"message kind {kind} is not accepted here")
    try:
        message: Message = validate(fields) if allowed is None else validate(fields, strict=True)
    except ValidationError as error:
        raise PeerFault(f"invalid {kind}: {error.error_count()} field errors") from error
    return message
