"""`actd timeline keep`, with a script in the place of its node."""

from contextlib import nullcontext
from itertools import count
from types import SimpleNamespace
from typing import Any

import pytest

from commands import timeline
from protocol.errors import NodeError
from protocol.messages.recovery import ChooseTimeline, Circumstances, RivalView
from protocol.timeline import EMPTY_LINEAGE
from protocol.types import MemberId

RIVAL = RivalView("ab", "recovery", "n3", "http://n3:2380", "7", "1", "2", "serving", "member", "", ())
HEARD = Circumstances(lineage=EMPTY_LINEAGE, rivals=(RIVAL,))


class ScriptedNode:
    """It has one other member, and learns the next of the `circumstances` with each survey."""

    def __init__(self, *circumstances: Circumstances) -> None:
        self._later = iter(circumstances)
        self.confirmed: ChooseTimeline | None = None
        self.has_left = False

    def survey(self, _wait_s: float) -> dict[int, Any]:
        self.circumstances = next(self._later)
        return {member: SimpleNamespace(name=f"n{member}") for member in (1, 2)}

    def poll(self, *_arguments: object) -> tuple[dict[int, Any], bool]:
        self.has_left = self.confirmed is not None and self.confirmed.here
        return {} if self.has_left else {1: None}, False


def keep(node: ScriptedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timeline, "connected", lambda *_arguments: nullcontext(node))
    monkeypatch.setattr(timeline, "plan_text", lambda *_arguments: "")
    monkeypatch.setattr(timeline, "time", SimpleNamespace(monotonic=count().__next__))
    timeline.keep(RIVAL.timeline, yes=True)


def test_node_leaves_when_the_others_are_heard_to_ask_for_their_repairs(monkeypatch: pytest.MonkeyPatch) -> None:
    node = ScriptedNode(HEARD, HEARD.model_copy(update={"repairs": ((MemberId(2), "removed"),)}))
    keep(node, monkeypatch)
    assert node.has_left


def test_silence_of_another_member_is_no_departure(monkeypatch: pytest.MonkeyPatch) -> None:
    node = ScriptedNode(HEARD, HEARD)
    with pytest.raises(NodeError, match="nothing shows that n2 have left"):
        keep(node, monkeypatch)
    assert not node.has_left


def test_nobody_leaves_for_a_timeline_that_has_given_up_during_the_question(monkeypatch: pytest.MonkeyPatch) -> None:
    node = ScriptedNode(HEARD, HEARD.model_copy(update={"rivals": (RIVAL._replace(state="waiting"),)}))
    with pytest.raises(NodeError, match="has no leader"):
        keep(node, monkeypatch)
    assert node.confirmed is None
