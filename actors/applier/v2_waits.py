"""Finds the events for clients of the v2 API that wait.

A wait reads the history from its first index on, in slices. When it has reached the store's revision, it is parked: new
events are read once for all parked waits, and each finds those that concern it by its path. A wait for an index of the
future begins when the store reaches it.
All waits that an event ends get one message, because the event can be large.
Invariants: a parked wait knows all events before `_next_main`, and no others, so an event costs nothing for the waits
that it does not end. A wait ends with an error if its history is compacted or if its index is of another server
(`RAISE_INDEX`).
"""

from bisect import bisect_left, insort
from typing import Final, NamedTuple

from actors.runtime.effects import Effect, Send
from actors.runtime.internal_errors import InternalErrors
from protocol.codec import MESSAGE_BYTES_MAX
from protocol.errors import WIRE_ERRORS, ErrorCode
from protocol.messages.gateway_applier import BeginV2Wait, EndV2Wait, V2WaitAnswered
from protocol.v2 import V2_REMOVALS, V2Error, V2ErrorCode, is_root, parent_of
from storage.engine.engine import LOOKUP_ROWS, SLICE_ROWS, SliceBudget
from storage.mvcc.records import log_key
from storage.mvcc.store import MvccStore
from storage.v2.apply import V2Response
from storage.v2.history import concerns, read_events
from storage.v2.json import Event, error_json, event_json
from storage.v2.records import INDEXES_PER_REVISION, SUB_MAX, raised_index, range_below

EVENT_BYTES_MAX: Final = MESSAGE_BYTES_MAX // 2
"""Only reached if `max_request_bytes` is increased: an event has the old and the new value."""


class _Wait(NamedTuple):
    path: bytes
    recursive: bool
    main: int
    """This and `sub` are the first change that is not read yet."""
    sub: int


_Group = tuple[bytes, bool]
"""The path of waits, and whether they are recursive."""


class V2Waits:
    """The waits of the running gateway."""

    def __init__(self, errors: InternalErrors) -> None:
        self._errors = errors
        self._searching: dict[int, _Wait] = {}
        self._later: dict[int, _Wait] = {}
        """The waits whose first index is after the store's revision."""
        self._later_order: list[tuple[int, int, int]] = []
        """The main and sub-revision and the number of each of them."""
        self._parked: dict[_Group, dict[int, None]] = {}
        """The numbers of the parked waits."""
        self._parked_groups: dict[int, _Group] = {}
        """The group of each parked wait, so that ten thousand clients can disconnect at the same time."""
        self._next_main = 0

    def handle(self, message: BeginV2Wait | EndV2Wait, store: MvccStore | None) -> list[Effect]:
        if isinstance(message, EndV2Wait):
            number = message.wait_number
            self._searching.pop(number, None)
            self._unpark(number)
            later = self._later.pop(number, None)
            if later is not None:
                del self._later_order[bisect_left(self._later_order, (later.main, later.sub, number))]
        elif store is not None:
            try:
                return [self._begin(message, store)]
            except Exception as error:  # noqa: BLE001 - only this wait fails
                return [self._failed(message.wait_number, error)]
        return []

    def _begin(self, message: BeginV2Wait, store: MvccStore) -> Effect:
        newest = store.v2.newest_index(store.revision)
        first_index = message.first_index or newest + 1
        main, sub = divmod(first_index, INDEXES_PER_REVISION)
        # Some changes of this revision share the index before this one, and the client got only the first of them.
        has_missed_changes = sub > SUB_MAX and store.engine.get(log_key(main, sub)) is not None
        if (
            main < store.compacted
            or store.is_lost(main)
            or has_missed_changes
            or first_index <= raised_index(store.engine)
        ):
            return self._cleared(message.wait_number, main, store)
        self._searching[message.wait_number] = _Wait(message.path, message.recursive, main, sub)
        return _answer((message.wait_number,), V2Response(200, newest, store.applied, store.term, b""))

    def gateway_started(self) -> None:
        self._searching.clear()
        self._later.clear()
        self._later_order.clear()
        self._parked.clear()
        self._parked_groups.clear()

    def has_work(self, store: MvccStore) -> bool:
        if self._searching or (self._parked and self._next_main <= store.revision):
            return True
        return bool(self._later_order) and self._later_order[0][0] <= store.revision

    def advance(self, store: MvccStore) -> list[Effect]:
        """Read one slice of the new events, and one for the first wait that reads older ones."""
        effects: list[Effect] = []
        if self._parked and self._next_main <= store.revision:
            try:
                self._read_new_events(store, effects)
            except Exception as error:  # noqa: BLE001 - each wait then meets the bug on its own, or does not
                self._errors.report(error, "v2 wait")
                for number, (path, recursive) in list(self._parked_groups.items()):
                    self._unpark(number)
                    self._searching[number] = _Wait(path, recursive, self._next_main, 0)
        if self._later_order:
            self._begin_later_waits(store, effects)
        if self._searching:
            number = next(iter(self._searching))
            try:
                self._search(number, self._searching.pop(number), store, effects)
            except Exception as error:  # noqa: BLE001 - only this wait fails
                effects.append(self._failed(number, error))
        return effects

    def _failed(self, number: int, cause: Exception) -> Effect:
        self._errors.report(cause, "v2 wait")
        error = V2Error(V2ErrorCode.RAFT_INTERNAL_ERROR, WIRE_ERRORS[ErrorCode.INTERNAL].text.encode())
        return _answer((number,), V2Response(error.http_status, 0, 0, 0, error_json(error, 0)))

    def _begin_later_waits(self, store: MvccStore, effects: list[Effect]) -> None:
        """Begin the waits whose first index the store has reached; end those whose index is of another server."""
        reached = bisect_left(self._later_order, (store.revision + 1,))
        for main, sub, number in self._later_order[:reached]:
            wait = self._later.pop(number)
            try:
                if main * INDEXES_PER_REVISION + sub <= raised_index(store.engine) or store.is_lost(main):
                    effects.append(self._cleared(number, main, store))
                else:
                    self._searching[number] = wait
            except Exception as error:  # noqa: BLE001 - only this wait fails
                effects.append(self._failed(number, error))
        del self._later_order[:reached]

    def _search(self, number: int, wait: _Wait, store: MvccStore, effects: list[Effect]) -> None:
        if wait.main < store.compacted:
            effects.append(self._cleared(number, wait.main, store))
            return
        following = store.revision + 1
        if (wait.main, wait.sub) > (following, 0):
            self._later[number] = wait
            insort(self._later_order, (wait.main, wait.sub, number))
            return
        budget = SliceBudget(store.engine.timings, SLICE_ROWS)
        for main, sub, event in read_events(store.engine, wait.main, wait.sub, store.revision):
            if event is not None and concerns(event, wait.path, recursive=wait.recursive):
                effects.append(_event_answer((number,), event, store))
                return
            if budget.is_spent_after(LOOKUP_ROWS):
                self._searching[number] = wait._replace(main=main, sub=sub + 1)
                return
        if not self._parked:
            self._next_main = following
        if self._next_main < following:
            # The parked waits still have to read events that this one knows.
            self._searching[number] = wait._replace(main=following, sub=0)
            return
        group = self._parked_groups[number] = wait.path, wait.recursive
        self._parked.setdefault(group, {})[number] = None

    def _read_new_events(self, store: MvccStore, effects: list[Effect]) -> None:
        """Answer the parked waits that new events concern. The events of one revision are not split."""
        if self._next_main < store.compacted:
            for number in list(self._parked_groups):
                effects.append(self._cleared(number, self._next_main, store))
                self._unpark(number)
            return
        last_main = self._next_main
        ordered: list[_Group] = []
        budget, is_spent = SliceBudget(store.engine.timings, SLICE_ROWS), False
        for main, _, event in read_events(store.engine, last_main, 0, store.revision):
            if is_spent and main != last_main:
                self._next_main = main
                return
            is_spent |= budget.is_spent_after(LOOKUP_ROWS)
            last_main = self._next_main = main
            if event is not None:
                self._publish(event, ordered, store, effects)
        self._next_main = store.revision + 1

    def _publish(self, event: Event, ordered: list[_Group], store: MvccStore, effects: list[Effect]) -> None:
        """Answer the parked waits that an event concerns.

        `ordered` is for the groups in order, which the first removed directory of a slice needs.
        """
        path = event.node.path
        groups = [(path, False), (path, True)]
        while not is_root(path):
            path = parent_of(path)
            groups.append((path, True))
        if event.node.is_directory and event.action in V2_REMOVALS:
            if not ordered:
                ordered += sorted(self._parked)
            start, end = range_below(b"", event.node.path)
            groups += ordered[bisect_left(ordered, (start, False)) : bisect_left(ordered, (end, False))]
        ended: list[int] = []
        for group in groups:
            if group in self._parked and concerns(event, group[0], recursive=group[1]):
                ended += self._parked[group]
        if ended:
            effects.append(_event_answer(tuple(ended), event, store))
        for number in ended:
            self._unpark(number)

    def _unpark(self, number: int) -> None:
        group = self._parked_groups.pop(number, None)
        if group is not None:
            waits = self._parked[group]
            del waits[number]
            if not waits:
                del self._parked[group]

    @staticmethod
    def _cleared(number: int, main: int, store: MvccStore) -> Effect:
        first = max(store.compacted * INDEXES_PER_REVISION, raised_index(store.engine) + 1)
        wanted = main * INDEXES_PER_REVISION
        cause = b"the requested history has been cleared [%d/%d]" % (first, wanted)
        error = V2Error(V2ErrorCode.HISTORY_CLEARED, cause)
        newest = store.v2.newest_index(store.revision)
        text = error_json(error, newest)
        return _answer((number,), V2Response(error.http_status, newest, store.applied, store.term, text))


def _event_answer(numbers: tuple[int, ...], event: Event, store: MvccStore) -> Effect:
    text = event_json(event)
    if len(text) > EVENT_BYTES_MAX:
        error = V2Error(V2ErrorCode.RAFT_INTERNAL_ERROR, b"the event is too large: read the node instead")
        index = store.v2.newest_index(store.revision)
        return _answer(numbers, V2Response(error.http_status, index, 0, 0, error_json(error, index)))
    return _answer(numbers, V2Response(200, event.node.modified, store.applied, store.term, text))


def _answer(numbers: tuple[int, ...], response: V2Response) -> Effect:
    return Send("gateway", V2WaitAnswered(wait_numbers=numbers, response=response.pack()))
