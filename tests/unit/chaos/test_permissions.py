"""`Attempt.fault` finds wrong responses to writes around a grant and a revocation."""

import pytest

from testing.chaos.verdict.call_records import FOREVER_US
from testing.chaos.verdict.permission_checks import Attempt, Change, KeyPermission


def permission(granted: tuple[int, int], revoked: tuple[int, int] = (FOREVER_US, FOREVER_US)) -> KeyPermission:
    """Return a permission with the given start and end times of its grant and revocation."""
    return KeyPermission("rights/1", Change(*granted), Change(*revoked))


KNOWN = permission((10, 20), (50, 60))
UNKNOWN = permission((10, FOREVER_US), (50, FOREVER_US))


@pytest.mark.parametrize(
    ("attempt", "expected_fault"),
    [
        (Attempt(KNOWN, 5, 12, allowed=True), ""),
        (Attempt(KNOWN, 5, 9, allowed=True), "before the permission was granted"),
        (Attempt(KNOWN, 55, 70, allowed=True), ""),
        (Attempt(KNOWN, 61, 70, allowed=True), "after the permission was revoked"),
        (Attempt(KNOWN, 15, 30, allowed=False), ""),
        (Attempt(KNOWN, 25, 30, allowed=False), "although the permission existed"),
        (Attempt(KNOWN, 25, 51, allowed=False), ""),
        (Attempt(UNKNOWN, 25, 30, allowed=False), ""),
        (Attempt(UNKNOWN, 70, 80, allowed=True), ""),
    ],
)
def test_response_is_a_fault_only_if_it_is_wrong_at_every_instant(attempt: Attempt, expected_fault: str) -> None:
    """A change takes effect at an unknown time between its invocation and its return."""
    assert expected_fault in attempt.fault()
    assert bool(attempt.fault()) == bool(expected_fault)
