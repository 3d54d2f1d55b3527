"""Commands that only the store can judge: a put with `ignore_value` stores a value that its request does not have, a
key above `limits.max_key_bytes` is allowed if it exists already, and the deletion of a range may not fit into a
volume whose headroom another program has taken.

They wait before the log and go one at a time: a read of their keys, then the command. Reads in parallel would all see
the store before the first command. A few copies that fit even with the largest values do not wait.
Deletions go side by side, because they are common.
"""

from collections.abc import Callable
from typing import Final

import msgpack

from actors.gateway.core.calls import Call, Calls, Steps
from actors.gateway.core.methods import Lookup, Route, linearizable
from actors.gateway.core.quota import Quota
from actors.gateway.core.sharing import FairQueue
from actors.runtime.scheduler import TurnHook
from config.cluster import LimitsConfig
from protocol.commands import CommandKind, ReadKind
from protocol.errors import ClientError, ErrorCode
from storage.spool import whole

_READ: Final = linearizable(ReadKind.COPIED_BYTES)


class Lookups:
    """The commands of one gateway that wait for a read of their keys."""

    def __init__(
        self, limits: LimitsConfig, calls: Calls, quota: Quota, ask: Callable[[Call, Route, bytes], None]
    ) -> None:
        """`ask` is `Core.ask`."""
        self._turns: FairQueue[Call] = FairQueue()
        self._commands: dict[Call, tuple[Route, bytes]] = {}
        self._current: Call | None = None
        self._limits = limits
        self._calls = calls
        self._quota = quota
        self._ask = ask
        self._hook = TurnHook(calls.scheduler, self._begin_next, adds_calls=True)
        calls.rooms.append(self)

    def takes(self, call: Call, route: Route, body: bytes) -> bool:
        """Return whether an open call must wait; if so, it is asked again later."""
        lookup = route.lookup
        if lookup is None or call is self._current or self._can_skip(call, lookup):
            return False
        self._turns.append(call.credentials.holder.path, call)
        self._commands[call] = (route, body)
        self._hook.plan()
        return True

    def _too_long(self, lookup: Lookup) -> list[bytes]:
        return [key for key in lookup.long_keys if len(key) > self._limits.max_key_bytes]

    def _can_skip(self, call: Call, lookup: Lookup) -> bool:
        copied_bytes_max = len(lookup.copied_keys) * self._limits.max_request_bytes + lookup.repeated_bytes
        if lookup.deleted_ranges and self._quota.headroom_bytes > self._quota.free_bytes():
            return False
        return not self._too_long(lookup) and self._quota.promise(call, copied_bytes_max)

    def _begin_next(self) -> bool:
        while self._turns and self._current is None:
            call = self._turns.popleft()
            route, body = self._commands.pop(call)
            self._calls.refuse_if_late(call)
            if call.is_open:
                self._begin(call, route, body)
        return False

    def _begin(self, call: Call, route: Route, body: bytes) -> None:
        self._calls.close(call)
        self._current = call
        try:
            if route.lookup is not None and not self._can_skip(call, route.lookup):
                self._calls.run(call, self._steps(call, route, route.lookup, body))
                if route.lookup.copied_keys or route.lookup.long_keys or route.lookup.repeated_bytes:
                    return
            else:
                self._ask(call, route, body)
        except Exception as error:  # noqa: BLE001 - only this call fails
            self._calls.fail(call, error)
        self._current = None

    def _steps(self, call: Call, route: Route, lookup: Lookup, body: bytes) -> Steps:
        try:
            # The read has the rights of v3, which a guest lacks. A refresh copies one value, so to go alone is enough.
            copied_keys = () if route.kind == CommandKind.V2 else lookup.copied_keys
            question = (copied_keys, self._too_long(lookup), lookup.deleted_ranges, self._quota.free_bytes())
            self._ask(call, _READ, msgpack.packb(question))
            answer = yield
            copied_bytes = int(whole(answer)) + lookup.repeated_bytes
            if copied_bytes > self._quota.copied_bytes_max:
                raise ClientError(ErrorCode.REQUEST_TOO_LARGE)
            if copied_bytes > self._limits.max_request_bytes and not self._quota.fits_volume(copied_bytes):
                raise ClientError(ErrorCode.NO_SPACE)
            self._ask(call, route._replace(lookup=None, copied_bytes=copied_bytes), body)
            return (yield)
        finally:
            if self._current is call:
                self._current = None
                self._hook.plan()

    def waiting_calls(self) -> list[Call]:
        return list(self._commands)

    def drop_closed(self) -> None:
        for call in [call for call in self._commands if not call.is_open]:
            self._turns.discard(call)
            del self._commands[call]
