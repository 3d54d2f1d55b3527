"""Reads of v2 nodes: a file, or a directory with the nodes in it.

Nodes whose name begins with an underscore are hidden: only a request for their own path shows them. Keys with an empty
path part, `.` or `..`, or with too many parts, are not listed, because no v2 request can name them.
Invariants: one level of a directory is listed without reading all keys of the levels below it. A read shows the store
as of its first slice.
"""

from collections.abc import Callable, Iterator
from typing import Final, Protocol

from protocol.errors import ClientError, ErrorCode
from protocol.types import Index, Term
from protocol.v2 import PATH_PARTS_MAX, V2Error, V2Read, decode_v2_read, parent_of
from storage.engine.engine import SLICE_ROWS, Engine, SliceBudget, further_steps, sorted_in_slices
from storage.mvcc.postponed import Slices
from storage.mvcc.records import KV
from storage.mvcc.values import record_bytes
from storage.v2.apply import V2Commands, pack_v2_response
from storage.v2.json import error_json, file_json, read_pieces
from storage.v2.nodes import Node, directory_above, directory_node, file_node, implied_directory, need_node
from storage.v2.records import DIRECTORY, range_below

NODE_JSON_BYTES_MIN: Final = 60
"""The JSON of a node without its path and value. It limits the memory of listings of small nodes."""
KEPT_VALUE_BYTES_MAX: Final = 8 * 1024 * 1024
"""A listing has all its nodes before it writes the first. It reads the values beyond this size a second time."""
_UNREACHABLE: Final = (b"", b".", b"..")


class StoreView(Protocol):
    """What a read needs of the store."""

    engine: Engine
    applied: Index
    term: Term
    revision: int
    v2: V2Commands
    sorted_bytes_max: int


def v2_response_slices(store: StoreView, body: bytes) -> Slices:
    """Serve the body of a V2 read in slices; return a complete `V2Response`."""
    engine, entry, term, v2 = store.engine, store.applied, store.term, store.v2
    index = v2.newest_index(store.revision)
    read = decode_v2_read(body)
    try:
        node = need_node(engine, read.path, by_rows=True)
    except V2Error as error:
        v2.count_read(recursive=read.recursive, failed=True)
        return pack_v2_response(error.http_status, index, entry, term, error_json(error, index))
    head = pack_v2_response(200, index, entry, term, b"")
    if node.is_directory:
        last = yield from _listing_slices(store, node, read, head)
    else:
        last = head + file_json(node, read.now_ns)
    v2.count_read(recursive=read.recursive, failed=False)
    return last


def _listing_slices(store: StoreView, node: Node, read: V2Read, head: bytes) -> Slices:
    """Serve a read of the directory `node` in slices: `head`, and the JSON text.

    Raises:
        ClientError: the nodes exceed `sorted_bytes_max` even without their values.
    """
    engine, revision = store.engine, store.revision
    below: list[Node] = []
    size = value_bytes = 0
    found = _all_below(engine, node.path) if read.recursive else _first_level(engine, node.path)
    budget = SliceBudget(engine.timings, SLICE_ROWS)
    for child in found:
        if child is not None:
            below.append(child)
            size += NODE_JSON_BYTES_MIN + len(child.path)
            value_bytes += len(child.value or b"")
            if value_bytes > KEPT_VALUE_BYTES_MAX:
                child.unload(revision)
        if size > store.sorted_bytes_max:
            raise ClientError(ErrorCode.RESPONSE_TOO_LARGE)
        if budget.is_spent_by(None):
            yield None
    below = yield from sorted_in_slices(below, _place_in_tree, reverse=True)
    pieces = [head]
    budget = SliceBudget(engine.timings, SLICE_ROWS)
    for piece in read_pieces(node, below, read.now_ns):
        pieces.append(piece)
        if budget.is_spent_by(piece):
            yield b"".join(pieces)
            pieces = []
        if below:
            below[-1].load(engine)
    return b"".join(pieces)


def _place_in_tree(node: Node) -> bytes:
    """Return a sort key that puts each directory directly before its own nodes."""
    return node.path.replace(b"\0", b"\0\1").replace(b"/", b"\0\0")


def _first_level(engine: Engine, path: bytes) -> Iterator[Node | None]:
    """Yield the visible nodes of a directory, in any order, and None for each row that adds none."""
    if path.count(b"/") == PATH_PARTS_MAX:
        return  # It has only keys of v3 that v2 cannot name.
    begin = path.rstrip(b"/") + b"/"
    # Both see the store as of now; other entries are applied between the slices of a read.
    directories, keys = _names(engine, DIRECTORY, path), _names(engine, KV, path)
    found: set[bytes] = set()
    above_rows: dict[bytes, bytes] = {}
    for name, data, is_above in directories:
        # A directory's own row is before those below it.
        if name in found or not _is_visible(name):
            yield None
        elif is_above:
            above_rows[name] = data
            yield None
        else:
            found.add(name)
            yield directory_node(begin + name, data)
    for name, record, is_above in keys:
        yield from further_steps(record_bytes(record))
        # A key sorts before all keys below it, so a file is found before a directory of the same name.
        if name in found or not _is_visible(name):
            yield None
            continue
        found.add(name)
        child = begin + name
        yield implied_directory(child, record) if is_above else file_node(engine, child, record)
    for name, data in above_rows.items():
        yield None if name in found else directory_above(begin + name, data)


def _names(engine: Engine, table: bytes, path: bytes) -> Iterator[tuple[bytes, bytes, bool]]:
    """Return the names directly below `path` in a table whose keys are paths, each with a row and whether the row is
    that of a lower level. A name can occur with both.
    """
    begin, end = range_below(table, path)
    return _names_from(engine.seeker(end), begin)


def _names_from(
    first_from: Callable[[bytes], tuple[bytes, bytes] | None], begin: bytes
) -> Iterator[tuple[bytes, bytes, bool]]:
    row = first_from(begin)
    while row is not None:
        key, data = row
        name, slash, _ = key[len(begin) :].partition(b"/")
        yield name, data, bool(slash)
        row = first_from(begin + name + b"0" if slash else key + b"\0")


def _all_below(engine: Engine, path: bytes) -> Iterator[Node | None]:
    """Yield all visible nodes below a directory, in any order, and None for each row that adds none."""
    size = len(path.rstrip(b"/")) + 1
    # Both scans see the store as of now; other entries are applied between the slices of a read.
    directory_rows, pairs = engine.scan(*range_below(DIRECTORY, path)), engine.scan(*range_below(KV, path))
    directories = {path}
    files: set[bytes] = set()
    # Rows without the row above them (`nodes`). Only the keys tell whether a file hides them.
    detached: dict[bytes, bytes] = {}
    for key, data in directory_rows:
        child = key[1:]
        visible = _visible_part(child, size)
        if visible == child and parent_of(child) in directories:
            directories.add(child)
            yield directory_node(child, data)
            continue
        if visible not in directories:
            detached[child] = data
        yield None
    for key, record in pairs:
        yield from further_steps(record_bytes(record))
        child = key[1:]
        visible = _visible_part(child, size)
        is_file = visible == child and child not in directories and child not in detached
        implied = _add_directories(parent_of(child) if is_file else visible, directories, files)
        for each in implied or []:
            yield directory_node(each, detached[each]) if each in detached else implied_directory(each, record)
        if is_file and implied is not None:
            files.add(child)
            yield file_node(engine, child, record)
        else:
            yield None
    for child, data in detached.items():
        for each in _add_directories(_visible_part(child, size), directories, files) or []:
            yield directory_node(each, data) if each == child else directory_above(each, data)
        yield None


def _add_directories(path: bytes, directories: set[bytes], files: set[bytes]) -> list[bytes] | None:
    """Add `path` and all above it to `directories`; return the new ones, or None if one of them is a file.

    Only its own path shows a node below a file.
    """
    missing: list[bytes] = []
    while path not in directories:
        if path in files:
            return None
        missing.append(path)
        path = parent_of(path)
    directories.update(missing)
    return missing


def _visible_part(path: bytes, size: int) -> bytes:
    """Return the longest beginning of `path` whose parts are visible; those in its first `size` bytes always are."""
    end = size - 1
    for number, name in enumerate(path[size:].split(b"/", PATH_PARTS_MAX), start=path.count(b"/", 0, size)):
        if number > PATH_PARTS_MAX or not _is_visible(name):
            return path[:end] if b"/" in path[:end] else path[:size]
        end += 1 + len(name)
    return path


def _is_visible(name: bytes) -> bool:
    return name not in _UNREACHABLE and not name.startswith(b"_")
