"""`InternalErrors` counts every bug, limits the log, and lets corruption through."""

import pytest

from actors.runtime.actor import ActorMetrics
from actors.runtime.internal_errors import INTERNAL_ERRORS, LOGGED_EVERY, LOGGED_FIRST, InternalErrors
from protocol.errors import Corruption, DiskFailed
from testing.injected_error import InjectedError


def test_repeated_error_is_always_counted_and_does_not_hide_another() -> None:
    """A client that repeats a failing request cannot fill the disk with tracebacks."""
    errors = InternalErrors(metrics := ActorMetrics())
    for _ in range(LOGGED_EVERY):
        errors.report(InjectedError(), "read")
    assert len(errors.take()) == LOGGED_FIRST + 1
    errors.report(InjectedError(), "page")
    assert len(errors.take()) == 1
    assert metrics.counters[INTERNAL_ERRORS] == LOGGED_EVERY + 1


@pytest.mark.parametrize("kind", [Corruption, DiskFailed])
def test_corruption_and_disk_errors_are_raised_again(kind: type[Exception]) -> None:
    """So is an exception of the database that stands for one."""
    with pytest.raises(kind):
        InternalErrors(ActorMetrics()).report(kind(), "read")
    with pytest.raises(kind):
        InternalErrors(ActorMetrics(), lambda _error: kind()).report(Exception(), "read")
