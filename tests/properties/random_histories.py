"""Creates linearizable histories with overlapping calls on one store, and falsifies them.

A request takes effect on the model at one time between its invocation and its return. Clients may give up before or
after that time. Serializable reads return any earlier state of the store.
"""

import random
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from google.protobuf.message import Message

from protocol.errors import ClientError, ErrorCode
from protocol.protobuf.rpc_pb2 import (
    CompactionRequest,
    Compare,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)
from testing.checker.history_file import History, Operation, Outcome, answered, lost, refused
from testing.checker.messages_as_dicts import CALLS, message_to_dict
from testing.checker.search_items import is_serializable
from testing.simulator.checks.store_model import KvModel

LEASES = {7: 1}


def ask(model: KvModel, request: Any) -> Message | ErrorCode:
    call = CALLS[type(request)]
    try:
        answer: Message = getattr(model, {"delete": "delete_range"}.get(call, call))(request)
    except ClientError as error:
        return error.code
    return answer


@dataclass
class _Open:
    client: str
    request: Message
    invoked: int
    answer: Message | ErrorCode | None = None


class HistoryMaker:
    """Creates a history event by event; each event has its own time."""

    def __init__(
        self,
        rng: random.Random,
        next_request: Callable[[str], Message | None],
        clients: int,
        *,
        mass_timeout_share: float = 0.0,
    ) -> None:
        self.history = History(leases=frozenset(LEASES))
        self.model = KvModel(leases=dict(LEASES))
        self._rng = rng
        self._next_request = next_request
        self._clients = clients
        self._mass_timeout_share = mass_timeout_share
        """Probability for each event that all clients give up, as after the death of a leader."""
        self._lost_share = 0.0
        self._now = 0
        self._open: dict[str, _Open] = {}
        self._late_writes: list[_Open] = []
        self._past = [(1, -1)]

    def run(self, lost_share: float) -> History:
        """Run until there are no further requests and no open calls."""
        names = [f"c{number}" for number in range(self._clients)]
        self._lost_share = lost_share
        while names:
            self._now += 1
            if self._late_writes and self._rng.random() < 0.1:
                late_write = self._late_writes.pop(self._rng.randrange(len(self._late_writes)))
                if self._rng.random() < 0.5:
                    self._perform(late_write)
                continue
            if self._mass_timeout_share and self._rng.random() < self._mass_timeout_share:
                for call in self._open.values():
                    self._give_up(call)
                self._open.clear()
            name = self._rng.choice(names)
            call = self._open.get(name)
            if call is None:
                request = self._next_request(name)
                if request is None:
                    names.remove(name)
                else:
                    self._open[name] = _Open(name, request, self._now)
            elif self._rng.random() < self._lost_share:
                self._give_up(self._open.pop(name))
            elif call.answer is None:
                self._perform(call)
            else:
                self._end(self._open.pop(name))
        return self.history

    def _perform(self, call: _Open) -> None:
        request = call.request
        probe = Operation("", CALLS[type(request)], message_to_dict(request), 0, None, Outcome.UNKNOWN)
        if is_serializable(probe):
            revision, compacted = self._rng.choice(self._past)
            past = self.model.past
            stale = KvModel(revision, compacted, past[revision], past, self.model.leases)
            call.answer = ask(stale, request)
        else:
            call.answer = ask(self.model, request)
            self._past.append((self.model.revision, self.model.compacted))

    def _give_up(self, call: _Open) -> None:
        self.history.operations.append(lost(call.client, call.request, call.invoked, self._now))
        if call.answer is None:
            self._late_writes.append(call)

    def _end(self, call: _Open) -> None:
        answer = call.answer
        if isinstance(answer, ErrorCode):
            operation = refused(call.client, call.request, answer, call.invoked, self._now)
        else:
            assert answer is not None, "a call ends after it has an answer"
            operation = answered(call.client, call.request, answer, call.invoked, self._now)
        self.history.operations.append(operation)


class BusyClients:
    """Random requests like those of a chaos run: compare-and-swaps, prefix reads, serializable and historical reads.

    Args:
        total: number of requests.
        keys: number of keys.
        values: number of different values; 0 means that each put has a unique one.
    """

    def __init__(self, rng: random.Random, total: int, *, keys: int = 20, values: int = 0) -> None:
        self._rng = rng
        self._left = total
        self._total = total
        self._keys = keys
        self._values = values
        self.maker: HistoryMaker | None = None

    def next(self, _client: str) -> Message | None:
        """Return the next request, or None at the end."""
        if not self._left:
            return None
        self._left -= 1
        kind = self._rng.choices(("put", "get", "list", "cas", "delete", "compact"), (30, 25, 12, 25, 6, 0.5))[0]
        return getattr(self, f"_{kind}")()  # type: ignore[no-any-return]

    def _key(self) -> bytes:
        return b"k/%03d" % self._rng.randrange(self._keys)

    def _value(self) -> bytes:
        return b"%d" % (self._rng.randrange(self._values) if self._values else self._left)

    def _revision(self) -> int:
        assert self.maker is not None, "`maker` is set after the construction"
        return max(1, self.maker.model.revision - self._rng.randrange(60))

    def _put(self) -> Message:
        return PutRequest(key=self._key(), value=self._value(), prev_kv=self._rng.random() < 0.2)

    def _get(self) -> Message:
        return RangeRequest(key=self._key(), serializable=self._rng.random() < 0.2)

    def _list(self) -> Message:
        request = RangeRequest(key=b"k/", range_end=b"k0", serializable=self._rng.random() < 0.2)
        if self._rng.random() < 0.3:
            request.limit = 5
        if self._rng.random() < 0.3:
            request.revision = self._revision()
        return request

    def _cas(self) -> Message:
        assert self.maker is not None, "`maker` is set after the construction"
        key = self._key()
        pair = self.maker.model.live.get(key)
        compare = Compare(key=key, target=Compare.MOD, mod_revision=pair.mod_revision if pair else 0)
        if pair and self._rng.random() < 0.3:
            compare = Compare(key=key, target=Compare.VALUE, value=pair.value)
        put = RequestOp(request_put=PutRequest(key=key, value=self._value()))
        read = RequestOp(request_range=RangeRequest(key=key))
        return TxnRequest(compare=[compare], success=[put, read], failure=[read])

    def _delete(self) -> Message:
        key = self._key()
        return DeleteRangeRequest(key=key, range_end=key + b"\xff" if self._rng.random() < 0.3 else b"", prev_kv=True)

    def _compact(self) -> Message:
        return CompactionRequest(revision=self._revision())


def busy_history(
    seed: int,
    total: int,
    *,
    clients: int = 10,
    lost: float = 0.01,
    mass_timeout_share: float = 0.0,
    keys: int = 20,
    values: int = 0,
) -> History:
    """Return a linearizable history of `total` operations like that of a chaos run."""
    rng = random.Random(seed)
    busy = BusyClients(rng, total, keys=keys, values=values)
    busy.maker = HistoryMaker(rng, busy.next, clients, mass_timeout_share=mass_timeout_share)
    return busy.maker.run(lost)


# --- falsification ------------------------------------------------------------------------------


def falsified(rng: random.Random, history: History) -> History:
    """Return the history with one change: a response, a time, an outcome, or two exchanged responses."""
    operations = list(history.operations)
    if not operations:
        return history
    at = rng.randrange(len(operations))
    operation = operations[at]
    kind_of_change = rng.randrange(5)
    if kind_of_change == 0 and operation.outcome == Outcome.OK:
        operations[at] = replace(operation, answer=_changed(rng, operation.answer))
    elif kind_of_change == 1:
        span = [other.invoked for other in operations] + [operation.invoked + 1]
        begin = rng.choice(span)
        end = begin if operation.returned is None else begin + rng.randrange(4)
        operations[at] = replace(operation, invoked=begin, returned=end)
    elif kind_of_change == 2:
        outcomes = [Outcome.FAILED, Outcome.UNKNOWN]
        error = rng.choice(["COMPACTED", "FUTURE_REVISION", "KEY_NOT_FOUND", "NO_LEADER"])
        operations[at] = replace(operation, outcome=rng.choice(outcomes), answer={}, error=error)
    elif kind_of_change == 3:
        del operations[at]
    else:
        alike = [n for n, o in enumerate(operations) if (o.call, o.outcome) == (operation.call, Outcome.OK)]
        if operation.outcome == Outcome.OK:
            other = rng.choice(alike)
            operations[at] = replace(operation, answer=operations[other].answer)
            operations[other] = replace(operations[other], answer=operation.answer)
    return History(operations, history.unit, history.leases)


def _changed(rng: random.Random, plain: Any) -> Any:
    """Return a copy of a response with one changed or missing value."""
    copy = dict(plain)
    name = rng.choice(sorted(copy)) if copy else ""
    value = copy.get(name)
    if isinstance(value, bool):
        del copy[name]
    elif isinstance(value, int):
        copy[name] = max(1, value + rng.choice((-2, -1, 1, 2)))
    elif isinstance(value, str):
        copy[name] = rng.choice(["1", "2", "never"])
    elif isinstance(value, dict):
        copy[name] = _changed(rng, value)
    elif isinstance(value, list) and value:
        index = rng.randrange(len(value))
        changed = [*value]
        if rng.random() < 0.3:
            del changed[index]
        else:
            changed[index] = _changed(rng, changed[index])
        copy[name] = changed
    else:
        copy["count"] = 1
    return copy
