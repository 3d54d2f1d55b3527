"""A CRC-32C at the end of the bytes that it covers, as entries and peer packets have it."""

from typing import Final

import google_crc32c

CHECKSUM_BYTES: Final = 4
_RESIDUE: Final = 0x48674BC7
"""The CRC-32C of any bytes that end with their own, least significant byte first. So a check copies nothing."""


def checksum_of(parts: list[bytes]) -> bytes:
    """Return the bytes to put after `parts`."""
    crc = 0
    for part in parts:
        crc = google_crc32c.extend(crc, part)
    return crc.to_bytes(CHECKSUM_BYTES, "little")


def ends_with_checksum(data: bytes) -> bool:
    return bool(google_crc32c.value(data) == _RESIDUE)
