"""The revision feed of a run: a watcher of all keys that records the changes of every revision.

The watcher runs on its own thread. It resumes by revision, at another node if necessary.
Invariant: a valid log contains every revision from the first to the newest received one. A missing or repeated revision
is a fault of the store; a compaction that overtakes the watcher only makes the log invalid.
"""

import itertools
import threading
import time
from collections.abc import Callable, Sequence
from typing import Final

from protocol.protobuf import mvcc_pb2 as mvcc
from protocol.protobuf import rpc_pb2 as rpc
from testing.chaos.clients.watch_streams import GrpcWatch, WatchStream
from testing.checker.revision_feed import Feed

EMPTY_REVISION: Final = 1
"""The revision of an empty store."""
TAKE_S: Final = 0.1
SILENCE_S: Final = 1.0
"""Silence after which the watcher changes the node, if clients have already seen a newer revision."""
PAUSE_S: Final = 0.1
"""Pause between two streams, because a stopped node refuses connections immediately."""
ALL_KEYS: Final = b"\0"


class FeedLog:
    """The changes of every revision, in the order in which the watchers received them."""

    def __init__(self) -> None:
        self.changes: dict[int, dict[str, str | None]] = {}
        self.last_revision = EMPTY_REVISION
        """The log contains every revision up to this one."""
        self.invalid_reason = ""
        """Why the log cannot be used; "" while it is valid."""
        self.faults: list[str] = []
        """Violations of etcd's watch guarantees."""

    def take(self, response: rpc.WatchResponse) -> None:
        """Add the events of a response; ignore them if the log is invalid."""
        if response.compact_revision and not self.invalid_reason:
            self.invalid_reason = (
                f"a compaction to {response.compact_revision} overtook the watcher at {self.last_revision}"
            )
        before = self.last_revision
        for event in response.events:
            if self.invalid_reason:
                return
            self._take_event(event, before)

    def _take_event(self, event: mvcc.Event, before: int) -> None:
        """Add one event of a response; `before` is the newest revision of the previous responses."""
        revision, key = int(event.kv.mod_revision), event.kv.key.decode("latin-1")
        if revision <= before or revision < self.last_revision:
            self._break(f"received revision {revision} after {self.last_revision}")
        elif revision > self.last_revision + 1:
            self._break(f"received revision {revision} directly after {self.last_revision}")
        elif key in self.changes.get(revision, ()):
            self._break(f"received {key!r} twice at revision {revision}")
        else:
            self.last_revision = revision
            value = None if event.type == mvcc.Event.DELETE else event.kv.value.decode("latin-1")
            self.changes.setdefault(revision, {})[key] = value

    def _break(self, what: str) -> None:
        self.invalid_reason = f"a watcher of all keys {what}"
        self.faults.append(f"watch: {self.invalid_reason}")


class FeedWatcher:
    """Watches all keys on one node at a time, always from the first missing revision.

    Args:
        endpoints: the gRPC endpoints of the nodes.
        newest: returns the newest revision that any client has received in a response.
        open_stream: creates a watch at an endpoint.
    """

    def __init__(
        self,
        endpoints: Sequence[str],
        newest: Callable[[], int],
        open_stream: Callable[[str, rpc.WatchCreateRequest], WatchStream] = GrpcWatch,
    ) -> None:
        self.log = FeedLog()
        self.streams = 0
        self._endpoints = itertools.cycle(endpoints)
        self._newest = newest
        self._open = open_stream
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="chaos-feed", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def caught_up(self) -> bool:
        """Return whether waiting is over: the log has every revision that a client has seen, or is invalid."""
        return bool(self.log.invalid_reason) or self.log.last_revision >= self._newest()

    def stop(self) -> Feed | None:
        """Stop the watcher and return the log; None if it is invalid or lacks a revision that a client has seen."""
        self._stopping.set()
        if self._thread.ident is not None:
            self._thread.join()
        if not self.caught_up():
            self.log.invalid_reason = f"no events between revisions {self.log.last_revision} and {self._newest()}"
        return None if self.log.invalid_reason else self.log.changes

    def compactable(self, revision: int) -> int:
        """Return the highest revision that may be compacted: a valid log needs the revisions that are still missing."""
        return revision if self.log.invalid_reason else min(revision, self.log.last_revision)

    def text(self) -> str:
        count = len(self.log.changes)
        if self.log.invalid_reason:
            return f"not used: {self.log.invalid_reason}"
        return f"{count:,} revisions without a gap, on {self.streams} streams"

    def _run(self) -> None:
        try:
            while not self._done():
                self._listen(next(self._endpoints))
                self._stopping.wait(PAUSE_S)
        except Exception as error:  # noqa: BLE001 - any exception invalidates the log, and the run must fail
            self.log.invalid_reason = f"the watcher crashed: {type(error).__name__}: {error}"
            self.log.faults.append(f"feed: {self.log.invalid_reason}")

    def _done(self) -> bool:
        return self._stopping.is_set() or bool(self.log.invalid_reason)

    def _listen(self, endpoint: str) -> None:
        """Record the responses of one stream until it ends or makes no progress for `SILENCE_S`."""
        request = rpc.WatchCreateRequest(key=ALL_KEYS, range_end=ALL_KEYS, start_revision=self.log.last_revision + 1)
        stream = self._open(endpoint, request)
        self.streams += 1
        last_progress_at = time.monotonic()
        try:
            while not stream.ended and not self._done():
                before = self.log.last_revision
                responses = stream.take(TAKE_S)
                for response in responses:
                    self.log.take(response)
                now = time.monotonic()
                if self.log.last_revision > before or self.log.last_revision >= self._newest():
                    last_progress_at = now
                elif now - last_progress_at > SILENCE_S or any(response.canceled for response in responses):
                    return
        finally:
            stream.close()
