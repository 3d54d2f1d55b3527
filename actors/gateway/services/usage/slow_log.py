"""Logs slow and large requests, and keeps the recent ones for the RPC `actd.Usage.SlowRequests`.

One heavy request makes many others slow, and these often end first. So requests are collected for a second, and the
heaviest one of each host, user and method stands for the others of them.
"""

from collections import deque
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final, Literal

from actors.gateway.core.meter import Activity
from actors.gateway.core.router import Core
from actors.gateway.core.streams import Stream, StreamHandler
from actors.gateway.services.server_stream import ServerStream, stream_method
from actors.gateway.services.usage.subject import Keys, host_of, keys_of, method_name, user_of
from actors.gateway.services.usage.viewer import Viewer, with_viewer
from actors.runtime.effects import Log
from actors.runtime.scheduler import Timer
from protocol.documents.rpc import encode
from protocol.documents.usage import BYTES_PER_REQUEST, OTHERS, SLOW_REQUESTS, SlowRequest, SlowRequests, key_text
from protocol.types import Millis

SLOW_REQUESTS_METHOD: Final = stream_method(SLOW_REQUESTS)
INTERVAL_MS: Final = 1000
LINES_PER_INTERVAL_MAX: Final = 10
RECENT_MAX: Final = 200


@dataclass
class _Group:
    """The requests of one host, user and method in an interval."""

    heaviest: Activity
    weight: int
    unix_ns: int
    level: Literal["info", "warning"]
    similar: int = 0


class SlowLog:
    """The slow and large requests of one gateway."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._config = config = core.config.usage
        meter = core.meter
        meter.weight_min = min(
            config.slow_request_ms, config.slow_apply_ms, config.large_request_bytes // BYTES_PER_REQUEST
        )
        self._groups: dict[tuple[str, str, str], _Group] = {}
        self._recent: deque[tuple[SlowRequest, str, Keys | None]] = deque(maxlen=RECENT_MAX)
        """Each with the whole name of its user and its keys, for permissions."""
        self._timer = Timer(core.scheduler, self._write)
        meter.observers.append(self._observe)
        core.streams.serve(SLOW_REQUESTS_METHOD, self._open)

    def _is_slow(self, activity: Activity) -> bool:
        return activity.total_ms >= self._config.slow_request_ms or activity.store_ms >= self._config.slow_apply_ms

    def _observe(self, activity: Activity) -> None:
        size = activity.in_bytes + activity.out_bytes
        if activity.request is None or not (size >= self._config.large_request_bytes or self._is_slow(activity)):
            return
        core, groups = self._core, self._groups
        core.metrics.count("actd_slow_requests_total")
        if not groups:
            self._timer.set(Millis(core.scheduler.now + INTERVAL_MS))
        name = (host_of(activity), activity.user, method_name(activity))
        weight = activity.total_ms + activity.store_ms + size // BYTES_PER_REQUEST
        group = groups.get(name)
        if group is not None:
            group.similar += 1
        if group is None or weight > group.weight:
            # The log tells of a start or an outage once, and not for each request that has waited for its end.
            is_led = core.has_leader() and core.leader_since <= core.scheduler.now - activity.total_ms
            level: Literal["info", "warning"] = "warning" if is_led else "info"
            groups[name] = _Group(activity, weight, core.unix_ns(), level, 0 if group is None else group.similar)
            if len(groups) > LINES_PER_INTERVAL_MAX:
                del groups[min(groups, key=lambda name: groups[name].weight)]

    def _write(self) -> None:
        groups, self._groups = self._groups, {}
        for group in sorted(groups.values(), key=lambda group: group.unix_ns):
            activity, keys = group.heaviest, keys_of(group.heaviest)
            key, range_end = keys[:2] if keys else (b"", b"")
            request = SlowRequest(
                time=datetime.fromtimestamp(group.unix_ns / 1e9, UTC),
                member=self._core.identity.name,
                reason="slow" if self._is_slow(activity) else "large",
                user=user_of(activity),
                address=activity.holder.peer,
                method=method_name(activity),
                key=key_text(key),
                range_end=key_text(range_end),
                request_bytes=activity.in_bytes,
                response_bytes=activity.out_bytes,
                result=activity.result,
                total_ms=activity.total_ms,
                gateway_ms=activity.gateway_ms,
                raft_ms=activity.total_ms - activity.gateway_ms - activity.store_ms,
                store_ms=activity.store_ms,
                similar=group.similar,
            )
            self._recent.appendleft((request, activity.user, keys))
            fields = request.model_dump(exclude={"time", "member"})
            self._core.scheduler.effects.append(Log(group.level, "slow_request", fields))

    def _open(self, stream: Stream, _now: Millis) -> StreamHandler:
        def answer(viewer: Viewer) -> None:
            hidden = {"user": OTHERS, "address": OTHERS}
            requests = tuple(
                request if viewer.may_name(user) else request.model_copy(update=hidden)
                for request, user, keys in self._recent
                if viewer.may_see(user, keys)
            )
            stream.send(encode(SlowRequests(requests=requests)))
            stream.end()

        with_viewer(self._core, stream, answer)
        return ServerStream()
