"""The paths of v2 keys: which are valid, how many parts they can have, and their directories."""

from typing import Final

PATH_PARTS_MAX: Final = 128
"""Limit for the parts of a path, because creating a node writes a row for each directory above it.

A domain name has at most 127 labels, which SkyDNS stores as the parts of a path.
"""


def is_v2_path(path: bytes) -> bool:
    """Return whether v2 requests can name this path: it has no empty part, `.` or `..`, and not too many parts.

    The part before the first slash is the name of a key space.
    """
    slashes = path.count(b"/")
    if not slashes or slashes > PATH_PARTS_MAX:
        return False
    if path.endswith(b"/"):
        return slashes == 1
    closed = path + b"/"
    return b"//" not in closed and b"/./" not in closed and b"/../" not in closed


def is_root(path: bytes) -> bool:
    """Return whether `path` is the top directory of a key space; only this one ends with a slash."""
    return path[-1:] == b"/"


def parent_of(path: bytes) -> bytes:
    """Return the path of the directory that contains `path`."""
    end = path.rindex(b"/")
    return path[:end] if b"/" in path[:end] else path[: end + 1]


def path_in_space(path: bytes) -> bytes:
    """Return the path that v2 clients see: it begins after the name of the key space."""
    return path[path.index(b"/") :]
