"""Writer and reader for the bbolt file format, which etcd's snapshots have.

The writer gets sorted pairs and yields the file from its first byte to its last, with one node per level of the tree in
memory. The reader works on a memory-mapped file.

The first two pages, the metas, name the root page and the number of pages, which depend on all pairs. So the writer
takes an upper bound of their size: it writes leaves and branches as they fill, zeros up to the bound, and the root as
the last page. The file has no freelist, as those of etcd, so bbolt takes the zeros for free pages. A node that is
larger than a page continues in overflow pages. The values of the root are the buckets. Numbers are little endian.
Invariant: bbolt and `BoltFile` read the same from a file of `BoltWriter`.
"""

import struct
from collections.abc import Iterable, Iterator
from struct import Struct
from typing import Final, NamedTuple

from protocol.errors import Corruption

PAGE_BYTES: Final = 4096
MAGIC: Final = 0xED0CDAED
VERSION: Final = 2
LEAF_PAGES: Final = 32
"""A leaf is full at this size. Each leaves less than a page unused, so a bound for the pairs is one for the file."""
BRANCH_CHILDREN: Final = 100
DEPTH_MAX: Final = 32
"""Limit for the depth of a tree; deeper pages contain a cycle."""

_BRANCH: Final = 0x01
_LEAF: Final = 0x02
_META: Final = 0x04
_NO_FREELIST: Final = (1 << 64) - 1
_BUCKET_FLAG: Final = 0x01
_PAGE: Final = Struct("<QHHI")
"""Id, flags, count, overflow."""
_LEAF_ELEMENT: Final = Struct("<IIII")
"""Flags, offset of the key from this element, size of the key, size of the value."""
_BRANCH_ELEMENT: Final = Struct("<IIQ")
"""Offset of the key from this element, size of the key, page."""
_BUCKET: Final = Struct("<QQ")
"""Root page (0: the page follows inline), sequence."""
_META_BODY: Final = Struct("<IIIIQQQQQ")
"""Magic, version, page size, flags, root page and sequence, freelist, number of pages, transaction id."""
_U64: Final = Struct("<Q")
_ZEROS: Final = bytes(PAGE_BYTES)

Bucket = tuple[bytes, Iterable[tuple[bytes, bytes]]]
"""A name, and pairs in the order of their keys."""


def fnv_1a(data: bytes) -> int:
    """Return the 64-bit FNV-1a hash, the checksum of a meta page."""
    value = 0xCBF29CE484222325
    for byte in data:
        value = (value ^ byte) * 0x100000001B3 & 0xFFFFFFFFFFFFFFFF
    return value


def bytes_needed(pairs: Iterable[tuple[bytes, bytes]]) -> int:
    """Return a bound for the space of these pairs. A key can be repeated in three levels of branches."""
    return sum(_LEAF_ELEMENT.size + 4 * len(key) + len(value) for key, value in pairs)


class BoltWriter:
    """One file of `size` bytes."""

    def __init__(self, buckets: list[Bucket], pair_bytes: int) -> None:
        """Prepare a file with `buckets`, which are in the order of their names.

        `pair_bytes` is at least their `bytes_needed`. For a key of up to 20 bytes it is enough to count its length,
        that of its value, and 16.
        """
        self._buckets = buckets
        leaves = pair_bytes // (LEAF_PAGES * PAGE_BYTES)
        # The metas, the pairs, the unused ends of the leaves, the branches, and the last nodes of each bucket.
        self._root = 2 + pair_bytes // PAGE_BYTES + leaves + leaves // 16 + 2 * len(buckets) + 1
        self.size = (self._root + 1) * PAGE_BYTES
        self._next_page = 2
        self._levels: list[list[tuple[bytes, int]]] = []
        """For each level of the open bucket: first key and page of the nodes that have no parent yet."""

    def pieces(self) -> Iterator[bytes]:
        """Yield the file, node by node. Raises `Corruption` if the pairs exceed `pair_bytes`."""
        for page in (0, 1):
            # bbolt uses the meta with the higher transaction id; even ids are in page 0.
            body = _META_BODY.pack(MAGIC, VERSION, PAGE_BYTES, 0, self._root, 0, _NO_FREELIST, self._root + 1, 2 - page)
            yield (_PAGE.pack(page, _META, 0, 0) + body + _U64.pack(fnv_1a(body))).ljust(PAGE_BYTES, b"\0")
        roots: list[tuple[bytes, bytes]] = []
        for name, pairs in self._buckets:
            for node in self._tree(pairs):
                if self._next_page > self._root:
                    raise Corruption(f"bucket {name.decode()} exceeds the {self._root} pages of the recorded size")
                yield node
            roots.append((name, _BUCKET.pack(self._levels[-1][0][1], 0)))
        for _ in range(self._next_page, self._root):
            yield _ZEROS
        self._next_page = self._root
        root = self._leaf(roots, _BUCKET_FLAG)
        assert len(root) == PAGE_BYTES, "the names of the buckets fit one page"
        yield root

    def _tree(self, pairs: Iterable[tuple[bytes, bytes]]) -> Iterator[bytes]:
        """Yield the nodes of a bucket, each after its children."""
        self._levels = [[]]
        levels = self._levels
        for leaf in _leaves(pairs):
            levels[0].append((leaf[0][0] if leaf else b"", self._next_page))
            yield self._leaf(leaf, 0)
            for depth, level in enumerate(levels):
                # Two stay for the next branch: bbolt panics when it rebalances the only child of a branch.
                if len(level) == BRANCH_CHILDREN + 2:
                    yield self._branch(depth, BRANCH_CHILDREN)
        for depth, level in enumerate(levels):
            if len(level) > 1:
                yield self._branch(depth, len(level))

    def _leaf(self, pairs: list[tuple[bytes, bytes]], flags: int) -> bytes:
        heads: list[bytes] = []
        bodies: list[bytes] = []
        pack, element_bytes = _LEAF_ELEMENT.pack, _LEAF_ELEMENT.size
        offset = element_bytes * len(pairs)
        for pair in pairs:
            key_bytes, value_bytes = len(pair[0]), len(pair[1])
            heads.append(pack(flags, offset, key_bytes, value_bytes))
            bodies += pair
            offset += key_bytes + value_bytes - element_bytes
        return self._node(_LEAF, heads, bodies)

    def _branch(self, depth: int, count: int) -> bytes:
        """Return the parent of the first `count` nodes of a level, and add it to the level above."""
        levels = self._levels
        children = levels[depth][:count]
        del levels[depth][:count]
        if depth + 1 == len(levels):
            levels.append([])
        levels[depth + 1].append((children[0][0], self._next_page))
        heads: list[bytes] = []
        offset = _BRANCH_ELEMENT.size * count
        for key, page in children:
            heads.append(_BRANCH_ELEMENT.pack(offset, len(key), page))
            offset += len(key) - _BRANCH_ELEMENT.size
        return self._node(_BRANCH, heads, [key for key, _ in children])

    def _node(self, flags: int, heads: list[bytes], bodies: list[bytes]) -> bytes:
        """Return the next page with its overflow pages."""
        elements = b"".join(heads)
        size = _PAGE.size + len(elements) + sum(map(len, bodies))
        pages = -(-size // PAGE_BYTES)
        head = _PAGE.pack(self._next_page, flags, len(heads), pages - 1)
        self._next_page += pages
        return b"".join([head, elements, *bodies, _ZEROS[: -size % PAGE_BYTES]])


def _leaves(pairs: Iterable[tuple[bytes, bytes]]) -> Iterator[list[tuple[bytes, bytes]]]:
    """Yield the pairs of each leaf; an empty bucket has one without pairs."""
    leaf: list[tuple[bytes, bytes]] = []
    size, element_bytes, leaf_bytes = 0, _LEAF_ELEMENT.size, LEAF_PAGES * PAGE_BYTES
    for pair in pairs:
        if size >= leaf_bytes:
            yield leaf
            leaf, size = [], 0
        leaf.append(pair)
        size += element_bytes + len(pair[0]) + len(pair[1])
    yield leaf


class _Page(NamedTuple):
    """Offset of a page's elements, their flags and number."""

    at: int
    flags: int
    elements: int


class BoltFile:
    """Reads one file of any page size.

    All methods raise `Corruption` for invalid data, with the cause.
    """

    def __init__(self, data: memoryview) -> None:
        """`data` is the whole file."""
        self._data = data
        self._page_bytes, root = self._meta()
        self.buckets: dict[bytes, tuple[int, int]] = {}
        """Root page of each bucket, or 0 and the offset of its inline page."""
        for flags, name, at, size in self._elements(self._page(root), 0):
            if not flags & _BUCKET_FLAG or size < _BUCKET.size:
                raise Corruption(f"{bytes(name)!r} in the root is not a bucket")
            (page, _) = _BUCKET.unpack_from(self._data, at)
            self.buckets[bytes(name)] = (page, at + _BUCKET.size)

    def pairs(self, bucket: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the pairs of a bucket in key order; none if the bucket does not exist."""
        known = self.buckets.get(bucket)
        if known is None:
            return
        root, inline_at = known
        page = self._page(root) if root else self._page_at(inline_at, 0)
        last = None
        for _, key, at, size in self._elements(page, 0):
            if last is not None and key <= last:
                raise Corruption(f"bucket {bucket.decode()}: {key!r} follows {last!r}")
            last = key
            yield key, bytes(self._data[at : at + size])

    def value(self, bucket: bytes, key: bytes) -> bytes | None:
        """Return one value of a small bucket, or None."""
        return next((value for found, value in self.pairs(bucket) if found == key), None)

    def _meta(self) -> tuple[int, int]:
        """Return page size and root page from the newest valid meta."""
        best: tuple[int, int, int] | None = None
        # The second meta is in the second page. If the first meta is damaged, the page size is unknown.
        for at in (0, PAGE_BYTES, 8192, 16384, 65536):
            try:
                body = bytes(self._data[at + _PAGE.size : at + _PAGE.size + _META_BODY.size])
                magic, version, page_bytes, _, root, _, _, _, transaction = _META_BODY.unpack(body)
                (checksum,) = _U64.unpack_from(self._data, at + _PAGE.size + _META_BODY.size)
            except struct.error:
                continue
            if magic == MAGIC and version == VERSION and checksum == fnv_1a(body) and at in (0, page_bytes):
                best = max(best or (0, 0, 0), (transaction, page_bytes, root))
        if best is None:
            raise Corruption("not a bbolt file: neither meta page is valid")
        return best[1], best[2]

    def _page(self, number: int) -> _Page:
        return self._page_at(number * self._page_bytes, number)

    def _page_at(self, at: int, number: int) -> _Page:
        try:
            known, flags, count, _ = _PAGE.unpack_from(self._data, at)
        except struct.error:
            raise Corruption(f"page {number} is beyond the end of the file") from None
        if known != number or not flags & (_BRANCH | _LEAF):
            raise Corruption(f"page {number} has the header of page {known} with flags {flags}")
        return _Page(at + _PAGE.size, flags, count)

    def _elements(self, page: _Page, depth: int) -> Iterator[tuple[int, bytes, int, int]]:
        """Yield flags, key, offset and size of the value for each leaf element below a page."""
        if depth > DEPTH_MAX:
            raise Corruption("the pages contain a cycle")
        end = len(self._data)
        try:
            for number in range(page.elements):
                if page.flags & _BRANCH:
                    _, _, child = _BRANCH_ELEMENT.unpack_from(self._data, page.at + number * _BRANCH_ELEMENT.size)
                    yield from self._elements(self._page(child), depth + 1)
                    continue
                here = page.at + number * _LEAF_ELEMENT.size
                flags, position, key_size, value_size = _LEAF_ELEMENT.unpack_from(self._data, here)
                value_at = here + position + key_size
                if value_at + value_size > end:
                    raise Corruption("a pair extends beyond the end of the file")
                yield flags, bytes(self._data[here + position : value_at]), value_at, value_size
        except struct.error:
            raise Corruption("a page extends beyond the end of the file") from None
