"""When raft takes its backup for late."""

from unittest.mock import Mock

import pytest

from actors.raft.backup import FAILING_MS, BackupFeed, _without_tokens
from protocol.caller import TokenAssignment, encode_token_assignment
from protocol.commands import CommandKind, Origin, encode_batch
from protocol.entries import LOG_START, Entry, EntryKind, time_of, with_time
from protocol.messages.raft_backup import BackupReported, WriteOwed
from protocol.timeline import Origin as TimelineOrigin
from protocol.timeline import Timeline, TimelineId
from protocol.types import Incarnation, Index, MemberId, Millis, Term
from raft.log import Log

HOUR_MS = 3_600_000


def log_of(*kinds: CommandKind) -> Log:
    batches = [encode_batch(Origin(1, 1, 1), [kind, b""]) for kind in kinds]
    return Log(LOG_START, [Entry(Term(1), Index(at), EntryKind.COMMANDS, each) for at, each in enumerate(batches, 1)])


@pytest.mark.parametrize(
    ("story", "interval_ms", "is_late", "is_stuck"),
    [
        ("hangs", 1000, True, True),
        ("crashes", 1000, True, True),
        ("is slow", 1000, True, False),
        ("makes its first copy", 1000, False, False),
        ("hangs", HOUR_MS, False, False),
    ],
)
def test_leader_fails_by_its_lag_and_not_by_a_report(
    story: str, interval_ms: int, *, is_late: bool, is_stuck: bool
) -> None:
    feed, core = BackupFeed(actor := Mock()), Mock(term=1, version=4)
    actor.core = Mock(commit=3, log=log_of(CommandKind.PUT, CommandKind.USER_DELETE, CommandKind.COMPACT))
    actor.core.configuration = Mock(lineage=(), generation=7)
    feed.uploads.interval_ms, feed._name = interval_ms, "backup-1"
    for second in range(1, 3 * FAILING_MS // 1000):
        core.commit, now = second, Millis(second * 1000)
        feed._end_turn(core, now)
        uploaded = {"crashes": second % 2, "is slow": second // 2, "makes its first copy": second}.get(story)
        if uploaded is not None:
            feed._on_report(BackupReported(restorable=0, progress={}, uploaded=uploaded), core, now)
    assert (feed.fitness(now).fails_backup, feed.is_stuck(now)) == (is_late, is_stuck)
    sent = [call.args[0].message for call in actor.emit.call_args_list][2:]  # after those for the change of term
    assert sent == [WriteOwed(index=2, generation=7)] * len(sent)
    assert bool(sent) == is_late
    core.leading = None
    feed._end_turn(core, now)
    assert not feed.fitness(now).fails_backup


def test_deposed_leader_names_its_note_before_the_generation_of_the_next_one() -> None:
    feed = BackupFeed(actor := Mock())
    core = actor.core = Mock(commit=1, term=1, version=4, log=log_of(CommandKind.PUT))
    core.configuration, core.log.unix_ms, feed._name = Mock(lineage=(), generation=0), 5000, "backup-1"
    feed._end_turn(core, Millis(1))
    core.leading, core.log.unix_ms = None, 9000
    feed._end_turn(core, Millis(2))
    assert actor.emit.call_args_list[-2].args[0].message == WriteOwed(index=1, generation=5000)


def test_fork_names_no_generation_for_a_note_without_a_listing() -> None:
    feed = BackupFeed(actor := Mock())
    actor.core = Mock(commit=1, log=log_of(CommandKind.PUT))
    actor.core.configuration = Mock(lineage=(Timeline(TimelineId(1), TimelineOrigin.FORK),), generation=7)
    feed._name = "backup-1"
    feed._remind()
    assert actor.emit.call_args.args[0].message == WriteOwed(index=1, generation=0)


def test_token_of_cluster_version_0_3_does_not_leave_with_the_log() -> None:
    login = encode_token_assignment(TokenAssignment("root", "secret", 3))
    batch = encode_batch(
        Origin(MemberId(1), Incarnation(1), 1), [CommandKind.PUT, b"kept", CommandKind.ASSIGN_TOKEN, login]
    )
    entry = _without_tokens(Entry(Term(1), Index(1), EntryKind.COMMANDS, with_time(batch, 77)))
    assert (b"secret" in entry.data, b"kept" in entry.data, time_of(entry)) == (False, True, 77)


@pytest.mark.parametrize("has_joined", [False, True])
def test_member_checks_no_backup_of_the_time_before_it_has_joined(*, has_joined: bool) -> None:
    feed = BackupFeed(actor := Mock())
    core = actor.core = Mock(leading=None, member=2, commit=1, log=log_of(CommandKind.PUT))
    core.configuration = Mock(lineage=(), generation=7, members=[1, 2][: 1 + has_joined])
    feed.points.append((1, 1, 1, 0, 0))
    feed._end_turn(core, Millis(0))
    assert actor.emit.called == has_joined
