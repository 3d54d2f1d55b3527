"""The fingerprints of the CAs that a rotation has ended. Older key files would bring them back, so the data lists them.

A start reads a file in the data directory, because the store can lag behind its log. A role has the same list for
snapshots and backups, and a restore makes the file from that.
"""

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from actd import AlreadyExists, Client
from actors.supervisor.data_dir import ENDED_FILE
from protocol.files import replace_file
from protocol.protobuf.auth_pb2 import Role
from storage.engine.engine import Engine
from storage.mvcc.records import ROLE

ENDED_ROLE: Final = "actd:ended-cas"
"""Nobody has it. Its keys are the fingerprints."""


def read_ended(data_dir: Path) -> set[str]:
    with suppress(OSError):
        return set((data_dir / ENDED_FILE).read_text(errors="replace").split())
    return set()


def add_ended(data_dir: Path, fingerprints: Iterable[str]) -> None:
    """Add to the list in the file. Raise `DiskFailed` or `OSError` if that cannot be written."""
    if (ended := (known := read_ended(data_dir)).union(fingerprints)) != known:
        replace_file(data_dir / ENDED_FILE, "\n".join(sorted(ended)).encode(), 0o600)


def commit_ended(client: Client, fingerprints: set[str]) -> None:
    """Add to the list in the role."""
    if not fingerprints:
        return
    granted = client.auth.role_permissions(ENDED_ROLE) if ENDED_ROLE in client.auth.roles() else ()
    for each in sorted(fingerprints - {each.key.decode(errors="replace") for each in granted}):
        with suppress(AlreadyExists):
            client.auth.role_add(ENDED_ROLE)
        client.auth.role_grant(ENDED_ROLE, "read", each)


def committed_ended(store: Engine) -> list[str]:
    """Return the list in the role."""
    role = Role.FromString(store.get(ROLE + ENDED_ROLE.encode()) or b"")
    return [each.key.decode(errors="replace") for each in role.keyPermission]
