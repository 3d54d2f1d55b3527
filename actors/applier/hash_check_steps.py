"""Hash checks: hash the part of the store that a log entry names, one slice at a time between requests.

The leader's gateway compares the hashes of the members.
Invariants: only the newest check runs; compaction pauses while it runs.
"""

from collections.abc import Generator

from actors.runtime.effects import Effect, Send
from actors.runtime.internal_errors import InternalErrors
from protocol.messages.maintenance import HashComputed, MemberHashLogged
from storage.cluster_state.hash_check_crc import HashCheck, hash_check_slices
from storage.mvcc.mvcc_store import MvccStore


class HashChecks:
    """The hash check in progress."""

    def __init__(self, errors: InternalErrors) -> None:
        self._errors = errors
        self._check: HashCheck | None = None
        self._slices: Generator[None, None, int] | None = None

    @property
    def busy(self) -> bool:
        """Whether `advance` has work."""
        return self._slices is not None

    def store_opened(self) -> None:
        """Cancel the check: it belongs to the previous store."""
        if self._slices is not None:
            self._slices.close()
        self._check = self._slices = None

    def on_applied(self, store: MvccStore, *, leads: bool) -> list[Effect]:
        """Start the check that the applied entries request. On the leader, return the hashes in the log."""
        check, member_hashes = store.take_hash_checks()
        if check is not None:
            self.store_opened()
            self._check, self._slices = check, hash_check_slices(store.engine, check)
        if not leads:
            return []
        return [
            Send("gateway", MemberHashLogged(number=each.number, member=each.member, crc=each.crc))
            for each in member_hashes
        ]

    def advance(self) -> list[Effect]:
        """Hash one slice; after the last, return the message with the hash."""
        assert self._slices is not None, "no check is in progress"
        assert self._check is not None, "a check in progress has a request"
        try:
            next(self._slices)
        except StopIteration as stop:
            computed = HashComputed(number=self._check.number, crc=stop.value)
            self._slices = None
            return [Send("gateway", computed)]
        except Exception as error:  # noqa: BLE001 - this member takes no part in this check
            self._errors.report(error, "hash check")
            self._slices = None
        return []
