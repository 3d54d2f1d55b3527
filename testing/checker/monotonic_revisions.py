"""Checks that a server process never returns a lower revision than before, even for serializable reads.

Linearizability does not require this, because a serializable read may return any earlier state. But a client that uses
one server must not see an older state after a newer one.
"""

from collections.abc import Sequence

from testing.checker.history_file import Operation, Outcome


def find_revision_decrease(operations: Sequence[Operation]) -> tuple[int, int] | None:
    """Return the numbers of two successive operations with decreasing revisions from the same server, or None."""
    answered = [n for n, o in enumerate(operations) if o.outcome == Outcome.OK and o.server]
    ended = sorted(answered, key=lambda n: operations[n].returned or 0)
    newest: dict[str, int] = {}
    place = 0
    for number in sorted(answered, key=lambda n: operations[n].invoked):
        operation = operations[number]
        while place < len(ended) and (operations[ended[place]].returned or 0) < operation.invoked:
            other = operations[ended[place]]
            if other.server not in newest or revision_of(other) > revision_of(operations[newest[other.server]]):
                newest[other.server] = ended[place]
            place += 1
        before = newest.get(operation.server)
        if before is not None and revision_of(operation) < revision_of(operations[before]):
            return before, number
    return None


def revision_of(operation: Operation) -> int:
    revision: int = operation.answer["header"]["revision"]
    return revision
