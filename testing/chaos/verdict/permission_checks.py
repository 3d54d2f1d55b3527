"""Records writes of users whose permissions change, and finds wrong responses.

Each permission is for a key of its own: it is granted, used, revoked, and never used again. Therefore a change of
unknown outcome affects the check of one key only.

A call can take effect at any time between its invocation and its return. Two responses are faults:
* a write succeeded although the permission was certainly not granted yet, or certainly revoked;
* a write was refused although the permission certainly existed during the whole call.
"""

import threading
from dataclasses import dataclass, field

from testing.chaos.verdict.call_records import FOREVER_US, now_us


@dataclass(slots=True)
class Change:
    """A grant or a revocation; `returned_us` is `FOREVER_US` until it is known to have succeeded."""

    invoked_us: int = FOREVER_US
    returned_us: int = FOREVER_US


@dataclass(slots=True)
class KeyPermission:
    """The permission to write one key."""

    key: str
    granted: Change = field(default_factory=Change)
    revoked: Change = field(default_factory=Change)


@dataclass(frozen=True, slots=True)
class Attempt:
    """A write with its response."""

    permission: KeyPermission
    invoked_us: int
    returned_us: int
    allowed: bool

    def fault(self) -> str:
        """Return what is wrong with the response, or ""."""
        granted, revoked = self.permission.granted, self.permission.revoked
        if self.allowed:
            if self.returned_us < granted.invoked_us:
                return f"{self} before the permission was granted"
            if self.invoked_us > revoked.returned_us:
                return f"{self} after the permission was revoked at {revoked.returned_us}"
        elif granted.returned_us < self.invoked_us and self.returned_us < revoked.invoked_us:
            return f"{self} although the permission existed since {granted.returned_us}"
        return ""

    def __str__(self) -> str:
        done = "written" if self.allowed else "refused"
        return f"{self.permission.key} was {done} in {self.invoked_us}..{self.returned_us}"


class PermissionLog:
    """All permissions and all writes. Thread-safe."""

    def __init__(self) -> None:
        self.permissions: list[KeyPermission] = []
        self.attempts: list[Attempt] = []
        self._lock = threading.Lock()

    def new_permission(self) -> KeyPermission:
        with self._lock:
            permission = KeyPermission(f"rights/{len(self.permissions)}")
            self.permissions.append(permission)
        return permission

    def attempted(self, permission: KeyPermission, invoked_us: int, *, allowed: bool) -> None:
        """Record that a write returned now."""
        with self._lock:
            self.attempts.append(Attempt(permission, invoked_us, now_us(), allowed))

    def faults(self) -> list[str]:
        """Return all wrong responses; call this after all clients have stopped."""
        return [fault for attempt in self.attempts if (fault := attempt.fault())]

    def count(self, *, allowed: bool) -> int:
        """Return the number of writes that succeeded, or that were refused."""
        return sum(attempt.allowed is allowed for attempt in self.attempts)
