"""Recognises the most frequent request by its bytes: a put with only a short key and a small value."""


def plain_put(body: bytes) -> tuple[bytes, bytes, bytes] | None:
    """Split a PutRequest with only a key of at most 127 bytes and a value under 16 KiB, without parsing it.

    KeyValue encodes key and value the same way, so their bytes are copied with their lengths.

    Returns:
        The key, the key as field 1, and the value with its length; None if the request has other fields or sizes.
    """
    size = len(body)
    if size < 5 or body[0] != 0x0A:
        return None
    mark = body[1] + 2
    if mark > 129 or mark == 2 or size < mark + 3 or body[mark] != 0x12:
        return None
    length = body[mark + 1]
    if length > 127:
        high = body[mark + 2]
        if not 0 < high < 128:
            return None
        length = (length & 127 | high << 7) + 1
    if mark + 2 + length != size or not length:
        return None
    return body[2:mark], body[:mark], body[mark + 1 :]
