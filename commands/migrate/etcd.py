"""The running etcd, as the commands reach it: through its client API as root, and at its peer ports."""

import math
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import cached_property, partial
from itertools import islice, zip_longest
from typing import Any, Final

import typer

import actd
from actd import calls
from actd.endpoints import is_local, parse_endpoint
from actd.range_stream import PAGE_BYTES, PAGE_KEYS_MAX
from actors.feeder import peers
from actors.feeder.client import LocalClient
from actors.feeder.comparison import compare, is_small, note_mismatch, settle
from actors.feeder.learner import COPY_ANEW
from actors.feeder.position import EtcdMember, Position, SourceProblem
from actors.feeder.settings import FeederSettings
from protocol import rpcs
from protocol.caller import ROOT
from protocol.errors import ClientError, ConfigError, ErrorCode, NodeError
from protocol.protobuf import rpc_pb2 as rpc
from protocol.protobuf.mvcc_pb2 import KeyValue
from protocol.urls import parse_url

CALL_S: Final = 10.0
SETTLING_S: Final = 15.0
"""etcd changes no member within 5 s after a connection between two of them was made."""
RETRY_S: Final = 0.5
PROGRESS_S: Final = 5.0
READS_PER_TXN: Final = 32
KEYS_PER_REVISION: Final = 4
TOO_BUSY: Final = "etcd changes or compacts too fast to compare its last changes; try at a quieter time, or add --busy"


class Etcd:
    """One cluster of etcd. Its methods raise the errors of `actd.Client`."""

    def __init__(self, settings: FeederSettings, user: str) -> None:
        """`user` is `NAME:PASSWORD`; without it, etcdctl's variables count."""
        self.settings, self._user = settings, user
        self.compares_changes = True
        self._suspect: actd.KeyValue | None = None
        self._compared = 0
        """Later changes than this revision are still to be compared."""

    @cached_property
    def client(self) -> actd.Client:
        tls, (user, _, password) = self.settings.client_tls, self._user.partition(":")
        if not self.settings.endpoints:
            raise ConfigError("give etcd's client URLs with --endpoints")
        try:
            return actd.Client(
                [parse_endpoint(each, "https" if tls.ca else "http") for each in self.settings.endpoints],
                timeout_s=CALL_S, cluster=self.settings.cluster, discover=False,
                ca=tls.ca, cert=tls.cert, key=tls.key, user=user or None, password=password or None,
            )  # fmt: skip
        except ValueError as error:
            raise ConfigError(str(error)) from error

    def members(self) -> tuple[EtcdMember, ...]:
        return tuple(EtcdMember(**each.model_dump()) for each in self.client.members())

    def check_is_other(self, node: LocalClient) -> None:
        """Raise `ConfigError` if actd answers: it has the same cluster id, and a name can lead there already."""
        own = {each.ID for each in rpc.MemberListResponse.FromString(node.call("MemberList")).members}
        if self.client.status().member_id in own:
            raise ConfigError("these endpoints lead to actd; give those of etcd with --endpoints")

    def check_is_same(self, members: Sequence[EtcdMember]) -> None:
        """Raise `NodeError` unless all that runs at these addresses is of the followed cluster."""
        for member in [each for each, runs in peers.running(members).items() if runs]:
            try:
                if self.settings.learner not in [each.id for each in peers.members_of(self.settings, [member])]:
                    raise SourceProblem("it does not know the feeder")
            except SourceProblem as problem:
                raise NodeError(
                    f"etcd's {member.title} can be a restored one with later writes ({problem}); if so, {COPY_ANEW}"
                ) from None

    def fences(self) -> list[int]:
        """Return the members that have the alarm CORRUPT."""
        return [each.member_id for each in self.client.alarms() if each.kind == rpc.CORRUPT]

    def set_fence(self, learner: int, *, is_raised: bool) -> None:
        (self.client.arm if is_raised else self.client.disarm)(actd.Alarm(member_id=learner, kind=rpc.CORRUPT))

    def add_learner(self, url: str) -> int:
        until = time.monotonic() + SETTLING_S
        while True:
            try:
                return self.client.member_add([url], learner=True).id
            except actd.ActdError as error:
                if error.code != ErrorCode.UNHEALTHY or time.monotonic() > until:
                    raise
            time.sleep(RETRY_S)

    def remove(self, member: int) -> None:
        with suppress(actd.NotFound):
            self.client.member_remove(member)

    def running(self, members: Sequence[EtcdMember]) -> dict[EtcdMember, bool | None]:
        """As `peers.running`. A firewall can refuse connections as a stopped member does, so it tries clients' too."""
        found = peers.running(members)
        for member in members if True not in found.values() else ():
            for url in filter(peers.is_open, self._urls_of(member) if found[member] is False else ()):
                with suppress(actd.ActdError), self.client.at(url) as client:
                    if client.status(timeout_s=peers.PROBE_S).member_id == member.id:
                        found[member] = True
        return found

    def _urls_of(self, member: EtcdMember) -> list[str]:
        """Return those that may get root's password: not weaker than the endpoints, and not of the wrong machine."""
        is_here = any(is_local(parse_url(url).host) for url in member.peer_urls)
        is_secure = any(url.startswith("https") for url in self.client.endpoints)
        urls = [url for url in member.client_urls if url.startswith("https" if is_secure else "http")]
        return [url for url in urls if is_here or not is_local(parse_url(url).host)]

    def compare(self, node: LocalClient, position: Position) -> None:
        """Compare the hashes or the pairs, and then users and roles. Raise `NodeError` if they differ."""
        self._compared = node.state().revision
        if is_small(node) and not position.is_bumped:
            position = compare(node, self.settings, position.others)
        elif mismatch := self._settle(position, partial(self._compare_pairs, node)):
            position = note_mismatch(node, mismatch)
        if position.mismatch:
            raise NodeError(f"there is no switch: {position.mismatch}; {COPY_ANEW}")
        if differs := self._settle(position, partial(self.compare_users, node)):
            raise NodeError(f"{differs}; if that lasts, check it, and make it or the copy anew")

    def compare_changes(self, node: LocalClient, *, within_s: float = math.inf) -> None:
        """Raise `NodeError` unless the changes since `compare` are equal: a retry can even out the revisions."""
        state = node.state()
        self._compared = self._compared or Position.of(state).compared
        try:
            if self.compares_changes and self._compared < state.revision:
                self._suspect = _first_difference(node, self._changes(self._compared, state.revision, within_s))
                if self._suspect:
                    raise NodeError(f"there is no switch: {_text_of(self._suspect)}; see `actd migrate status`")
                self._compared = state.revision
        except (ClientError, actd.WatchCompacted) as error:
            if within_s < math.inf and not is_small(node):
                raise NodeError(TOO_BUSY) from error
            self.compare(node, Position.of(state))

    def note_suspect(self, node: LocalClient) -> None:
        """Record what `compare_changes` has found, if most voters confirm it. That is too slow for the fence."""
        if suspect := self._suspect:

            def difference(client: actd.Client) -> str:
                found = client.get(suspect.key, revision=suspect.mod_revision)
                return _text_of(suspect) * (found == (suspect if suspect.version else None))

            if mismatch := self._settle(Position.of(node.state()), difference):
                note_mismatch(node, mismatch)

    def _changes(self, after: int, last: int, within_s: float) -> Iterator[actd.KeyValue]:
        """Yield the outcome for the first keys of each revision. A request is applied or refused as a whole."""
        pairs, until = dict[bytes, actd.KeyValue](), time.monotonic() + within_s
        with self.client.watch(b"\0", b"\0", start_revision=after + 1, fragment=False) as watch:
            while (event := watch.next(min(CALL_S, within_s) * (after < last))) and event.pair.mod_revision <= last:
                if event.pair.mod_revision > after:
                    if time.monotonic() > until:
                        raise NodeError(TOO_BUSY)
                    yield from pairs.values()
                    after, pairs = event.pair.mod_revision, {}
                if len(pairs) < KEYS_PER_REVISION or event.key in pairs:
                    pairs[event.key] = event.pair
        yield from pairs.values()
        if after < last:
            raise NodeError(f"etcd does not send its changes after revision {after}; try again")

    def _settle(self, position: Position, difference: Callable[[actd.Client], str]) -> str:
        def ask(member: EtcdMember) -> str:
            reason = "no endpoint leads to it"
            for url in dict.fromkeys([*self.client.endpoints, *self._urls_of(member)]):
                try:
                    with self.client.at(url) as client:
                        if peers.is_open(url) and client.status().member_id == member.id:
                            return difference(client)
                except actd.ActdError as error:
                    reason = str(error)
            raise SourceProblem(f"etcd's {member.title} was not compared ({reason}); give --endpoints of most members")

        return settle(position.others, ask)

    def _compare_pairs(self, node: LocalClient, client: actd.Client) -> str:
        """Return the first difference, if any. Pages stop no write of etcd, and after a compaction it goes on."""
        start, limit, shown_at = b"\0", 1, time.monotonic()
        while True:
            revision = node.state().revision
            request = rpc.RangeRequest(key=start, range_end=b"\0", revision=revision, limit=limit)
            try:
                ours = rpc.RangeResponse.FromString(node.call("Range", request.SerializeToString()))
                end = ours.kvs[-1].key + b"\0" if ours.more else b"\0"  # etcd counts all keys up to there
                call = calls.range_(start, end, revision=revision, limit=limit + 1)
                theirs: Any = client.submit(call._replace(read=rpc.RangeResponse.FromString)).result()  # type: ignore[arg-type]
            except (ClientError, actd.Compacted) as error:
                time.sleep(RETRY_S)
                if error.code != ErrorCode.COMPACTED or node.state().revision == revision:
                    raise
                continue
            for one, other in zip_longest(ours.kvs, theirs.kvs):
                if one != other:
                    return f"at revision {revision} the pairs differ from {(one or other).key[:200]!r} on"
            if not ours.more:
                return ""
            start, limit = end, max(1, min(limit * PAGE_BYTES // ours.ByteSize(), 2 * limit, PAGE_KEYS_MAX))
            if time.monotonic() > shown_at + PROGRESS_S:
                shown_at = time.monotonic()
                typer.echo(f"{ours.count:,} keys are left...", err=True)
                if not is_small(node):
                    self.compare_changes(node, within_s=10 * PROGRESS_S)  # before they are compacted

    def compare_users(self, node: LocalClient, client: actd.Client | None = None) -> str:
        """Return the first difference, if any."""
        auth = (client or self.client).auth
        theirs: dict[str, object] = {f"user {name}": sorted(auth.user_roles(name)) for name in auth.users()}
        ours: dict[str, object] = {}
        for name in rpc.AuthUserListResponse.FromString(node.call("UserList")).users:
            user = node.call("UserGet", rpc.AuthUserGetRequest(name=name).SerializeToString())
            ours[f"user {name}"] = sorted(rpc.AuthUserGetResponse.FromString(user).roles)
        for name in set(auth.roles()) - {ROOT}:
            theirs[f"role {name}"] = {(each.key, each.range_end, each.kind) for each in auth.role_permissions(name)}
        for name in set(rpc.AuthRoleListResponse.FromString(node.call("RoleList")).roles) - {ROOT}:
            role = node.call("RoleGet", rpc.AuthRoleGetRequest(role=name).SerializeToString())
            granted = rpc.AuthRoleGetResponse.FromString(role).perm
            ours[f"role {name}"] = {(at.key, at.range_end, at.Type.Name(at.permType).lower()) for at in granted}
        for name in sorted(ours.keys() | theirs.keys()):
            if ours.get(name) != theirs.get(name):
                return f"the {name} differs between etcd and actd"
        return self.compare_auth_status(node, client)

    def compare_auth_status(self, node: LocalClient, client: actd.Client | None = None) -> str:
        """Return the difference, if any. Only the revision shows a change of a password, and etcd 3.4 tells none."""
        client, ours = client or self.client, rpc.AuthStatusResponse.FromString(node.call("AuthStatus"))
        try:
            theirs = client.auth.status()
            is_enabled, revision = theirs.enabled, theirs.auth_revision
        except actd.Unsupported:
            is_enabled, revision = _asks_for_users(client), ours.authRevision
        if is_enabled != ours.enabled:
            return f"authentication is on only in {'etcd' if is_enabled else 'actd'}"
        return f"the users have revision {revision} in etcd, not {ours.authRevision}" * (revision != ours.authRevision)

    def revision_and_leases(self) -> tuple[int, set[int]]:
        return self.client.range(b"\0", keys_only=True).revision, set(self.client.leases())


def _first_difference(node: LocalClient, changes: Iterator[actd.KeyValue]) -> actd.KeyValue | None:
    while pairs := list(islice(changes, READS_PER_TXN)):
        txn = rpc.TxnRequest()
        for each in pairs:
            txn.success.add(request_range=rpc.RangeRequest(key=each.key, revision=each.mod_revision, serializable=True))
        answers = rpc.TxnResponse.FromString(node.call("Txn", txn.SerializeToString())).responses
        for each, answer in zip(pairs, answers, strict=True):
            if list(answer.response_range.kvs) != [KeyValue(**each.model_dump())] * bool(each.version):
                return each
    return None


def _text_of(change: actd.KeyValue) -> str:
    return f"at revision {change.mod_revision} the key {change.key[:200]!r} differs"


def _asks_for_users(client: actd.Client) -> bool:
    try:
        client.submit(calls.Call(rpcs.AUTHENTICATE, b"", bytes, True)).result()
    except actd.RequestRefused as error:
        return error.code != ErrorCode.AUTH_NOT_ENABLED
    return True
