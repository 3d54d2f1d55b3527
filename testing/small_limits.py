"""Imports the product with every limit divided by 1,000, so that small inputs reach each bound.

A limit is found by its form, so a new one is divided although nobody has thought of it: a number that a module assigns
to a name, or a class to a field, unless it is a time or smaller than `BYTES_MIN` or `COUNT_MIN`. The defaults and
bounds of settings are such fields. A value that is computed from other limits follows them.

There are two scales. `bytes` leaves the counts alone, so a number of items times their size exceeds the same limits as
in production. `all` divides the counts too, which cuts all work into tiny slices but hides such products.

This module imports nothing of the product, because `use` must run before the first of these imports.
"""

import ast
import re
import sys
from collections.abc import Iterator, Sequence
from enum import StrEnum
from fnmatch import fnmatchcase
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from itertools import pairwise
from types import CodeType, ModuleType
from typing import Final, NamedTuple

PACKAGES: Final = ("actd", "actors", "config", "protocol", "raft", "storage")
FLAG: Final = "--small-limits"
HELP: Final = "Divide the limits of bytes, or all limits, by 1,000."
DIVISOR: Final = 1000
BYTES_MIN: Final = 10_000
"""Smaller sizes are those of one field, header or object, and small inputs reach them anyway."""
COUNT_MIN: Final = 50
COUNT_FLOOR: Final = 4
"""No count becomes smaller, so that a batch or a slice still has a first, a middle and a last item."""
EXEMPT: Final = {
    "protocol.rpcs.*": "the number of a method",
    "*MASK": "bits, no amount",
    "*.MAGIC": "bits, no amount",
    "*_AT": "an offset in a format",
    "*.CLIENT_NAME_LENGTH_MAX": "the name of an ordinary client must fit",
    "actd.protobuf.DEPTH_MAX": "protobuf's own limit",
    "*_CHAR*_MAX": "lengths of names and texts, which the inputs do not scale",
    "*.SMALL_SHARE": "a ratio",
    "*_COST": "a ratio",
    "actors.gateway.transports.http2.frames.*": "RFC 9113 fixes them",
    "actors.gateway.transports.http2.*.header_*": "the headers of an ordinary request must fit",
    "actors.gateway.transports.http2.*.HEADER_FIELDS_MAX": "the headers of an ordinary request must fit",
    "actors.gateway.transports.http2.*_window_bytes": "a client may send 65,535 bytes before it has read the settings",
    "actors.gateway.transports.http2.*.control_burst_frames": "an ordinary client sends more pings than that",
    "actors.gateway.transports.http1.*.HEAD_BYTES_MAX": "the headers of an ordinary request must fit",
    "actors.links.pull.CONNECTIONS_MAX": "the links of three members must fit",
    "actors.links.peers.*_QUEUE_MESSAGES_MAX": "the window of a snapshot must fit, which is below `COUNT_MIN`",
    "actors.links.peers.UNKNOWN_SENDER_BYTES_MAX": "the question of a node without data must fit",
    "actors.links.zmtp.COMMANDS_AT_ONCE_MAX": "the pings that collect during a pause must fit",
    "actors.supervisor.link.PACKET_BYTES_MAX": "the metrics of an idle actor must fit",
    "actors.tls.peers.RECORD_BYTES_MAX": "TLS fixes it",
    "config.srv.*": "DNS fixes them",
    "protocol.types.KEY_LIMIT_BYTES_MIN": "ordinary keys must fit",
    "protocol.checksum.*": "CRC-32C fixes it",
    "protocol.codec.TEXT_BYTES_MAX": "an ordinary token must fit",
    "storage.engine.rocksdb.*": "options of RocksDB, which refuses no request",
    "storage.v2.records.INDEXES_PER_REVISION": "part of the indexes that v2 clients see",
    "storage.dedup.WINDOW_BITS": "part of the store's format",
}
"""Numbers that stay as they are: a pattern of `module.name`, and the reason."""
_TIME: Final = re.compile(r"(^|_)(ns|us|ms|s|seconds?)(_|$)", re.IGNORECASE)
_NO_LIMIT_ABOVE: Final = 1 << 36
"""Larger numbers are the ends of integer types."""


class Scale(StrEnum):
    """Which limits are divided."""

    BYTES = "bytes"
    ALL = "all"


class Limit(NamedTuple):
    """One limit in the source of a module."""

    name: str
    """`module.name`; fields have no class in it."""
    is_bytes: bool
    numbers: list[ast.Constant]
    """Its value; for a setting also its bounds."""


def use(arguments: Sequence[str]) -> bool:
    """Divide the limits of all later imports if a command line has `FLAG`. Return whether it has."""
    words = [word for argument in arguments for word in argument.split("=")]
    scale = next((after for word, after in pairwise(words) if word == FLAG), None)
    if scale not in list(Scale):
        return False
    imported = [name for name in sys.modules if name.partition(".")[0] in PACKAGES]
    assert not imported, f"imported before small_limits.use(): {imported}"
    sys.meta_path.insert(0, _Finder(Scale(scale)))
    return True


def flags() -> list[str]:
    """Return the arguments that give another process the limits of this one."""
    return [word for finder in sys.meta_path if isinstance(finder, _Finder) for word in (FLAG, finder.scale.value)]


def limits_in(module: str, tree: ast.Module) -> Iterator[Limit]:
    """Yield the limits of a module, exempt ones too. Their arithmetic in `tree` is replaced by its result."""
    classes = [statement for statement in tree.body if isinstance(statement, ast.ClassDef)]
    fields = [statement for each in classes for statement in each.body if isinstance(statement, ast.AnnAssign)]
    for statement in (*tree.body, *fields):
        if not isinstance(statement, ast.Assign | ast.AnnAssign) or statement.value is None:
            continue
        name = ast.unparse(statement.target if isinstance(statement, ast.AnnAssign) else statement.targets[0])
        if _TIME.search(name):
            continue
        is_bytes = "bytes" in name.lower()
        statement.value = _Folder().visit(statement.value)
        least = BYTES_MIN if is_bytes else COUNT_MIN
        numbers = [each for each in _numbers(statement.value) if least <= _value(each) <= _NO_LIMIT_ABOVE]
        if numbers:
            yield Limit(f"{module}.{name}", is_bytes, numbers)


def _numbers(value: ast.expr) -> list[ast.Constant]:
    """Return the integers of a value: itself, the items of a tuple, or the default and the bounds of a `Field`."""
    parts = [value]
    if isinstance(value, ast.Tuple):
        parts = value.elts
    elif isinstance(value, ast.Call) and ast.unparse(value.func) == "Field" and value.args:
        parts = [*value.args, *(keyword.value for keyword in value.keywords)]
    return [part for part in parts if isinstance(part, ast.Constant) and type(part.value) is int]


def _value(number: ast.Constant) -> int:
    assert isinstance(number.value, int), "`_numbers` returns integers"
    return number.value


class _Folder(ast.NodeTransformer):
    """Replaces arithmetic on integers, such as `64 << 20`, by its result."""

    def visit_BinOp(self, node: ast.BinOp) -> ast.expr:
        leaves = [each for each in ast.walk(node) if not isinstance(each, ast.BinOp | ast.operator)]
        if not all(isinstance(leaf, ast.Constant) and type(leaf.value) is int for leaf in leaves):
            return node
        return ast.copy_location(ast.Constant(eval(ast.unparse(node))), node)  # noqa: S307 - only integers


def divided(module: str, source: bytes, scale: Scale) -> ast.Module:
    """Return the parsed source of a module with small limits."""
    tree = ast.parse(source)
    for limit in limits_in(module, tree):
        if (limit.is_bytes or scale is Scale.ALL) and not any(fnmatchcase(limit.name, each) for each in EXEMPT):
            for number in limit.numbers:
                number.value = max(_value(number) // DIVISOR, COUNT_FLOOR)
    return tree


class _Loader(SourceFileLoader):
    def __init__(self, name: str, path: str, scale: Scale) -> None:
        super().__init__(name, path)
        self._scale = scale

    def get_code(self, fullname: str) -> CodeType:
        # Not `source_to_code`: its result would be cached, and then imported by processes with the real limits.
        return compile(divided(fullname, self.get_data(self.path), self._scale), self.path, "exec", dont_inherit=True)


class _Finder(MetaPathFinder):
    def __init__(self, scale: Scale) -> None:
        self.scale = scale

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if fullname.partition(".")[0] not in PACKAGES or fullname.endswith("_pb2"):
            return None
        spec = PathFinder.find_spec(fullname, path, target)
        if spec is not None and spec.origin is not None:
            spec.loader = _Loader(fullname, spec.origin, self.scale)
        return spec
