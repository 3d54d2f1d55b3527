"""The running node on this machine, through which `actd recover` and `actd timeline` work without a quorum."""

import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Annotated, Final

import typer

from actd.endpoints import default_directory
from actors.supervisor import control
from actors.supervisor.data_dir import IDENTITY_FILE
from actors.supervisor.link import SupervisorGone, SupervisorLink
from actors.supervisor.member_note import NESTED_DIR
from commands.pki.directory import NodeDirectory
from protocol.errors import ConfigError, NodeError
from protocol.files import exists
from protocol.message import Message
from protocol.messages.peer import LogState
from protocol.messages.recovery import Circumstances, SurveyMembers
from protocol.types import MemberId
from raft.configuration import Configuration
from raft.recovery import configuration_of, moved_urls, newest

ASK_INTERVAL_S: Final = 0.2
States = dict[MemberId, LogState]
"""The answers by member; the first is that of the node on this machine."""
DataDir = Annotated[
    Path | None,
    typer.Argument(
        envvar="ACTD_DIR", help="data directory of the member on this machine; by default that of `actd init`"
    ),
]


class Node:
    """The node, which asks the other members for the command."""

    def __init__(self, link: SupervisorLink, peer_urls: dict[str, tuple[str, ...]]) -> None:
        self.link = link
        self._peer_urls = peer_urls
        self.number = time.time_ns()
        self.circumstances = Circumstances()
        """As of its last answer."""
        self.confirmed: Message | None = None
        """What the operator has confirmed; it is repeated with each question."""

    def poll(self, wait_s: float, is_enough: Callable[[States], bool]) -> tuple[States, bool]:
        """Ask the members until their latest answers are enough, or for `wait_s`. Return them, and which it was."""
        self.number += 1
        states: States = {}
        until = time.monotonic() + wait_s
        while time.monotonic() < until:
            if self.confirmed is not None:
                self.link.send(self.confirmed)
            self.link.send(SurveyMembers(number=self.number, peer_urls=self._peer_urls))
            time.sleep(ASK_INTERVAL_S)
            try:
                answers = self.link.receive()
            except SupervisorGone:
                raise NodeError("the node has stopped, or another command has taken over; see its log") from None
            for each in answers:
                if isinstance(each, Circumstances):
                    self.circumstances = each
                elif isinstance(each, LogState) and each.number == self.number:
                    self._check_sender(each, states.get(each.member, each))
                    states[each.member] = each
            if states and is_enough(states):
                return states, True
        return states, False

    def _check_sender(self, state: LogState, earlier: LogState) -> None:
        """Raise `NodeError` if a member runs twice, as a copy and its original do.

        It shows by two answers, or by one from the address that the member is said to have left.
        """
        elsewhere = earlier.peer_urls
        if (named := self._peer_urls.get(state.name)) and set(named).isdisjoint(state.peer_urls):
            record = configuration_of(state).members.get(state.member)
            listed = record.peer_urls if record and moved_urls(record, state.peer_urls) == record.peer_urls else named
            elsewhere = named if set(named).isdisjoint(listed) else elsewhere
        if elsewhere != state.peer_urls:
            raise NodeError(
                f"{state.name} is at {elsewhere[0]}, but answers from {state.peer_urls[0]}, so one may be a copy; stop "
                "the wrong one, or run `actd fork` on a drill"
            )

    def survey(self, wait_s: float) -> States:
        """Return the answers of all members, or of those that answer within `wait_s`."""
        states, _ = self.poll(wait_s, lambda states: set(table_of(states).members) <= set(states))
        if not states:
            raise NodeError("the node does not answer: it reads its log, or waits for a repair; see its log")
        return states


def table_of(states: States) -> Configuration:
    return configuration_of(newest(states.values()))


def member_directory(data_dir: Path | None) -> Path | None:
    """Return the directory with a member's identity, given it or the one above it; None if there is none."""
    data_dir = data_dir or default_directory()
    candidates = (data_dir, NodeDirectory(data_dir).data, data_dir / NESTED_DIR)
    return next((place for place in candidates if exists(place / IDENTITY_FILE)), None)


@contextmanager
def connected(data_dir: Path | None, peer_urls: dict[str, tuple[str, ...]]) -> Iterator[Node]:
    """Return a context with the node that runs on `data_dir`. It also asks members at `peer_urls`, by their names.

    Raises:
        NodeError: there is none.
    """
    data_dir = data_dir or default_directory()
    place = member_directory(data_dir)
    if place is None:
        raise ConfigError(f"{data_dir}: has no member's data; run this on a member that has, with its data directory")
    with closing(control.connect(place)) as link:
        yield Node(link, peer_urls)
