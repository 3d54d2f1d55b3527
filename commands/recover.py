"""Restores a cluster that has lost its quorum, or whose members have new addresses.

`actd recover DATA_DIR`, on any member that is left. Leave all of them running. The command asks them, prints a plan,
and applies it after a confirmation ([operations.md](../operations.md#most-members-are-lost)).
"""

import socket
import sys
import textwrap
from contextlib import suppress
from functools import partial
from threading import Thread
from typing import Annotated, Final

import typer

from commands.command import Command
from commands.local_node import DataDir, Node, States, connected, table_of
from config.flags.translation import parse_initial_cluster
from protocol.damage import LOST_DISK, Damage
from protocol.errors import ConfigError, NodeError
from protocol.messages.recovery import Circumstances, MoveMember, RecoverCluster, UseAddresses
from protocol.types import NO_MEMBER, NO_STORE, MemberId
from protocol.urls import Address, parse_url
from protocol.versions import V0_4
from raft.recovery import (
    Move,
    RecoveryRefused,
    Restart,
    configuration_of,
    displaced,
    make_plan,
    moved_urls,
    named_urls,
    newest,
    store_rank,
    uncounted,
)

APPLY_TIMEOUT_S: Final = 60.0
CONNECT_TIMEOUT_S: Final = 0.5
SCRUB_TIMEOUT_S: Final = 1800.0
CHANGED: Final = "the cluster has changed since the plan was made, and nothing was done; run the command again"

app = Command("recover", __doc__)


def print_plan(plan: Move | Restart, states: States) -> None:
    """Print a line for each member, and what the plan means for the data."""
    members = table_of(states).members
    names = {member: record.name or f"{member:x}" for member, record in members.items()}
    rows = [("MEMBER", "PEER URLS", "LOG ENDS AT", "PLAN")]
    for member, record in sorted(members.items(), key=lambda item: names[item[0]]):
        state = states.get(member)
        place = f" at {','.join(state.peer_urls)}" if state and state.peer_urls != record.peer_urls else ""
        if isinstance(plan, Move):
            action = f"moves to {','.join(plan.peer_urls[member])}" if member in plan.peer_urls else "stays"
        elif member == plan.survivor:
            action = f"continues alone{place}: it has the newest log"
        elif record.store == NO_STORE:
            action = "is removed; it has never started, so add it again"
        elif state is None and table_of(states).version < V0_4:
            action = "is removed; if it returns, empty its directory, because cluster version 0.3 has no timelines"
        elif state is None and states[plan.survivor].peer_urls != members[plan.survivor].peer_urls:
            action = "is removed; it takes a moved survivor for a copy, so a majority that returns SERVES its old data"
        else:
            action = "is removed, and joins again by itself" + (place if state else " if it returns")
        log = f"entry {state.last.index}, term {state.last.term}" if state else "(no answer)"
        rows.append((names[member], ",".join(record.peer_urls), log, action))
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        typer.echo("  ".join(map(str.ljust, row, widths, strict=True)).rstrip())
    if isinstance(plan, Move):
        typer.echo("\nThe members that answer are a quorum. Nothing is lost.")
        return
    lost = ", ".join(sorted(names[member] for member in members if member not in states))
    moved = _listed(list(uncounted(table_of(states), {each: state.peer_urls for each, state in states.items()})), names)
    lost = lost or f"the earlier machines of {moved or 'the voters'}"
    typer.echo(
        f"\nWrites that only {lost} had after entry {plan.last.index} are lost, even if they were acknowledged.\n"
        "If these members can be started again, do that instead: it loses nothing. If they have new addresses, use\n"
        "--peer-urls. If they run where this member cannot reach them, stop them first.\n"
        "A majority that returns with such writes needs `actd timeline keep`.\n"
        "If the cluster has a backup, see whether that ends with a later entry: `actd backup list URL`."
    )
    if moved:
        typer.echo(
            f"Members at new addresses ({moved}) count for no quorum here, because they can be copies. Then the later\n"
            "writes of their originals are lost too. If they have really moved, the newest log has all their writes."
        )


def survey(node: Node, addresses: dict[str, tuple[str, ...]], wait_s: float) -> States:
    """Return the answers of the members, each with the URLs at which the plan has it.

    Raises:
        ConfigError: `addresses` has no member's name, or does not say where this node is, which only a person knows.
    """
    states = node.survey(wait_s)
    members, own = table_of(states).members, next(iter(states.values()))
    if unknown := addresses.keys() - {record.name for record in members.values()}:
        raise ConfigError(f"--peer-urls: the cluster has no member {min(unknown)!r}")
    listed = members[own.member].peer_urls if own.member in members else ()
    if addresses and own.name not in addresses and set() < set(listed) < set(own.peer_urls):
        choices = " or ".join(f"{own.name}={url}" for url in own.peer_urls)
        raise ConfigError(f"--peer-urls: this node advertises another URL than its member has; add {choices}")
    for member, state in states.items():
        urls = named_urls(state.peer_urls, addresses.get(state.name, ())) or state.peer_urls
        urls = moved_urls(members[member], urls) if member in members else urls
        states[member] = state.model_copy(update={"peer_urls": urls})
    return states


def plan_for(node: Node, states: States) -> Move | Restart:
    if node.circumstances.is_withdrawn:
        raise RecoveryRefused("this member has stopped for another timeline; `actd timeline show` has the choice")
    plan = make_plan(next(iter(states)), states, has_plan=node.circumstances.has_plan)
    if isinstance(plan, Restart) and (urls := node.circumstances.later_urls):
        raise RecoveryRefused(
            f"the member at {urls[0]} has a later log, but is too new for this one to ask; run this there. "
            "To give up its writes instead, stop it"
        )
    return plan


def print_doubts(known: Circumstances, states: States) -> None:
    """Print what suggests that this is not the directory to go on with.

    Raises:
        RecoveryRefused: it is a copy beside a cluster that runs.
    """
    members, causes = table_of(states).members, dict(known.repairs)
    names = {member: record.name or f"{member:x}" for member, record in members.items()}
    running = [each for each in known.listening if each in names and each not in states and each not in causes]
    replaced = [each for each, cause in causes.items() if each in names and cause == Damage.REMOVED]
    emptied = [each for each, cause in causes.items() if each in names and cause in LOST_DISK]
    doubts = []
    if emptied:
        doubts.append(
            f"The directories of {_listed(emptied, names)} are empty, older or damaged. If their volumes are only not "
            "mounted, mount them and restart these members instead: that loses nothing."
        )
    if known.is_copy:
        doubts.append("This directory is a copy. The original may have later writes, and may still run.")
    if known.is_replaced:
        doubts.append("This directory was replaced: another log has a newer one for this member.")
    if replaced:
        doubts.append(
            f"The directories of {_listed(replaced, names)} were replaced by newer ones, and this one may be too. If "
            "the members have run on other directories, such as below a mount point, the latest writes are there."
        )
    if running:
        doubts.append(
            f"Nodes run at the addresses of {_listed(running, names)}, but do not answer this one. They answer to "
            "another node with this member's identity, or cannot reach this one."
        )
    doubts += [
        f"{each.member} at {each.peer_urls} has the timeline {each.timeline} ({each.origin}), with {each.their_writes} "
        f"writes that this one lacks; this one has {each.own_writes} of its own. To go on with that, run this there."
        for each in known.rivals
        if each.their_writes != "0"
    ]
    silent = members.keys() - {*states, *causes, *running}
    if open_ports := _accepting({each: members[each].peer_urls for each in silent}):
        doubts.append(
            f"Something listens at the addresses of {_listed(open_ports, names)}. If those are the members, they hang "
            "or refuse this one's certificate, and can have a quorum: run `actdctl status` there."
        )
    for doubt in doubts:
        typer.echo(f"\nWARNING: {textwrap.fill(doubt, 110)}")
    if running and (known.is_copy or known.is_elsewhere):
        raise RecoveryRefused(
            "nothing was changed, because the cluster runs without this node. To make a cluster of its own of this "
            "directory, stop the node and run `actd fork`"
        )


def _accepting(peer_urls: dict[MemberId, tuple[str, ...]]) -> list[MemberId]:
    """Return those whose port takes a connection soon. Threads ask, because no timeout ends the lookup of a name."""
    found: set[MemberId] = set()

    def connect(member: MemberId, address: Address) -> None:
        with suppress(OSError), socket.create_connection((address.host, address.port), CONNECT_TIMEOUT_S):
            found.add(member)

    places = [(member, parse_url(url)) for member, urls in peer_urls.items() for url in urls]
    threads = [Thread(target=connect, args=place, daemon=True) for place in places if not place[1].is_unix]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(CONNECT_TIMEOUT_S)
    return list(found)


def _listed(members: list[MemberId], names: dict[MemberId, str]) -> str:
    return ", ".join(sorted(names[member] for member in members))


def has_moved(node: Node, plan: Move, states: States) -> bool:
    """Return whether the new addresses are committed; request those that are missing."""
    members = table_of(states).members
    left = {member: urls for member, urls in plan.peer_urls.items() if members[member].peer_urls != urls}
    # Members that have each other's addresses give them up first.
    in_the_way = {member: urls for member, urls in displaced(members, left).items() if member in left}
    for member, urls in (in_the_way or left).items():
        node.link.send(MoveMember(member=member, peer_urls=urls))
    best = newest(states.values())
    return not left and best.commit == best.last.index


def has_restarted(node: Node, plan: Restart, planned: States, states: States) -> bool:
    """Return whether the survivor has removed the others; ask it to if it has not."""
    state = states.get(plan.survivor)
    if state is None:
        return False
    if plan.removed <= set(configuration_of(state).removed):
        return True
    if state.last != plan.last or any(each.leader != NO_MEMBER for each in states.values()):
        raise RecoveryRefused(CHANGED)
    if store_rank(state) < store_rank(planned[plan.survivor]):
        raise RecoveryRefused(
            f"{state.name} has found damage in its store (see its log), and nothing was done; run the command again"
        )
    node.link.send(RecoverCluster(number=node.number, survivor=plan.survivor, last=plan.last))
    return False


@app.command()
def recover(
    data_dir: DataDir = None,
    peer_urls: Annotated[str, typer.Option(help="new addresses of the members: NAME=URL,NAME=URL")] = "",
    wait_s: Annotated[float, typer.Option(min=0.5, help="how long to wait for the answers of members")] = 5.0,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="apply the plan without a question")] = False,
) -> None:
    """Restore a cluster that has lost its quorum, or whose members have new addresses.

    Exit status: 0 applied, 1 not confirmed, 2 refused or failed.
    """
    addresses = dict(parse_initial_cluster(peer_urls, "--peer-urls")) if peer_urls else {}
    with connected(data_dir, addresses) as node:
        typer.echo("Asking the members...", err=True)
        states = survey(node, addresses, wait_s)
        plan = plan_for(node, states)
        print_plan(plan, states)
        print_doubts(node.circumstances, states)
        if not yes and not (sys.stdin.isatty() and typer.confirm("Apply this plan?")):
            typer.echo("Nothing was changed." + ("" if sys.stdin.isatty() else " To apply the plan, add --yes."))
            raise typer.Exit(1)
        if not yes:
            states = survey(node, addresses, wait_s)
            if plan_for(node, states) != plan:
                raise RecoveryRefused(CHANGED)
        reached = tuple((each, state.peer_urls) for each, state in states.items())
        node.confirmed = UseAddresses(peer_urls=reached, is_restart=isinstance(plan, Restart))
        if isinstance(plan, Move):
            _, is_done = node.poll(APPLY_TIMEOUT_S, partial(has_moved, node, plan))
        else:
            if has_others := len(states) > 1:
                typer.echo(f"{states[plan.survivor].name} first reads its whole store, to find damage...", err=True)
            timeout_s = SCRUB_TIMEOUT_S if has_others else APPLY_TIMEOUT_S
            _, is_done = node.poll(timeout_s, partial(has_restarted, node, plan, states))
        if not is_done:
            raise NodeError("the members do not confirm the plan, so its outcome is unknown; see `actdctl status`")
    if isinstance(plan, Move):
        typer.echo("The member table has the new addresses.")
    else:
        typer.echo(f"{states[plan.survivor].name} serves again. `actdctl doctor` names those that have not returned.")
        typer.echo("Restart programs that hold locks: one that was taken by a lost write can be taken again.")
        # Entries that were not known to be committed keep their revisions, since they can have been acknowledged.
        if table_of(states).version < V0_4 or states[plan.survivor].commit < plan.last.index:
            typer.echo("Revisions of lost writes can be in use again: restart programs that remember them.")


if __name__ == "__main__":
    app()
