"""Messages between the actors of one node about maintenance: exported snapshots, hash checks, defragmentation.

The gateway requests a snapshot file, and a helper process writes it. `export_number` counts the
files of one gateway.
"""

from protocol.message import LocalMessage
from protocol.types import Incarnation, Index, MemberId


class ExportSnapshot(LocalMessage):
    """From gateway to applier: write the store as one file; answered by `SnapshotExported`."""

    incarnation: Incarnation
    export_number: int


class ExportWritten(LocalMessage):
    """From helper to applier: the checkpoint `name` is now one file of `size` bytes, or `failure` says why not."""

    name: str
    size: int
    failure: str
    is_bug: bool = False


class SnapshotExported(LocalMessage):
    """From applier to gateway: the file `export_number` is `spool` in the data directory; None: the export failed."""

    export_number: int
    spool: str | None
    is_bug: bool = False


class DropExport(LocalMessage):
    """From gateway to applier: the file `export_number` is not wanted any more."""

    export_number: int


# --- hash checks -----------------------------------------------------------------------------------


class HashComputed(LocalMessage):
    """From applier to gateway: this member's hash for the check in entry `number`
    (`protocol.log_entries.hash_check`).
    """

    number: Index
    crc: int


class MemberHashLogged(LocalMessage):
    """From applier to the leader's gateway: the hash that a member reported through the log."""

    number: Index
    member: MemberId
    crc: int


# --- defragmentation -------------------------------------------------------------------------------


class TableDefragmented(LocalMessage):
    """From the applier's background thread to the applier: one table is rewritten."""
