"""The feed of all revisions is complete or marked as invalid, and it never changes the result of the check."""

import threading
import time
from collections.abc import Callable
from dataclasses import replace

import pytest
from histories import MadeUpHistory, listing, pair, put_answer

from protocol.protobuf import mvcc_pb2 as mvcc
from protocol.protobuf import rpc_pb2 as rpc
from testing.chaos.clients.all_keys_watcher import FeedLog, FeedWatcher
from testing.chaos.clients.requests import delete, get, put
from testing.chaos.verdict.linearizability_checks import (
    CROSS_CHECKED_MAX,
    beginning,
    checker_history,
    cross_check,
    linearizability,
)
from testing.checker.history_file import Outcome
from testing.checker.revision_feed import Feed

DEADLINE_S = 30.0


def watch_response(*revisions: int, key: bytes = b"k") -> rpc.WatchResponse:
    """Return a response in which each revision puts its own number."""
    return rpc.WatchResponse(
        events=[
            mvcc.Event(kv=mvcc.KeyValue(key=key, value=str(revision).encode(), mod_revision=revision))
            for revision in revisions
        ]
    )


class ScriptedStream:
    """A stream that returns the given responses, and then ends or stays silent."""

    def __init__(self, responses: list[rpc.WatchResponse], *, silent: bool = False) -> None:
        self.whole_revisions = True
        self.ended = ""
        self._responses = responses
        self._silent = silent

    def take(self, timeout_s: float) -> list[rpc.WatchResponse]:
        taken, self._responses = self._responses, []
        if not taken and self._silent:
            threading.Event().wait(timeout_s)
        elif not taken:
            self.ended = "the node has stopped"
        return taken

    def close(self) -> None:
        self.ended = "closed"


def run_watcher(
    newest: int, streams: list[Callable[[int], ScriptedStream]]
) -> tuple[FeedWatcher, list[tuple[str, int]]]:
    """Run a watcher on these streams in turn; also return the endpoint and the first revision of each stream."""
    opened: list[tuple[str, int]] = []

    def open_stream(endpoint: str, request: rpc.WatchCreateRequest) -> ScriptedStream:
        assert (request.key, request.range_end) == (b"\0", b"\0")
        opened.append((endpoint, request.start_revision))
        following = (
            streams[len(opened) - 1] if len(opened) <= len(streams) else lambda _: ScriptedStream([], silent=True)
        )
        return following(request.start_revision)

    watcher = FeedWatcher(["n1", "n2", "n3"], lambda: newest, open_stream)
    watcher.start()
    until = time.monotonic() + DEADLINE_S
    while not watcher.caught_up() and time.monotonic() < until:
        threading.Event().wait(0.01)
    return watcher, opened


def test_watcher_resumes_by_revision_at_the_next_node() -> None:
    """After a stream that ends and one that stays silent, no revision is missing or repeated."""
    watcher, opened = run_watcher(
        7,
        [
            lambda _: ScriptedStream([watch_response(2, 3)]),
            lambda at: ScriptedStream([watch_response(at)], silent=True),
            lambda at: ScriptedStream([watch_response(at, at + 1), watch_response(at + 2)]),
        ],
    )
    assert watcher.stop() == {revision: {"k": str(revision)} for revision in range(2, 8)}
    assert opened[:3] == [("n1", 2), ("n2", 4), ("n3", 5)]
    assert watcher.text().startswith("6 revisions without a gap")


def test_compaction_that_overtakes_the_watcher_invalidates_the_log_without_a_fault() -> None:
    """The store is correct, but the log lacks revisions."""
    watcher, _ = run_watcher(
        50, [lambda _: ScriptedStream([watch_response(2), rpc.WatchResponse(canceled=True, compact_revision=40)])]
    )
    assert watcher.stop() is None
    assert watcher.log.faults == []
    assert "a compaction to 40 overtook the watcher at 2" in watcher.text()
    assert "not used" in watcher.text()


def test_missing_revisions_are_not_compacted_while_the_log_is_valid() -> None:
    """An invalid log does not limit compactions."""
    watcher = FeedWatcher(["n1"], lambda: 9)
    watcher.log.take(watch_response(2, 3))
    assert (watcher.compactable(2), watcher.compactable(100)) == (2, 3)
    watcher.log.take(rpc.WatchResponse(canceled=True, compact_revision=40))
    assert watcher.compactable(100) == 100


def test_log_without_the_newest_acknowledged_revision_is_invalid() -> None:
    """A client has received a revision that is missing in the log."""
    watcher = FeedWatcher(["n1"], lambda: 9)
    watcher.log.take(watch_response(2, 3))
    assert watcher.stop() is None
    assert "between revisions 3 and 9" in watcher.text()


@pytest.mark.parametrize(
    "responses",
    [
        [watch_response(2), watch_response(4)],
        [watch_response(2, 4)],
        [watch_response(3)],
        [watch_response(2), watch_response(3), watch_response(2)],
        [watch_response(2), watch_response(2, key=b"other")],
        [watch_response(2, 2)],
    ],
    ids=["gap", "gap within", "gap at first", "back", "revision in two responses", "twice"],
)
def test_violated_watch_guarantee_is_a_fault_and_invalidates_the_log(responses: list[rpc.WatchResponse]) -> None:
    """No revision is missing, repeated or split."""
    log = FeedLog()
    for response in responses:
        log.take(response)
    assert log.invalid_reason
    assert len(log.faults) == 1


def test_log_groups_the_changes_of_one_revision() -> None:
    """The revision has a put and a deletion."""
    log = FeedLog()
    response = watch_response(2)
    response.events.append(mvcc.Event(type=mvcc.Event.DELETE, kv=mvcc.KeyValue(key=b"gone", mod_revision=2)))
    log.take(response)
    assert (log.changes, log.invalid_reason) == ({2: {"k": "2", "gone": None}}, "")


# --- linearizability check ---------------------------------------------------------------------------


def busy_history(calls: int) -> tuple[MadeUpHistory, Feed]:
    """Return a history where one third of the puts have no response, and one third of these no effect."""
    made, feed, revision = MadeUpHistory("x"), dict[int, dict[str, str | None]](), 1
    for number in range(calls // 2):
        key, value = f"k{number % 5}", str(number)
        if number % 9 == 0:
            made.call(put(key, value), None, "unknown")
            made.call(delete("never"), None, "unknown")
            continue
        revision += 1
        feed[revision] = {key: value}
        unknown = number % 3 == 0
        made.call(put(key, value), None if unknown else put_answer(revision), "unknown" if unknown else "ok")
        read = pair(key, value, revision)
        earlier = [at for at, changes in feed.items() if key in changes]
        read.create_revision, read.version = earlier[0], len(earlier)
        made.call(get(key), listing(revision, read))
    return made, feed


@pytest.mark.slow
def test_results_with_and_without_the_feed_are_equal() -> None:
    """A history with many unknown outcomes is linearizable in both cases, and so is the beginning of a longer one."""
    made, feed = busy_history(CROSS_CHECKED_MAX)
    assert linearizability(made.history).passed
    assert linearizability(made.history, feed).passed
    longer, feed = busy_history(3 * CROSS_CHECKED_MAX)
    assert cross_check(checker_history(longer.history), feed) == ""


def test_cross_check_ignores_revisions_after_the_cut() -> None:
    """An unknown delete in the beginning does not match a later delete of the same key by another client."""
    made, feed = busy_history(2 * CROSS_CHECKED_MAX)
    feed = dict(feed)
    history = checker_history(made.history)
    late = len(history.operations) - 1
    assert late > CROSS_CHECKED_MAX
    for place, operation in enumerate(history.operations[:CROSS_CHECKED_MAX]):
        if operation.call == "put" and operation.outcome == Outcome.OK:
            # Let the put return after the cut, although its value was read before.
            history.operations[place] = replace(operation, returned=history.operations[late].invoked)
            revision = operation.answer["header"]["revision"]
    feed[max(feed) + 1] = feed[revision]
    assert cross_check(history, feed) == ""


def test_cross_check_reports_a_feed_that_contradicts_the_responses() -> None:
    made, feed = busy_history(300)
    revision = max(revision for revision, changes in feed.items() if int(next(iter(changes.values())) or 0) % 3 == 0)
    wrong = {**feed, revision: {"elsewhere": "x"}}
    assert "NOT_LINEARIZABLE with the feed, LINEARIZABLE without it" in cross_check(
        checker_history(made.history), wrong
    )


def test_calls_that_cross_the_cut_have_unknown_outcome() -> None:
    """The beginning of a history has no later calls."""
    made, _ = busy_history(100)
    history = checker_history(made.history)
    history.operations[3] = replace(history.operations[3], returned=history.operations[40].invoked + 1)
    first = beginning(history, 40)
    assert len(first.operations) == 40
    assert first.operations[3].outcome == Outcome.UNKNOWN
    assert first.operations[3].answer == {}
    assert first.operations[4] == history.operations[4]
    assert len(beginning(history, 1000).operations) == len(history.operations)
