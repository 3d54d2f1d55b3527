"""The RPC `actd.Usage.Top`: the load on this member during the next seconds, by user, address, method and prefix.

Nothing is counted while nobody looks. Otherwise activities are sampled at a bounded rate, which also bounds the rows
that clients can cause. An activity of weight w is a sample with the probability p = 1 - exp(-w / gap) and then counts
1 / p times. So all sums are unbiased, a heavy request is never missed, and with the gap 0 the counts are exact.
"""

import heapq
import math
import operator
import re
from random import Random
from typing import Final

from actors.gateway.core.meter import Activity
from actors.gateway.core.router import Core
from actors.gateway.core.sharing import SharedLimit
from actors.gateway.core.streams import Stream, StreamHandler
from actors.gateway.services.server_stream import ServerStream, stream_method, with_request
from actors.gateway.services.usage.subject import Keys, host_of, keys_of, method_name, user_of
from actors.gateway.services.usage.viewer import Viewer, with_viewer
from actors.runtime.scheduler import Timer
from protocol.documents.rpc import encode
from protocol.documents.usage import (
    BYTES_PER_REQUEST,
    OTHERS,
    RATES,
    TOP,
    TOP_ROWS_MAX,
    TOP_TABLES,
    Load,
    Top,
    TopRequest,
    heaviest,
    key_bytes,
    key_text,
)
from protocol.errors import ErrorCode
from protocol.types import Millis

TOP_METHOD: Final = stream_method(TOP)
VIEWERS_MAX: Final = 16
TICK_MS: Final = 250
SAMPLES_PER_TICK: Final = 64
"""The gap doubles after each this many samples of a tick, and halves after a tick with less than half of them."""
_SEGMENTS: Final = re.compile(rb"([/:]*[^/:]+[/:])([/:]*[^/:]+[/:])?")
Counts = list[float]
"""The `RATES` of a `Load`, and its weight."""


def prefixes_of(key: bytes, below: bytes) -> tuple[bytes, bytes]:
    """Return the prefixes of a key with one and with two more segments than `below`, as far as it has them.

    >>> prefixes_of(b"/registry/pods/default/web", b""), prefixes_of(b"user:17", b""), prefixes_of(b"flag", b"")
    ((b'/registry/', b'/registry/pods/'), (b'user:', b'user:'), (b'flag', b'flag'))
    """
    found = _SEGMENTS.match(key, len(below))
    return (key[: found.end(1)], key[: found.end()]) if found else (key, key)


def _add(table: dict[str, Counts], name: str, counts: Counts) -> None:
    known = table.get(name)
    table[name] = counts if known is None else list(map(operator.add, known, counts, strict=True))


class _Window:
    """The counts for one `Top` call."""

    def __init__(self, stream: Stream, request: TopRequest, viewer: Viewer, now: Millis) -> None:
        self.stream = stream
        self.ends_at = Millis(now + 1000 * request.seconds)
        self.is_sampled = False
        self._seconds = request.seconds
        self._prefix = key_bytes(request.prefix)
        self._viewer = viewer
        self._tables: dict[str, dict[str, Counts]] = {name: {} for name in TOP_TABLES}
        self._parents: dict[str, str] = {}

    def add(self, activity: Activity, keys: Keys | None, counts: Counts) -> None:
        key = b"" if keys is None else keys.key
        if not key.startswith(self._prefix) or not self._viewer.may_see(activity.user, keys):
            return
        parent, prefix = map(key_text, prefixes_of(key, self._prefix))
        self._parents[prefix] = parent
        is_named = self._viewer.may_name(activity.user)
        who = (user_of(activity), host_of(activity), activity.holder.peer) if is_named else (OTHERS,) * 3
        for table, name in zip(self._tables.values(), (*who, method_name(activity), prefix), strict=True):
            _add(table, name, counts)

    def top(self) -> Top:
        # Thousands of light prefixes such as `/users/17/` are a heavy `/users/`.
        prefixes = self._tables["prefixes"]
        for name in sorted(prefixes, key=lambda name: -prefixes[name][-1])[TOP_ROWS_MAX // 2 :]:
            _add(prefixes, self._parents[name], prefixes.pop(name))
        tables = {name: self._rows(table) for name, table in self._tables.items()}
        return Top(
            seconds=self._seconds,
            total=Load.sum("", tables["methods"]),
            is_sampled=self.is_sampled,
            is_restricted=self._viewer.is_restricted,
            **tables,
        )

    def _rows(self, table: dict[str, Counts]) -> tuple[Load, ...]:
        rows = [(name, table.pop(name)) for name in heapq.nlargest(TOP_ROWS_MAX, table, lambda name: table[name][-1])]
        if table:
            rows.append((OTHERS, [sum(column) for column in zip(*table.values(), strict=True)]))
        return heaviest(
            Load(name=name, **{rate: count / self._seconds for rate, count in zip(RATES, counts, strict=False)})
            for name, counts in rows
        )


class TopService:
    """Samples activities while there are `Top` calls."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._meter = core.meter
        self._windows: list[_Window] = []
        self._limit: SharedLimit[Stream] = SharedLimit(
            VIEWERS_MAX, lambda stream: stream.end(ErrorCode.TOO_MANY_REQUESTS)
        )
        self._random = Random(core.identity.incarnation)
        self._gap = 0
        """The mean weight between two samples."""
        self._samples = 0
        self._ticked_at = Millis(0)
        self._timer = Timer(core.scheduler, self._tick)
        core.meter.observers.append(self._observe)
        core.streams.serve(TOP_METHOD, with_request(TopRequest, self._open))

    def _open(self, stream: Stream, request: TopRequest) -> StreamHandler:
        with_viewer(self._core, stream, lambda viewer: self._begin(stream, request, viewer))
        return ServerStream()

    def _begin(self, stream: Stream, request: TopRequest, viewer: Viewer) -> None:
        self._drop_ended()
        if self._limit.take(stream.head.credentials.holder, stream):
            self._windows.append(_Window(stream, request, viewer, self._core.scheduler.now))
            self._tick()
        else:
            stream.end(ErrorCode.TOO_MANY_REQUESTS)

    def _drop_ended(self) -> None:
        for window in [window for window in self._windows if window.stream.outcome is not None]:
            self._windows.remove(window)
            self._limit.release(window.stream)

    def _tick(self) -> None:
        """Answer one call whose time is over, and adapt the gap, which a viewer who calls again finds as it was."""
        now = self._core.scheduler.now
        ticks = (now - self._ticked_at) // TICK_MS
        if ticks:
            self._gap >>= ticks - (self._samples >= SAMPLES_PER_TICK // 2)
            self._samples, self._ticked_at = 0, now
        ended = next((window for window in self._windows if window.ends_at <= now), None)
        if ended is not None:
            ended.stream.run(lambda: ended.stream.send(encode(ended.top())))
            ended.stream.end()
        self._drop_ended()
        self._plan_sample()
        ends = [window.ends_at for window in self._windows]
        self._timer.set(min(Millis(self._ticked_at + TICK_MS), *ends) if ends else None)

    def _plan_sample(self) -> None:
        self._meter.weight_to_skip = math.ceil(self._gap * self._random.expovariate(1)) or 1 if self._windows else None

    def _observe(self, activity: Activity) -> None:
        if self._meter.weight_to_skip is None or self._meter.weight_to_skip > 0:
            return
        gap = self._gap
        times = 1 / -math.expm1(-self._meter.sample_weight / gap) if gap else 1
        self._samples += 1
        if self._samples % SAMPLES_PER_TICK == 0:
            self._gap = 2 * gap or 1
        self._plan_sample()
        has_failed = activity.result not in ("", "OK")
        is_refused = activity.result == ErrorCode.TOO_MANY_REQUESTS.name
        weight = 1 + activity.total_ms + activity.events + (activity.in_bytes + activity.out_bytes) / BYTES_PER_REQUEST
        sizes = (activity.in_bytes, activity.out_bytes, activity.total_ms, activity.events, weight)
        counts: Counts = [times * count for count in (activity.requests, has_failed, is_refused, *sizes)]
        keys = keys_of(activity)
        for window in self._windows:
            window.is_sampled |= gap > 0
            window.add(activity, keys, counts)
