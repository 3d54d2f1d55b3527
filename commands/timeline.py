"""Shows a cluster's history and the other timelines that it has met, and chooses between them.

`actd timeline show DATA_DIR`, and `actd timeline keep TIMELINE DATA_DIR` on a member of the side that is to give up its
data. Both need a running node, but no quorum ([timelines.md](../timelines.md)).
"""

import sys
import time
from datetime import UTC, datetime
from typing import Annotated, Final

import typer

from commands.command import Command
from commands.local_node import ASK_INTERVAL_S, DataDir, Node, States, connected, table_of
from protocol.errors import ConfigError, NodeError
from protocol.messages.recovery import JOINING, ChooseTimeline, Circumstances, RivalView
from protocol.sightings import Run
from protocol.timeline import Origin, TimelineId, timeline_text
from protocol.versions import V0_4

SURVEY_S: Final = 2.0
CHOICE_TIMEOUT_S: Final = 15.0

app = Command("timeline", __doc__)


def print_timelines(known: Circumstances) -> None:
    for timeline in known.lineage:
        began = datetime.fromtimestamp(timeline.unix_ms // 1000, UTC)
        when = f" at {began:%Y-%m-%d %H:%M:%S} UTC" if timeline.is_named else ""
        after = f", after entry {timeline.last_inherited} of its parent" if timeline.branch.index else ""
        whose = "this cluster" if timeline is known.lineage[-1] else "ancestor"
        typer.echo(f"{timeline_text(timeline.id)}  {whose}: {Origin(timeline.origin).name.lower()}{when}{after}")
    for rival in known.rivals:
        typer.echo(
            f"{rival.timeline}  OTHER CLUSTER: {rival.origin}, {rival.state}, {rival.member} at {rival.peer_urls}"
        )
        since = f"Since entry {rival.parted_at}" if rival.parted_at else "They are unrelated"
        typer.echo(f"{'':18}{since}: {rival.own_writes} writes here, {rival.their_writes} there.")
    for other, url in dict.fromkeys([(each.timeline, each.peer_url) for each in known.vanished]):
        typer.echo(f"{timeline_text(other)}  VANISHED: it had writes of its own at {url}")
    if known.is_withdrawn:
        typer.echo("This member serves nothing until a timeline is chosen.")


@app.command()
def show(data_dir: DataDir = None) -> None:
    """Print this cluster's timeline after its ancestors, and the others that this member hears."""
    with connected(data_dir, {}) as node:
        node.survey(SURVEY_S)
        print_timelines(node.circumstances)


@app.command()
def keep(
    timeline: Annotated[str, typer.Argument(help="the id that `show` or `actdctl doctor` prints")],
    data_dir: DataDir = None,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="apply the plan without a question")] = False,
) -> None:
    """Have all members of this cluster join another timeline; or let this one serve again.

    Exit status: 0 applied, 1 not confirmed, 2 refused or failed.
    """
    with connected(data_dir, {}) as node:
        states = node.survey(SURVEY_S)
        print_timelines(node.circumstances)
        rival = rival_for(node.circumstances, timeline)
        shown = node.circumstances.runs if rival is None else ()
        typer.echo(plan_text(rival, states))
        if not yes and not (sys.stdin.isatty() and typer.confirm("Apply this plan?")):
            typer.echo("Nothing was changed." + ("" if sys.stdin.isatty() else " To apply the plan, add --yes."))
            raise typer.Exit(1)
        node.survey(SURVEY_S)
        rival_for(node.circumstances, timeline)  # it can have given up while the question was open
        choose(node, TimelineId(int(timeline, 16)), states, shown, is_leaving=rival is not None)
    if rival is not None:
        typer.echo("They are joining it; `actdctl doctor` follows them.")
        typer.echo("Restart programs that remember revisions of this side, such as kube-apiserver.")
    elif table_of(states).version < V0_4:
        typer.echo("This member keeps its history. Repeat this on each member that `actdctl doctor` still names.")
    else:
        typer.echo("This timeline is kept, and serves.")


def rival_for(known: Circumstances, timeline: str) -> RivalView | None:
    """Return the timeline to join; None for the own one.

    Raises:
        NodeError: it cannot be chosen.
    """
    rival = next((each for each in known.rivals if each.timeline == timeline), None)
    if rival is None and timeline != timeline_text(known.lineage[-1].id):
        raise ConfigError(f"this member does not hear a timeline {timeline!r}; give one of those above")
    if rival is None and not (known.is_withdrawn or known.vanished or known.is_contested):
        raise NodeError("this is the timeline of this member; run the command on a member of the other cluster")
    if rival is not None and rival.foreign_cluster:
        raise NodeError(f"no repair leads to cluster {rival.foreign_cluster}; {JOINING}")
    if rival is not None and rival.state != "serving":
        raise NodeError(f"timeline {timeline} has no leader, so nobody could join it; give it a quorum first")
    return rival


def plan_text(rival: RivalView | None, states: States) -> str:
    names = ", ".join(sorted(state.name for state in states.values()))
    absent = {
        record.name or f"{member:x}" for member, record in table_of(states).members.items() if member not in states
    }
    silent = sorted(absent - {rival.member} if rival is not None else absent)
    rest = f"\nNo answer from {', '.join(silent)}: repeat this there if they return." if silent else ""
    if rival is None:
        return f"\n{names} will serve this timeline, without the other one's writes, also beside it.{rest}"
    missing = [state for state in states.values() if set(state.peer_urls).isdisjoint(rival.places)]
    if missing:
        rest += f"\nThat cluster has no place for some. They wait until you add them at {rival.member}, one by one:"
        rest += "".join(f"\n  actdctl member add {each.name} {','.join(each.peer_urls)}" for each in missing)
        rest += "\nEach of them votes after `actdctl member promote NAME`."
    return (
        f"\n{names} will stop serving, move their data aside and join {rival.member}. Clients lose "
        f"{rival.own_writes} writes, which can be exported afterwards.{rest}"
    )


def choose(node: Node, timeline: TimelineId, states: States, ended: tuple[Run, ...], *, is_leaving: bool) -> None:
    """Tell the members of `states`, and the node itself last. Each that leaves must be heard to ask for its repair.

    Of the vanished histories, only those in `ended` end: the plan has shown them.

    Raises:
        NodeError: some do not follow.
    """
    leaving = states if is_leaving else {}
    node.confirmed = ChooseTimeline(timeline=timeline, here=False, members=tuple(states))
    awaited, until = dict(list(leaving.items())[1:]), time.monotonic() + CHOICE_TIMEOUT_S
    while True:
        node.poll(5 * ASK_INTERVAL_S, lambda _states: False)
        for member, _ in node.circumstances.repairs:
            awaited.pop(member, None)
        if not awaited:
            break
        if time.monotonic() > until:
            names = ", ".join(state.name for state in awaited.values())
            raise NodeError(
                f"nothing shows that {names} have left, so this member stays; see their logs, and repeat this"
            )
    node.confirmed = ChooseTimeline(timeline=timeline, here=True, members=tuple(states), ended=ended)
    while node.poll(5 * ASK_INTERVAL_S, lambda _states: False)[0]:
        known = node.circumstances
        if not (leaving or known.is_withdrawn or any(each.run in ended for each in known.vanished)):
            return
        if leaving and known.lineage[-1].id == timeline:
            return  # its repair can be so quick that it is never found silent
        if time.monotonic() > until + CHOICE_TIMEOUT_S:
            raise NodeError("this member does not confirm the choice, so its outcome is unknown; see its log")


if __name__ == "__main__":
    app()
