"""A model of etcd's KV semantics on dicts, with undo: the store that the search uses.

`evaluate` returns the response and the changes of a request without applying them; `commit` applies them as one
revision; `undo` reverts the last commit. Requests and responses have the format of `testing.checker.messages_as_dicts`.
`testing.simulator.checks.store_model` is a simpler and slower model on protobuf messages; tests compare the two.
Invariant: two states of a store have the same `fingerprint` exactly if no request at the current revision or at one of
the `observed` revisions can distinguish them.
"""

import hashlib
import operator
from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple

from protocol.errors import ClientError, ErrorCode
from testing.checker.messages_as_dicts import MessageDict

Pair = MessageDict
"""A KeyValue; immutable."""
Changes = dict[str, Pair | None]
"""The changes of a revision: keys with their new pair, or None if deleted, even if the same txn created the key."""
FINGERPRINT_BYTES: Final = 16

_OPERATIONS: Final = ("request_range", "request_put", "request_delete_range", "request_txn")
_SORT_ORDERS: Final = 3
_SORT_FIELDS: Final = ("key", "version", "create_revision", "mod_revision", "value")
_COMPARE_FIELDS: Final = ("version", "create_revision", "mod_revision", "value", "lease")
_COMPARE_VALUE: Final = 3
_COMPARISONS: Final[tuple[Callable[[Any, Any], bool], ...]] = (operator.eq, operator.gt, operator.lt, operator.ne)


class Result(NamedTuple):
    """The response to a request, without the top-level header, and its changes."""

    answer: MessageDict
    changes: Changes


class Undo(NamedTuple):
    """The data that `Store.undo` needs to revert a commit."""

    previous: list[tuple[str, Pair | None]]
    fingerprint: int


class Store:
    """An empty store at revision 1 with a constant set of leases.

    Args:
        leases: the existing leases.
        observed: revisions that later requests may read by number.
    """

    def __init__(self, leases: Iterable[int] = (), observed: Iterable[int] = ()) -> None:
        self.revision = 1
        self.compacted = -1
        self.live: dict[str, Pair] = {}
        self.fingerprint = 0
        self._leases = frozenset(leases)
        self._observed = sorted(set(observed))
        self._keys: list[str] = []
        self._all_keys: list[str] = []
        self._versions: dict[str, tuple[list[int], list[Pair | None]]] = {}

    # --- changing --------------------------------------------------------------------------------

    def commit(self, changes: Changes) -> Undo:
        """Apply `changes` as the next revision."""
        assert changes, "a revision has at least one change"
        undo = Undo([(key, self.live.get(key)) for key in changes], self.fingerprint)
        self.revision += 1
        for key, pair in changes.items():
            self._update_fingerprint(key, pair)
            self._set_current(key, pair)
            versions = self._versions.get(key)
            if versions is None:
                self._versions[key] = ([self.revision], [pair])
                insort(self._all_keys, key)
            else:
                versions[0].append(self.revision)
                versions[1].append(pair)
        return undo

    def undo(self, undo: Undo) -> None:
        for key, pair in undo.previous:
            revisions, pairs = self._versions[key]
            assert revisions[-1] == self.revision, "commits are undone in reverse order"
            revisions.pop()
            pairs.pop()
            if not revisions:
                del self._versions[key]
                del self._all_keys[bisect_left(self._all_keys, key)]
            self._set_current(key, pair)
        self.revision -= 1
        self.fingerprint = undo.fingerprint

    def _set_current(self, key: str, pair: Pair | None) -> None:
        """Set or remove the current pair of `key`."""
        if pair is not None:
            if key not in self.live:
                insort(self._keys, key)
            self.live[key] = pair
        elif key in self.live:
            del self.live[key]
            del self._keys[bisect_left(self._keys, key)]

    def _update_fingerprint(self, key: str, pair: Pair | None) -> None:
        """Replace the key's pair in the fingerprint; keep the old pair if a later request may read it."""
        old = self.live.get(key)
        if old is not None:
            mark = _identity(old)
            self.fingerprint ^= fingerprint_of(mark)
            began = old["mod_revision"]
            place = bisect_left(self._observed, began)
            if place < len(self._observed) and self._observed[place] < self.revision:
                self.fingerprint ^= fingerprint_of((self.revision, *mark))
        if pair is not None:
            self.fingerprint ^= fingerprint_of(_identity(pair))

    # --- evaluating ------------------------------------------------------------------------------

    def evaluate(self, call: str, request: MessageDict) -> Result:
        """Return the response to the request and its changes at the current revision.

        Raises:
            ClientError: etcd would refuse the request.
        """
        changes: Changes = {}
        if call == "range":
            return Result(self._range(request, changes, self.revision), changes)
        if call == "put":
            self._check_put_fields(request)
            self._check_lease(request)
            self._check_key_exists(request)
            return Result(self._put(request, changes), changes)
        if call == "delete":
            if not request.get("key"):
                raise ClientError(ErrorCode.EMPTY_KEY)
            return Result(self._delete(request, changes), changes)
        assert call == "txn", f"{call} is not supported by `evaluate`"
        path = self._evaluate_compares(request)
        self._check_path(request, iter(path))
        return Result(self._run(request, iter(path), changes), changes)

    def compaction_error(self, revision: int) -> ErrorCode | None:
        """Return the error for a compaction at `revision`, or None if it would succeed."""
        if revision <= self.compacted:
            return ErrorCode.COMPACTED
        return ErrorCode.FUTURE_REVISION if revision > self.revision else None

    def _range(self, request: MessageDict, changes: Changes, current: int) -> MessageDict:
        key = request.get("key")
        if not key:
            raise ClientError(ErrorCode.EMPTY_KEY)
        if request.get("sort_order", 0) >= _SORT_ORDERS or request.get("sort_target", 0) >= len(_SORT_FIELDS):
            raise ClientError(ErrorCode.INVALID_SORT_OPTION)
        wanted = request.get("revision", 0)
        if wanted > current:
            raise ClientError(ErrorCode.FUTURE_REVISION)
        if 0 < wanted < self.compacted:
            raise ClientError(ErrorCode.COMPACTED)
        range_end = request.get("range_end", "")
        found = (
            self._pairs_at_revision(wanted, key, range_end)
            if 0 < wanted < current
            else self._current_pairs(key, range_end, changes)
        )
        answer: MessageDict = {"count": len(found)} if found else {}
        if not request.get("count_only"):
            _sort_and_limit(request, found, answer)
        return answer

    def _current_pairs(self, key: str, range_end: str, changes: Changes) -> list[Pair]:
        """Return the current pairs in a range, including the changes of the running txn."""
        if not range_end:
            pair = changes[key] if key in changes else self.live.get(key)
            return [] if pair is None else [pair]
        names = _keys_in_range(self._keys, key, range_end)
        if not changes:
            return [self.live[name] for name in names]
        merged = {name: self.live[name] for name in names if name not in changes}
        merged |= {
            name: pair
            for name, pair in changes.items()
            if pair is not None and name >= key and (range_end == "\0" or name < range_end)
        }
        return [merged[name] for name in sorted(merged)]

    def _pairs_at_revision(self, revision: int, key: str, range_end: str) -> list[Pair]:
        if revision == self.revision:
            return self._current_pairs(key, range_end, {})
        names = _keys_in_range(self._all_keys, key, range_end) if range_end else [key] if key in self._versions else []
        found = []
        for name in names:
            revisions, pairs = self._versions[name]
            place = bisect_right(revisions, revision)
            pair = pairs[place - 1] if place else None
            if pair is not None:
                found.append(pair)
        return found

    def _put(self, request: MessageDict, changes: Changes) -> MessageDict:
        key = request["key"]
        old = changes[key] if key in changes else self.live.get(key)
        revision = self.revision + 1
        pair: Pair = {"key": key, "create_revision": old["create_revision"] if old else revision}
        pair["mod_revision"] = revision
        pair["version"] = old["version"] + 1 if old else 1
        value = old.get("value") if old and request.get("ignore_value") else request.get("value")
        if value:
            pair["value"] = value
        lease = old.get("lease") if old and request.get("ignore_lease") else request.get("lease")
        if lease:
            pair["lease"] = lease
        changes[key] = pair
        return {"prev_kv": old} if old and request.get("prev_kv") else {}

    def _delete(self, request: MessageDict, changes: Changes) -> MessageDict:
        deleted = self._current_pairs(request["key"], request.get("range_end", ""), changes)
        for pair in deleted:
            changes[pair["key"]] = None
        answer: MessageDict = {"deleted": len(deleted)} if deleted else {}
        if deleted and request.get("prev_kv"):
            answer["prev_kvs"] = deleted
        return answer

    def _check_put_fields(self, request: MessageDict) -> None:
        if not request.get("key"):
            raise ClientError(ErrorCode.EMPTY_KEY)
        if request.get("ignore_value") and request.get("value"):
            raise ClientError(ErrorCode.VALUE_PROVIDED)
        if request.get("ignore_lease") and request.get("lease"):
            raise ClientError(ErrorCode.LEASE_PROVIDED)

    def _check_lease(self, request: MessageDict) -> None:
        if request.get("lease", 0) and request["lease"] not in self._leases:
            raise ClientError(ErrorCode.LEASE_NOT_FOUND)

    def _check_key_exists(self, request: MessageDict) -> None:
        if (request.get("ignore_value") or request.get("ignore_lease")) and request["key"] not in self.live:
            raise ClientError(ErrorCode.KEY_NOT_FOUND)

    # --- txn -------------------------------------------------------------------------------------

    def _evaluate_compares(self, request: MessageDict) -> list[bool]:
        """Return whether each txn on the executed path succeeds, in order of execution."""
        succeeded = all(self._compare(compare) for compare in request.get("compare", ()))
        outcome = [succeeded]
        for operation in branch_of(request, succeeded):
            inner = operation.get("request_txn")
            if inner is not None:
                outcome += self._evaluate_compares(inner)
        return outcome

    def _compare(self, compare: MessageDict) -> bool:
        key = compare.get("key")
        if not key:
            raise ClientError(ErrorCode.EMPTY_KEY)
        target = compare.get("target", 0)
        found = self._current_pairs(key, compare.get("range_end", ""), {})
        if not found and target == _COMPARE_VALUE:
            return False
        name = _COMPARE_FIELDS[target]
        default: Any = "" if target == _COMPARE_VALUE else 0
        operand = compare.get(name, default)
        holds = _COMPARISONS[compare.get("result", 0)]
        return all(holds(pair.get(name, default), operand) for pair in found or ({},))

    def _check_path(self, request: MessageDict, path: Iterable[bool]) -> None:
        operations = _path(request, path)
        for name, inner in operations:
            if not inner.get("key"):
                raise ClientError(ErrorCode.EMPTY_KEY)
            if name == "request_put":
                self._check_put_fields(inner)
        for name, inner in operations:
            if name == "request_put":
                self._check_key_exists(inner)
                self._check_lease(inner)
        for name, inner in operations:
            if name == "request_range":
                if inner.get("revision", 0) < min(self.compacted, 0):
                    raise ClientError(ErrorCode.COMPACTED)
                self._range(inner, {}, self.revision)

    def _run(self, request: MessageDict, path: Iterable[bool], changes: Changes) -> MessageDict:
        """Run the selected branch. Headers of nested responses have a revision, except those of nested txns."""
        steps = iter(path)
        succeeded = next(steps)
        responses: list[MessageDict] = []
        for operation in branch_of(request, succeeded):
            name, inner = operation_of(operation)
            if name == "request_txn":
                nested = self._run(inner, steps, changes)
                responses.append({"response_txn": {"header": {}, **nested}})
            elif name == "request_put":
                answer = self._put(inner, changes)
                responses.append({"response_put": {"header": {"revision": self.revision + 1}, **answer}})
            elif name == "request_delete_range":
                answer = self._delete(inner, changes)
                header = {"revision": self.revision + bool(changes)}
                responses.append({"response_delete_range": {"header": header, **answer}})
            else:
                current = self.revision + bool(changes)
                answer = self._range(inner, changes, current)
                responses.append({"response_range": {"header": {"revision": current}, **answer}})
        result: MessageDict = {"succeeded": True} if succeeded else {}
        if responses:
            result["responses"] = responses
        return result


def fingerprint_of(mark: tuple[Any, ...]) -> int:
    """Return a 128-bit hash of a tuple."""
    return int.from_bytes(hashlib.blake2b(repr(mark).encode(), digest_size=FINGERPRINT_BYTES).digest(), "little")


def branch_of(request: MessageDict, succeeded: bool) -> list[MessageDict]:
    branch: list[MessageDict] = request.get("success" if succeeded else "failure", [])
    return branch


def operation_of(operation: MessageDict) -> tuple[str, MessageDict]:
    """Return the kind and the request of an operation in a txn.

    Raises:
        ClientError: the operation is unset.
    """
    for name in _OPERATIONS:
        if name in operation:
            return name, operation[name]
    raise ClientError(ErrorCode.KEY_NOT_FOUND)


def _path(request: MessageDict, path: Iterable[bool]) -> list[tuple[str, MessageDict]]:
    """Return all operations on the executed path in order, including those of nested txns."""
    steps = iter(path)
    found: list[tuple[str, MessageDict]] = []
    for operation in branch_of(request, next(steps)):
        name, inner = operation_of(operation)
        if name == "request_txn":
            found += _path(inner, steps)
        else:
            found.append((name, inner))
    return found


def _keys_in_range(names: list[str], key: str, range_end: str) -> list[str]:
    """Return the names in `[key, range_end)` from a sorted list; a NUL as `range_end` means no upper limit."""
    first = bisect_left(names, key)
    return names[first:] if range_end == "\0" else names[first : bisect_left(names, range_end, lo=first)]


def _sort_and_limit(request: MessageDict, found: list[Pair], answer: MessageDict) -> None:
    """Filter, sort and limit as etcd does: without an order and filters, it sorts only the page that it has read."""
    limit = request.get("limit", 0)
    low_mod, high_mod = request.get("min_mod_revision", 0), request.get("max_mod_revision", 0)
    low_create, high_create = request.get("min_create_revision", 0), request.get("max_create_revision", 0)
    filtered = low_mod or high_mod or low_create or high_create
    order, target = request.get("sort_order", 0), request.get("sort_target", 0)
    if limit > 0 and not order and not filtered:
        found = found[: limit + 1]
    if filtered:
        found = [
            pair
            for pair in found
            if (not low_mod or pair["mod_revision"] >= low_mod)
            and (not high_mod or pair["mod_revision"] <= high_mod)
            and (not low_create or pair["create_revision"] >= low_create)
            and (not high_create or pair["create_revision"] <= high_create)
        ]
    if order or target:
        name = _SORT_FIELDS[target]
        default: Any = "" if name in ("key", "value") else 0
        found = sorted(found, key=lambda pair: pair.get(name, default), reverse=order == 2)
    if 0 < limit < len(found):
        answer["more"] = True
        found = found[:limit]
    if request.get("keys_only"):
        found = [{name: value for name, value in pair.items() if name != "value"} for pair in found]
    if found:
        answer["kvs"] = found


def _identity(pair: Pair) -> tuple[Any, ...]:
    return (
        pair["key"],
        pair["mod_revision"],
        pair["create_revision"],
        pair["version"],
        pair.get("value"),
        pair.get("lease"),
    )
