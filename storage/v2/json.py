"""JSON of v2 responses, with etcd's fields in etcd's order."""

import codecs
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from json.encoder import encode_basestring
from typing import Final

from protocol.v2 import ERROR_TEXTS, V2Action, V2Error, is_root, parent_of, path_in_space
from storage.v2.nodes import Node

ACTION_NAMES: Final = {
    V2Action.SET: "set",
    V2Action.CREATE: "create",
    V2Action.CREATE_IN_ORDER: "create",
    V2Action.UPDATE: "update",
    V2Action.COMPARE_AND_SWAP: "compareAndSwap",
    V2Action.DELETE: "delete",
    V2Action.COMPARE_AND_DELETE: "compareAndDelete",
    V2Action.EXPIRE: "expire",
}
_SECOND_NS: Final = 1_000_000_000
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


class Event:
    """A change as v2 clients see it."""

    def __init__(self, action: V2Action, node: Node, previous: Node | None, now_ns: int) -> None:
        self.action = action
        self.node = node
        self.previous = previous
        self.now_ns = now_ns

    @property
    def created_node(self) -> bool:
        """Whether the node is new, which the HTTP status says."""
        return self.action in (V2Action.CREATE, V2Action.CREATE_IN_ORDER) or (
            self.action == V2Action.SET and self.previous is None
        )


def _replace_bytes(error: UnicodeError) -> tuple[str, int]:
    """Replace each invalid byte, as Go does; Python's `replace` can replace several bytes by one character."""
    assert isinstance(error, UnicodeDecodeError)
    return "\ufffd" * (error.end - error.start), error.end


codecs.register_error("replace_each_byte", _replace_bytes)


def event_json(event: Event) -> bytes:
    """Return a change as a response or for a watcher."""
    previous = f',"prevNode":{_node(event.previous, event.now_ns)}' if event.previous is not None else ""
    return f'{{"action":"{ACTION_NAMES[event.action]}","node":{_node(event.node, event.now_ns)}{previous}}}\n'.encode()


def without_nodes(text: bytes) -> bytes:
    """Return the response of a successful write for a request with `noValueOnSuccess`: only its action."""
    return text[: text.index(b',"node":')] + b"}\n"


def error_json(error: V2Error, index: int) -> bytes:
    cause = f'"cause":{_string(error.cause)},' if error.cause else ""
    text = f'{{"errorCode":{error.code:d},"message":"{ERROR_TEXTS[error.code]}",{cause}"index":{index}}}\n'
    return text.encode()


def file_json(node: Node, now_ns: int) -> bytes:
    return f'{{"action":"get","node":{_node(node, now_ns)}}}\n'.encode()


def read_pieces(node: Node, below: list[Node], now_ns: int) -> Iterator[bytes]:
    """Yield the response to a read of the directory `node`, in one piece for each node.

    Args:
        node: the node that was asked for.
        below: the nodes to list below it, in reverse order; each directory comes directly before its own nodes. They
            are removed from the list, because a large response needs their memory.
        now_ns: the time of the request.
    """
    piece = '{"action":"get","node":' + _begin(node, now_ns)
    open_directories = [node]
    has_nodes = [False]
    while below:
        yield piece.encode()
        child = below.pop()
        above = parent_of(child.path)
        piece = ""
        while open_directories[-1].path != above:
            piece += _end(open_directories.pop(), has_nodes.pop())
        piece += "," if has_nodes[-1] else ',"nodes":['
        has_nodes[-1] = True
        piece += _begin(child, now_ns)
        open_directories.append(child)
        has_nodes.append(False)
    while open_directories:
        piece += _end(open_directories.pop(), has_nodes.pop())
    yield piece.encode() + b"}\n"


def _node(node: Node, now_ns: int) -> str:
    return _begin(node, now_ns) + _end(node, has_nodes=False)


def _begin(node: Node, now_ns: int) -> str:
    """Return the fields before the list of nodes."""
    if is_root(node.path):
        return '{"dir":true'
    text = '{"key":' + _string(path_in_space(node.path))
    value = node.value
    if value is not None:
        text += ',"value":' + _string(value)
    if node.is_directory:
        text += ',"dir":true'
    if node.expires_ns:
        text += f',"expiration":"{_time(node.expires_ns)}"'
        ttl_s = _remaining_s(node.expires_ns, now_ns)
        if ttl_s:
            text += f',"ttl":{ttl_s}'
    return text


def _end(node: Node, has_nodes: bool) -> str:
    """Return the fields after the list of nodes; the root has none."""
    indexes = f',"modifiedIndex":{node.modified},"createdIndex":{node.created}' if node.modified else ""
    return f"]{indexes}}}" if has_nodes else f"{indexes}}}"


def _remaining_s(expires_ns: int, now_ns: int) -> int:
    """Return the remaining time in seconds, rounded up. It is negative for a node that is not removed yet."""
    return -((now_ns - expires_ns) // _SECOND_NS)


def _time(time_ns: int) -> str:
    """Return a time as RFC 3339 with as many digits as it needs."""
    seconds, fraction = divmod(time_ns, _SECOND_NS)
    digits = f".{fraction:09}".rstrip("0") if fraction else ""
    return f"{(_EPOCH + timedelta(seconds=seconds)).strftime('%Y-%m-%dT%H:%M:%S')}{digits}Z"


def _string(data: bytes) -> str:
    return encode_basestring(data.decode("utf-8", "replace_each_byte"))
