"""The commands `member list`, `add`, `promote`, `update`, `lead` and `remove`."""

import asyncio
from contextlib import ExitStack, suppress
from typing import Annotated

import typer

from actd import ActdError, Client, Member
from actd.ctl.connection import Connection, with_connection
from actd.ctl.failure import Exit, Failure
from actd.ctl.health import examine
from actd.ctl.output import Yes, confirm, print_line, print_table

app = typer.Typer(help="List, add, change and remove members.", no_args_is_help=True, rich_markup_mode=None)
Name = Annotated[str, typer.Argument(metavar="MEMBER", help="its name or its id")]


def find_member(client: Client, name: str) -> Member:
    """Return the member with this name or hexadecimal id. Raise `Failure` unless there is exactly one."""
    found = [member for member in client.members() if name and name in (member.name, f"{member.id:x}")]
    if len(found) != 1:
        raise Failure(f"{len(found)} members are called {name!r}: give an id from `actdctl status`", Exit.USAGE)
    return found[0]


@app.command("list")
@with_connection
def list_(connection: Connection) -> None:
    """Show the members with their peer URLs. It needs no quorum."""
    with connection.client() as client:
        members = sorted(client.members(linearizable=False), key=lambda each: each.name)
    rows = [
        (
            each.name or "(not started)",
            f"{each.id:x}",
            "learner" if each.is_learner else "voter",
            ",".join(each.peer_urls),
        )
        for each in members
    ]
    print_table(["member", "id", "role", "peers"], rows)


@app.command()
@with_connection
def add(connection: Connection, name: str, peer_url: str) -> None:
    """Add a learner, which cannot cost the quorum. A cluster of `actd init` grows by `actd join` instead."""
    with connection.client() as client:
        others = [f"{each.name or f'{each.id:x}'}={url}" for each in client.members() for url in each.peer_urls]
        client.member_add(peer_url.split(","), learner=True)
    print_line(f"Start it with these flags, and then run `actdctl member promote {name}`:")
    own = [f"{name}={url}" for url in peer_url.split(",")]
    flags = f"--initial-cluster={','.join(others + own)} --initial-cluster-state=existing"
    print_line(f"--name={name} --initial-advertise-peer-urls={peer_url} {flags}")


@app.command()
@with_connection
def promote(connection: Connection, name: Name) -> None:
    """Let a learner vote, once it has caught up."""
    with connection.client() as client:
        client.member_promote(find_member(client, name).id)
    print_line(f"{name} votes.")


@app.command()
@with_connection
def update(connection: Connection, name: Name, peer_url: str, yes: Yes = False) -> None:
    """Give a member another peer URL."""
    with connection.client() as client:
        member = _awaited(client, name) or find_member(client, name)
        place = f" from {member.peer_urls[0]}" if member.peer_urls else ", which has not returned,"
        confirm(f"Move {name}{place} to {peer_url}? A wrong URL cuts it off.", yes)
        client.member_update(member.id, [peer_url])
    print_line(f"{name} is at {peer_url}.")


@app.command()
@with_connection
def lead(connection: Connection, name: Name) -> None:
    """Make a voter the leader."""
    with connection.client() as client, ExitStack() as stack:
        member = find_member(client, name)
        clients = {each.id: stack.enter_context(own) for each, own in client.by_member().items()}
        clients.get(client.status().leader, client).move_leader(member.id)
    print_line(f"{name} leads.")


def _awaited(client: Client, name: str) -> Member | None:
    """Return the member with this id or name if a recovery has gone on without it: the member list does not have it."""
    with suppress(ActdError):
        for each in client.member_status().awaited:
            if name == each.member or (name == each.name and all(name != own.name for own in client.members())):
                return Member(id=int(each.member, 16))
    return None


@app.command()
@with_connection
def remove(connection: Connection, name: Name, yes: Yes = False) -> None:
    """Remove a member for good, unless the others need it for their quorum."""
    with connection.client() as client:
        member = _awaited(client, name) or find_member(client, name)
        voters = sum(not each.is_learner and each.id != member.id for each in client.members())
        place = f" at {member.peer_urls[0]}" if member.peer_urls else ", which has not returned"
        confirm(f"Remove {name}{place}? Voters that remain: {voters}.", yes)
        (reading,), _ = asyncio.run(examine(connection, 1))  # the leader knows only its own links
        if reading.needs(f"{member.id:x}"):
            raise Failure(f"the other voters would reach no quorum without {name}; see `actdctl doctor`", Exit.REFUSED)
        client.member_remove(member.id)
    print_line(f"{name} is removed. Disable its node. Its keys stay valid until `actd rotate --grace 0s`, or new CAs.")
