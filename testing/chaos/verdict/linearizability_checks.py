"""Converts a run's history for package `testing.checker` and checks its linearizability.

Pure. Calls outside the KV model, such as status and hashes, are left out. The revision feed makes the check faster;
`cross_check` verifies that it does not change the result.
"""

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from protocol.errors import ErrorCode
from protocol.protobuf import rpc_pb2 as rpc
from testing.chaos.verdict.call_records import FOREVER_US, History, Record
from testing.checker.entry_point import CheckResult, check_linearizability
from testing.checker.history_file import History as CheckerHistory
from testing.checker.history_file import Operation, Outcome, code_of
from testing.checker.linearization_search import SearchOutcome
from testing.checker.messages_as_dicts import CALLS, message_to_dict
from testing.checker.revision_feed import Feed

CROSS_CHECKED_MAX: Final = 1000
"""Length of the part of a history that is checked both with and without the feed."""


def checker_history(history: History) -> CheckerHistory:
    """Return every call of the KV model, in the order of invocation."""
    operations = [operation(record) for record in history.records if type(record.request) in CALLS]
    # The model has no end of a lease. A put that came after the end had no effect, so it is left out.
    done = [each for each in operations if each.error != ErrorCode.LEASE_NOT_FOUND.name]
    return CheckerHistory(done, leases=frozenset(_leases(history)))


def _leases(history: History) -> Iterator[int]:
    for record in history.records:
        if isinstance(record.request, rpc.LeaseGrantRequest):
            yield record.request.ID


def linearizability(history: History, feed: Feed | None = None) -> CheckResult:
    """Return the result of the check for the whole history; a search that gives up counts as a failure.

    Args:
        feed: the changes of every revision without a gap; it determines unknown outcomes.
    """
    return check_linearizability(checker_history(history), feed=feed)


def cross_check(history: CheckerHistory, feed: Feed) -> str:
    """Check the beginning of a history with and without the feed; return the difference, "" if the results agree.

    A search without the feed may give up; then there is nothing to compare. The feed is cut at the newest revision in a
    response, because later revisions can come from later calls.
    """
    first = beginning(history, CROSS_CHECKED_MAX)
    newest = max((each.answer["header"]["revision"] for each in first.operations if each.answer), default=0)
    feed = {revision: changes for revision, changes in feed.items() if revision <= newest}
    without = check_linearizability(first).verdict.answer
    with_it = check_linearizability(first, feed=feed).verdict.answer
    if without in (with_it, SearchOutcome.GAVE_UP):
        return ""
    count = len(first.operations)
    return f"the first {count} operations: {with_it.name} with the feed, {without.name} without it"


def beginning(history: CheckerHistory, count: int) -> CheckerHistory:
    """Return the first `count` calls; those that had not returned when the next call began have an unknown outcome."""
    operations = sorted(history.operations, key=lambda each: each.invoked)
    if len(operations) <= count:
        return replace(history, operations=operations)
    end = operations[count].invoked
    known = [
        each
        if each.returned is not None and each.returned < end
        else replace(each, outcome=Outcome.UNKNOWN, answer={}, error="", returned=None)
        for each in operations[:count]
    ]
    return replace(history, operations=known)


def operation(record: Record) -> Operation:
    """Convert one call for the checker; the client's name includes its transport."""
    text = record.error.partition(": ")[2]
    code = code_of(text)
    return Operation(
        client=f"{record.client}/{record.transport}",
        call=CALLS[type(record.request)],
        request=message_to_dict(record.request),
        invoked=record.invoked_us,
        returned=None if record.returned_us == FOREVER_US else record.returned_us,
        outcome=Outcome(record.outcome),
        answer=message_to_dict(record.response) if record.response is not None else {},
        error=code.name if code is not None else record.error,
    )
