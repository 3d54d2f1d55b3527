"""`actd timeline keep` at a scripted node."""

from unittest import mock

from commands import timeline
from protocol.messages.recovery import Circumstances
from protocol.timeline import Origin, Timeline, TimelineId

CHOSEN = Timeline(TimelineId(7 << 32 | 1), Origin.RECOVERY)


def test_choice_is_confirmed_by_a_member_that_is_repaired_between_two_questions() -> None:
    states = {1: mock.Mock()}
    node = mock.Mock(circumstances=Circumstances(lineage=(CHOSEN,)), poll=mock.Mock(return_value=(states, False)))
    with mock.patch.object(timeline, "CHOICE_TIMEOUT_S", 0):
        timeline.choose(node, CHOSEN.id, states, (), is_leaving=True)  # type: ignore[arg-type]
    assert node.confirmed.here
