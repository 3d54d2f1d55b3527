"""Keys from the text that a browser sends, and ranges as text. `key_text` gives the text of a key."""

import re
from typing import Final

from dashboard.keys.tree import FROM_KEY, after_prefix
from dashboard.responses import BadRequest
from protocol.documents.usage import key_text

_ESCAPE: Final = re.compile(rb"\\(?:x([0-9a-fA-F]{2})|(\\))|\\")


def key_bytes(text: str) -> bytes:
    """Return the key with this text. Text that a person has typed may have characters that `key_text` escapes.

    Raises:
        BadRequest: a backslash does not begin an escape.
    """

    def replaced(match: re.Match[bytes]) -> bytes:
        if match[1]:
            return bytes([int(match[1], 16)])
        if match[2]:
            return match[2]
        raise BadRequest(r"write \\ for a backslash in a key, and \xNN for a byte")

    try:
        return _ESCAPE.sub(replaced, text.encode())
    except UnicodeEncodeError as error:
        raise BadRequest("the key is not valid text") from error


def range_text(key: bytes, end: bytes) -> str:
    """Return a range as people write it: a key, a prefix with `*`, or the first key and the end."""
    if not end:
        return key_text(key)
    if end == FROM_KEY:
        return "all keys" if key in (b"", FROM_KEY) else f"from {key_text(key)}"
    return f"{key_text(key)}*" if end == after_prefix(key) else f"{key_text(key)} to {key_text(end)}"
