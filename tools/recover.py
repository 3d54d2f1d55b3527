"""Restores a cluster that has lost its quorum, or whose members have new addresses.

`actd recover DATA_DIR`, on any member that is left. Leave all of them running. The command asks them, prints a plan,
and applies it after a confirmation ([operations.md](../operations.md#most-members-are-lost)).
"""

import sys
import time
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Annotated, Final

import typer

from actors.supervisor import control
from actors.supervisor.data_dir import IDENTITY_FILE, NESTED_DIR
from actors.supervisor.link import SupervisorGone, SupervisorLink
from config.flags.translation import parse_initial_cluster
from protocol.errors import ActdError, ConfigError
from protocol.messages.peer import LogState
from protocol.messages.recovery import MoveMember, RecoverCluster, SurveyMembers
from protocol.types import NO_MEMBER, MemberId
from raft.configuration import Configuration
from raft.recovery import Move, RecoveryRefused, Restart, configuration_of, make_plan, newest
from tools.command import Command
from tools.pki.directory import NodeDirectory, default_directory

ASK_INTERVAL_S: Final = 0.2
APPLY_TIMEOUT_S: Final = 60.0
CHANGED: Final = "the cluster has changed since the plan was made, and nothing was done; run the command again"
States = dict[MemberId, LogState]
"""The answers by member; the first is that of the node on this machine."""

app = Command("recover", __doc__)


class Node:
    """The running node on this machine, which asks the other members for the command."""

    def __init__(self, link: SupervisorLink, peer_urls: dict[str, tuple[str, ...]]) -> None:
        self.link = link
        self._peer_urls = peer_urls
        self.number = time.time_ns()

    def poll(self, wait_s: float, is_enough: Callable[[States], bool]) -> tuple[States, bool]:
        """Ask the members until their latest answers are enough, or for `wait_s`. Return them, and which it was."""
        self.number += 1
        states: States = {}
        until = time.monotonic() + wait_s
        while time.monotonic() < until:
            self.link.send(SurveyMembers(number=self.number, peer_urls=self._peer_urls))
            time.sleep(ASK_INTERVAL_S)
            try:
                answers = [each for each in self.link.receive() if isinstance(each, LogState)]
            except SupervisorGone:
                raise ActdError("the node has stopped, or another `actd recover` has begun; see its log") from None
            states |= {each.member: each for each in answers if each.number == self.number}
            if states and is_enough(states):
                return states, True
        return states, False

    def survey(self, wait_s: float) -> States:
        """Return the answers of all members, or of those that answer within `wait_s`."""
        states, _ = self.poll(wait_s, lambda states: set(table_of(states).members) <= set(states))
        if not states:
            raise ActdError("the node does not answer: it reads its log, or waits for a repair; see its log")
        return states


def table_of(states: States) -> Configuration:
    return configuration_of(newest(states.values()))


def print_plan(plan: Move | Restart, states: States) -> None:
    """Print a line for each member, and what the plan means for the data."""
    members = table_of(states).members
    names = {member: record.name or f"{member:x}" for member, record in members.items()}
    rows = [("MEMBER", "PEER URLS", "LOG ENDS AT", "PLAN")]
    for member, record in sorted(members.items(), key=lambda item: names[item[0]]):
        state = states.get(member)
        if isinstance(plan, Move):
            action = f"moves to {','.join(plan.peer_urls[member])}" if member in plan.peer_urls else "stays"
        elif member == plan.survivor:
            action = "continues alone: it has the newest log"
        else:
            action = "is removed, and joins again by itself" + ("" if state else " if it returns")
        log = f"entry {state.last.index}, term {state.last.term}" if state else "(no answer)"
        rows.append((names[member], ",".join(record.peer_urls), log, action))
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        typer.echo("  ".join(map(str.ljust, row, widths)).rstrip())
    if isinstance(plan, Move):
        typer.echo("\nThe members that answer are a quorum. Nothing is lost.")
        return
    lost = ", ".join(sorted(names[member] for member in members if member not in states))
    typer.echo(
        f"\nWrites that only {lost} had after entry {plan.last.index} are lost, even if they were acknowledged.\n"
        "If these members can be started again, do that instead: it loses nothing. If they have new addresses, use\n"
        "--peer-urls. If they run where this member cannot reach them, stop them first."
    )


def has_moved(node: Node, plan: Move, states: States) -> bool:
    """Return whether the new addresses are committed; request those that are missing."""
    members = table_of(states).members
    left = [(member, urls) for member, urls in plan.peer_urls.items() if members[member].peer_urls != urls]
    for member, urls in left:
        node.link.send(MoveMember(member=member, peer_urls=urls))
    best = newest(states.values())
    return not left and best.commit == best.last.index


def has_restarted(node: Node, plan: Restart, states: States) -> bool:
    """Return whether the survivor has removed the others; ask it to if it has not."""
    state = states.get(plan.survivor)
    if state is None:
        return False
    if plan.removed <= set(configuration_of(state).removed):
        return True
    if state.last != plan.last or state.leader != NO_MEMBER:
        raise RecoveryRefused(CHANGED)
    node.link.send(RecoverCluster(number=node.number, survivor=plan.survivor, last=plan.last))
    return False


@app.command()
def recover(
    data_dir: Annotated[
        Path | None,
        typer.Argument(
            envvar="ACTD_DIR", help="data directory of the member on this machine; by default that of `actd init`"
        ),
    ] = None,
    peer_urls: Annotated[str, typer.Option(help="new addresses of the other members: NAME=URL,NAME=URL")] = "",
    wait_s: Annotated[float, typer.Option(min=0.5, help="how long to wait for the answers of members")] = 5.0,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="apply the plan without a question")] = False,
) -> None:
    """Restore a cluster that has lost its quorum, or whose members have new addresses.

    Exit status: 0 applied, 1 not confirmed, 2 refused or failed.
    """
    addresses = dict(parse_initial_cluster(peer_urls, "--peer-urls")) if peer_urls else {}
    data_dir = data_dir or default_directory()
    places = [
        place
        for place in (data_dir, NodeDirectory(data_dir).data, data_dir / NESTED_DIR)
        if (place / IDENTITY_FILE).exists()
    ]
    if not places:
        raise ConfigError(f"{data_dir}: has no member's data; run this on a member that has, with its data directory")
    with closing(control.connect(places[0])) as link:
        node = Node(link, addresses)
        typer.echo("Asking the members...", err=True)
        states = node.survey(wait_s)
        if unknown := addresses.keys() - {record.name for record in table_of(states).members.values()}:
            raise ConfigError(f"--peer-urls: the cluster has no member {min(unknown)!r}")
        plan = make_plan(next(iter(states)), states)
        print_plan(plan, states)
        if not yes and not (sys.stdin.isatty() and typer.confirm("Apply this plan?")):
            typer.echo("Nothing was changed." + ("" if sys.stdin.isatty() else " To apply the plan, add --yes."))
            raise typer.Exit(1)
        if not yes:
            states = node.survey(wait_s)
            if make_plan(next(iter(states)), states) != plan:
                raise RecoveryRefused(CHANGED)
        is_done = partial(has_moved, node, plan) if isinstance(plan, Move) else partial(has_restarted, node, plan)
        if not node.poll(APPLY_TIMEOUT_S, is_done)[1]:
            raise ActdError("the members do not confirm the plan, so its outcome is unknown; see `actdctl status`")
    if isinstance(plan, Move):
        typer.echo("The member table has the new addresses.")
    else:
        typer.echo(
            f"{states[plan.survivor].name} serves again. Restart programs that remember revisions, such as "
            "kube-apiserver. `actdctl doctor` names the members that have not returned yet."
        )


if __name__ == "__main__":
    app()
