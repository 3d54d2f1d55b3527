"""The one place that sees what clients do, on any protocol: each call when it ends, and each message of a stream.

Most requests only add to the counts of their connection, because an `Activity` is made just for those that an observer
(`actors.gateway.services.usage`) wants: heavy ones, samples, or all. The weight of a request is like `Load.weight`.
Invariant: an exception in an observer fails no request.
"""

from collections.abc import Callable
from typing import Final

from actors.gateway.core.sharing import Holder
from actors.runtime.internal_errors import InternalErrors
from protocol.documents.rpc import Document
from protocol.documents.usage import BYTES_PER_REQUEST, OTHERS
from storage.spool import Body

_BYTES_PER_REQUEST: Final[int] = BYTES_PER_REQUEST
REFUSED_CLIENTS_MAX: Final = 100
"""Addresses with a count of their own."""


class Activity:
    """A call that has ended, a message of a stream, the end of a stream, or a request that a transport has refused."""

    def __init__(self, holder: Holder, user: str, service: str, name: str, result: str) -> None:
        self.holder = holder
        self.user = user
        self.service = service
        """With `name`, the method; empty for one that is not in etcd's API."""
        self.name = name
        self.result = result
        """The name of an `ErrorCode`; empty for a message of a stream."""
        self.requests = 0
        self.events = 0
        self.in_bytes = 0
        self.out_bytes = 0
        self.keys: tuple[bytes, bytes] | None = None
        """Key and range end of a stream's message."""
        self.document: Document | None = None
        """The request of one of actd's own RPCs."""
        self.request: bytes | None = None
        """Only a call, or a whole `RangeStream`, has this and the following fields."""
        self.response: Body = b""
        self.is_command = False
        """Whether it was meant for the log."""
        self.total_ms = 0
        self.gateway_ms = 0
        self.store_ms = 0


class Meter:
    """Counts for the connections of one gateway, and passes activities to the observers."""

    def __init__(self, errors: InternalErrors) -> None:
        self.observers: list[Callable[[Activity], None]] = []
        """Each gets what any has asked for."""
        self.wants_results = False
        """Whether they get all activities with a result; `weight_min` must then be 0."""
        self.weight_min = 1 << 29
        """They get all calls and messages with at least this weight."""
        self.weight_to_skip: int | None = None
        """They get the call or message whose weight uses this up, which is a sample; None: there are no samples."""
        self.sample_weight = 0
        """The weight of the last sample."""
        self._errors = errors
        self._refused: set[str] = set()

    def count(self, holder: Holder, requests: int, in_bytes: int, out_bytes: int, events_or_ms: int) -> bool:
        """Count a call or message; return whether to `report` it."""
        holder.requests += requests
        holder.in_bytes += in_bytes
        holder.out_bytes += out_bytes
        weight = 1 + events_or_ms + (in_bytes + out_bytes) // _BYTES_PER_REQUEST
        to_skip = self.weight_to_skip
        if to_skip is not None:
            self.weight_to_skip = to_skip - weight
            if weight >= to_skip:
                self.sample_weight = weight
                return True
        return weight >= self.weight_min

    def report(self, activity: Activity) -> None:
        for observer in self.observers:
            try:
                observer(activity)
            except Exception as error:  # noqa: BLE001 - only this observation is lost
                self._errors.report(error, "usage")
        activity.response = b""  # an observer that keeps the activity must not keep a spool

    def count_overload(self, holder: Holder) -> None:
        """Count a "too many requests", by address and not by user, because metrics need no login."""
        holder.excess += 1
        if len(self._refused) < REFUSED_CLIENTS_MAX:
            self._refused.add(holder.address)
        client = holder.address if holder.address in self._refused else OTHERS
        self._errors.metrics.count(f'actd_requests_refused_total{{client="{client}"}}')

    def refused(self, holder: Holder, service: str, name: str, result: str) -> None:
        """Count a request that a transport or API refuses before it becomes a call, so without knowing its user."""
        user = holder.common_name
        if result == "TOO_MANY_REQUESTS":
            self.count_overload(holder)
            user = holder.user or user  # that of the calls which are its cause
        if self.count(holder, 1, 0, 0, 0):
            activity = Activity(holder, user, service, name, result)
            activity.requests = 1
            self.report(activity)
