"""Text descriptions of operations and contradictions, for terminals and pages."""

from collections.abc import Iterator, Sequence
from typing import Any, Final

from testing.checker.conflict_type import Conflict
from testing.checker.history_file import Operation, Outcome
from testing.checker.messages_as_dicts import MessageDict
from testing.checker.search_items import Item, Role

VALUE_CHARACTERS_MAX: Final = 40
_PAIRS_SHOWN_MAX: Final = 6
_DIFFERENCES_SHOWN_MAX: Final = 8
_RELATED_SHOWN_MAX: Final = 8
_RELATIONS: Final = ("=", ">", "<", "!=")
_TARGETS: Final = ("version", "create", "mod", "value", "lease")
_OPERANDS: Final = ("version", "create_revision", "mod_revision", "value", "lease")


def describe_request(call: str, request: MessageDict) -> str:
    """Return a request as text: ``put a = '1'``."""
    key = describe_range(request)
    if call == "put":
        return f"put {key} = {describe_value(request.get('value', ''))}{_options(request, ('key', 'value'))}"
    if call == "compact":
        return f"compact {request.get('revision', 0)}"
    if call == "txn":
        return _txn_words(request)
    return f"{call} {key}{_options(request, ('key', 'range_end'))}"


def describe_answer(operation: Operation) -> str:
    if operation.outcome == Outcome.UNKNOWN:
        return "outcome unknown" + (f" ({operation.error})" if operation.error else "")
    if operation.outcome == Outcome.FAILED:
        return f"failed: {operation.error}" if operation.error else "failed"
    revision = operation.answer["header"]["revision"]
    words = _result_words(operation.call, operation.answer)
    return f"revision {revision}" + (f": {words}" if words else "")


def describe_pair(pair: MessageDict) -> str:
    """Return a pair as text: ``a = '1' (created 2, modified 5, version 2)``."""
    lease = f", lease {pair['lease']}" if "lease" in pair else ""
    return (
        f"{describe_value(pair.get('key', ''))[1:-1]} = {describe_value(pair.get('value', ''))} "
        f"(created {pair.get('create_revision', 0)}, modified {pair.get('mod_revision', 0)}, "
        f"version {pair.get('version', 0)}{lease})"
    )


def describe_value(value: str) -> str:
    """Return a key or value in quotes, truncated to `VALUE_CHARACTERS_MAX`."""
    shown = value[:VALUE_CHARACTERS_MAX].encode("latin-1", "replace")
    more = f"… {len(value)} bytes" if len(value) > VALUE_CHARACTERS_MAX else ""
    return repr(shown)[1:] + more


def describe_range(request: MessageDict) -> str:
    key, end = describe_value(request.get("key", ""))[1:-1], request.get("range_end", "")
    if not end:
        return key
    return f"[{key}, …)" if end == "\0" else f"[{key}, {describe_value(end)[1:-1]})"


def describe_conflict(conflict: Conflict) -> list[str]:
    """Return the text of a conflict, followed by the differences between the response and the model."""
    first = conflict.items[0] if conflict.items else None
    lines = [conflict.text]
    if first is not None and conflict.expected is not None:
        found = list(differences(first.answer, conflict.expected))
        lines += [
            f"  {path}: received {received}, expected {expected}"
            for path, received, expected in found[:_DIFFERENCES_SHOWN_MAX]
        ]
        if len(found) > _DIFFERENCES_SHOWN_MAX:
            lines.append(f"  and {len(found) - _DIFFERENCES_SHOWN_MAX} more differences")
    return lines


def differences(received: Any, expected: Any, path: str = "") -> Iterator[tuple[str, str, str]]:
    """Yield the differences of two responses: path, received value, expected value."""
    if isinstance(received, dict) and isinstance(expected, dict):
        for name in sorted(received.keys() | expected.keys()):
            yield from differences(received.get(name), expected.get(name), f"{path}.{name}" if path else name)
    elif isinstance(received, list) and isinstance(expected, list):
        for index in range(max(len(received), len(expected))):
            one = received[index] if index < len(received) else None
            other = expected[index] if index < len(expected) else None
            yield from differences(one, other, f"{path}[{index}]")
    elif received != expected:
        yield path, _leaf(received), _leaf(expected)


def related(conflict: Conflict, items: Sequence[Item], operations: Sequence[Operation]) -> list[int]:
    """Return the numbers of the operations in a conflict, and of those that wrote or tried to write its pairs."""
    pairs = [pair for item in conflict.items for pair in _pairs(item.answer)]
    model_pairs = list(_pairs(conflict.expected or {}))
    disputed = [pair for pair in pairs if pair not in model_pairs] + [pair for pair in model_pairs if pair not in pairs]
    if conflict.expected is None:
        disputed = []
    revisions = {pair.get("mod_revision") for pair in disputed}
    found = [item.number for item in items if item.role == Role.WRITER and item.revision in revisions]
    wanted = {(pair.get("key", ""), pair.get("value", "")) for pair in disputed if pair in pairs}
    for number, operation in enumerate(operations):
        puts = {(put.get("key", ""), put.get("value", "")) for put in _puts(operation.request)}
        if puts & wanted:
            found.append(number)
    return list(dict.fromkeys([item.number for item in conflict.items] + found))[:_RELATED_SHOWN_MAX]


def _pairs(answer: Any) -> Iterator[MessageDict]:
    if isinstance(answer, dict):
        if "mod_revision" in answer:
            yield answer
        else:
            for value in answer.values():
                yield from _pairs(value)
    elif isinstance(answer, list):
        for value in answer:
            yield from _pairs(value)


def _puts(request: MessageDict) -> Iterator[MessageDict]:
    if "success" not in request and "failure" not in request:
        yield request
    for operation in (*request.get("success", ()), *request.get("failure", ())):
        if "request_put" in operation:
            yield operation["request_put"]
        elif "request_txn" in operation:
            yield from _puts(operation["request_txn"])


def _leaf(value: Any) -> str:
    if value is None:
        return "nothing"
    if isinstance(value, dict) and "mod_revision" in value:
        return describe_pair(value)
    return describe_value(value) if isinstance(value, str) else str(value)


def _options(request: MessageDict, without: tuple[str, ...]) -> str:
    shown = [name if value is True else f"{name} {value}" for name, value in request.items() if name not in without]
    return "".join(f", {option}" for option in shown)


def _txn_words(request: MessageDict) -> str:
    compares = " and ".join(_compare_words(compare) for compare in request.get("compare", ()))
    branches = [_branch_words(request.get(name, ())) for name in ("success", "failure")]
    return f"txn if {compares or 'true'} then {branches[0]} else {branches[1]}"


def _compare_words(compare: MessageDict) -> str:
    target = compare.get("target", 0)
    operand = compare.get(_OPERANDS[target], "" if _TARGETS[target] == "value" else 0)
    shown = describe_value(operand) if isinstance(operand, str) else operand
    return f"{_TARGETS[target]} of {describe_range(compare)} {_RELATIONS[compare.get('result', 0)]} {shown}"


def _branch_words(operations: Sequence[MessageDict]) -> str:
    words = []
    for operation in operations:
        for name, inner in operation.items():
            call = name.removeprefix("request_").removesuffix("_range")
            words.append(f"({_txn_words(inner)})" if call == "txn" else describe_request(call, inner))
    return "; ".join(words) or "nothing"


def _result_words(call: str, answer: MessageDict) -> str:
    if call == "txn":
        inner = [
            _result_words(name.removeprefix("response_").removesuffix("_range"), response)
            for wrapped in answer.get("responses", ())
            for name, response in wrapped.items()
        ]
        received = "; ".join(words for words in inner if words)
        return ("succeeded" if answer.get("succeeded") else "not succeeded") + (f": {received}" if received else "")
    if call == "delete":
        return f"{answer.get('deleted', 0)} deleted"
    if "prev_kv" in answer:
        return f"before: {describe_pair(answer['prev_kv'])}"
    if call != "range":
        return ""
    pairs = [describe_pair(pair) for pair in answer.get("kvs", ())]
    more = f", {len(pairs) - _PAIRS_SHOWN_MAX} more" if len(pairs) > _PAIRS_SHOWN_MAX else ""
    count = answer.get("count", 0)
    return (
        (", ".join(pairs[:_PAIRS_SHOWN_MAX]) or ("nothing" if not count else "no pairs"))
        + more
        + (f" of {count}" if count != len(pairs) else "")
    )
