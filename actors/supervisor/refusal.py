"""The file in which a node remembers that it has lost data.

Only other members can tell it so. Without the file, a node that is restarted again and again would succeed as soon as
they are down, for example while the operator restarts the only one that has the data.
"""

import os
from pathlib import Path
from typing import Final

from protocol.types import StoreId
from storage.engine.posix_disk import PosixDisk

REFUSAL_FILE: Final = "refused"


def remember_refusal(data_dir: Path, store: StoreId, reason: str) -> None:
    """Store why the node with the data directory `store` must not start. NO_STORE: it has no identity yet."""
    with (data_dir / REFUSAL_FILE).open("w") as file:
        file.write(f"{store:x}\n{reason}\n")
        file.flush()
        os.fsync(file.fileno())
    PosixDisk(data_dir).sync_dir(".")


def earlier_refusal(data_dir: Path, store: StoreId) -> str | None:
    """Return the stored reason with a way out. None if there is none, or if other data was copied here since."""
    file = data_dir / REFUSAL_FILE
    refused, _, reason = file.read_text(errors="replace").partition("\n") if file.exists() else ("", "", "")
    if refused != f"{store:x}":
        return None
    return f"{reason.strip()}. (So said an earlier start. If that no longer holds, remove {file})"
