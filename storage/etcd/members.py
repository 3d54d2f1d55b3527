"""The members of etcd's cluster, as its log defines them.

etcd stores them as nodes of API v2 in its `.snap` files, also in versions without this API. Member changes in the log
follow. Invariant: a change has the same effect as in etcd, which ignores impossible ones.
"""

import json
import re
from typing import Any, Final

import google_crc32c
from google.protobuf.message import DecodeError

from protocol.errors import Corruption
from protocol.node import InitialMember
from protocol.protobuf.etcd_log_pb2 import LogEntry, MemberChange, MemberSnapshot, SnapshotFile, V2Request
from protocol.types import MemberId
from storage.etcd.requests import NORMAL_ENTRY, decode_request
from storage.etcd.v2_store import EtcdV2Store

_MEMBER_CHANGE: Final = 1
_ADD, _REMOVE, _UPDATE, _ADD_LEARNER = range(4)
"""The types of member changes."""
_ATTRIBUTES: Final = re.compile(rb"/0/members/([0-9a-f]{1,16})/attributes")


def read_snapshot(data: bytes) -> MemberSnapshot | None:
    """Return the content of a `.snap` file, or None if it is damaged. etcd then uses the one before."""
    try:
        file = SnapshotFile.FromString(data)
        if not file.snapshot or google_crc32c.value(file.snapshot) != file.crc:
            return None
        return MemberSnapshot.FromString(file.snapshot)
    except DecodeError:
        return None


class EtcdMembers:
    """The members after a snapshot and the log entries that were applied since."""

    def __init__(self, snapshot: MemberSnapshot | None) -> None:
        """Load the members in a snapshot. Without one the log is complete, and its first entries add them.

        Raises:
            Corruption: the snapshot does not have the form that etcd writes.
        """
        self.members: dict[MemberId, InitialMember] = {}
        self.removed: dict[MemberId, None] = {}
        """A set in the order of removal."""
        self.v2_store = EtcdV2Store(None)
        """The store of API v2, which etcd changes with the members."""
        if snapshot is None:
            return
        try:
            saved = json.loads(snapshot.v2_store)
            self.v2_store = EtcdV2Store(saved)
            own = saved["Root"]["Children"]["0"]["Children"]
            for name, node in _children(own.get("members")).items():
                parts = {key: json.loads(each["Value"]) for key, each in _children(node).items()}
                self._put(int(name, 16), parts["raftAttributes"] | parts.get("attributes", {}))
            self.removed = {MemberId(int(name, 16)): None for name in _children(own.get("removed_members"))}
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise Corruption(f"the members in etcd's .snap file cannot be read: {error!r}") from error

    @property
    def voters(self) -> frozenset[MemberId]:
        return frozenset(member for member, known in self.members.items() if not known.is_learner)

    def apply(self, entry: LogEntry) -> None:
        """Apply an entry if it changes members.

        Raises:
            Corruption: the entry cannot be decoded.
        """
        try:
            if entry.type == _MEMBER_CHANGE:
                change = MemberChange.FromString(entry.data)
                fields = json.loads(change.context) if change.context else {}
                self._change(change.type, MemberId(change.member), fields)
            elif entry.type == NORMAL_ENTRY and entry.data:
                self._apply_request(entry)
            elif entry.data:
                raise ValueError(entry.type)
        except (DecodeError, ValueError, KeyError, TypeError) as error:
            raise Corruption(f"the member change in entry {entry.index} of etcd's log cannot be read") from error

    def _change(self, kind: int, member: MemberId, fields: dict[str, Any]) -> None:
        known = self.members.get(member)
        others = {url for each in self.members.values() if each.member != member for url in each.peer_urls}
        if member in self.removed:
            return
        if kind == _REMOVE:
            if known is not None:
                del self.members[member]
                self.removed[member] = None
                self.v2_store.skip(2)
        elif kind == _UPDATE:
            if known is not None and not others.intersection(fields["peerURLs"]):
                self.members[member] = known._replace(peer_urls=tuple(fields["peerURLs"]))
                self.v2_store.skip(1)
        elif kind not in (_ADD, _ADD_LEARNER):
            raise ValueError(kind)
        elif fields.get("isPromote"):
            if known is not None:
                self.members[member] = known._replace(is_learner=False)
                self.v2_store.skip(1)
        elif known is None and not others.intersection(fields["peerURLs"]):
            self._put(member, fields)
            self.v2_store.skip(1)

    def _put(self, member: int, fields: dict[str, Any]) -> None:
        self.members[MemberId(member)] = InitialMember(
            MemberId(member),
            fields.get("name") or "",
            tuple(fields["peerURLs"]),
            tuple(fields.get("clientURLs") or ()),
            is_learner=bool(fields.get("isLearner")),
        )

    def _apply_request(self, entry: LogEntry) -> None:
        request = decode_request(entry)
        if isinstance(request, V2Request):
            self.v2_store.apply(request)
            found = _ATTRIBUTES.fullmatch(request.path)
            if found is None or request.method != b"PUT":
                return
            member, fields = MemberId(int(found[1], 16)), json.loads(request.value)
            name, client_urls = fields.get("name") or "", tuple(fields.get("clientURLs") or ())
        elif request.HasField("member_attributes_set"):
            change = request.member_attributes_set
            member, name = MemberId(change.member), change.attributes.name
            client_urls = tuple(change.attributes.client_urls)
            self.v2_store.skip(1)
        else:
            if request.HasField("cluster_version_set"):
                self.v2_store.set_cluster_version(request.cluster_version_set.version)
            return
        known = self.members.get(member)
        if known is not None:
            self.members[member] = known._replace(name=name, client_urls=client_urls)


def _children(node: dict[str, Any] | None) -> dict[str, Any]:
    return (node or {}).get("Children") or {}
