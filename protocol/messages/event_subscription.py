"""Messages between applier and gateway about events, for watches.

The gateway subscribes while a client watches, and grants credit for what it has handled. It reads all events that it
did not get, for example for lack of credit, from the store with `ReadEvents`.
"""

from protocol.message import LocalMessage
from protocol.types import Incarnation, Revision


class SubscribeEvents(LocalMessage):
    """From gateway to applier: publish events from now on; answered by `EventsSubscribed`.

    Sent again with the same session, it only changes `previous`: whether events include the replaced pairs.
    """

    incarnation: Incarnation
    session: int
    previous: bool


class UnsubscribeEvents(LocalMessage):
    """From gateway to applier: no client watches any more, so publish no events."""

    session: int


class EventsSubscribed(LocalMessage):
    """All events after `revision` will be published; `previous` says whether with the replaced pairs."""

    session: int
    previous: bool
    revision: Revision


class EventsApplied(LocalMessage):
    """The events of all revisions after `after` up to `through`, in order.

    `records` are records of the store's revision log, as in `storage.mvcc.record_format`. `previous` is empty, or has
    for each record the framed pair that it replaced (b"": none). If `after` is higher than the last revision that the
    gateway got, the events in between were not sent; the gateway reads them with `ReadEvents`.
    """

    session: int
    after: Revision
    through: Revision
    records: tuple[bytes, ...]
    previous: tuple[bytes, ...]


class EventsConsumed(LocalMessage):
    """From gateway to applier: `size` bytes of `EventsApplied` were handled, so as many more can be sent."""

    session: int
    size: int


class EventsCaughtUp(LocalMessage):
    """From gateway to applier: the events up to `revision` that were not published have been read."""

    session: int
    revision: Revision


class ReadEvents(LocalMessage):
    """From gateway to applier: read a part of the revision log from revision (main, sub) on, for these keys and ranges.

    `ranges` are (key, range end) pairs as in requests.
    """

    read_number: int
    main: Revision
    sub: int
    ranges: tuple[tuple[bytes, bytes], ...]
    previous: bool


class EventsUnreadable(LocalMessage):
    """Response to `ReadEvents` if reading failed because of a bug."""

    read_number: int


class EventsRead(LocalMessage):
    """Response to `ReadEvents`: matching records before revision (next_main, next_sub).

    It has no revision that was not published on this link before. With `next_sub` above 0 the part ends inside a
    revision. With `kept_from` above the requested revision, the history there is incomplete and nothing was read.
    `kept_from` is `compacted`, or lower while the compaction waits for `EventsCaughtUp`.
    While the store is not open, nothing is read either.
    """

    read_number: int
    records: tuple[bytes, ...]
    previous: tuple[bytes, ...]
    next_main: Revision
    next_sub: int
    compacted: Revision
    kept_from: Revision
