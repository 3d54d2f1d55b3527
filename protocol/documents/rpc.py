"""How an RPC of actd's own is declared: one JSON document as request, one or a stream of them as response.

They are JSON inside a protobuf message, because they serve people and change with each release: one pydantic model is
their whole definition for server, client and dashboard, and the client needs no protobuf library.
"""

from dataclasses import dataclass
from typing import Final

from pydantic import BaseModel, ConfigDict, ValidationError

from protocol.errors import MalformedMessage
from protocol.varint import read_varint, varint

_JSON_FIELD: Final = b"\x0a"


class Document(BaseModel):
    """A request or response; by itself the empty one. Unknown fields, which a newer release sends, are ignored."""

    model_config = ConfigDict(frozen=True, ser_json_bytes="base64", val_json_bytes="base64", hide_input_in_errors=True)


@dataclass(frozen=True)
class Rpc[D: Document]:
    """One RPC of `protocol/protobuf/actd.proto`."""

    number: int
    """Identifies it in the ZeroMQ protocol, and is never reused."""
    service: str
    name: str
    response: type[D]
    is_endless: bool = False
    """Whether each response stands for itself, so that a client can open an interrupted stream again."""


def wrap(json: bytes) -> bytes:
    """Return the protobuf message `actd.Document` with this text."""
    return _JSON_FIELD + varint(len(json)) + json


def encode(document: Document) -> bytes:
    return wrap(document.model_dump_json().encode())


def decode[D: Document](model: type[D], message: bytes) -> D:
    """Return the document in a protobuf message `actd.Document`.

    Raises:
        MalformedMessage: it is another message, or its JSON does not fit the model.
    """
    size, start = read_varint(message, 1) if message.startswith(_JSON_FIELD) else (0, 0)
    if start + size != len(message):
        raise MalformedMessage("not an actd.Document")
    try:
        return model.model_validate_json(message[start:] or b"{}")
    except ValidationError as error:
        raise MalformedMessage(f"not a {model.__name__}: {error}") from None
