"""Limits how many reads that can be long one client has at the applier, which does not know clients.

Further ones wait here. They fill neither the applier's queue nor the batches in flight, so other clients' reads and the
same client's gets and keep-alives pass them.
Invariant: a read counts until the applier has answered it, also if its client has cancelled it.
"""

from collections.abc import Callable, Container
from typing import Final, NamedTuple

from actors.gateway.sharing.holder import Holder, Path
from protocol.log_entries.command_batch import ReadKind
from storage.mvcc.reads.range_read import plain_key

LONG_READS_MAX: Final = 16
"""Reads of one connection that are sent and not answered."""
GROUP_LONG_READS_MAX: Final = 128
"""The same for the connections of one `Holder.group`."""
_RANGE: Final = int(ReadKind.RANGE)
_LONG_KINDS: Final = frozenset(
    [int(ReadKind[name]) for name in ("TXN", "RANGE_PAGE", "V2", "LEASES", "LEASE_TIME_TO_LIVE", "HASH", "HASH_KV")]
)

Request = tuple[int, int, bytes]
"""Call id, kind and body."""


def can_be_long(kind: int, body: bytes) -> bool:
    """Return whether the cost of a read depends on the contents of the store."""
    return not plain_key(body) if kind == _RANGE else kind in _LONG_KINDS


class _Group:
    """The reads of the connections of one `Holder.group`."""

    __slots__ = ("key", "sent", "sent_by", "waiting")

    def __init__(self, key: Path) -> None:
        self.key = key
        self.sent = 0
        self.sent_by: dict[Holder, int] = {}
        self.waiting: dict[Holder, dict[int, Request]] = {}
        """The connection whose turn is next comes first."""


class _Read(NamedTuple):
    holder: Holder
    group: _Group


class LongReads:
    """The reads of one batcher that can be long."""

    def __init__(self, send: Callable[[Request], None]) -> None:
        """`send` queues a read for the next batch."""
        self.sent: dict[int, _Read] = {}
        self.waiting: dict[int, _Read] = {}
        self._send = send
        self._groups: dict[Path, _Group] = {}

    def add(self, holder: Holder, request: Request) -> None:
        """Send a read now, or when it is its turn."""
        group = self._groups.get(holder.group)
        if group is None:
            group = self._groups[holder.group] = _Group(holder.group)
        read = _Read(holder, group)
        if group.sent < GROUP_LONG_READS_MAX and group.sent_by.get(holder, 0) < LONG_READS_MAX:
            self._start(read, request)
        else:
            self.waiting[request[0]] = read
            group.waiting.setdefault(holder, {})[request[0]] = request

    def answered(self, call_id: int) -> None:
        """Give the place of a read to the next one; do nothing for other calls."""
        read = self.sent.pop(call_id, None)
        if read is None:
            return
        holder, group = read
        group.sent -= 1
        group.sent_by[holder] -= 1
        if not group.sent_by[holder]:
            del group.sent_by[holder]
        if group.waiting:
            self._start_next(group)
        elif not group.sent:
            del self._groups[group.key]

    def forget_closed(self, is_open: Callable[[int], bool], in_flight: Container[int]) -> None:
        """Forget the reads of closed calls, except those that the applier will still answer."""
        for call_id in [call_id for call_id in self.waiting if not is_open(call_id)]:
            holder, group = self.waiting.pop(call_id)
            del group.waiting[holder][call_id]
            if not group.waiting[holder]:
                del group.waiting[holder]
        for call_id in [call_id for call_id in self.sent if not is_open(call_id) and call_id not in in_flight]:
            self.answered(call_id)

    def _start(self, read: _Read, request: Request) -> None:
        holder, group = read
        group.sent += 1
        group.sent_by[holder] = group.sent_by.get(holder, 0) + 1
        self.sent[request[0]] = read
        self._send(request)

    def _start_next(self, group: _Group) -> None:
        for holder in group.waiting:
            if group.sent_by.get(holder, 0) < LONG_READS_MAX:
                requests = group.waiting.pop(holder)
                call_id = next(iter(requests))
                self._start(self.waiting.pop(call_id), requests.pop(call_id))
                if requests:
                    group.waiting[holder] = requests
                return
