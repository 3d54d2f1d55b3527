"""The service `actd.Raft`: what Raft does at one member. With authentication it needs the role root."""

from typing import Any, Final

from protocol.documents.rpc import Document, Rpc


class RaftReport(Document):
    """What has happened since the last report; `actors.raft.trace` describes the records."""

    member: str
    """In hexadecimal."""
    name: str = ""
    now: int = 0
    """The member's clock in milliseconds."""
    records: tuple[dict[str, Any], ...] = ()


TRACE: Final = Rpc(170, "actd.Raft", "Trace", RaftReport, is_endless=True)
