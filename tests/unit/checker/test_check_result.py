"""The result of a failed check: few operations, the reason as text, and a self-contained page."""

import random
import re
from dataclasses import replace

import pytest
from history_builder import HistoryBuilder, pair

from protocol.errors import ErrorCode
from protocol.protobuf.rpc_pb2 import CompactionRequest
from testing.checker.entry_point import CheckResult, check_linearizability
from testing.checker.history_file import History, Operation, Outcome
from testing.checker.html_diagram import OPERATIONS_MAX, render_page
from testing.checker.linearization_search import SearchOutcome


def busy_history_builder() -> HistoryBuilder:
    """Return a correct history with forty puts and reads on four keys."""
    builder = HistoryBuilder()
    for number in range(40):
        revision = number + 2
        builder.put(f"k{number % 4}", str(number), f"w{number % 3}").ok(revision)
        create, version = number % 4 + 2, number // 4 + 1
        seen = pair(f"k{number % 4}", str(number), revision, create=create, version=version)
        builder.get(f"k{number % 4}", "r").shows(revision, seen)
    return builder


def contradiction(builder: HistoryBuilder) -> list[Operation]:
    check_result = check_linearizability(builder.history)
    assert check_result.contradiction is not None, check_result.text()
    assert check_result.contradiction.shortest
    return [builder.history.operations[number] for number in check_result.contradiction.numbers]


def test_stale_read_is_reported_with_the_write_that_it_missed() -> None:
    """The contradiction has two of more than eighty operations."""
    builder = busy_history_builder()
    write = builder.put("k0", "new").ok(42)
    stale = builder.get("k0").shows(41, pair("k0", "36", 38, create=2, version=10))
    builder.put("k1", "more").ok(43)
    assert contradiction(builder) == [write, stale]
    assert "began only after" in check_linearizability(builder.history).text()


def test_wrong_value_is_reported_with_its_writer_as_related() -> None:
    """The contradiction is the read alone, because the write's request has a different value."""
    builder = busy_history_builder()
    wrong = builder.get("k3").shows(41, pair("k3", "wrong", 41, create=5, version=10))
    assert contradiction(builder) == [wrong]
    check_result = check_linearizability(builder.history)
    assert check_result.related == [78]
    assert "'wrong'" in check_result.text()


def test_wrong_version_is_reported_as_a_difference() -> None:
    builder = busy_history_builder()
    wrong = builder.get("k3").shows(41, pair("k3", "39", 41, create=5, version=11))
    assert contradiction(builder) == [wrong]
    assert "version" in check_linearizability(builder.history).text()


def test_contradiction_about_an_unknown_write_is_found() -> None:
    """Two reads disagree about a write without a response."""
    builder = busy_history_builder()
    unknown = builder.put("k0", "new")
    seen = builder.get("k0", "r").shows(42, pair("k0", "new", 42, create=2, version=11))
    back = builder.get("k0", "r").shows(41, pair("k0", "36", 38, create=2, version=10))
    unknown.lost()
    assert contradiction(builder) == [seen, back]


def test_refusal_without_a_compaction_is_reported() -> None:
    builder = busy_history_builder()
    refused = builder.get("k0", revision=5).refused(ErrorCode.COMPACTED)
    assert contradiction(builder) == [refused]


def test_operations_after_the_first_contradiction_are_not_reported() -> None:
    """The shortest contradictory beginning of the history determines the result."""
    builder = busy_history_builder()
    first = builder.get("k3").shows(41, pair("k3", "wrong", 41, create=5, version=10))
    for _ in range(5):
        builder.get("k2").shows(41)
    assert contradiction(builder) == [first]


def test_contradiction_does_not_depend_on_the_order_of_lines() -> None:
    """Recorders may write operations in any order."""
    builder = busy_history_builder()
    write = builder.put("k0", "new").ok(42)
    stale = builder.get("k0").shows(41, pair("k0", "36", 38, create=2, version=10))
    random.Random(3).shuffle(builder.history.operations)
    assert contradiction(builder) == [write, stale]


def test_search_that_gives_up_is_no_success() -> None:
    """With too few steps, the text does not say that the history is linearizable."""
    check_result = check_linearizability(busy_history_builder().history, steps_max=3)
    assert check_result.verdict.answer == SearchOutcome.GAVE_UP
    assert not check_result.passed
    assert "gave up" in check_result.text()
    assert "linearizable:" not in check_result.text()


def page_of(check_result: CheckResult) -> str:
    """Return the page, which must not load anything."""
    page = render_page(check_result)
    assert not re.search(r"""(?:src|href)\s*=|https?://|@import|url\(""", page)
    return page


def test_page_has_every_operation_and_marks_the_contradiction() -> None:
    """There is a bar for each operation and a row for each client; keys and values are escaped."""
    builder = busy_history_builder()
    builder.put("k0", "<script>", "w1").ok(42)
    builder.get("k0").shows(41, pair("k0", "36", 38, create=2, version=10))
    builder.call(CompactionRequest(revision=3)).lost()
    page = page_of(check_linearizability(builder.history))
    assert page.count("<g><rect ") == len(builder.history.operations)
    assert len(re.findall(r'<rect class="\w+ bad"', page)) == 2
    assert "<script>'" not in page
    assert "&lt;script&gt;" in page
    for client in ("w0", "w1", "w2", "r", "c"):
        assert f">{client}</text>" in page


@pytest.mark.parametrize("correct", [True, False])
def test_long_history_is_reduced_to_the_contradiction(correct: bool) -> None:
    builder = HistoryBuilder()
    for number in range(OPERATIONS_MAX):
        builder.put("k", str(number)).ok(number + 2)
        builder.get("k", "r").shows(
            number + 2,
            pair("k", str(number), number + 2, create=2, version=number + 1 + (not correct and number == 900)),
        )
    check_result = check_linearizability(builder.history)
    assert check_result.passed == correct
    page = page_of(check_result)
    assert page.count("<g><rect ") <= OPERATIONS_MAX
    assert ("bad" in "".join(re.findall(r'<rect class="([^"]*)"', page))) != correct


def test_operation_without_return_has_unknown_outcome() -> None:
    """A history may end during a call."""
    operation = Operation("c", "put", {"key": "k", "value": "v"}, 1, None, Outcome.UNKNOWN)
    assert "outcome unknown" in page_of(check_linearizability(History([operation])))


def test_server_with_decreasing_revisions_is_reported() -> None:
    """Two stale reads are correct, unless the same process returned the newer revision first."""
    for lives, correct in ((("n1/1", "n1/1"), False), (("n1/1", "n1/2"), True), (("", ""), True)):
        builder = HistoryBuilder()
        builder.put("k", "1").ok(2)
        new = builder.get("k", serializable=True).shows(2, pair("k", "1", 2))
        old = builder.get("k", serializable=True).shows(1)
        for operation, server in zip((new, old), lives, strict=True):
            builder.history.operations.remove(operation)
            builder.add(replace(operation, server=server))
        check_result = check_linearizability(builder.history)
        assert check_result.passed == correct
        assert correct or "by n1/1, which had answered" in check_result.text()


def test_clients_are_sorted_by_number() -> None:
    """The tenth client follows the second, and the names are drawn above the bars."""
    builder = HistoryBuilder()
    for revision, client in enumerate(("c10/grpc", "c2/zmq", "c1/zmq"), 2):
        builder.put("k", client, client).ok(revision)
    page = page_of(check_linearizability(builder.history))
    places = [page.index(f">{client}</text>") for client in ("c1/zmq", "c2/zmq", "c10/grpc")]
    assert places == sorted(places)
    assert places[0] > max(found.start() for found in re.finditer("<title>#", page))
