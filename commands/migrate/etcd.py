"""The running etcd, as the commands reach it: through its client API as root, and at its peer ports."""

import time
from collections.abc import Sequence
from contextlib import suppress
from functools import cached_property
from itertools import zip_longest
from typing import Any, Final

import typer

import actd
from actd import calls
from actd.endpoints import parse_endpoint
from actd.range_stream import PAGE_BYTES, PAGE_KEYS_MAX
from actors.feeder import peers
from actors.feeder.client import LocalClient
from actors.feeder.comparison import compare, is_small
from actors.feeder.learner import COPY_ANEW
from actors.feeder.position import EtcdMember, Position
from actors.feeder.settings import FeederSettings
from protocol.caller import ROOT
from protocol.errors import ClientError, ConfigError, ErrorCode, NodeError
from protocol.protobuf import rpc_pb2 as rpc

CALL_S: Final = 10.0
SETTLING_S: Final = 15.0
"""etcd changes no member within 5 s after a connection between two of them was made."""
RETRY_S: Final = 0.5
PROGRESS_S: Final = 5.0


class Etcd:
    """One cluster of etcd. Its methods raise the errors of `actd.Client`."""

    def __init__(self, settings: FeederSettings, user: str) -> None:
        """`user` is `NAME:PASSWORD`; without it, etcdctl's variables count."""
        self.settings, self._user = settings, user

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
            for url in filter(peers.is_open, member.client_urls if found[member] is False else ()):
                with suppress(actd.ActdError), self.client.at(url) as client:
                    if client.status(timeout_s=peers.PROBE_S).member_id == member.id:
                        found[member] = True
        return found

    def compare(self, node: LocalClient, position: Position) -> None:
        """Compare the hashes or the pairs, and then users and roles. Raise `NodeError` if they differ."""
        if is_small(node) and not position.is_bumped:
            position = compare(node, self.settings, position.others)
        elif mismatch := self._compare_pairs(node):
            position = Position.of(node.note(mismatch=mismatch))
        if position.mismatch:
            raise NodeError(f"there is no switch: {position.mismatch}; {COPY_ANEW}")
        self.compare_users(node)

    def _compare_pairs(self, node: LocalClient) -> str:
        """Return the first difference, if any. Pages stop no write of etcd, and after a compaction it goes on."""
        start, limit, shown_at = b"\0", 1, time.monotonic()
        while True:
            revision = node.state().revision
            request = rpc.RangeRequest(key=start, range_end=b"\0", revision=revision, limit=limit)
            try:
                ours = rpc.RangeResponse.FromString(node.call("Range", request.SerializeToString()))
                end = ours.kvs[-1].key + b"\0" if ours.more else b"\0"  # etcd counts all keys up to there
                call = calls.range_(start, end, revision=revision, limit=limit + 1)
                theirs: Any = self.client.submit(call._replace(read=rpc.RangeResponse.FromString)).result()  # type: ignore[arg-type]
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

    def compare_users(self, node: LocalClient) -> None:
        auth = self.client.auth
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
                raise NodeError(f"the {name} differs between etcd and actd; if that lasts, check it, and make it anew")

    def revision_and_leases(self) -> tuple[int, set[int]]:
        return self.client.range(b"\0", keys_only=True).revision, set(self.client.leases())
