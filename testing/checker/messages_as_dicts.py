"""Protobuf messages as dicts of strings and numbers: the format of requests and responses in histories.

Fields have their names in etcd's .proto files; unset fields are left out. Bytes become strings in Latin-1, which keeps
order and equality. Enums are numbers. Headers contain `revision` only, because the other fields identify the server.
Invariant: `message_from_dict(type, message_to_dict(message))` equals `message`, except for headers and unknown fields.
"""

from typing import Any, Final

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from protocol.protobuf.rpc_pb2 import (
    CompactionRequest,
    CompactionResponse,
    DeleteRangeRequest,
    DeleteRangeResponse,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    ResponseHeader,
    TxnRequest,
    TxnResponse,
)

MessageDict = dict[str, Any]

REQUESTS: Final[dict[str, type[Message]]] = {
    "put": PutRequest,
    "range": RangeRequest,
    "delete": DeleteRangeRequest,
    "txn": TxnRequest,
    "compact": CompactionRequest,
}
"""The request class of each call."""
ANSWERS: Final[dict[str, type[Message]]] = {
    "put": PutResponse,
    "range": RangeResponse,
    "delete": DeleteRangeResponse,
    "txn": TxnResponse,
    "compact": CompactionResponse,
}
"""The response class of each call."""
CALLS: Final = {cls: name for name, cls in (*REQUESTS.items(), *ANSWERS.items())}
"""The call of each request or response class."""


def message_to_dict(message: Message) -> MessageDict:
    header = isinstance(message, ResponseHeader)
    return {
        field.name: _plain_value(field, value)
        for field, value in message.ListFields()
        if not header or field.name == "revision"
    }


def message_from_dict(cls: type[Message], plain: MessageDict) -> Message:
    """Return a message of class `cls` from a dict.

    Raises:
        KeyError: the class does not have a field.
        TypeError: a value has the wrong type for its field.
    """
    message = cls()
    _fill(message, plain)
    return message


def _plain_value(field: FieldDescriptor, value: Any) -> Any:
    if field.is_repeated:
        return [_plain_one(item) for item in value]
    return _plain_one(value)


def _plain_one(value: Any) -> Any:
    if isinstance(value, bytes):
        return value.decode("latin-1")
    return message_to_dict(value) if isinstance(value, Message) else value


def _fill(message: Message, plain: MessageDict) -> None:
    fields = message.DESCRIPTOR.fields_by_name
    for name, value in plain.items():
        field = fields[name]
        if field.type == FieldDescriptor.TYPE_MESSAGE:
            child = getattr(message, name)
            if field.is_repeated:
                for item in value:
                    _fill(child.add(), item)
            else:
                child.SetInParent()
                _fill(child, value)
        elif field.type == FieldDescriptor.TYPE_BYTES:
            setattr(message, name, value.encode("latin-1"))
        else:
            setattr(message, name, value)
