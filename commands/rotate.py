"""Replaces the CAs of a running cluster without a failed request: `actd rotate [members]`.

Run it on any member while all members are up. It lists the members, and sends the new keys only to the addresses that
you confirm, or name with `--to`. The users in their directories get new certificates at once. Users on other machines
follow with `actd renew` within `--grace`. Run it again after an interruption.
"""

import json
import ssl
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Annotated, Final

import typer
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509 import load_pem_x509_certificate, load_pem_x509_certificates

from actd import ActdError, Member
from actd.units import duration_text
from actors.tls.trust import TRUST_CHECK_S
from actors.tls.x509 import time_with_life_left
from commands.command import Command
from commands.pki import console
from commands.pki.authorities import (
    CLOCK_DIFFERENCE_S_MAX,
    OTHER_ROTATION,
    SIDES,
    Authorities,
    Authority,
    Side,
    fingerprint,
)
from commands.pki.directory import CLIENT_PORT, AuthoritiesDamaged, NodeDirectory
from commands.pki.ended import add_ended, commit_ended, read_ended
from commands.pki.port import (
    MESSAGE_BYTES_MAX,
    Hello,
    Merge,
    Reply,
    Request,
    ask,
    asking,
    is_accepted,
    keeper_address,
    tls_context,
)
from protocol.errors import ConfigError
from protocol.urls import parse_url

CALL_S_MAX: Final = 15.0
RETRY_S: Final = 0.5
REMEDY: Final = "start it, or run `actdctl member remove {}`, and then this command again"
LOCKS_NOBODY_OUT: Final = (
    "This rotation locks NOBODY out: a removed or stolen machine, or the holder of a token, stays root, and can keep "
    "that. Only `actd rotate --grace 0s`, without `members`, ends it."
)

app = Command("rotate", __doc__)


def printable(text: str) -> str:
    """Return a member's name or URL without control characters, with which a thief could hide its line."""
    return ascii(text)[1:-1]


def address_of(member: Member) -> str:
    """Return a member as the list shows it and `--to` takes it: HOST, or HOST:PEER_PORT.

    All URLs are shown if it has several or a plain one, or it could pass for another member.
    """
    first, *others = member.peer_urls
    if others or not first.startswith("https://"):
        return printable("+".join(member.peer_urls))
    peer = parse_url(first)
    return printable(peer.host if peer.port == CLIENT_PORT + 1 else peer.host_port)


def read_members(node: NodeDirectory) -> list[Member]:
    with node.client(CALL_S_MAX) as client:
        for each in client.member_status().awaited:
            # It could never learn of its removal. With others like it, it would go on as a second cluster.
            remedy = REMEDY.format(each.member)
            raise ConfigError(f"{printable(each.name)} has not returned since `actd recover`; {remedy}")
        return sorted(client.members(), key=address_of)


def read_users(node: NodeDirectory) -> list[str] | None:
    """Return `Merge.users`, if they fit. A thief must not be able to block the rotation with names of its choice."""
    with suppress(ActdError, ValueError), node.client(CALL_S_MAX) as client:
        users = list(client.auth.users())
        return users if len(json.dumps(users, ensure_ascii=False).encode()) < MESSAGE_BYTES_MAX // 2 else None
    return None


def print_members(members: Sequence[Member]) -> None:
    rows = [("ADDRESS", "ID", "STATE", "NAME")]
    for each in members:
        state = ("learner" if each.is_learner else "voter") + ("" if each.name else ", never started")
        rows.append((address_of(each), f"{each.id:x}", state, printable(each.name)))
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        typer.echo("  ".join(map(str.ljust, row, widths, strict=True)).rstrip())


def choose_recipients(members: Sequence[Member], to: str) -> list[Member]:
    """Return the members that the operator has named or confirmed.

    There is no `--yes`: whoever has stolen a key can add a voter, give it any name, or change a member's address.
    """
    print_members(members)
    if not to:
        if sys.stdin.isatty() and typer.confirm("These addresses get the new keys. Is each of them your machine?"):
            return list(members)
        hint = "" if sys.stdin.isatty() else " If these addresses are your machines, name them: --to ADDRESS,ADDRESS"
        typer.echo(f"Nothing was changed.{hint}\nTo remove a member that is not yours: actdctl member remove ID")
        raise typer.Exit(1)
    named = {each.strip() for each in to.split(",")}
    if unknown := named - set(map(address_of, members)):
        raise ConfigError(f"--to: no member has the address {min(unknown)!r}; give them as in the column ADDRESS")
    for each in members:
        # A learner can be left out, so that a thief cannot prevent the rotation by adding one again and again.
        if address_of(each) not in named and not each.is_learner:
            remedy = f"if that machine is not yours, run `actdctl member remove {each.id:x}`"
            raise ConfigError(f"--to lacks the voter at {address_of(each)}; {remedy}")
    return [each for each in members if address_of(each) in named]


def check_heard(node: NodeDirectory, recipients: Sequence[Member]) -> None:
    """Raise `ConfigError` for one that this cluster does not hear: its name can lead to the original of a drill."""
    give_up_at = time.monotonic() + CALL_S_MAX
    with node.client(CALL_S_MAX) as client:
        while True:
            status = client.member_status()
            heard = {status.id, *(link.member for link in status.links if link.round_trip_s is not None)}
            if not (silent := [each for each in recipients if f"{each.id:x}" not in heard]):
                return
            if time.monotonic() > give_up_at:
                raise ConfigError(
                    f"this cluster does not hear {address_of(silent[0])}, so nothing was changed; see `actdctl doctor`"
                )
            time.sleep(RETRY_S)


def check_quorum(members: Sequence[Member], recipients: Sequence[Member]) -> None:
    """Raise `ConfigError` unless the recipients are most voters. Others can have joined since the list was shown."""
    voters = [each for each in members if not each.is_learner]
    others = [each for each in voters if address_of(each) not in map(address_of, recipients)]
    if 2 * len(others) >= len(voters):
        raise ConfigError(
            f"{address_of(others[0])} has become a voter, and without it there would be no quorum; nothing was "
            "changed: run this command again"
        )


@contextmanager
def alone(node: NodeDirectory, recipients: Sequence[Member]) -> Iterator[None]:
    """Return a context within which no other rotation begins. All ask the same voter.

    Raises:
        ConfigError: another one runs, or that voter does not answer.
    """
    first = min(recipients, key=lambda each: (each.is_learner, each.id))
    context = tls_context(ssl.PROTOCOL_TLS_CLIENT, node.authorities().bundle("members"), node.certificate("members"))
    with ExitStack() as stack:
        with _needing(first):
            stack.enter_context(asking(keeper_address(first.peer_urls[0]), context, Hello(holds=True)))
        yield


@contextmanager
def _needing(member: Member) -> Iterator[None]:
    try:
        yield
    except ConnectionError as error:
        raise ConfigError(f"all members must be up, but {error}; {REMEDY.format(f'{member.id:x}')}") from error


class Rotation:
    """One rotation. It sends keys only to the addresses that `recipients` have now, and never reads the member list."""

    def __init__(self, node: NodeDirectory, recipients: Sequence[Member], sides: Sequence[Side]) -> None:
        own = node.member()
        if address_of(own) not in map(address_of, recipients):
            raise ConfigError(f"this machine, {address_of(own)}, is not among the recipients; run this on one that is")
        # The own keeper is the first, so that its log has all recipients before a key leaves this machine.
        self._recipients = sorted(recipients, key=lambda each: address_of(each) != address_of(own))
        self._node = node
        self._sides = sides
        self._authorities: Authorities = node.authorities()
        self._generations = self._authorities.generations
        self._earlier = {side: self._probing_context(side) for side in sides}

    def check(self, *, has_grace: bool = True) -> None:
        """Raise `ConfigError` unless all recipients answer and have this machine's time. It sends no key.

        Unless the operator `has_grace` given, none may be in a rotation: that can have been one after a theft.
        """
        for member in self._recipients:
            before_s = time.time()
            reply = self._ask(member, Hello(), self._authorities.bundle("members"))
            if reply.obstacle:
                raise ConfigError(f"nothing was changed, because of {address_of(member)}: {printable(reply.obstacle)}")
            if reply.is_rotating and not has_grace:
                raise ConfigError(f"{address_of(member)} has an unfinished rotation; give --grace, after a theft 0s")
            if reply.time_s is None:
                typer.echo(f"{address_of(member)} runs release 0.3, so its clock cannot be compared.")
                continue
            ahead_s = reply.time_s - min(max(reply.time_s, before_s), time.time())
            if abs(ahead_s) > CLOCK_DIFFERENCE_S_MAX:
                difference = f"{duration_text(abs(ahead_s))} {'ahead of' if ahead_s > 0 else 'behind'}"
                raise ConfigError(
                    f"the clock of {address_of(member)} is {difference} this one, so members would refuse the new "
                    "certificates; nothing was changed: set the clocks, and run this command again"
                )
            for side, generation in reply.generations.items():  # an interrupted rotation has not reached everybody
                self._generations[side] = max(self._generations[side], generation)

    def begin(self, users: list[str] | None = None) -> None:
        """Make the new authorities, and return when all recipients sign with them. `users` is as in `Merge`."""
        authorities, trusted = self._authorities, self._authorities.bundle("members")
        for side in self._sides:
            new = Authority.make(side, authorities.signer(side))
            new.generation = self._generations[side] + 1
            authorities.sides[side].append(new)
        request = Merge(
            authorities=authorities, recipients=[each.peer_urls[0] for each in self._recipients], users=users
        )
        for member in self._recipients:
            self._merge(member, request, trusted)
            typer.echo(f"{address_of(member)} has the new keys.")

    def finish(self, ends_s: dict[Side, float]) -> None:
        """Tell all recipients the Unix time at which they stop trusting the older CAs of each side."""
        trusted = self._authorities.bundle("members")
        for side, end_s in ends_s.items():
            self._authorities.signer(side).predecessors_end_s = end_s
        for member in self._recipients:
            self._merge(member, Merge(authorities=self._authorities), trusted)

    def verify(self) -> None:
        """Raise `ConfigError` unless handshakes show that each recipient's ports follow the files of its keeper."""
        for side in self._sides:
            new, has_ended = self._probing_context(side), self._authorities.signer(side).predecessors_end == 0
            for member in self._recipients:
                urls = [url for url in _urls_of(member, side) if url.startswith("https://")]
                give_up_at = time.monotonic() + CALL_S_MAX
                while fault := _fault_of(urls, new, self._earlier[side] if has_ended else None):
                    if time.monotonic() > give_up_at:
                        raise ConfigError(f"the new keys were sent, but {printable(fault)}, and run this command again")
                    time.sleep(RETRY_S)

    def _probing_context(self, side: Side) -> ssl.SSLContext:
        """Return a context whose certificate only the present signer vouches for. It accepts any server."""
        own = self._node.certificate(side) if side == "members" else self._node.root.certificate
        key_and_certificates = own.read_bytes()
        for authority in self._authorities.sides[side]:
            key_and_certificates = key_and_certificates.replace(authority.cross_certificate, b"")
        with NamedTemporaryFile(dir=self._node.pki) as file:
            file.write(key_and_certificates)
            file.flush()
            return tls_context(ssl.PROTOCOL_TLS_CLIENT, b"", Path(file.name))

    def _merge(self, member: Member, request: Merge, trusted: bytes) -> None:
        reply = self._ask(member, request, trusted)
        for side in self._sides:
            # Certificate and generation together only rise. The certificate alone can be pushed out and put back.
            own = self._authorities.signer(side)
            generation = reply.generations.get(side, own.generation)
            if own.certificate not in reply.certificates or generation != own.generation:
                raise ConfigError(f"{address_of(member)}: {OTHER_ROTATION}")

    def _ask(self, member: Member, request: Request, trusted: bytes) -> Reply:
        context = tls_context(ssl.PROTOCOL_TLS_CLIENT, trusted, self._node.certificate("members"))
        with _needing(member):
            return ask(keeper_address(member.peer_urls[0]), context, request)


def _urls_of(member: Member, side: Side) -> tuple[str, ...]:
    return member.client_urls if side == "clients" else member.peer_urls


def _fault_of(urls: Sequence[str], new: ssl.SSLContext, ended: ssl.SSLContext | None) -> str:
    """Return what is wrong with a member's answers to a new and an ended certificate, with the remedy; or nothing.

    One of its URLs must answer. The others can be for another network.
    """
    silent, restart = [], "restart that member with the files in its folder pki"
    for url in urls:
        try:
            if ended is not None and is_accepted(parse_url(url), ended):
                return f"{url} STILL ACCEPTS THE OLD CERTIFICATES; {restart}"
            if not is_accepted(parse_url(url), new):
                return f"{url} refuses the new certificates; {restart}"
        except OSError as error:
            silent.append(
                f"{url} does not show which it accepts ({error.strerror or error}); let this machine reach it"
            )
    return silent[0] if silent and len(silent) == len(urls) else ""


def check_all_have_keys(node: NodeDirectory, recipients: Sequence[Member]) -> None:
    """Raise `ConfigError` if the cluster has a member that is no recipient."""
    with node.client(CALL_S_MAX) as client:
        members = client.members(linearizable=False)  # the quorum can depend on that member
    if others := [each for each in members if address_of(each) not in map(address_of, recipients)]:
        print_members(others)
        raise ConfigError(
            "the rotation has finished, and these addresses have not got the new keys; run `actdctl member remove ID`, "
            "or `actd join` with a new token on a machine that is yours"
        )


def make_anew(node: NodeDirectory, own: Member) -> None:
    """Replace the damaged CAs of an only member. Raise `ConfigError` unless that ends root's certificate."""
    if obstacle := node.obstacle_to_rotation(node.settings()):
        raise ConfigError(f"{address_of(own)}: {obstacle}")
    old = load_pem_x509_certificate(node.root.certificate.read_bytes())
    ended = tls_context(ssl.PROTOCOL_TLS_CLIENT, b"", node.root.certificate)
    node.replace_authorities(Authorities.make(round(time_with_life_left(old, 0) - time_with_life_left(old, 1))))
    with suppress(OSError, ValueError):  # those files can be damaged too
        cas = [each for side in SIDES for each in load_pem_x509_certificates(node.ca(side).read_bytes())]
        add_ended(node.data, [fingerprint(each.public_bytes(Encoding.PEM)) for each in cas])
    node.renew()
    time.sleep(2 * TRUST_CHECK_S)
    if fault := _fault_of(own.client_urls, tls_context(ssl.PROTOCOL_TLS_CLIENT, b"", node.root.certificate), ended):
        raise ConfigError(fault)
    typer.echo("The authorities are new, and no older certificate is accepted. Give the users their new files.")


def _commit_ended(node: NodeDirectory) -> None:
    """A keeper does it too, but a snapshot can follow at once."""
    with suppress(ActdError), node.client(CALL_S_MAX) as client:
        commit_ended(client, read_ended(node.data))


@app.command()
def main(
    only: Annotated[str, typer.Argument(metavar="[members]", help="only the authority for members")] = "",
    grace: Annotated[
        str,
        typer.Option(help="how long users' old certificates are accepted: 0s after a theft; by default, to their end"),
    ] = "",
    to: Annotated[
        str, typer.Option(metavar="ADDRESS,...", help="the members that get the keys, instead of a confirmation")
    ] = "",
    node_dir: console.Directory = None,
) -> None:
    """Replace both authorities, or only the one for members.

    Exit status: 0 done, 1 not confirmed, 2 refused or failed, or a member does not show that it uses the new keys.
    """
    if only not in ("", "members", "clients"):  # release 0.3 has the last one
        raise ConfigError(f"{only!r}: give members, or nothing for both authorities")
    # Never only that for clients: a machine that is rolled back would stay a member, and accept the ended certificates.
    sides = [side for side in SIDES if only != "members" or side == only]
    node = console.open_directory(node_dir)
    try:
        lifetime_s = node.authorities().lifetime_s
    except AuthoritiesDamaged:
        if only or not grace or console.seconds("--grace", grace, 0) or len(members := read_members(node)) != 1:
            raise
        choose_recipients(members, to)
        make_anew(node, members[0])
        _commit_ended(node)
        return
    grace_s = console.seconds("--grace", grace, 0) if grace else lifetime_s
    if grace_s or only == "members":
        typer.echo(LOCKS_NOBODY_OUT)
    recipients = choose_recipients(read_members(node), to)
    with alone(node, recipients):
        rotation = Rotation(node, recipients, sides)
        rotation.check(has_grace=bool(grace) or only == "members")
        check_heard(node, recipients)
        check_quorum(read_members(node), recipients)
        rotation.begin(read_users(node))
        # 0 is past on every clock.
        ends_s = {side: time.time() + grace_s if side == "clients" and grace_s else 0 for side in sides}
        rotation.finish(ends_s)
        if not all(ends_s.values()):
            time.sleep(2 * TRUST_CHECK_S)  # what the operator writes next must not reach a watch of the thief
        rotation.verify()
    _commit_ended(node)
    for side, end_s in ends_s.items():
        until = f"until {datetime.fromtimestamp(end_s, UTC):%Y-%m-%dT%H:%M:%SZ}" if end_s else "no longer"
        typer.echo(f"Older certificates of {side} are accepted {until}.")
    check_all_have_keys(node, recipients)


if __name__ == "__main__":
    app()
